//! `drystone snap`: images as they were.

mod diff;

use super::Global;
use crate::cluster::Cluster;
use crate::error::CliError;
use crate::{layers, output};
use clap::Subcommand;

/// What to do with snapshots.
#[derive(Subcommand, Debug)]
pub enum SnapCommand {
    /// Take a snapshot of an image, or of several at one instant
    #[command(
        visible_alias = "add",
        after_help = "Examples:
  drystone snap create vm1@monday
  drystone snap create db-data@nightly db-log@nightly

The images may be in use. A snapshot is what a power cut would have left at that instant."
    )]
    Create {
        /// The images, and the names of their snapshots
        #[arg(required = true, value_name = "IMAGE@SNAPSHOT")]
        snapshots: Vec<String>,
    },
    /// List the ranges that have changed since a snapshot
    Diff(diff::DiffArgs),
}

/// Runs the command.
pub fn run(global: &Global, command: SnapCommand) -> Result<(), CliError> {
    let cluster = &mut Cluster::connect(global)?;
    match command {
        SnapCommand::Diff(args) => diff::run(global, cluster, &args),
        SnapCommand::Create { snapshots } => create(global, cluster, &snapshots),
    }
}

fn create(global: &Global, cluster: &mut Cluster, specs: &[String]) -> Result<(), CliError> {
    let mut group = Vec::new();
    for spec in specs {
        let (image, name) = layers::split(spec)?;
        group.push((cluster.image(image)?.id, name));
    }
    cluster.take_snapshots(&group)?;
    output::done(global, &format!("snapshot {} created", specs.join(", ")))
}
