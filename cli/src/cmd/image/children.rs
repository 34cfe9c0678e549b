//! `drystone image children`: who depends on an image.

use crate::cmd::Global;
use crate::output::Table;
use admin::Error;
use admin::cluster::Cluster;
use admin::family::{Family, ShownImage};
use std::collections::BTreeSet;

/// Whose clones.
#[derive(clap::Args, Debug)]
pub struct ChildrenArgs {
    /// The snapshot, or an image for all its snapshots
    #[arg(value_name = "IMAGE[@SNAPSHOT]")]
    name: String,
    /// Also the clones of those clones
    #[arg(short = 'r', long)]
    descendants: bool,
}

pub(super) fn run(global: &Global, cluster: &mut Cluster, args: &ChildrenArgs) -> Result<(), Error> {
    let (image, snapshot) = cluster.resolve(&args.name)?;
    let layer = snapshot.map(|snapshot| snapshot.lineage.layer);
    let children = BTreeSet::from_iter(Family::read(cluster)?.children(image.id, layer, args.descendants));
    let mut shown = ShownImage::all(cluster)?;
    shown.retain(|about| children.contains(&about.image.id));
    let mut table = Table::new(&["NAME", "POOL", "STATE", "PARENT"]);
    for ShownImage { image, pool_name, parent, .. } in &shown {
        let parent = parent.as_ref().map_or("-".into(), ToString::to_string);
        table.row([image.name.clone(), pool_name.clone(), image.state().to_string(), parent]);
    }
    global.either(&shown, &table.text())
}
