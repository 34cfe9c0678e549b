//! `drystone fs mount` and `unmount`.

use crate::cmd::Global;
use admin_cluster::Error;
use admin_cluster::cluster::Contact;
use admin_cluster::context::Context;
use admin_cluster::error::doing;
use admin_cluster::files::{
    MOUNT_PROGRAM, advice_without_leader, fs_image_name, strip_volume_prefix, wait_until_served,
};
use admin_cluster::plan::Plan;
use admin_cluster::units::Wait;
use files_fuse::{
    Caching, ClientConfig, LEADER_TIMEOUT, Mount, MountOptions, MountPoint, UnmountMode, split_source,
};
use placement::files::{Kind, SERVICES, Service};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

/// How long a new mount waits for a leader if no service is registered.
const NO_SERVICE_TIMEOUT: Duration = Duration::from_secs(3);

/// Mount a file system on this host through FUSE
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  drystone fs mount home /mnt -o writeback
  drystone fs mount home@monday /mnt/monday
  drystone fs mount home:/alice /home/alice

It returns when the file system is mounted, and a process stays until `drystone fs unmount`.
In /etc/fstab:  home:/  /mnt  drystone  _netdev,writeback  0 0")]
pub struct MountArgs {
    /// The file system, or a snapshot of it, which can only be read; append :/PATH for a directory
    #[arg(value_name = "NAME[@SNAPSHOT]")]
    name: String,
    /// The directory to mount it on
    dir: PathBuf,
    /// Let nobody change it through this mount
    #[arg(long)]
    read_only: bool,
    /// Let all users of this host in, as far as the files' permissions do. Always so when root mounts
    #[arg(long)]
    allow_other: bool,
    /// Let nobody run programs from this mount
    #[arg(long)]
    no_exec: bool,
    /// Keep other mounts with this flag, and NFS 4 clients, from writing the programs that run here
    #[arg(long)]
    deny_write: bool,
    /// How much to cache. Of several, the last counts
    #[arg(short, long, value_name = "OPTION", value_delimiter = ',')]
    options: Vec<CacheOption>,
    /// Do not unmount on SIGTERM or SIGINT: programs get errors, and cannot write into the directory below
    #[arg(long)]
    keep_mounted: bool,
    /// Mount again whenever the mount's process dies. Not with writeback
    #[arg(long)]
    restart: bool,
    /// Once mounted, log to the journal as drystone-mount
    #[arg(long)]
    journal: bool,
    /// Keep trying for this long while the cluster or the file system's leader is away
    #[arg(long, value_name = "TIME")]
    wait: Option<Wait>,
    /// Do not go to the background
    #[arg(short, long)]
    foreground: bool,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum CacheOption {
    /// Changes are durable after fsync, as on a local disk. Small files and writes are much faster
    Writeback,
    /// Every change is durable when it returns. This is the default
    Sync,
    /// Like sync, and nothing is cached for reading
    Nocache,
}

pub(super) fn mount(global: &Global, args: MountArgs) -> Result<(), Error> {
    if files_fuse::is_watchdog() {
        return files_fuse::watch(std::io::stdin(), &args.dir, args.restart, args.journal).map_err(from_fuse);
    }

    if args.restart && matches!(args.options.last(), Some(CacheOption::Writeback)) {
        let why = "restart does not go with writeback: programs would continue without the writes that died with the mount";
        return Err(Error::refused(format!("mount {}", args.name), why));
    }

    let (volume, _) = split_source(&args.name);
    if let Some(seconds) = args.wait.map(Wait::seconds_u32) {
        wait_until_served(&global.contact(), volume, Duration::from_secs(seconds.into()))?;
    }

    // This is checked before the mount detaches, so that the error has its kind and its hint.
    check_exists(global, volume)?;

    if args.foreground { mount_in_foreground(global, &args) } else { mount_in_background(global) }
}

fn check_exists(global: &Global, name: &str) -> Result<(), Error> {
    let mut cluster = global.connect()?;
    let spec = cluster.volume_spec(Kind::FileSystem, name)?;
    cluster.resolve(&spec)?;
    Ok(())
}

/// Runs the same command line with `--foreground` in a process of its own.
fn mount_in_background(global: &Global) -> Result<(), Error> {
    // Flags may stand anywhere before a `--`.
    let mut arguments: Vec<_> = std::env::args_os().skip(1).collect();
    let end_of_flags = arguments.iter().position(|argument| argument == "--").unwrap_or(arguments.len());
    arguments.insert(end_of_flags, "--foreground".into());

    let program = std::env::current_exe().map_err(doing("find this program"))?;
    let mut command = Command::new(program);
    command.args(arguments);

    let announcement = files_fuse::detach(command).map_err(from_fuse)?;
    global.done(&announcement)
}

fn mount_in_foreground(global: &Global, args: &MountArgs) -> Result<(), Error> {
    let contact = global.contact();
    let name = strip_volume_prefix(&args.name);
    let (volume, _) = split_source(name);
    let (leader_timeout, leader_advice) = leader_wait(&contact, volume)?;
    let mount_point = MountPoint::claim(name, &args.dir).map_err(from_fuse)?;

    let options = MountOptions {
        name: name.to_owned(),
        read_only: args.read_only,
        allow_other: args.allow_other,
        no_exec: args.no_exec,
        deny_write: args.deny_write,
        caching: match args.options.last() {
            Some(CacheOption::Writeback) => Caching::WriteBack,
            Some(CacheOption::Sync) | None => Caching::WriteThrough,
            Some(CacheOption::Nocache) => Caching::None,
        },
        keep_mounted: args.keep_mounted,
        restart: args.restart,
        journal: args.journal,
        leader_timeout,
        leader_advice,
    };
    let mut setup = ClientConfig::new(contact.service_addresses()?, MOUNT_PROGRAM);
    setup.transport = contact.transport.unwrap_or(setup.transport);
    setup.key = contact.key.clone();

    let mount = Mount::connect(&setup, mount_point, options).map_err(from_fuse)?;
    let served = serve(global, &mount);
    mount.disconnect();
    served
}

fn serve(context: &dyn Context, mount: &Mount) -> Result<(), Error> {
    let stop = context.stop()?;
    let announce = |line: &str| context.announce(line).map_err(ServeError);
    mount.serve(&stop, announce).map_err(|ServeError(error)| error)
}

/// How long to wait for a leader, and what to say if none comes. Fails if there is nothing to mount.
fn leader_wait(contact: &Contact, name: &str) -> Result<(Duration, String), Error> {
    let mut cluster = contact.connect()?;
    let file_system = name.split_once('@').map_or(name, |(file_system, _snapshot)| file_system);

    let image = cluster.file_system(file_system)?;
    if cluster.options(image.id)?.fs.stopped {
        let why = format!("it is stopped: run `drystone fs start {file_system}`");
        return Err(Error::refused(format!("mount {name}"), why));
    }
    if name.contains('@') {
        cluster.snapshot(&fs_image_name(name))?;
    }

    let advice = advice_without_leader(&mut cluster, &image)?;
    match cluster.list::<Service>(SERVICES) {
        Ok(services) if services.is_empty() => Ok((NO_SERVICE_TIMEOUT, advice)),
        // A key may lack the right to list the services.
        Ok(_) | Err(_) => Ok((LEADER_TIMEOUT, advice)),
    }
}

/// Unmount a file system from this host
#[derive(clap::Args, Debug)]
pub struct UnmountArgs {
    /// The directory that the file system is mounted on
    dir: PathBuf,
    /// Unmount even while programs use it: they get errors
    #[arg(long)]
    force: bool,
}

pub(super) fn plan_unmount(global: &Global, args: &UnmountArgs) -> Result<(), Error> {
    let path = files_fuse::find_mount(&args.dir).map_err(from_fuse)?;

    let effect = "while programs use it that takes --force, and they get errors";
    global.show_plan(&Plan::with(format!("unmount {}", path.display()), [effect]))
}

pub(super) fn unmount(global: &Global, args: &UnmountArgs) -> Result<(), Error> {
    let mode = if args.force { UnmountMode::Force } else { UnmountMode::IfIdle };
    files_fuse::unmount(&args.dir, mode).map_err(from_fuse)?;

    global.done(&format!("{} unmounted", args.dir.display()))
}

/// Gives a mount's error its kind and its hint.
fn from_fuse(error: files_fuse::Error) -> Error {
    match error {
        files_fuse::Error::Refused { what, why } => Error::Refused { what, why },
        files_fuse::Error::Rejected { what, source } => Error::Admin { what, source },
        files_fuse::Error::EventLoop(error) => Error::Client(error.to_string()),
        files_fuse::Error::Os(error) => error.into(),
        files_fuse::Error::Reported => Error::Reported,
    }
}

/// Provides the `From` that `Mount::serve` needs. Neither `admin_cluster` nor `files_fuse` can, since neither knows the other.
struct ServeError(Error);

impl From<files_fuse::Error> for ServeError {
    fn from(error: files_fuse::Error) -> Self {
        Self(from_fuse(error))
    }
}
