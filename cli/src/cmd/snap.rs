//! `drystone snap`: images as they were.

mod tree;

use super::{Global, Table};
use crate::consent::WithConsent;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_operations::snapshot::{Create, Protect, Purge, Remove, Rename, Schedule, Unprotect};
use admin_transfer::stream::diff;
use admin_volumes::master_key::RollBack;
use clap::{Args, Subcommand};

/// What to do with snapshots.
#[derive(Subcommand, Debug)]
pub enum SnapCommand {
    /// Take a snapshot of an image, or of several at one instant
    #[command(
        alias = "add",
        after_help = "Examples:
  drystone snap create vm1@monday
  drystone snap create fs/home@monday
  drystone snap create db-data@nightly db-log@nightly

The images may be in use. A snapshot is what a power cut would have left at that instant."
    )]
    Create(WithConsent<Create>),
    /// List the ranges that have changed since a snapshot
    Diff(DiffArgs),
    /// Show snapshots and their clones as a tree, hidden ones too
    #[command(aliases = ["list", "tree"])]
    #[command(after_help = "Examples:
  drystone snap ls
  drystone snap ls fs/home")]
    Ls {
        /// The image [default: all, with removed ones that clones still need]
        image: Option<String>,
    },
    /// Remove snapshots; one that has clones stays hidden until they are flattened or removed
    #[command(alias = "remove")]
    #[command(after_help = "Example:
  drystone snap rm vm1@monday")]
    Rm(WithConsent<Remove>),
    /// Remove all snapshots of an image
    #[command(after_help = "Example:
  drystone snap purge vm1 --dry-run")]
    Purge(WithConsent<Purge>),
    /// Give a snapshot another name; a schedule that took it leaves it alone from then on
    #[command(alias = "mv", after_help = "Example:\n  drystone snap rename vm1@monday before-upgrade")]
    Rename(WithConsent<Rename>),
    /// Keep a snapshot, and its image, from being removed
    #[command(after_help = "Example:
  drystone snap protect debian@v1")]
    Protect(WithConsent<Protect>),
    /// Allow a snapshot to be removed again
    #[command(after_help = "Example:
  drystone snap unprotect debian@v1")]
    Unprotect(WithConsent<Unprotect>),
    /// Give an image the contents and size of its snapshot; all snapshots stay. Refused while it is open
    #[command(alias = "revert")]
    #[command(after_help = "Examples:
  drystone snap rollback vm1@monday
  drystone snap rollback fs/home@monday     after `drystone fs stop home`")]
    Rollback(WithConsent<RollBack>),
    /// Have the cluster take and remove snapshots regularly
    #[command(after_help = "Examples:
  drystone snap schedule vm1 --hourly 24 --daily 7 --monthly 12 --at 02:30
  drystone snap schedule fs/home --every 15m --keep 8
  drystone snap schedule vm1                            show it

Periods that are not named stay as they are. 0 ends a period; its snapshots stay.")]
    Schedule(WithConsent<Schedule>),
}

/// Runs the command.
pub fn run(global: &Global, command: SnapCommand) -> Result<(), Error> {
    let cluster = &mut global.connect()?;
    match command {
        SnapCommand::Diff(args) => diff(global, cluster, &args),
        SnapCommand::Ls { image } => tree::run(global, cluster, image.as_deref()),
        SnapCommand::Create(change) => global.change(cluster, change),
        SnapCommand::Rm(change) => global.change(cluster, change),
        SnapCommand::Purge(change) => global.change(cluster, change),
        SnapCommand::Rename(change) => global.change(cluster, change),
        SnapCommand::Protect(change) => global.change(cluster, change),
        SnapCommand::Unprotect(change) => global.change(cluster, change),
        SnapCommand::Rollback(change) => global.change(cluster, change),
        SnapCommand::Schedule(change) => global.change(cluster, change),
    }
}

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

fn diff(global: &Global, cluster: &mut Cluster, args: &DiffArgs) -> Result<(), Error> {
    let extents = diff::between(cluster, &args.since, args.until.as_deref())?;
    let table = Table::of(&extents)
        .with(">OFFSET", |extent| extent.offset)
        .with(">LENGTH", |extent| extent.length)
        .with("TYPE", |extent| if extent.data { "data" } else { "zero" });
    global.either(&extents, &table.text())
}
