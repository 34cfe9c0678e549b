//! `drystone fs`: file systems. Their snapshots, clones and names are those of their images.

mod inside;
mod mount;
pub(super) mod show;

use super::volume::{CloneArgs, RenameArgs, Volumes};
use super::{Consent, Global};
use crate::consent::WithConsent;
use admin_cluster::Error;
use admin_operations::files;
use admin_volumes::check::CheckFileSystem;
use admin_volumes::locks;
use admin_volumes::repair::RepairFileSystem;
use clap::Subcommand;
use placement::files::Kind;

/// What to do with file systems.
#[derive(Subcommand, Debug)]
pub enum FsCommand {
    /// Create a file system; it takes space only for what is written to it
    #[command(after_help = "Examples:
  drystone fs create home --export 10.0.0.0/24
  drystone fs create scratch --pool ssd --quota 2T

`drystone serve` has to run on some host. Everybody may make files in the root directory, as in /tmp.")]
    Create(WithConsent<files::Create>),
    /// List file systems, what they take, and who leads them
    #[command(alias = "list")]
    #[command(after_help = "Example:
  drystone fs ls")]
    Ls,
    /// Show a file system, and who has it open
    #[command(after_help = "Example:
  drystone fs info home")]
    Info {
        /// Its name
        name: String,
    },
    /// Change the quota of a file system, or how long it waits for silent clients, also while it is in use
    #[command(after_help = "Examples:
  drystone fs set home --quota 2TiB
  drystone fs set home --quota none --max-files 1000000
  drystone fs set home --keep-expired 1h")]
    Set(WithConsent<files::Limit>),
    /// Give a file system another name; mounts continue, and new ones need that name
    #[command(alias = "mv")]
    #[command(after_help = "Example:
  drystone fs rename home users")]
    Rename(WithConsent<RenameArgs>),
    /// Remove a file system with its snapshots
    #[command(aliases = ["remove", "destroy"])]
    #[command(after_help = "Example:
  drystone fs rm scratch

Refused while it is mounted or exported. `drystone trash move fs/home` can be taken back.")]
    Rm {
        /// Its name
        name: String,
        /// Remove it even while it is mounted or exported: whoever uses it gets errors
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        consent: Consent,
    },
    /// Have all services close a file system, as for a rollback; its clients wait
    #[command(after_help = "Example:
  drystone fs stop home")]
    Stop(WithConsent<files::Stop>),
    /// Serve a file system that was stopped, or that has come as a copy
    #[command(after_help = "Example:
  drystone fs start home")]
    Start(WithConsent<files::Start>),
    /// Let hosts mount a file system by NFS, and print the command that does it
    #[command(after_help = "Examples:
  drystone fs export home --to 10.0.0.0/24
  drystone fs export home --to 10.0.0.7 --no-root-squash
  drystone fs export home --directory /projects/a --to 10.0.1.0/24

NFS trusts these hosts to say who their users are. Of several exports that have a host, the narrowest counts.")]
    Export(WithConsent<files::AddExports>),
    /// List who may mount file systems by NFS
    #[command(after_help = "Examples:
  drystone fs exports
  drystone fs exports home")]
    Exports {
        /// Only of this one, with the commands that mount it
        name: Option<String>,
    },
    /// End exports of a file system
    #[command(after_help = "Examples:
  drystone fs unexport home --to 10.0.0.0/24
  drystone fs unexport home --all")]
    Unexport(WithConsent<files::RemoveExports>),
    /// Mount a file system on this host, by FUSE
    Mount(mount::MountArgs),
    /// End such a mount
    #[command(alias = "umount")]
    #[command(after_help = "Example:
  drystone fs unmount /mnt")]
    Unmount {
        #[command(flatten)]
        args: mount::UnmountArgs,
        /// Say what would happen, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Make a new file system from a snapshot, at once; it has no exports and no quota of its own
    #[command(after_help = "Example:
  drystone fs clone home@monday home-test")]
    Clone(WithConsent<CloneArgs>),
    /// Limit users, groups and directories within a file system; list what they have
    #[command(subcommand)]
    Quota(inside::QuotaCommand),
    /// List who holds locks in a file system, or break those of a client
    #[command(after_help = "Examples:
  drystone fs locks home
  drystone fs locks home --evictions

The locks of a client that has been silent for 90 s are listed until another client wants them, or for a day.")]
    Locks {
        #[command(flatten)]
        change: WithConsent<locks::Break>,
        /// List the clients that were evicted, and why
        #[arg(long, conflicts_with = "client")]
        evictions: bool,
    },
    /// Check a file system's names, sizes and space, also while it is in use
    #[command(after_help = "Examples:
  drystone fs check home
  drystone fs check home@monday

It reads a snapshot, so the file system may be in use. The exit code is 1 if something is wrong.")]
    Check(WithConsent<CheckFileSystem>),
    /// Rebuild a damaged file system's names from every page that can be read
    #[command(after_help = "Examples:
  drystone fs repair home --dry-run
  drystone fs repair home
  drystone fs repair home --finish

The file system is stopped meanwhile, and a snapshot keeps it as it was. If the repair is cut off, run it again.")]
    Repair(WithConsent<RepairFileSystem>),
}

/// Runs the command.
pub fn run(global: &Global, command: FsCommand) -> Result<(), Error> {
    if let FsCommand::Unmount { args, dry_run } = &command {
        if *dry_run {
            return mount::plan_unmount(global, args);
        }
        return mount::unmount(global, args);
    }

    if let FsCommand::Mount(args) = command {
        return mount::mount(global, args);
    }

    let cluster = &mut global.connect()?;
    let volumes = Volumes { global, cluster, kind: Kind::FileSystem };
    match command {
        FsCommand::Mount(_) | FsCommand::Unmount { .. } => Ok(()),
        FsCommand::Ls => show::list(global, cluster),
        FsCommand::Info { name } => show::info(global, cluster, &name),
        FsCommand::Exports { name } => show::exports(global, cluster, name.as_deref()),
        FsCommand::Locks { change, evictions: true } => {
            inside::list_evictions(global, cluster, &change.request.name)
        }
        FsCommand::Locks { change, .. } if change.request.client.is_none() => {
            inside::list_locks(global, cluster, &change.request.name)
        }
        FsCommand::Create(change) => global.change(cluster, change),
        FsCommand::Set(change) => global.change(cluster, change),
        FsCommand::Stop(change) => global.change(cluster, change),
        FsCommand::Start(change) => global.change(cluster, change),
        FsCommand::Export(change) => global.change(cluster, change),
        FsCommand::Unexport(change) => global.change(cluster, change),
        FsCommand::Locks { change, .. } => global.change(cluster, change),
        FsCommand::Rename(change) => volumes.rename(change),
        FsCommand::Rm { name, force, consent } => volumes.remove(&name, force, Default::default(), consent),
        FsCommand::Clone(change) => volumes.clone_to(change),
        FsCommand::Quota(command) => inside::quota(global, cluster, command),
        FsCommand::Repair(change) => global.change(cluster, change),
        FsCommand::Check(change) => volumes.check(&change.request.resolve(), change.consent),
    }
}
