//! A mount from its start to its end. All of this runs on the gateway's thread.

use crate::background::{LOG, leave_session_if_detached, log_to_journal, redirect_output_if_detached};
use crate::convert::NodeIds;
use crate::dispatch::Dispatcher;
use crate::env::{FuseEnv, MountClient};
use crate::error::Error;
use crate::kernel::RequestReader;
use crate::mount_point::{MountPoint, Replacement, SUBTYPE, require_dead_mount};
use crate::submounts::Submount;
use crate::watchdog::{Watchdog, former_directory, is_successor};
use drystone::AdminError;
use files_gateway::{ClientConfig, Gateway, TaskId};
use files_protocol::{Credentials, FileKind, Files, Handle, LeaseMode, OWNER_BYTES_MAX, Op};
use fuser::{Config, InitFlags, MountOption, Session, SessionACL, SessionUnmounter};
use std::cell::{Cell, OnceCell};
use std::rc::Rc;
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::process::{become_io_flusher, spawn_thread};
use support_os::{Stop, host_name, notify};

/// How long a new mount usually waits for a leader: longer than one takes to move.
pub const LEADER_TIMEOUT: Duration = Duration::from_secs(15);
/// How long programs are still served after a signal, and how long the leader may take to end the lease.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a mount that ends waits for a leader to take its last changes. systemd waits 90 s for a process to end.
const FINAL_SYNC_TIMEOUT: Duration = Duration::from_secs(80);
const LABEL_CHARS_MAX: usize = OWNER_BYTES_MAX / char::MAX.len_utf8();

/// Splits `NAME[@SNAPSHOT][:/PATH]` into what precedes the path, and the path. No name has a slash.
pub fn split_source(source: &str) -> (&str, &str) {
    source.split_once(":/").unwrap_or((source, ""))
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Caching {
    /// Every call asks the leader.
    None,
    /// Reads are cached under leases, and every change is durable when it returns.
    #[default]
    WriteThrough,
    /// Changes are durable only after `fsync`.
    WriteBack,
}

impl Caching {
    fn option(self) -> &'static str {
        match self {
            Self::None => "nocache",
            Self::WriteThrough => "sync",
            Self::WriteBack => "writeback",
        }
    }
}

#[derive(Clone, Debug)]
pub struct MountOptions {
    /// The file system, such as `home`, `home@monday` for a snapshot, or `home:/alice` for a directory.
    pub name: String,
    /// A snapshot is read-only even without this.
    pub read_only: bool,
    /// Other users may use the mount, as far as the files' permissions go. They always may if root mounts.
    pub allow_other: bool,
    /// Programs cannot be run from the mount.
    pub no_exec: bool,
    /// Mounts with this option cannot write the programs that each other's hosts run.
    pub deny_write: bool,
    pub caching: Caching,
    /// A stop leaves the dead mount in place.
    pub keep_mounted: bool,
    /// The watchdog runs this process's command line again if it dies.
    pub restart: bool,
    /// Once mounted, the process logs to the journal.
    pub journal: bool,
    /// How long to wait for the file system's leader.
    pub leader_timeout: Duration,
    /// What to say if none has come by then.
    pub leader_advice: String,
}

/// A client of a file system that has its lease, and can serve the kernel.
pub struct Mount {
    options: MountOptions,
    client: Rc<MountClient>,
    /// The task that holds the cache leases, once the file system is served.
    holder: Cell<Option<TaskId>>,
    /// This is set when the cluster no longer accepts the client.
    rejection: Rc<OnceCell<AdminError>>,
    /// Tells the thread that reads the kernel's requests that nobody takes them any longer.
    ended: Stop,
    /// This field is dropped last, because `unmount` waits for its lock.
    mount_point: MountPoint,
}

impl Mount {
    /// Starts a gateway, and takes a lease at the file system's leader.
    pub fn connect(
        setup: &ClientConfig,
        mut mount_point: MountPoint,
        mut options: MountOptions,
    ) -> Result<Self, Error> {
        if let Err(why) = become_io_flusher() {
            tracing::info!("{why}");
        }

        if is_successor() {
            require_dead_mount(&mount_point.path)?;
            // A remount may have changed them.
            if let Some(flags) = mount_point.dead {
                options.read_only = flags.read_only;
                options.no_exec = flags.no_exec;
            }
        }

        let name = options.name.as_str();
        let cannot_mount = |error: files_gateway::Error| Error::cannot_mount(name, error);
        let gateway = Gateway::start(setup).map_err(cannot_mount)?;
        let (volume, path) = split_source(name);
        let opened = gateway.block_on(LEADER_TIMEOUT, gateway.open(volume)).map_err(cannot_mount)?;
        let root = opened.map_err(cannot_mount)?;
        let top = match former_directory() {
            Some(former) => check_former_directory(&gateway, &options, root, former)?,
            None => ask_leader(&gateway, &options, find_directory(&gateway, root, path))?,
        };

        let label =
            format!("{}:{} (process {})", host_name(), mount_point.path.display(), std::process::id());
        let lease_mode = match options.caching {
            Caching::WriteThrough if root.snapshot.is_none() => Some(LeaseMode::Cache),
            Caching::WriteBack if root.snapshot.is_none() => Some(LeaseMode::Buffered),
            _ => None,
        };
        let client = MountClient::new(
            FuseEnv::new(gateway.clone(), NodeIds { root, top }),
            root,
            label.chars().take(LABEL_CHARS_MAX).collect(),
            lease_mode,
            reactor::Planted::none(),
        );

        if mount_point.dead.is_some() && root.snapshot.is_none() {
            // Taking the id may remove the dead mount, which has to stay while there is no leader.
            ask_leader(&gateway, &options, gateway.call(&Credentials::default(), root, Op::Space))?;
        }
        ask_leader(&gateway, &options, client.join(mount_point.take_client_id()?))?;

        client.denies_writes.set(options.deny_write);
        client.start();
        let rejection = watch_for_rejection(&gateway);

        options.read_only = options.read_only || !gateway.is_writable(top);
        Ok(Self { options, client, holder: Cell::new(None), rejection, ended: Stop::never(), mount_point })
    }

    /// Mounts the file system, and passes `announce` a line that says so. Returns when it is unmounted, or
    /// because of `stop`. Fails after a rebuild of the metadata.
    pub fn serve<E: From<Error>>(
        &self,
        stop: &Stop,
        announce: impl FnOnce(&str) -> Result<(), E>,
    ) -> Result<(), E> {
        let (unmounter, replacement) = self.start_session()?;
        let mut dispatcher = Dispatcher::new(self.client.clone());
        self.holder.set(self.client.start_caching());
        if let Some(replacement) = replacement {
            self.replace_dead_mount(replacement, &mut dispatcher)?;
        }
        self.raise_read_ahead();

        leave_session_if_detached()?;
        let watchdog = match Watchdog::start(&self.mount_point, self.client.env.nodes.top) {
            Err(error) if self.options.restart => return Err(error.into()),
            started => started.inspect_err(|error| tracing::warn!("{error}")).ok(),
        };

        let suffix = if self.options.read_only { ", read-only" } else { "" };
        let announcement =
            format!("mounted {} on {}{suffix}", self.options.name, self.mount_point.path.display());
        let mut served = announce(&announcement);
        if served.is_ok() {
            served = self.serve_until_stopped(&mut dispatcher, stop).map_err(E::from);
        }

        if served.is_ok()
            && let Some(watchdog) = watchdog
        {
            watchdog.dismiss();
        }

        self.end_session(unmounter, &mut dispatcher)?;
        self.end_caching(dispatcher.is_unmounted())?;
        served
    }

    /// Gives up the lease. This must follow `connect`, whether or not `serve` has succeeded.
    pub fn disconnect(self) {
        self.ended.request();
        // If no leader answers, what the mount holds ends when its lease expires.
        let _ = self.client.env.gateway.block_on(SHUTDOWN_TIMEOUT, self.client.leave());
    }

    /// Mounts, and starts the thread that reads the kernel's requests.
    fn start_session(&self) -> Result<(SessionUnmounter, Option<Replacement>), Error> {
        let path = &self.mount_point.path;
        let reader = RequestReader {
            poster: self.client.env.gateway.poster(),
            nodes: self.client.env.nodes,
            ended: self.ended.clone(),
            capabilities: InitFlags::empty(),
            caching_option: self.options.caching.option(),
        };
        let config = session_config(&self.options);
        let (mut session, replacement) = self.mount_point.mount(|| Session::new(reader, path, &config))?;

        self.client.env.notifications.start(session.notifier());
        let unmounter = session.unmount_callable();
        spawn_thread("fuse", || {
            if let Err(error) = session.run() {
                tracing::error!("cannot hear the kernel: {error}");
            }
        })?;
        Ok((unmounter, replacement))
    }

    /// This looks up the directories of the submounts, so requests are served meanwhile.
    fn replace_dead_mount(&self, replacement: Replacement, dispatcher: &mut Dispatcher) -> Result<(), Error> {
        let submounts = if is_successor() { Submount::inherit_all() } else { Vec::new() };
        let attaching = spawn_thread("attach", move || replacement.attach(submounts))?;
        dispatcher.run_until(|| attaching.is_finished())?;

        let attached = attaching.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        if attached.is_err() {
            self.end_caching(dispatcher.is_unmounted())?;
        }
        attached
    }

    fn raise_read_ahead(&self) {
        if self.holder.get().is_some()
            && let Err(error) = self.mount_point.set_read_ahead()
        {
            tracing::info!("large files are read in small pieces: {error}");
        }
    }

    /// Makes all changes durable, and gives the leases back.
    fn end_caching(&self, is_unmounted: bool) -> Result<(), Error> {
        let client = &self.client;
        let Some(holder) = self.holder.take() else { return Ok(()) };

        let synced = client.env.gateway.block_on(FINAL_SYNC_TIMEOUT, client.sync_all());
        client.env.gateway.cancel(holder);
        // If no leader answers, the leases expire.
        let _ = client.env.gateway.block_on(SHUTDOWN_TIMEOUT, client.unsubscribe(is_unmounted));

        let why = match synced {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        Err(Error::refused(format!("make the last changes to {} durable", self.options.name), why))
    }

    fn serve_until_stopped(&self, dispatcher: &mut Dispatcher, stop: &Stop) -> Result<(), Error> {
        redirect_output_if_detached()?;
        if self.options.journal
            && let Err(error) = log_to_journal()
        {
            tracing::warn!("cannot log to the journal: {error}");
        }
        self.log("is mounted");

        // The mount works whether or not a service manager listens.
        let _ = notify::sd_notify("READY=1", &[]);

        dispatcher.run_until(|| stop.is_requested() || self.rejection.get().is_some())
    }

    fn log(&self, event: &str) {
        if self.options.journal {
            tracing::info!(target: LOG, "{} on {} {event}", self.options.name, self.mount_point.path.display());
        }
    }

    fn end_session(&self, mut unmounter: SessionUnmounter, dispatcher: &mut Dispatcher) -> Result<(), Error> {
        // The dead mount stays, so that programs get errors and do not write into the directory below it.
        if let Some(source) = self.rejection.get().cloned() {
            return Err(Error::Rejected { what: format!("keep {} mounted", self.options.name), source });
        }
        if dispatcher.is_unmounted() {
            self.log("is unmounted");
            self.mount_point.clean_up();
            return Ok(());
        }
        if self.options.keep_mounted {
            self.log("was stopped: programs get errors there until it is mounted again or unmounted");
            return Ok(());
        }

        // An unmount may bring requests of its own, so this thread has to continue serving.
        let unmounting = spawn_thread("unmount", move || {
            if let Err(error) = unmounter.unmount() {
                tracing::error!("cannot unmount: {error}");
            }
        })?;
        let deadline = Deadline::after(SHUTDOWN_TIMEOUT);
        dispatcher.run_until(|| deadline.passed() && unmounting.is_finished())?;

        if dispatcher.is_unmounted() {
            self.mount_point.clean_up();
        }
        Ok(())
    }
}

/// Symbolic links are not followed: their targets are paths of some host.
async fn find_directory(
    gateway: &Gateway,
    root: Handle,
    path: &str,
) -> Result<Handle, files_protocol::Error> {
    let mut directory = root;
    for name in path.split('/').filter(|name| !name.is_empty()) {
        let reply =
            gateway.call(&Credentials::default(), directory, Op::Lookup { name: name.into() }).await?;
        let child = reply.child.filter(|child| child.kind == FileKind::Directory);
        directory = child.ok_or(files_protocol::Error::NotDirectory)?.handle;
    }
    Ok(directory)
}

/// A successor mounts what its predecessor had, whatever has those names now.
fn check_former_directory(
    gateway: &Gateway,
    options: &MountOptions,
    root: Handle,
    former: Handle,
) -> Result<Handle, Error> {
    if former.image != root.image || former.snapshot != root.snapshot {
        return Err(Error::cannot_mount(
            &options.name,
            "the name has passed to another file system or snapshot",
        ));
    }

    ask_leader(gateway, options, gateway.call(&Credentials::default(), former, Op::GetAttr))?;
    Ok(former)
}

fn ask_leader<T>(
    gateway: &Gateway,
    options: &MountOptions,
    request: impl Future<Output = Result<T, files_protocol::Error>>,
) -> Result<T, Error> {
    let why = match gateway.block_on(options.leader_timeout, request) {
        Ok(Ok(answer)) => return Ok(answer),
        Ok(Err(refusal)) => refusal.to_string(),
        Err(files_gateway::Error::TimedOut) => {
            let advice = &options.leader_advice;
            format!("no service has led it within {} s; {advice}", options.leader_timeout.as_secs())
        }
        Err(error) => error.to_string(),
    };
    Err(Error::cannot_mount(&options.name, why))
}

fn watch_for_rejection(gateway: &Gateway) -> Rc<OnceCell<AdminError>> {
    let rejection = Rc::new(OnceCell::new());

    let watched = gateway.clone();
    let cell = rejection.clone();
    gateway.spawn(async move {
        let reason = watched.wait_for_rejection().await;
        cell.get_or_init(|| reason);
    });
    rejection
}

fn session_config(options: &MountOptions) -> Config {
    let mut config = Config::default();
    config.mount_options = vec![
        MountOption::FSName(options.name.clone()),
        // `MountOption::Subtype` reaches only fusermount, which root does not use.
        MountOption::CUSTOM(format!("subtype={SUBTYPE}")),
        // A request does not name its caller's supplementary groups, so the kernel checks the permissions.
        MountOption::DefaultPermissions,
        MountOption::NoSuid,
        MountOption::NoDev,
        MountOption::NoAtime,
        if options.read_only { MountOption::RO } else { MountOption::RW },
    ];

    if options.no_exec {
        config.mount_options.push(MountOption::NoExec);
    }
    if options.allow_other || rustix::process::geteuid().is_root() {
        config.acl = SessionACL::All;
    }
    config
}
