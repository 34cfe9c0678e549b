//! `drystone snap ls`: everything that depends on an image, hidden or not.

use crate::cmd::{Global, Table, output};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::family::CloneGraph;
use admin_cluster::units::disk_size;
use meta::date::date;
use placement::layers::{Lineage, Snapshot};
use std::collections::BTreeSet;
use wire::ImageId;

/// Of one image, or of all.
pub(super) fn run(global: &Global, cluster: &mut Cluster, name: Option<&str>) -> Result<(), Error> {
    if global.json {
        return output::json(&admin_reports::listings::images::snapshots(cluster, name)?);
    }

    let only = name.map(|name| cluster.image(name)).transpose()?.map(|image| image.id);
    let family = match only {
        Some(image) => CloneGraph::read_family(cluster, image)?,
        None => CloneGraph::read(cluster)?,
    };
    let with_snapshots =
        family.layers.values().filter(|record| record.snapshots > 0).map(|record| record.image);
    let roots = only.map_or_else(|| with_snapshots.collect(), |image| vec![image]);

    let table = Table::new(&["NAME", ">SIZE", "CREATED", "NOTES"]);
    let sees_all_clones = cluster.sees_all_images()?;
    let mut tree = Tree { cluster, family: &family, sees_all_clones, table, drawn: BTreeSet::new() };
    for root in roots {
        tree.draw(root, Default::default())?;
    }
    output::line(&tree.table.text())
}

struct Tree<'a> {
    cluster: &'a mut Cluster,
    family: &'a CloneGraph,
    sees_all_clones: bool,
    table: Table,
    drawn: BTreeSet<ImageId>,
}

/// What stands before a child's name, and before those of its own children.
fn branch(indent: &str, is_last: bool) -> [String; 2] {
    if is_last { ["└─ ", "   "] } else { ["├─ ", "│  "] }.map(|line| format!("{indent}{line}"))
}

/// A note for what does not follow the last of the earlier snapshots.
fn rolled_back(lineage: &Lineage, earlier: &[Snapshot]) -> Option<String> {
    let follows = |snapshot: &&Snapshot| lineage.has(snapshot.lineage.layer);
    earlier.last().filter(|last| !follows(last))?;
    let base = earlier.iter().rfind(follows);
    Some(base.map_or_else(|| "rolled back".into(), |base| format!("rolled back: follows @{}", base.name)))
}

impl Tree<'_> {
    fn draw(&mut self, id: ImageId, [lead, indent]: [String; 2]) -> Result<(), Error> {
        if !self.drawn.insert(id) {
            return Ok(());
        }

        let family = self.family;
        let snapshots = self.cluster.snapshots(id)?;
        let name = format!("{lead}{}", family.name(id));
        if let Some(image) = family.images.get(&id) {
            let trashed = self
                .cluster
                .options(id)?
                .trashed
                .map(|trashed| format!("in the trash, was {}", trashed.name));
            let head = family.layers.get(&id).and_then(|record| rolled_back(&record.head, &snapshots));
            self.row(name, image.disk_bytes(), image.created_ms, trashed.into_iter().chain(head).collect());
        } else {
            self.table.row([name, "-".into(), "-".into(), "removed".into()]);
        }

        for (at, snapshot) in snapshots.iter().enumerate() {
            let [lead, indent] = branch(&indent, at + 1 == snapshots.len());
            let shown = family.snapshot_details(snapshot);
            let mut notes = shown.notes(self.sees_all_clones);
            notes.extend(rolled_back(&snapshot.lineage, snapshots.split_at(at).0));
            self.row(format!("{lead}{}", shown.spec()), snapshot.disk_bytes, snapshot.created_ms, notes);
            let clones = family.clones_of(snapshot);
            for clone in clones.iter() {
                self.draw(*clone, branch(&indent, clones.last() == Some(clone)))?;
            }
        }
        Ok(())
    }

    fn row(&mut self, name: String, bytes: u64, created_ms: u64, notes: Vec<String>) {
        let size = output::or_dash(disk_size(bytes));
        self.table.row([name, size, date(created_ms), notes.join(", ")]);
    }
}
