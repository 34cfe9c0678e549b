//! `drystone snap`: images as they were.

mod diff;

mod schedule;
mod tree;

use super::Global;
use crate::consent::Consent;
use admin::Error;
use admin::cluster::Cluster;
use admin::operations::snapshot::{Create, Protect, Remove, Rename, RollBack, Which};
use clap::Subcommand;
pub(super) use schedule::ScheduleArgs;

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
        SnapCommand::Diff(args) => diff::run(global, cluster, &args),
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
        SnapCommand::Schedule(args) => schedule::run(global, cluster, &args),
    }
}
