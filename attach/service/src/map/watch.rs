//! `drystone map watch`: maps what is to be mapped after a restart of the host, serves the devices of the ublk driver, and gives
//! those of the NBD client new connections when theirs have ended, and new sizes when their images change.
//!
//! The kernel tells of connections that have ended. Messages can be lost; a device whose requests stand still gets another
//! connection, too. That does no harm: the kernel takes one only in place of one that has ended.

use super::export::Export;
use super::kernel::{Dead, Kernel};
use super::monitor::Monitor;
use super::served::Servers;
use super::standby::{Standby, is_outage};
use super::{Directory, choose, export, fence, only_root, open_kernel};
use crate::device::{self, Backend, Device, Driver, Progress};
use crate::error::MapError;
use crate::record::{Record, Store};
use crate::threading::Threading;
use crate::{Error, process};
use admin::cluster::{Contact, service_addresses};
use admin::context::Context;
use collections::SortedMap;
use reactor::{Backoff, Retry};
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::{Deadline, Stopwatch, mono};
use support_os::notify::{self, Notifier};

/// How long the kernel's messages are waited for: how long a signal, or a new record, may go unseen.
const TURN: Duration = Duration::from_millis(250);
/// The same while a device waits for the service to come back.
const HURRY: Duration = Duration::from_millis(25);
/// How long a device's requests may stand still before it gets another connection unasked.
const STILL: Duration = Duration::from_secs(8);
/// The pause between two tries for one device.
const PAUSE: Backoff = Backoff { min_ms: 250, max_ms: 8_000 };
/// A server that lasted this long was a good one.
const GOOD: Duration = Duration::from_secs(60);
/// How long programs that need the devices wait at the host's start for images that cannot be had yet.
const START_LIMIT: Duration = Duration::from_secs(60);

/// Something that is tried until it succeeds.
struct Task {
    retry: Retry,
    since: Stopwatch,
    /// The last error that was told: once is enough.
    told: String,
}

impl Task {
    fn new() -> Self {
        Self { retry: Retry::default(), since: Stopwatch::start(), told: String::new() }
    }

    /// Waits for the shortest pause, without counting a failure.
    fn postpone(&mut self) {
        self.retry.schedule(mono().plus_ms(PAUSE.min_ms));
    }

    fn log_once(&mut self, image: &str, error: &Error) {
        let text = error.to_string();
        if self.told != text {
            tracing::warn!("{image}: {text}");
            self.told = text;
        }
    }
}

/// A device and what is known of its connection.
struct WatchedDevice {
    /// It needs another connection, or another size.
    wanted: bool,
    task: Task,
    progress: Option<Progress>,
    /// Since when that has not changed.
    still: Stopwatch,
    /// Only while the service runs and the cluster is away.
    standby: Option<Standby>,
}

impl WatchedDevice {
    /// Nobody knows what has happened before: one connection more does no harm.
    fn new() -> Self {
        Self { wanted: true, task: Task::new(), progress: None, still: Stopwatch::start(), standby: None }
    }

    /// The connection that has ended may be the standby.
    fn lose_connection(&mut self) {
        self.wanted = true;
        self.standby = None;
    }

    /// Looks whether requests stand still. While they do not, the device is to have its image's size.
    fn look(&mut self, device: Device, size_bytes: Option<u64>) {
        let progress = device::progress(device);
        if progress != self.progress || progress.is_none_or(|progress| progress.in_flight == 0) {
            self.wanted |= size_bytes.is_some_and(|size_bytes| size_bytes != device::size_bytes(device));
            self.progress = progress;
            self.still = Stopwatch::start();
        } else if self.still.elapsed() >= STILL {
            self.wanted = true;
            self.still = Stopwatch::start();
        }
    }
}

struct Watch<'a> {
    contact: &'a Contact,
    store: &'a Store,
    kernel: Kernel,
    devices: SortedMap<Backend, WatchedDevice>,
    servers: Servers,
    monitor: Monitor,
    /// Images that are to be mapped and are not yet, by name.
    missing: SortedMap<String, (Record, Task)>,
}

/// Watches until the context stops it. With `replace`, in the place of the process that does so now.
pub fn run(
    contact: &Contact,
    replace: bool,
    threading: Threading,
    context: &dyn Context,
) -> Result<(), Error> {
    let store = &Store::of_host();
    only_root("connect devices")?;
    let (serves, kernel) = (has_ublk(), open_kernel(store)?);
    if let Some(former) = replace.then(|| store.watching()).flatten() {
        process::replace(former)?;
    }
    let _watching = store.watch(serves)?;
    let stop = context.stop()?;
    process::become_io_flusher().unwrap_or_else(|why| tracing::warn!("{why}"));
    let dead_links = kernel.dead_links()?;
    let monitor = Monitor::start(contact.cluster.clone(), store.clone(), stop.clone())?;
    let missing = store.all_lasting().into_iter().map(|record| (record.image.clone(), (record, Task::new())));
    let missing = missing.collect();
    let servers = Servers::new(threading);
    let mut watch = Watch { contact, store, kernel, devices: SortedMap::new(), servers, monitor, missing };
    let starting = Deadline::after(START_LIMIT);
    let mut notifier = Notifier::default();
    while !stop.is_requested() {
        watch.look();
        watch.map_missing(&stop, context);
        watch.serve(&stop);
        let wait = watch.connect(&stop);
        if watch.missing.is_empty() || starting.passed() {
            notifier.report_serving(&[]);
        }
        match dead_links.next(wait)? {
            Dead::Any => watch.devices.values_mut().for_each(WatchedDevice::lose_connection),
            Dead::Some(dead) => dead.into_iter().for_each(|device| watch.died(device)),
        }
    }
    notify::report_stopping();
    watch.servers.stop();
    Ok(())
}

/// Whether the kernel's ublk driver can be used.
fn has_ublk() -> bool {
    let opens = || attach_devices::ublk::Control::open().is_ok();
    opens() || (std::process::Command::new("modprobe").args(["-q", "ublk_drv"]).status().is_ok() && opens())
}

impl Watch<'_> {
    /// Learns which devices there are now.
    fn look(&mut self) {
        let running = self.store.all_running();
        self.devices.retain(|backend, _| running.iter().any(|(found, _)| found == backend));
        let of_nbd = running.iter().filter(|(_, record)| record.driver == Driver::Nbd);
        self.monitor.set_images(of_nbd.filter_map(|(backend, _)| backend.image()).collect());
        if running.iter().all(|(_, record)| record.driver != Driver::Nbd) {
            return;
        }
        for (device, backend) in device::ours() {
            let is_nbd = device.driver == Driver::Nbd;
            if is_nbd && running.iter().any(|(found, _)| *found == backend) {
                let size_bytes = self.monitor.size_bytes(&backend);
                self.devices.entry(backend).or_insert_with(WatchedDevice::new).look(device, size_bytes);
            }
        }
    }

    fn died(&mut self, device: Device) {
        if let Some(care) = device::backend_of(device).and_then(|backend| self.devices.get_mut(&backend)) {
            tracing::info!(%device, "the connection has ended");
            care.lose_connection();
        }
    }

    /// Maps what is to be mapped after a restart of the host.
    fn map_missing(&mut self, stop: &Stop, context: &dyn Context) {
        let (contact, store) = (self.contact, self.store);
        self.missing.retain(|image, (record, task)| {
            if !task.retry.is_due(mono()) || stop.is_requested() {
                return true;
            }
            // Somebody may have unmapped it meanwhile.
            if !store.is_lasting(image) {
                return false;
            }
            let mapped = Directory::connect(contact, store).and_then(|mut cluster| {
                let driver = choose(store, record.driver).unwrap_or(Driver::Nbd);
                if driver == Driver::Nbd {
                    return Ok(Some(cluster.map(store, image, &record.socket, driver)?.path));
                }
                // To be served by this very program, at its next turn.
                let (backend, record) = cluster.describe(image, &record.socket, driver)?;
                store.keep(&backend, &record)?;
                Ok(store.link_path(&record)?.is_symlink().then(|| store.link_path(&record)).transpose()?)
            });
            match mapped {
                Ok(Some(path)) => {
                    let _ = context.announce(&format!("{image} is {}", path.display()));
                    false
                }
                Err(Error::Map(MapError::Fenced(_))) => false,
                Ok(None) => {
                    task.postpone();
                    true
                }
                Err(error) => {
                    task.log_once(image, &error);
                    task.retry.failed(mono(), PAUSE);
                    true
                }
            }
        });
    }

    /// Serves the images whose devices are the ublk driver's.
    fn serve(&mut self, stop: &Stop) {
        let mut running = self.store.all_running();
        running.retain(|(_, record)| record.driver == Driver::Ublk);
        for (backend, error) in self.servers.look(|backend| running.iter().any(|(found, _)| found == backend))
        {
            let Some(error) = error else { continue };
            if let Some(care) = self.devices.get_mut(&backend) {
                care.task.log_once(backend.as_str(), &error);
            }
            if running.iter().any(|(found, _)| *found == backend)
                && let Err(error) = self.store.tell(&backend, Some(&error.to_string()))
            {
                tracing::warn!("{error}");
            }
        }
        for (backend, record) in &running {
            let task = &mut self.devices.entry(backend.clone()).or_insert_with(WatchedDevice::new).task;
            if self.servers.has(backend) || !task.retry.is_due(mono()) || stop.is_requested() {
                continue;
            }
            if task.since.elapsed() >= GOOD {
                task.retry.succeeded();
            }
            task.retry.failed(mono(), PAUSE);
            task.since = Stopwatch::start();
            let cluster = self.contact.cluster.clone().or_else(|| self.store.service_cluster());
            let started = Directory::connect(self.contact, self.store).and_then(|directory| {
                let addresses = service_addresses(&cluster.unwrap_or_default())?;
                self.servers.start(self.store, (backend, record), directory.id, addresses)
            });
            if let Err(error) = started {
                task.log_once(&record.image, &error);
            }
        }
    }

    /// Gives new connections to devices that need them. Returns how long the next turn may wait.
    fn connect(&mut self, stop: &Stop) -> Duration {
        let mut records: SortedMap<Backend, Record> = self.store.all_running().into_iter().collect();
        records.retain(|_, record| record.driver == Driver::Nbd);

        let mut directory = None;
        let mut wait = TURN;
        for (backend, record) in &records {
            let is_due = |care: &&mut WatchedDevice| care.wanted && care.task.retry.is_due(mono());
            let Some(care) = self.devices.get_mut(backend).filter(is_due).filter(|_| !stop.is_requested())
            else {
                continue;
            };

            let opened = open_again(self.contact, self.store, &mut directory, backend, record);
            let is_cluster_away = opened.as_ref().is_err_and(is_outage);
            if !is_cluster_away && care.standby.take().is_some() {
                // The kernel takes another connection only once it has noticed the end of this one, so the next try connects.
                care.task.postpone();
                continue;
            }

            let connected = opened.and_then(|(cluster, export)| {
                reconnect(self.store, &mut self.kernel, cluster, backend, record, export)
            });
            note_problem(self.store, backend, connected.as_ref().err());
            match connected {
                Ok(device) => {
                    tracing::info!(image = record.image, %device, "connected");
                    if !care.task.told.is_empty() {
                        tracing::warn!("{}: {device} is connected again", record.image);
                    }
                    care.task.told.clear();
                    care.wanted = false;
                    care.task.postpone();
                }
                Err(error) => {
                    care.task.log_once(&record.image, &error);
                    match error {
                        Error::Map(MapError::NoService { .. } | MapError::NoAnswer { .. }) => wait = HURRY,
                        Error::Map(MapError::Fenced(_)) => {
                            care.wanted = false;
                            care.task.postpone();
                        }
                        _ => care.task.postpone(),
                    }
                }
            }

            if is_cluster_away {
                self.stand_by(&records);
            }
        }
        wait
    }

    /// Gives a standby connection to every device that needs a connection and whose service runs. None can wait for its own try,
    /// since each try takes as long as a request to the cluster may.
    fn stand_by(&mut self, records: &SortedMap<Backend, Record>) {
        for (backend, care) in
            self.devices.iter_mut().filter(|(_, care)| care.wanted && care.standby.is_none())
        {
            let Some(record) = records.get(backend).filter(|record| export::connect(&record.socket).is_ok())
            else {
                continue;
            };

            let connected = self.store.lock().and_then(|_lock| {
                let device = mapped_device(self.store, backend, record)?;
                Standby::connect(&mut self.kernel, device, backend)
            });
            care.standby = connected.inspect_err(|error| care.task.log_once(&record.image, error)).ok();
        }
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

/// The device, unless its image has been unmapped. The answer holds while the store is locked.
fn mapped_device(store: &Store, backend: &Backend, record: &Record) -> Result<Device, MapError> {
    let device =
        device::find(backend).filter(|_| store.all_running().iter().any(|(found, _)| found == backend));
    device.ok_or_else(|| MapError::NotMapped(record.image.clone()))
}

/// Asks the service for a device's image, unless the device is fenced. Also returns the cluster, which is connected at the first need.
fn open_again<'a>(
    contact: &Contact,
    store: &Store,
    directory: &'a mut Option<Directory>,
    backend: &Backend,
    record: &Record,
) -> Result<(&'a mut Directory, Option<Export>), Error> {
    let connection = export::connect(&record.socket)?;
    let cluster = match directory {
        Some(cluster) => cluster,
        None => directory.insert(Directory::connect(contact, store)?),
    };
    let mut export = None;
    if !cluster.is_fenced(store, backend)? {
        cluster.check_name(backend, &record.image)?;
        let opened = export::open(connection, &record.socket, &record.image)?;
        cluster.check_name(backend, &record.image)?;
        export = (!cluster.is_fenced(store, backend)?).then_some(opened);
    }
    Ok((cluster, export))
}

/// Hands the kernel what `open_again` has got.
fn reconnect(
    store: &Store,
    kernel: &mut Kernel,
    cluster: &mut Directory,
    backend: &Backend,
    record: &Record,
    export: Option<Export>,
) -> Result<Device, Error> {
    let lacks_note =
        store.first_hold(backend).is_none() && export.as_ref().is_some_and(|export| export.is_writable());
    let first = lacks_note.then(|| cluster.first_hold(backend)).transpose()?;
    let generation = cluster.shown_generation(store, backend)?;
    let _lock = store.lock()?;
    let device = mapped_device(store, backend, record)?;
    let Some(export) = export else {
        kernel.reconnect(device, &fence::dead_end(device)?, backend)?;
        return Err(MapError::Fenced(record.image.clone()).into());
    };
    if lacks_note {
        store.keep_first_hold(backend, first)?;
    }
    if store.generation(backend).is_none() {
        store.keep_generation(backend, generation)?;
    }
    kernel.reconnect(device, &export, backend)?;
    Ok(device)
}
