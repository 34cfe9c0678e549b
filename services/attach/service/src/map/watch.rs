//! `drystone map watch`: maps what is to be mapped after a restart of the host, serves the devices of the ublk driver, connects those of
//! the NBD client again, and has unused devices release their images.
//!
//! The first thread looks after the devices of the host's services. Each service that this program runs itself gets a further one, so
//! that a cluster which does not answer holds up no device of another.

use super::connections::Connections;
use super::idle::UnusedDevices;
use super::local::{LocalConnection, Requests};
use super::monitor::Monitor;
use super::registration::Registration;
use super::served::Servers;
use super::supervisor::{Supervisor, contact_of};
use super::task::Task;
use super::{Directory, DriverChoice, choose, export, only_root, open_kernel, unmap};
use crate::device::{self, Backend, Device, Driver};
use crate::error::MapError;
use crate::record::{Idleness, OwnService, Record, Store};
use crate::threading::Threading;
use crate::{Error, process};
use admin_cluster::cluster::Contact;
use admin_cluster::context::Context;
use admin_cluster::{Failure, Kind};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::{Deadline, Stopwatch};
use support_os::notify::{self, Notifier};
use support_os::process::spawn_thread;

/// How long programs that need the devices wait at the host's start for images that cannot be had yet.
const START_LIMIT: Duration = Duration::from_secs(60);
/// How long a service that this program runs outlives its last device.
const LINGER: Duration = Duration::from_secs(10);

/// Watches until the context stops it. With `replace`, in the place of the process that does so now.
pub fn run(
    contact: &Contact,
    replace: bool,
    threading: Threading,
    context: &dyn Context,
) -> Result<(), Error> {
    let store = &Store::of_host();
    only_root("connect devices")?;
    let serves = has_ublk();
    let mut watch = Watch::new(contact, store, None, threading)?;
    if let Some(former) = replace.then(|| store.watching()).flatten() {
        process::replace(former)?;
    }

    let _watching = store.watch(serves)?;
    let stop = context.stop()?;
    process::become_io_flusher().unwrap_or_else(|why| tracing::warn!("{why}"));
    let mut services = OwnServices { contact, store, threading, stop: &stop, threads: BTreeMap::new() };
    services.start(store.all_lasting().iter());

    let starting = Deadline::after(START_LIMIT);
    let mut notifier = Notifier::default();
    let mut outcome = Ok(());
    while outcome.is_ok() && !stop.is_requested() {
        let running = store.all_running();
        services.start(running.iter().map(|(_, record)| record));
        outcome = watch.turn(&running, &stop, &|line| drop(context.announce(line)));
        if watch.has_mapped_all() && services.have_mapped_all() || starting.passed() {
            notifier.report_serving(&[]);
        }
    }

    notify::report_stopping();
    stop.request();
    watch.servers.stop();
    services.join();
    outcome
}

/// Whether the kernel's ublk driver can be used.
fn has_ublk() -> bool {
    let opens = || attach_devices::ublk::Control::open().is_ok();
    opens() || (std::process::Command::new("modprobe").args(["-q", "ublk_drv"]).status().is_ok() && opens())
}

/// The socket of a device's service, if this program runs that.
fn own_socket(record: &Record) -> Option<&Path> {
    record.service.as_ref().map(|_| record.socket.as_path())
}

/// The threads of the services that this program runs, by their sockets. Each says whether it has mapped all that is to last.
struct OwnServices<'a> {
    contact: &'a Contact,
    store: &'a Store,
    threading: Threading,
    stop: &'a Stop,
    threads: BTreeMap<PathBuf, (JoinHandle<()>, Arc<AtomicBool>)>,
}

impl OwnServices<'_> {
    /// Starts those that these records need.
    fn start<'a>(&mut self, records: impl Iterator<Item = &'a Record>) {
        self.threads.retain(|_, (thread, _)| !thread.is_finished());

        for record in records {
            let Some(service) = record.service.clone().filter(|_| !self.threads.contains_key(&record.socket))
            else {
                continue;
            };
            let thread = ServiceThread {
                contact: contact_of(&service, self.contact, self.store),
                store: self.store.clone(),
                socket: record.socket.clone(),
                service,
                threading: self.threading,
                stop: self.stop.clone(),
                has_mapped_all: Arc::default(),
            };

            let has_mapped_all = thread.has_mapped_all.clone();
            match spawn_thread("service", move || {
                thread.run().unwrap_or_else(|error| tracing::warn!("{error}"))
            }) {
                Ok(thread) => drop(self.threads.insert(record.socket.clone(), (thread, has_mapped_all))),
                Err(error) => tracing::warn!("{error}"),
            }
        }
    }

    fn have_mapped_all(&self) -> bool {
        self.threads.values().all(|(_, has_mapped_all)| has_mapped_all.load(Ordering::Relaxed))
    }

    fn join(self) {
        for (_, (thread, _)) in self.threads {
            let _ = thread.join();
        }
    }
}

/// Runs one service and looks after its devices, for as long as it has any.
struct ServiceThread {
    contact: Contact,
    store: Store,
    socket: PathBuf,
    service: OwnService,
    threading: Threading,
    stop: Stop,
    has_mapped_all: Arc<AtomicBool>,
}

impl ServiceThread {
    fn run(&self) -> Result<(), Error> {
        let Self { contact, store, socket, stop, .. } = self;
        let mut supervisor = Supervisor::new(socket, &self.service, contact);
        let mut watch = Watch::new(contact, store, Some(socket), self.threading)?;
        let has_device =
            |running: &[(Backend, Record)]| running.iter().any(|(_, record)| record.socket == *socket);

        let mut needed = Stopwatch::start();
        while !stop.is_requested() {
            supervisor.keep_running(store);
            let running = store.all_running();
            watch.turn(&running, stop, &|line| tracing::info!("{line}"))?;
            self.has_mapped_all.store(watch.has_mapped_all(), Ordering::Relaxed);

            if has_device(&running) || !watch.missing.is_empty() {
                needed = Stopwatch::start();
            } else if needed.elapsed() >= LINGER {
                // Who records a device after this finds no service, and waits for the next.
                let _lock = store.lock()?;
                if !has_device(&store.all_running()) {
                    drop(supervisor);
                    return store.forget_service(socket);
                }
            }
        }
        Ok(())
    }
}

/// An image that is to be mapped after a restart of the host, and is not yet.
#[derive(Default)]
struct Missing {
    task: Task,
    /// The cluster has no such image, so nothing waits for it.
    is_gone: bool,
}

/// The devices that one thread looks after.
struct Watch<'a> {
    contact: &'a Contact,
    store: &'a Store,
    /// They are those of this service, or else all that have none of their own.
    own_socket: Option<&'a Path>,
    connections: Connections<'a>,
    servers: Servers,
    monitor: Monitor,
    unused: UnusedDevices,
    /// The idle devices whose images seem to be gone.
    orphans: BTreeMap<Backend, Task>,
    /// By the images' names.
    missing: BTreeMap<String, Missing>,
}

impl<'a> Watch<'a> {
    fn new(
        contact: &'a Contact,
        store: &'a Store,
        socket: Option<&'a Path>,
        threading: Threading,
    ) -> Result<Self, Error> {
        let lasting = store.all_lasting().into_iter().filter(|record| own_socket(record) == socket);
        Ok(Self {
            contact,
            store,
            own_socket: socket,
            connections: Connections::new(contact, store)?,
            servers: Servers::new(threading),
            monitor: Monitor::start(contact.clone(), store.clone(), socket.is_none())?,
            unused: UnusedDevices::new(),
            orphans: BTreeMap::new(),
            missing: lasting.map(|record| (record.image, Missing::default())).collect(),
        })
    }

    fn has_mapped_all(&self) -> bool {
        self.missing.values().all(|missing| missing.is_gone)
    }

    fn turn(
        &mut self,
        running: &[(Backend, Record)],
        stop: &Stop,
        announce: &dyn Fn(&str),
    ) -> Result<(), Error> {
        let own = running.iter().filter(|(_, record)| own_socket(record) == self.own_socket);
        let records: BTreeMap<&Backend, &Record> = own.map(|(backend, record)| (backend, record)).collect();
        let present = if records.is_empty() { Vec::new() } else { device::ours() };
        let with_records =
            present.iter().filter_map(|(device, backend)| Some((*device, backend, *records.get(&backend)?)));
        let devices = Vec::from_iter(with_records);

        // The server of a ublk device learns its image's size by itself, unless the device is idle.
        let followed = records.iter().filter(|(_, record)| record.driver == Driver::Nbd || record.on_demand);
        self.monitor.set_devices(followed.map(|(backend, _)| *backend));
        self.connections.look(&devices, &self.monitor);

        self.map_missing(stop, announce);
        let served = records.iter().filter(|(_, record)| record.driver == Driver::Ublk);
        let served = served.map(|(backend, record)| (*backend, *record)).collect();
        self.servers.follow(self.contact, self.store, &served, &self.monitor, stop);
        let wait = self.connections.connect(&self.monitor, stop);

        let on_demand = devices.into_iter().filter(|(_, _, record)| record.on_demand);
        let (idle, holding): (Vec<_>, Vec<_>) =
            on_demand.partition(|(_, backend, _)| self.store.idleness(backend).is_some());
        self.release_unused(&holding);
        self.unmap_orphans(&idle);

        self.connections.wait(wait)
    }

    fn release_unused(&mut self, devices: &[(Device, &Backend, &Record)]) {
        let unused = self.unused.among(devices.iter().map(|(device, ..)| *device));
        for (device, backend, _) in devices {
            let Some(&seen) = unused.get(device) else { continue };
            match device.driver {
                Driver::Nbd => self.connections.release(backend, seen),
                Driver::Ublk => self.servers.release(backend, seen),
            }
        }
    }

    /// Unmaps those of these idle devices whose images have been removed or renamed.
    fn unmap_orphans(&mut self, idle: &[(Device, &Backend, &Record)]) {
        let mut before = std::mem::take(&mut self.orphans);
        for &(device, backend, record) in idle {
            if !self.monitor.misses(backend, &record.image) {
                continue;
            }

            let mut task = before.remove(backend).unwrap_or_default();
            if task.is_due() {
                task.back_off();
                if let Err(error) = self.unmap_orphan(device, backend, record) {
                    task.log_once(&record.image, &error);
                }
            }
            self.orphans.insert(backend.clone(), task);
        }
    }

    fn unmap_orphan(&mut self, device: Device, backend: &Backend, record: &Record) -> Result<(), Error> {
        match Directory::connect(self.contact, self.store)?.check_name(backend, &record.image) {
            Err(Error::Map(MapError::NameTaken(_))) => {}
            Err(error) if error.kind() == Kind::NotFound => {}
            other => return other,
        }

        let _lock = self.store.lock()?;
        if self.store.idleness(backend) != Some(Idleness::UntilRequest) || !device::users(device).is_empty() {
            return Ok(());
        }

        // Its path may lead to another image of its name by now.
        let has_link = Device::at(&self.store.link_path(record)?) == Some(device);
        unmap::remove(self.store, backend, has_link.then_some(record))?;
        tracing::info!(image = record.image, %device, "it is gone, so its idle device is unmapped");
        self.missing.entry(record.image.clone()).or_default();
        Ok(())
    }

    /// Maps what is to be mapped after a restart of the host.
    fn map_missing(&mut self, stop: &Stop, announce: &dyn Fn(&str)) {
        let Self { contact, store, .. } = *self;
        self.missing.retain(|image, Missing { task, is_gone }| {
            if !task.is_due() || stop.is_requested() {
                return true;
            }
            // Somebody may have unmapped it meanwhile.
            let Some(record) = store.lasting_record(image) else { return false };

            let on_demand = record.on_demand;
            let mapped =
                Directory::connect(contact, store).and_then(|mut cluster| cluster.map_again(store, record));
            *is_gone = mapped.as_ref().is_err_and(|error| error.kind() == Kind::NotFound);
            match mapped {
                Ok(Some(path)) => {
                    announce(&format!("{image} is {}", path.display()));
                    return false;
                }
                Ok(None) => task.postpone(),
                Err(Error::Map(MapError::Fenced(_))) => return false,
                Err(error) if *is_gone && on_demand && store.forget_lasting(image).is_ok() => {
                    tracing::warn!("{image} will not be mapped again: {error}");
                    return false;
                }
                Err(error) => {
                    task.log_once(image, &error);
                    task.back_off();
                }
            }
            true
        });
    }
}

impl Directory {
    /// Maps an image that is to last. `None` until this very program has made its ublk device.
    fn map_again(&mut self, store: &Store, mut record: Record) -> Result<Option<PathBuf>, Error> {
        record.driver =
            choose(store, DriverChoice::Only(record.driver), &record.socket).unwrap_or(Driver::Nbd);
        let (backend, record) = self.describe(record)?;
        let path = store.link_path(&record)?;

        // After a restart of only this program, the device is looked after like any other.
        if let Some(device) = device::find(&backend).filter(|_| store.record(&backend).is_some()) {
            return store.link(&record, device).map(Some);
        }
        if record.service.is_some() {
            // The service is started by this very thread.
            export::connect(&record.socket)?;
        }

        // A device that is mapped on demand neither waits for another host nor takes the image from it, but begins idle.
        let is_taken = record.on_demand && self.refuse_takeover(&backend, &record.image).is_err();
        if record.driver == Driver::Nbd && !is_taken {
            return Ok(Some(self.map(store, record, None)?.path));
        }

        let export = (record.driver == Driver::Nbd)
            .then(|| export::describe(&record.socket, &record.image))
            .transpose()?;
        let record = Registration::new(store, &backend, record, None)?.record;
        let _lock = store.lock()?;
        if device::find(&backend).is_some() {
            return Ok(None);
        }
        if record.on_demand && store.idleness(&backend).is_none() {
            store.keep_idleness(&backend, Some(Idleness::UntilRequest))?;
        }
        let Some(export) = export else { return Ok(None) };

        // Setting a device up waits for the requests with which udev looks at it, so those fail. The next turn makes a connection that stays.
        let (ours, connection) = LocalConnection::new(Requests::Fail)?;
        let device = open_kernel(store)?.connect(&export::Export { connection, ..export }, &backend)?;
        drop(ours);
        store.link(&record, device)?;
        device::announce(device);
        Ok(Some(path))
    }
}
