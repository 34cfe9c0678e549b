//! `drystone image children`: who depends on an image.

use crate::cmd::Global;
use crate::output::{Table, or_dash};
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
    let table = Table::of(&shown)
        .with("NAME", |child| &child.image.name)
        .with("POOL", |child| &child.pool_name)
        .with("STATE", |child| child.image.state())
        .with("PARENT", |child| or_dash(child.parent.as_ref()));
    global.either(&shown, &table.text())
}
