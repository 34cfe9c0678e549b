//! A mount from its start to its end: the gateway's thread.

use crate::background::fall_silent;
use crate::client::Client;
use crate::kernel::{Job, Kernel, Message};
use crate::place::{Place, SUBTYPE};
use crate::request::Asked;
use crate::signal::Signal;
use admin::Error;
use admin::cluster::Contact;
use admin::context::Context;
use admin::error::at;
use admin::files::{image_name, own_name};
use files_gateway::{Gateway, Setup, Task};
use files_protocol::OWNER_BYTES_MAX;
use fuser::{Config, InitFlags, MountOption, RequestId, Session, SessionACL};
use reactor::Event;
use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::Deadline;
use support_os::process::{become_io_flusher, thread};
use support_os::{host_name, notify};

const DEVICE: &str = "/dev/fuse";
/// How long a new mount waits for a leader: longer than one takes to move.
const LEADER_LIMIT: Duration = Duration::from_secs(15);
/// The same where no service runs.
const NO_SERVICE_LIMIT: Duration = Duration::from_secs(3);
/// How long programs are still served after a signal, and how long the leader may take to hear of the end.
const END_LIMIT: Duration = Duration::from_secs(2);
/// How often it is looked whether a signal has come.
const STOP_LOOK: Duration = Duration::from_millis(100);

/// What is mounted, where and how.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// `home`, or `home@monday` for a snapshot.
    pub name: String,
    /// The directory.
    pub at: PathBuf,
    /// A snapshot always is.
    pub read_only: bool,
    /// Other users may use the mount, as far as the files' permissions go. They always may if root mounts.
    pub allow_other: bool,
}

/// Mounts a file system and announces that. Returns when it is unmounted, or the context says stop.
/// Fails after a rebuild of the metadata.
pub fn mount(contact: &Contact, settings: &Settings, context: &dyn Context) -> Result<(), Error> {
    let name = own_name(&settings.name);
    let refused = |why: &dyn ToString| Error::refused(format!("mount {name}"), why.to_string());
    if !Path::new(DEVICE).exists() {
        return Err(refused(&format!(
            "there is no {DEVICE}: run `modprobe fuse`, or give the device to the container"
        )));
    }
    let place = Place::take(&settings.at)?;
    let limit = leader_limit(contact, name)?;
    become_io_flusher().unwrap_or_else(|why| tracing::info!("{why}"));
    let mut setup = Setup::new(contact.addresses()?, admin::files::MOUNT_PROGRAM);
    setup.transport = contact.transport.unwrap_or(setup.transport);
    setup.key = contact.key.clone();
    let gateway = Gateway::start(&setup).map_err(|error| refused(&error))?;
    let root = gateway.block_on(LEADER_LIMIT, gateway.open(name)).and_then(|opened| opened);
    let root = root.map_err(|error| refused(&error))?;
    let label = format!("{}:{} (process {})", host_name(), place.path.display(), std::process::id());
    let client = Client::new(gateway.clone(), root, label.chars().take(OWNER_BYTES_MAX / 4).collect());
    match gateway.block_on(limit, client.join(place.id)) {
        Err(files_gateway::Error::TimedOut) => {
            let advice = "is `drystone serve` running on some host? `drystone status` says more";
            Err(refused(&format!("no service has led it within {} s; {advice}", limit.as_secs())))
        }
        joined => joined.map_err(|error| refused(&error))?.map_err(|error| refused(&error)),
    }?;
    gateway.spawn(client.clone().renew());
    gateway.spawn(client.clone().revalidate_periodically());
    let cast_out = Rc::new(OnceCell::new());
    let (own, why) = (gateway.clone(), cast_out.clone());
    gateway.spawn(async move { drop(why.set(own.cast_out().await)) });
    let ended = Stop::never();
    let is_read_only = settings.read_only || !gateway.is_writable(root);
    let config = config(name, is_read_only, settings.allow_other);
    let served = context.stop().and_then(|stop| {
        let kernel =
            Kernel { poster: gateway.poster(), ended: ended.clone(), capabilities: InitFlags::empty() };
        let mut session = Session::new(kernel, &place.path, &config).map_err(at("mount on", &place.path))?;
        client.notifications.start(session.notifier());
        let mut unmounter = session.unmount_callable();
        thread("fuse", || {
            session.run().inspect_err(|error| tracing::error!("cannot hear the kernel: {error}"))
        })?;
        let mut requests = Requests { client: client.clone(), in_flight: Rc::default(), is_unmounted: false };
        let how = if is_read_only { ", read-only" } else { "" };
        let served = context
            .announce(&format!("mounted {name} on {}{how}", place.path.display()))
            .and_then(|()| fall_silent())
            .and_then(|()| {
                let _ = notify::tell("READY=1", &[]);
                requests.serve(|| stop.asked() || cast_out.get().is_some())
            });
        // The dead mount stays, so that programs get errors and do not write into the directory below it.
        if let Some(source) = cast_out.get().cloned() {
            return Err(Error::Admin { what: format!("keep {name} mounted"), source });
        }
        if !requests.is_unmounted {
            // An unmount may bring requests of its own.
            let unmount =
                move || unmounter.unmount().inspect_err(|error| tracing::error!("cannot unmount: {error}"));
            let (unmounting, deadline) = (thread("unmount", unmount)?, Deadline::after(END_LIMIT));
            requests.serve(|| deadline.passed() && unmounting.is_finished())?;
        }
        served
    });
    ended.ask();
    // Without a leader, what the mount holds ends with its lease.
    let _ = gateway.block_on(END_LIMIT, client.leave());
    served
}

/// How long to wait for a leader. Fails if there is nothing to mount.
fn leader_limit(contact: &Contact, name: &str) -> Result<Duration, Error> {
    let mut cluster = contact.connect()?;
    let (own, snapshot) = name.split_once('@').map_or((name, None), |(own, snapshot)| (own, Some(snapshot)));
    let image = cluster.file_system(own)?;
    if cluster.options(image.id)?.fs.stopped {
        return Err(Error::refused(
            format!("mount {name}"),
            format!("it is stopped: run `drystone fs start {own}`"),
        ));
    }
    if snapshot.is_some() {
        cluster.snapshot(&image_name(name))?;
    }
    // A key may lack the right to list them.
    let is_none =
        cluster.list::<placement::files::Service>(placement::files::SERVICES).is_ok_and(|all| all.is_empty());
    Ok(if is_none { NO_SERVICE_LIMIT } else { LEADER_LIMIT })
}

fn config(name: &str, is_read_only: bool, allows_others: bool) -> Config {
    let mut config = Config::default();
    config.mount_options = vec![
        MountOption::FSName(name.into()),
        // `MountOption::Subtype` reaches only fusermount, which root does not use.
        MountOption::CUSTOM(format!("subtype={SUBTYPE}")),
        // A request does not say which further groups its caller has, so the kernel checks the permissions.
        MountOption::DefaultPermissions,
        MountOption::NoSuid,
        MountOption::NoDev,
        MountOption::NoAtime,
        if is_read_only { MountOption::RO } else { MountOption::RW },
    ];
    if allows_others || rustix::process::geteuid().is_root() {
        config.acl = SessionACL::All;
    }
    config
}

/// The requests that are in flight: one for each thread that waits, and those that the kernel makes in the background.
struct Requests {
    client: Rc<Client>,
    in_flight: Rc<RefCell<BTreeMap<RequestId, InFlight>>>,
    is_unmounted: bool,
}

struct InFlight {
    task: Task,
    signal: Rc<Signal>,
}

impl Drop for Requests {
    /// The process cannot exit while a notification waits for a page. So requests fail until none does.
    fn drop(&mut self) {
        let gateway = &self.client.gateway;
        let notifications = self.client.notifications.stop();

        while notifications.strong_count() > 0 && gateway.turn(STOP_LOOK).is_ok() {
            // A reply that is dropped is sent as `EIO`.
            for request in self.in_flight.take().into_values() {
                gateway.cancel(request.task);
            }
            while gateway.next_event().is_some() {}
        }
    }
}

impl Requests {
    fn serve(&mut self, is_enough: impl Fn() -> bool) -> Result<(), Error> {
        while !self.is_unmounted && !is_enough() {
            self.client.gateway.turn(STOP_LOOK).map_err(|error| Error::Client(error.to_string()))?;
            while let Some(event) = self.client.gateway.next_event() {
                let Event::Mesh { msg, .. } = event else { continue };
                match msg.downcast().map(|message| *message) {
                    Ok(Message::Job(job)) => self.start(job),
                    Ok(Message::Signalled(id)) => {
                        if let Some(request) = self.in_flight.borrow().get(&id) {
                            request.signal.raise();
                        }
                    }
                    Ok(Message::Forgotten { node, lookups }) => {
                        self.client.inodes.forget(self.client.nodes.handle(node), lookups);
                    }
                    Ok(Message::Unmounted) => self.is_unmounted = true,
                    Err(_) => {}
                }
            }
        }
        Ok(())
    }

    fn start(&self, Job { id, who, about: (node, through), work }: Job) {
        let client = self.client.clone();
        let signal = Rc::<Signal>::default();
        let asked = Asked { at: client.nodes.handle(node), client, signal: signal.clone(), who, through };

        let in_flight = self.in_flight.clone();
        let task = self.client.gateway.spawn(async move {
            work(asked).await;
            in_flight.borrow_mut().remove(&id);
        });
        self.in_flight.borrow_mut().insert(id, InFlight { task, signal });
    }
}
