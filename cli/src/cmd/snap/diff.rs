//! `drystone snap diff`: what has changed since a snapshot.

use crate::cmd::Global;
use crate::output::{self, Table};
use admin::Error;
use admin::cluster::{Cluster, layers};
use admin::context::Stop;
use admin::data::stream::changes::{Changes, Subject};
use admin::data::stream::send::base_of;
use clap::Args;
use client::OpenMode;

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
    let of = layers::split(&args.since)?.0;
    let until = &match args.until.as_deref().unwrap_or(of) {
        name if name == of => name.to_owned(),
        name if name.starts_with('@') || !name.contains(['@', '/']) => {
            format!("{of}@{}", name.trim_start_matches('@'))
        }
        spec => spec.to_owned(),
    };
    let (image, snapshot) = cluster.resolve(until)?;
    let since = base_of(cluster, &image, &args.since)?.lineage.layer;
    // Open, so that it stays during the scan.
    cluster.open(&args.since, OpenMode::ReadOnly)?;
    let (open, stop) = (cluster.open(until, OpenMode::ReadOnly)?, Stop::never());
    let subject = Subject { image: &image, snapshot: snapshot.map(|snapshot| snapshot.lineage.layer), open };
    let changes =
        Changes::find(cluster, subject, Some(since), &stop)?.with_inherited(cluster, subject, &stop)?;
    let extents = Vec::from_iter(changes.extents(0..cluster.disk_bytes(open), meta::admin::IMAGE_BYTES_MAX));
    if global.json {
        return output::json(&extents);
    }
    let table = Table::of(&extents)
        .with(">OFFSET", |extent| extent.offset)
        .with(">LENGTH", |extent| extent.length)
        .with("TYPE", |extent| if extent.data { "data" } else { "zero" });
    output::line(&table.text())
}
