//! `drystone snap`: images as they were.

mod tree;

use super::{Consent, Global, Table};
use admin::Error;
use admin::cluster::Cluster;
use admin::data::stream::diff;
use admin::family::Period;
use admin::operations::snapshot::{Create, Protect, Remove, Rename, RollBack, Schedule, Which};
use admin::units::{Lifetime, TimeOfDay};
use clap::{Args, Subcommand};
use std::collections::BTreeMap;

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
    Diff(DiffArgs),
    /// Show snapshots and their clones as a tree, hidden ones too
    #[command(visible_aliases = ["list", "tree"])]
    Ls {
        /// The image [default: all, with removed ones that clones still need]
        image: Option<String>,
    },
    /// Remove snapshots; one that has clones stays hidden until they are flattened or removed
    #[command(visible_alias = "remove")]
    Rm {
        /// The snapshots
        #[arg(required = true, value_name = "IMAGE@SNAPSHOT")]
        snapshots: Vec<String>,
        /// Remove them even while somebody reads them: the reader gets errors
        #[arg(long)]
        force: bool,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
    /// Remove all snapshots of an image
    Purge {
        /// The image
        image: String,
        /// Remove them even while somebody reads them: the reader gets errors
        #[arg(long)]
        force: bool,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
    /// Give a snapshot another name; a schedule that took it leaves it alone from then on
    #[command(
        visible_alias = "mv",
        after_help = "Example:\n  drystone snap rename vm1@monday before-upgrade"
    )]
    Rename {
        /// The snapshot
        #[arg(value_name = "IMAGE@SNAPSHOT")]
        snapshot: String,
        /// Its new name
        #[arg(value_name = "[IMAGE@]NAME")]
        new_name: String,
        /// Rename it even while it is read: its readers continue, but one that reconnects asks for the old name
        #[arg(long)]
        force: bool,
    },
    /// Keep a snapshot, and its image, from being removed
    Protect {
        /// The snapshot
        #[arg(value_name = "IMAGE@SNAPSHOT")]
        snapshot: String,
    },
    /// Allow a snapshot to be removed again
    Unprotect {
        /// The snapshot
        #[arg(value_name = "IMAGE@SNAPSHOT")]
        snapshot: String,
    },
    /// Give an image the contents and size of its snapshot; all snapshots stay. Refused while it is open
    #[command(visible_alias = "revert")]
    Rollback {
        /// The snapshot
        #[arg(value_name = "IMAGE@SNAPSHOT")]
        snapshot: String,
        /// Also while it is open: whoever uses it is fenced, and gets errors
        #[arg(long)]
        force: bool,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
    /// Have the cluster take and remove snapshots regularly
    Schedule(ScheduleArgs),
}

impl SnapCommand {
    /// The arguments that begin with the name of an image.
    pub(super) fn specs(&mut self) -> Vec<&mut String> {
        let has_image = |spec: &&mut String| spec.find('@').is_some_and(|at| at > 0);
        match self {
            Self::Create { snapshots } | Self::Rm { snapshots, .. } => snapshots.iter_mut().collect(),
            Self::Diff(args) => args.until.iter_mut().filter(has_image).chain([&mut args.since]).collect(),
            Self::Ls { image } => image.iter_mut().collect(),
            Self::Rename { snapshot, new_name, .. } => {
                [new_name].into_iter().filter(has_image).chain([snapshot]).collect()
            }
            Self::Purge { image, .. } | Self::Schedule(ScheduleArgs { image, .. }) => vec![image],
            Self::Protect { snapshot } | Self::Unprotect { snapshot } | Self::Rollback { snapshot, .. } => {
                vec![snapshot]
            }
        }
    }
}

/// `snap ls`, of the volumes of one kind.
pub(super) fn list_of_volumes(
    global: &Global,
    cluster: &mut Cluster,
    kind: placement::files::Kind,
) -> Result<(), Error> {
    tree::run(global, cluster, None, |name| placement::files::Kind::of(name) == Some(kind))
}

/// Runs the command.
pub fn run(global: &Global, command: SnapCommand) -> Result<(), Error> {
    perform(global, &mut global.connect()?, command)
}

pub(super) fn perform(global: &Global, cluster: &mut Cluster, command: SnapCommand) -> Result<(), Error> {
    match command {
        SnapCommand::Diff(args) => diff(global, cluster, &args),
        SnapCommand::Create { snapshots } => global.perform(cluster, Create { snapshots }),
        SnapCommand::Ls { image } => tree::run(global, cluster, image.as_deref(), |_| true),
        SnapCommand::Rm { snapshots, force, consent } => {
            global.asking(consent).perform(cluster, Remove { which: Which::Named(snapshots), force })
        }
        SnapCommand::Purge { image, force, consent } => {
            global.asking(consent).perform(cluster, Remove { which: Which::AllOf(image), force })
        }
        SnapCommand::Rename { snapshot, new_name, force } => {
            global.perform(cluster, Rename { snapshot, new_name, force })
        }
        SnapCommand::Protect { snapshot } => global.perform(cluster, Protect { snapshot, protected: true }),
        SnapCommand::Unprotect { snapshot } => {
            global.perform(cluster, Protect { snapshot, protected: false })
        }
        SnapCommand::Rollback { snapshot, force, consent } => {
            global.asking(consent).perform(cluster, RollBack { snapshot, force })
        }
        SnapCommand::Schedule(ScheduleArgs { image, periods, at, off }) => {
            global.perform(cluster, Schedule { image, periods: periods.named(), at, off })
        }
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

/// A change of a schedule.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  drystone snap schedule vm1 --hourly 24 --daily 7 --monthly 12 --at 02:30
  drystone snap schedule vm1 --every 15m --keep 8
  drystone snap schedule vm1                            show it

Periods that are not named stay as they are. 0 ends a period; its snapshots stay.")]
pub struct ScheduleArgs {
    /// The image
    image: String,
    #[command(flatten)]
    periods: PeriodArgs,
    /// The time of day, in UTC, from which all periods count [default: 00:00]
    #[arg(long, value_name = "HH:MM")]
    at: Option<TimeOfDay>,
    /// End the schedule; its snapshots stay
    #[arg(long, conflicts_with_all = ["periods", "at"])]
    off: bool,
}

/// How many snapshots of which periods are kept. Other flags can conflict with all of them as the group `periods`.
#[derive(clap::Args, Clone, Debug)]
#[group(id = "periods")]
pub struct PeriodArgs {
    /// Keep this many hourly snapshots
    #[arg(long, value_name = "N")]
    pub hourly: Option<u32>,
    /// Keep this many daily snapshots
    #[arg(long, value_name = "N")]
    pub daily: Option<u32>,
    /// Keep this many weekly snapshots
    #[arg(long, value_name = "N")]
    pub weekly: Option<u32>,
    /// Keep this many monthly snapshots
    #[arg(long, value_name = "N")]
    pub monthly: Option<u32>,
    /// Another period, like 15m, 2w or 1y
    #[arg(long, value_name = "TIME", requires = "keep")]
    pub every: Option<Lifetime>,
    /// Keep this many snapshots of that period
    #[arg(long, value_name = "N", requires = "every")]
    pub keep: Option<u32>,
}

impl PeriodArgs {
    /// The periods that were named, as `meta::date::Period::seconds`, each with its number to keep.
    pub fn named(&self) -> BTreeMap<u64, u32> {
        Period::to_keep([self.hourly, self.daily, self.weekly, self.monthly], self.every, self.keep)
    }
}
