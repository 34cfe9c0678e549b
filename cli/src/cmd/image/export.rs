//! `drystone image export`: an image becomes a file again, or a stream.

use super::DEPTH_MAX;
use crate::cmd::Global;
use admin::Error;
use admin::cluster::Cluster;
use admin::data::transfer::DEFAULT_DEPTH;
use admin::operations::export::Export;
use clap::Args;
use std::path::PathBuf;

/// An export.
#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("streamed").multiple(true))]
pub struct ExportArgs {
    /// The image, or IMAGE@SNAPSHOT
    pub name: String,
    /// The file or block device, or - for standard output
    #[arg(required_unless_present = "dry_run")]
    pub target: Option<PathBuf>,
    /// Write a full stream instead of a raw disk. That of a snapshot starts a chain of backups
    #[arg(long, group = "streamed")]
    pub stream: bool,
    /// Write a stream of what differs from this snapshot of the same image
    #[arg(long, value_name = "SNAPSHOT", group = "streamed", visible_alias = "from-snap")]
    pub since: Option<String>,
    /// Go on with a stream that was cut off, where `drystone image import --resume-point` says
    #[arg(long, value_name = "BYTE", requires = "streamed")]
    pub resume: Option<u64>,
    /// Overwrite a file that exists, or a block device
    #[arg(long)]
    pub force: bool,
    /// Say how large the output would be, and write nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Requests of 1 MiB in flight
    #[arg(long, default_value_t = DEFAULT_DEPTH, value_parser = clap::value_parser!(u16).range(1..=DEPTH_MAX))]
    pub depth: u16,
}

pub(super) fn run(global: &Global, cluster: &mut Cluster, args: ExportArgs) -> Result<(), Error> {
    let ExportArgs { name, target, stream, since, resume, force, dry_run, depth } = args;
    let export = Export { name, target: target.filter(|_| !dry_run), stream, since, resume, force, depth };
    match &export.target {
        // Standard output belongs to the data.
        Some(path) if path.as_os_str() == "-" => export.run(cluster, global).map(drop),
        _ => global.perform(cluster, export),
    }
}
