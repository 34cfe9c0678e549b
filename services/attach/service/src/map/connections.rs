//! Gives devices of the NBD client new connections when theirs have ended, and new sizes when their images change.
//!
//! The kernel tells of connections that have ended. Messages can be lost; a device whose requests stand still gets another
//! connection, too. That does no harm: the kernel takes one only in place of one that has ended.

use super::export::{self, Export};
use super::idle::{self, Refusals};
use super::kernel::{Dead, DeadLinks, Kernel};
use super::local::{LocalConnection, Requests};
use super::monitor::Monitor;
use super::task::Task;
use super::{Directory, open_kernel};
use crate::Error;
use crate::device::{self, Backend, Device, Driver, Progress};
use crate::error::MapError;
use crate::record::{Idleness, Lock, Record, Store};
use admin_cluster::cluster::Contact;
use std::collections::BTreeMap;
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::Stopwatch;

/// How long the kernel's messages are waited for: how long a signal, or a new record, may go unseen.
const TURN: Duration = Duration::from_millis(250);
/// The same while a device waits for the service to come back.
const HURRY: Duration = Duration::from_millis(25);
/// How long a device's requests may stand still before it gets another connection unasked.
const STILL: Duration = Duration::from_secs(8);

/// A device and what is known of its connection.
struct WatchedDevice {
    device: Device,
    record: Record,
    /// It needs another connection, or another size.
    wanted: bool,
    /// The last try has shown that it cannot have its image.
    is_refused: bool,
    task: Task,
    progress: Option<Progress>,
    /// Since when that has not changed.
    still: Stopwatch,
    /// While it is idle or fenced, and while the service runs and the cluster is away.
    local: Option<(LocalConnection, Requests)>,
    refusals: Refusals,
}

impl WatchedDevice {
    /// Nobody knows what has happened before: one connection more does no harm.
    fn new(device: Device, record: Record) -> Self {
        Self {
            device,
            record,
            wanted: true,
            is_refused: false,
            task: Task::default(),
            progress: None,
            still: Stopwatch::start(),
            local: None,
            refusals: Refusals::default(),
        }
    }

    /// Looks whether requests stand still. While they do not, the device is to have its image's size.
    fn look(&mut self, size_bytes: Option<u64>) {
        self.local.take_if(|(local, _)| local.has_ended());

        let progress = device::progress(self.device);
        if progress != self.progress || progress.is_none_or(|progress| progress.in_flight == 0) {
            self.wanted |= size_bytes.is_some_and(|size_bytes| size_bytes != device::size_bytes(self.device));
            self.progress = progress;
            self.still = Stopwatch::start();
        } else if self.still.elapsed() >= STILL {
            self.wanted = true;
            self.still = Stopwatch::start();
        }
    }

    /// Ends the local connection, if there is one, so that the kernel takes another.
    fn close_local(&mut self) {
        if let Some((local, _)) = self.local.take() {
            local.close();
        }
    }
}

/// What is needed to connect a device.
struct Connector<'a> {
    contact: &'a Contact,
    store: &'a Store,
    kernel: Kernel,
}

/// The devices of the NBD client that one thread looks after.
pub struct Connections<'a> {
    connector: Connector<'a>,
    dead_links: DeadLinks,
    devices: BTreeMap<Backend, WatchedDevice>,
}

impl<'a> Connections<'a> {
    pub fn new(contact: &'a Contact, store: &'a Store) -> Result<Self, Error> {
        let kernel = open_kernel(store)?;
        let dead_links = kernel.dead_links()?;
        Ok(Self { connector: Connector { contact, store, kernel }, dead_links, devices: BTreeMap::new() })
    }

    /// Learns which devices there are now.
    pub fn look(&mut self, devices: &[(Device, &Backend, &Record)], monitor: &Monitor) {
        let mut before = std::mem::take(&mut self.devices);
        for &(device, backend, record) in devices.iter().filter(|(device, ..)| device.driver == Driver::Nbd) {
            let known = before.remove(backend).filter(|known| known.device == device);
            let mut watched = known.unwrap_or_else(|| WatchedDevice::new(device, record.clone()));
            watched.record.clone_from(record);
            watched.look(monitor.size_bytes(backend));
            self.devices.insert(backend.clone(), watched);
        }
    }

    /// Waits for connections to end.
    pub fn wait(&mut self, limit: Duration) -> Result<(), Error> {
        let dead = self.dead_links.next(limit)?;
        for watched in self.devices.values_mut() {
            let has_died = matches!(&dead, Dead::Some(dead) if dead.contains(&watched.device));
            if has_died {
                tracing::info!(device = %watched.device, "the connection has ended");
            }
            watched.wanted |= has_died || dead == Dead::Any;
        }
        Ok(())
    }

    /// Has a device release its image that was seen closed.
    pub fn release(&mut self, backend: &Backend, seen: idle::Closed) {
        // A service that was restarted leaves the image held until the device has come back.
        let Some(watched) = self.devices.get_mut(backend).filter(|it| !it.wanted || it.is_refused) else {
            return;
        };

        let released = idle::release(self.connector.store, backend, seen.progress, || {
            if !seen.was_open {
                export::note_unused(&watched.record.socket, &watched.record.image)?;
            }
            export::release(&watched.record.socket, &watched.record.image)?;
            watched.close_local();
            watched.wanted = true;
            Ok(true)
        });
        if let Err(error) = released {
            watched.task.log_once(&watched.record.image, &error);
        }
    }

    /// Gives new connections to devices that need them. Returns how long the next turn may wait.
    pub fn connect(&mut self, monitor: &Monitor, stop: &Stop) -> Duration {
        let connector = &mut self.connector;
        let mut directory = None;
        let mut wait = TURN;
        let mut is_cluster_away = false;

        for (backend, watched) in self.devices.iter_mut().take_while(|_| !stop.is_requested()) {
            let outcome = match connector.store.idleness(backend) {
                Some(idleness) => {
                    let waking = (!is_cluster_away).then_some((idleness, &mut directory));
                    connector.tend_idle(backend, watched, monitor.size_bytes(backend), waking)
                }
                None if watched.wanted && watched.task.is_due() && !is_cluster_away => {
                    connector.connect_again(backend, watched, &mut directory)
                }
                None => Ok(()),
            };

            let Err(error) = outcome else { continue };
            watched.task.log_once(&watched.record.image, &error);
            match error {
                Error::Map(MapError::NoService { .. } | MapError::NoAnswer { .. }) => wait = HURRY,
                _ => watched.task.postpone(),
            }
            // Each try then takes as long as a request to the cluster may. A pool that does not serve concerns only its images.
            is_cluster_away |= error.is_outage() && matches!(error, Error::Admin(_));
            if error.is_outage() {
                connector.stand_by(backend, watched);
            }
        }

        if is_cluster_away {
            for (backend, watched) in self.devices.iter_mut().filter(|(_, watched)| watched.wanted) {
                connector.stand_by(backend, watched);
            }
        }
        wait
    }
}

impl Connector<'_> {
    /// The cluster, which is connected at the first need.
    fn directory<'a>(&self, directory: &'a mut Option<Directory>) -> Result<&'a mut Directory, Error> {
        match directory {
            Some(directory) => Ok(directory),
            None => Ok(directory.insert(Directory::connect(self.contact, self.store)?)),
        }
    }

    /// Locks the store, unless the device has been unmapped.
    fn lock(&self, backend: &Backend, watched: &WatchedDevice) -> Result<Lock, Error> {
        let lock = self.store.lock()?;
        if self.store.record(backend).is_none()
            || device::backend_of(watched.device).as_ref() != Some(backend)
        {
            return Err(MapError::NotMapped(watched.record.image.clone()).into());
        }
        Ok(lock)
    }

    fn connect_locally(
        &mut self,
        backend: &Backend,
        watched: &mut WatchedDevice,
        requests: Requests,
    ) -> Result<(), Error> {
        if watched.local.as_ref().is_some_and(|(_, present)| *present == requests) {
            return Ok(());
        }

        let _lock = self.lock(backend, watched)?;
        watched.close_local();
        watched.local =
            Some((LocalConnection::connect(&mut self.kernel, watched.device, backend, requests)?, requests));
        Ok(())
    }

    /// Has a device without a connection wait for the cluster, if its service runs.
    fn stand_by(&mut self, backend: &Backend, watched: &mut WatchedDevice) {
        if watched.local.is_some() || export::connect(&watched.record.socket).is_err() {
            return;
        }

        match self.connect_locally(backend, watched, Requests::Wait) {
            Ok(()) => tracing::info!(device = %watched.device, "it waits for the cluster"),
            Err(error) => watched.task.log_once(&watched.record.image, &error),
        }
    }

    fn connect_again(
        &mut self,
        backend: &Backend,
        watched: &mut WatchedDevice,
        directory: &mut Option<Directory>,
    ) -> Result<(), Error> {
        let connected = self.try_connection(backend, watched, directory);
        note_problem(self.store, backend, connected.as_ref().err());
        watched.is_refused = connected.as_ref().is_err_and(Error::is_refusal);

        match &connected {
            Ok(()) => {
                let WatchedDevice { device, record, task, .. } = watched;
                tracing::info!(image = record.image, %device, "connected");
                if task.clear_error() {
                    tracing::warn!("{}: {device} is connected again", record.image);
                }
                task.postpone();
                watched.wanted = false;
            }
            Err(Error::Map(MapError::Fenced(_))) => watched.wanted = false,
            // The reconnect timeout counts from now on.
            Err(error) if !error.is_outage() => {
                drop(watched.local.take_if(|(_, requests)| *requests == Requests::Wait))
            }
            Err(_) => {}
        }
        connected
    }

    fn try_connection(
        &mut self,
        backend: &Backend,
        watched: &mut WatchedDevice,
        directory: &mut Option<Directory>,
    ) -> Result<(), Error> {
        let store = self.store;
        let Record { image, socket, .. } = &watched.record.clone();
        let connection = export::connect(socket)?;
        let cluster = self.directory(directory)?;

        let mut export = None;
        if !cluster.is_fenced(store, backend)? {
            cluster.check_name(backend, image)?;
            let opened = export::open(connection, socket, image)?;
            cluster.check_name(backend, image)?;
            export = (!cluster.is_fenced(store, backend)?).then_some(opened);
        }
        let Some(export) = export else {
            self.connect_locally(backend, watched, Requests::Fail)?;
            return Err(MapError::Fenced(image.clone()).into());
        };

        let lacks_note = store.first_hold(backend).is_none() && export.is_writable();
        let first = lacks_note.then(|| cluster.first_hold(backend)).transpose()?;
        let generation = cluster.shown_generation(store, backend)?;

        let _lock = self.lock(backend, watched)?;
        if lacks_note {
            store.keep_first_hold(backend, first)?;
        }
        if store.generation(backend).is_none() {
            store.keep_generation(backend, generation)?;
        }
        self.hand_over(backend, watched, &export)
    }

    /// Gives the kernel a connection to the service. The store must be locked.
    fn hand_over(
        &mut self,
        backend: &Backend,
        watched: &mut WatchedDevice,
        export: &Export,
    ) -> Result<(), Error> {
        watched.close_local();
        Ok(self.kernel.reconnect(watched.device, export, backend)?)
    }

    /// Keeps an idle device connected to this process and at its image's size. With `waking`, gives it its image if it needs that.
    fn tend_idle(
        &mut self,
        backend: &Backend,
        watched: &mut WatchedDevice,
        size_bytes: Option<u64>,
        waking: Option<(Idleness, &mut Option<Directory>)>,
    ) -> Result<(), Error> {
        self.connect_locally(backend, watched, Requests::Wait)?;
        let has_requests = watched.local.as_ref().is_some_and(|(local, _)| local.has_requests());

        if let Some((idleness, directory)) = waking
            && (idleness == Idleness::Wanted || has_requests && watched.task.is_due())
        {
            return self.wake(backend, watched, idleness, directory);
        }

        let size_bytes = size_bytes.filter(|size_bytes| *size_bytes != device::size_bytes(watched.device));
        if let Some(size_bytes) = size_bytes
            && let Some((local, _)) = &watched.local
            && device::progress(watched.device).is_some_and(|progress| progress.in_flight == 0)
        {
            let _lock = self.lock(backend, watched)?;
            local.resize(&mut self.kernel, watched.device, backend, size_bytes)?;
        }
        Ok(())
    }

    fn wake(
        &mut self,
        backend: &Backend,
        watched: &mut WatchedDevice,
        idleness: Idleness,
        directory: &mut Option<Directory>,
    ) -> Result<(), Error> {
        let record = &watched.record;
        let opened = export::connect(&record.socket).map_err(Error::from).and_then(|connection| {
            self.directory(directory)?.wake(self.store, (backend, record), idleness, || {
                let export = export::open(connection, &record.socket, &record.image)?;
                let is_writable = export.is_writable();
                Ok((export, is_writable))
            })
        });

        let export = opened.inspect_err(|error| {
            if watched.refusals.note(self.store, backend, idleness, error)
                && let Some((local, _)) = &watched.local
            {
                local.fail_requests();
            }
        })?;

        // If what follows fails, the device is one that has lost its connection.
        watched.wanted = true;
        watched.is_refused = false;
        watched.refusals = Refusals::default();
        watched.task.clear_error();
        let _lock = self.lock(backend, watched)?;
        self.hand_over(backend, watched, &export)
    }
}

/// Notes for `drystone map ls` why a device has no connection, or that it has one.
fn note_problem(store: &Store, backend: &Backend, error: Option<&Error>) {
    // A note must not outlast its device.
    let problem = error.filter(|_| device::find(backend).is_some()).map(ToString::to_string);
    if store.told(backend) != problem
        && let Err(error) = store.tell(backend, problem.as_deref())
    {
        tracing::warn!("{error}");
    }
}
