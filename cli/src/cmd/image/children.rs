//! `drystone image children`: who depends on an image.

use crate::cmd::Global;
use crate::output::{Table, or_dash};
use admin::Error;
use admin::cluster::Cluster;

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
    let shown = admin::listings::images::children(cluster, &args.name, args.descendants)?;
    let table = Table::of(&shown)
        .with("NAME", |child| &child.image.name)
        .with("POOL", |child| &child.pool_name)
        .with("STATE", |child| child.image.state())
        .with("PARENT", |child| or_dash(child.parent.as_ref()));
    global.either(&shown, &table.text())
}
