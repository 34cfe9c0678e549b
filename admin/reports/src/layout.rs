//! Messages about failure domains and disk classes, for `explain` and plans.

use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::state::ClusterState;
use meta::problems::{of_layout, unused_class};
use meta::txn::counted;
use meta::txn::layout::HARD_DISKS;
use meta::txn::spread::Domain;
use placement::layout::{self, Layout, Spread};
use placement::{Pool, key};
use wire::DiskUuid;

/// Describes a pool's failure domain, such as `host`, or `host, 2 in each`.
pub fn describe_domain(pool: &Pool, spread: &Spread) -> String {
    let (domain, per_domain) = Domain::of(pool, spread);
    if per_domain == 1 {
        return domain.word().to_owned();
    }
    format!("{}, {per_domain} in each", domain.word())
}

/// Describes a pool's placement rule: its failure domain, its disk classes and its rails.
pub fn describe_spread(pool: &Pool, spread: &Spread) -> String {
    let mut parts = vec![format!("failure domain {}", describe_domain(pool, spread))];
    if !spread.classes.is_empty() {
        parts.push(format!("class {}", spread.classes.join(",")));
    }
    if let Some(class) = &spread.primary_class {
        parts.push(format!("primaries on {class}"));
    }
    if let Some(rails) = spread.rails {
        parts.push(format!("{rails} rails"));
    }
    if !spread.nodes.is_empty() {
        parts.push(format!("stays on {}", meta::txn::listed(&spread.nodes, "node", "nodes")));
    }
    if spread.gains_copies {
        parts.push("gains copies as hosts join".to_owned());
    }
    parts.join("; ")
}

/// Says whether a disk that has begun to serve will get data. The text continues a sentence about the disk.
pub fn describe_backfill(cluster: &mut Cluster, disk: DiskUuid) -> Result<String, Error> {
    let prefixes = [key::POOLS, key::NODES, layout::LAYOUT].map(str::to_owned);
    let view = cluster.keys(&prefixes)?.view()?;

    let pools: Vec<&Pool> = view.pools().values().filter(|pool| !pool.removing).collect();
    if pools.is_empty() {
        return Ok("stays empty until there is a pool".to_owned());
    }

    if let Some(class) = class_of(&view.layout, &disk) {
        let is_used = pools
            .iter()
            .any(|pool| view.layout.pools.get(&pool.id).is_none_or(|spread| spread.takes(Some(class))));
        if !is_used {
            return Ok(format!("stays empty, as {}", unused_class(class)));
        }
    }
    Ok("is being filled".to_owned())
}

fn class_of<'a>(layout: &'a Layout, disk: &DiskUuid) -> Option<&'a str> {
    layout.disks.get(disk)?.class.as_deref()
}

/// Says how I/O changes for the disks that gain or lose the class `hdd`.
pub fn describe_hdd_changes(before: &Layout, after: &Layout) -> Vec<String> {
    let mut to_hdd = 0;
    let mut to_flash = 0;
    for disk in after.disks.keys() {
        let was_hdd = class_of(before, disk) == Some(HARD_DISKS);
        let is_hdd = class_of(after, disk) == Some(HARD_DISKS);
        if is_hdd && !was_hdd {
            to_hdd += 1;
        } else if was_hdd && !is_hdd {
            to_flash += 1;
        }
    }

    let mut lines = Vec::new();
    if to_hdd > 0 {
        lines.push(format!(
            "from now on {}: small writes are gathered and written \
             back, and scrub and recovery share by the disk's time",
            counted(to_hdd, "disk is driven as a hard disk", "disks are driven as hard disks")
        ));
    }
    if to_flash > 0 {
        lines.push(format!(
            "from now on {} driven as flash: scrub and recovery no longer spare a disk's \
             head, and would slow down the clients of a real hard disk",
            counted(to_flash, "disk is", "disks are")
        ));
    }
    lines
}

/// The notes of `status` on the layout, for plans that change it.
pub fn placement_notes(state: &ClusterState) -> Vec<String> {
    of_layout(&state.view).iter().map(ToString::to_string).collect()
}
