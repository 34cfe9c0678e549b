//! `drystone snap diff`: what has changed since a snapshot.

use crate::cmd::Global;
use crate::output::Table;
use admin::Error;
use admin::cluster::Cluster;
use admin::data::stream::diff;
use clap::Args;

/// What is compared.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  drystone snap diff vm1@monday tuesday
  drystone snap diff vm1@monday               up to now

Offsets and lengths are bytes. A block that was written again with the same content counts as changed.")]
pub struct DiffArgs {
    /// The snapshot to compare with
    #[arg(value_name = "IMAGE@SNAPSHOT")]
    pub since: String,
    /// Another snapshot of that image [default: the image as it is now]
    #[arg(value_name = "[IMAGE@]SNAPSHOT")]
    pub until: Option<String>,
}

pub(super) fn run(global: &Global, cluster: &mut Cluster, args: &DiffArgs) -> Result<(), Error> {
    let extents = diff::between(cluster, &args.since, args.until.as_deref())?;
    let table = Table::of(&extents)
        .with(">OFFSET", |extent| extent.offset)
        .with(">LENGTH", |extent| extent.length)
        .with("TYPE", |extent| if extent.data { "data" } else { "zero" });
    global.either(&extents, &table.text())
}
