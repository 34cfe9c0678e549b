//! `drystone fs`: file systems. Their snapshots, clones and names are those of their images.

mod inside;
mod mount;
mod show;

use super::image::NewLabels;
use super::snap::{ScheduleArgs, SnapCommand};
use super::volume::{RenameArgs, StartArgs, StopArgs, Volumes};
use super::{Consent, Global};
use admin::Error;
use admin::operations::files;
use admin::units::ByteSize;
use admin_volumes::check::Check;
use clap::Subcommand;
use placement::files::{Export, Kind, Network};
use std::str::FromStr;

/// A value, or the word `none`.
#[derive(Clone, Copy, Debug)]
pub struct OrNone<T>(pub Option<T>);

impl<T: FromStr> FromStr for OrNone<T> {
    type Err = T::Err;

    fn from_str(text: &str) -> Result<Self, T::Err> {
        (text != "none").then(|| text.parse()).transpose().map(Self)
    }
}

/// What to do with file systems.
#[derive(Subcommand, Debug)]
pub enum FsCommand {
    /// Create a file system; it takes space only for what is written to it
    #[command(after_help = "Examples:
  drystone fs create home --pool ssd
  drystone fs create scratch --pool ssd --quota 2T

`drystone serve` has to run on some host. Everybody may make files in the root directory, as in /tmp.")]
    Create {
        /// Its name
        name: String,
        /// The pool it lives in [default: the only one]
        #[arg(short, long)]
        pool: Option<String>,
        /// Its limits
        #[command(flatten)]
        limits: Limits,
        /// Its labels
        #[command(flatten)]
        labels: NewLabels,
    },
    /// List file systems, what they take, and who leads them
    #[command(visible_alias = "list")]
    Ls,
    /// Show a file system, and who has it open
    Info {
        /// Its name
        name: String,
    },
    /// Change the quota of a file system, also while it is in use
    #[command(group = clap::ArgGroup::new("limit").args(["quota", "max_files"]).required(true).multiple(true))]
    Set {
        /// Its name
        name: String,
        /// Its limits
        #[command(flatten)]
        limits: Limits,
    },
    /// Give a file system another name; mounts continue, and new ones need that name
    #[command(visible_alias = "mv")]
    Rename(RenameArgs),
    /// Remove a file system with its snapshots
    #[command(visible_aliases = ["remove", "destroy"])]
    #[command(
        after_help = "Refused while it is mounted or exported. `drystone trash move fs/home` can be taken back."
    )]
    Rm {
        /// Its name
        name: String,
        /// Remove it even while it is mounted or exported: whoever uses it gets errors
        #[arg(long)]
        force: bool,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
    /// Have all services close a file system, as for a rollback; its clients wait
    Stop(StopArgs),
    /// Serve a file system that was stopped, or that has come as a copy
    Start(StartArgs),
    /// Let hosts mount a file system by NFS, and print the command that does it
    Export(ExportArgs),
    /// List who may mount file systems by NFS
    Exports {
        /// Only of this one, with the commands that mount it
        name: Option<String>,
    },
    /// End exports of a file system
    Unexport {
        /// Its name
        name: String,
        /// The network of an export; may be repeated
        #[arg(long, value_name = "NETWORK", value_delimiter = ',', required_unless_present = "all")]
        to: Vec<Network>,
        /// End all of them
        #[arg(long, conflicts_with = "to")]
        all: bool,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
    /// Mount a file system on this host, by FUSE
    Mount(mount::MountArgs),
    /// End such a mount
    #[command(visible_alias = "umount")]
    Unmount(mount::UnmountArgs),
    /// Take, list and remove snapshots of file systems; roll back to one
    #[command(subcommand, visible_alias = "snapshot")]
    #[command(
        after_help = "IMAGE is the name of a file system here. Its snapshots are in the hidden directory .snapshots of its root."
    )]
    Snap(SnapCommand),
    /// Have the cluster take and remove snapshots of a file system regularly
    #[command(after_help = "Example:\n  drystone fs schedule home --hourly 24 --daily 7 --at 02:30")]
    Schedule(ScheduleArgs),
    /// Make a new file system from a snapshot, at once; it has no exports and no quota of its own
    Clone {
        /// The snapshot
        #[arg(value_name = "NAME@SNAPSHOT")]
        snapshot: String,
        /// The name of the new file system
        new_name: String,
        /// The pool it lives in [default: that of the source]
        #[arg(short, long)]
        pool: Option<String>,
        /// Its labels
        #[command(flatten)]
        labels: NewLabels,
    },
    /// Limit users, groups and directories within a file system; list what they have
    #[command(subcommand)]
    Quota(inside::QuotaCommand),
    /// List who holds locks in a file system, or break those of a client
    Locks(inside::LocksArgs),
    /// Check a file system's names, sizes and space, also while it is in use
    Check(inside::CheckArgs),
    /// Show the services and the address that moves between them, or set that
    #[command(after_help = "Examples:
  drystone fs address 10.0.0.100/24
  drystone fs address none

NFS and S3 clients that use this address continue when a service's host fails.")]
    Address {
        /// A free IPv4 or IPv6 address in the services' network, with the length of its prefix
        #[arg(value_name = "ADDRESS/BITS|none")]
        address: Option<OrNone<Network>>,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
}

/// The limits of a whole file system.
#[derive(clap::Args, Debug)]
pub struct Limits {
    /// The most that its files may take, like 500GiB; snapshots do not count
    #[arg(long, value_name = "SIZE|none")]
    quota: Option<OrNone<ByteSize>>,
    /// The most files and directories
    #[arg(long, value_name = "N|none")]
    max_files: Option<OrNone<u64>>,
}

impl Limits {
    /// Bytes and files; 0 for `none`.
    fn given(&self) -> Result<(Option<u64>, Option<u64>), Error> {
        Ok((limit(self.quota, |size| size.0)?, limit(self.max_files, |most| most)?))
    }
}

/// A limit as operations take it: 0 for `none`.
pub(super) fn limit<T>(given: Option<OrNone<T>>, number: fn(T) -> u64) -> Result<Option<u64>, Error> {
    given.map(|given| files::limit(given.0.map(number))).transpose()
}

/// New exports.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  drystone fs export home --to 10.0.0.0/24
  drystone fs export home --to 10.0.0.7 --no-root-squash

NFS trusts these hosts to say who their users are. Of several exports that have a host, the narrowest counts.")]
pub struct ExportArgs {
    /// The file system
    name: String,
    /// An address or network, like 10.0.0.0/24; may be repeated. An export to the same network is replaced
    #[arg(long, value_name = "NETWORK", value_delimiter = ',', required = true)]
    to: Vec<Network>,
    /// Let them change nothing
    #[arg(long)]
    read_only: bool,
    /// Let their root be root here, too [default: it is user and group 65534]
    #[arg(long)]
    no_root_squash: bool,
    /// Take a user's groups from the service's host: NFS carries only 16
    #[arg(long)]
    look_up_groups: bool,
    /// Also admit clients that use a port above 1023, as any user of those hosts can
    #[arg(long)]
    any_port: bool,
}

impl ExportArgs {
    fn into_request(self) -> files::AddExports {
        let export = |to: &Network| {
            let mut export = Export::to(*to);
            (export.read_only, export.no_root_squash) = (self.read_only, self.no_root_squash);
            (export.look_up_groups, export.any_port) = (self.look_up_groups, self.any_port);
            export
        };
        files::AddExports { exports: self.to.iter().map(export).collect(), name: self.name }
    }
}

/// Runs the command.
pub fn run(global: &Global, command: FsCommand) -> Result<(), Error> {
    if let FsCommand::Unmount(args) = &command {
        return mount::unmount(global, args);
    }
    if let FsCommand::Mount(args) = command {
        return mount::mount(global, args);
    }
    let cluster = &mut global.connect()?;
    let volumes = Volumes { global, cluster, kind: Kind::FileSystem };
    match command {
        FsCommand::Mount(_) | FsCommand::Unmount(_) => Ok(()),
        FsCommand::Create { name, pool, limits, labels } => {
            let (quota_bytes, quota_files) = limits.given()?;
            global.perform(
                cluster,
                files::Create { name, pool, quota_bytes, quota_files, labels: labels.label },
            )
        }
        FsCommand::Ls => show::list(global, cluster),
        FsCommand::Info { name } => show::info(global, cluster, &name),
        FsCommand::Set { name, limits } => {
            let (quota_bytes, quota_files) = limits.given()?;
            global.perform(cluster, files::Limit { name, quota_bytes, quota_files })
        }
        FsCommand::Rename(args) => volumes.rename(&args),
        FsCommand::Rm { name, force, consent } => volumes.remove(&name, force, consent),
        FsCommand::Stop(StopArgs { name, consent }) => {
            global.asking(consent).perform(cluster, files::Stop { name })
        }
        FsCommand::Start(StartArgs { name, yes }) => {
            global.asking(Consent { yes, dry_run: false }).perform(cluster, files::Start { name })
        }
        FsCommand::Export(args) => global.perform(cluster, args.into_request()),
        FsCommand::Exports { name } => show::exports(global, cluster, name.as_deref()),
        FsCommand::Unexport { name, to, all, consent } => {
            global.asking(consent).perform(cluster, files::RemoveExports { name, to: (!all).then_some(to) })
        }
        FsCommand::Snap(command) => volumes.snapshots(command),
        FsCommand::Schedule(args) => volumes.snapshots(SnapCommand::Schedule(args)),
        FsCommand::Clone { snapshot, new_name, pool, labels } => {
            volumes.clone_to(&snapshot, &new_name, pool, labels.label)
        }
        FsCommand::Quota(command) => inside::quota(global, cluster, command),
        FsCommand::Locks(args) => inside::locks(global, cluster, &args),
        FsCommand::Check(inside::CheckArgs { name, free, consent }) => {
            volumes.check(&Check { name, free }, consent)
        }
        FsCommand::Address { address: None, .. } => show::address(global, cluster),
        FsCommand::Address { address: Some(OrNone(address)), consent } => {
            global.asking(consent).perform(cluster, files::SetAddress { address })
        }
    }
}
