//! Devices of the kernel's ublk driver. This program serves them itself: a request goes from the kernel to the client library,
//! and to nobody in between.
//!
//! A device and its requests outlive this program. Its next start finds the device by the record of its image, makes sure by the
//! driver's mark that it is the same, takes the image over from its former self, and gets the requests that have waited.

use super::Directory;
use super::idle::{self, Refusals};
use super::monitor::Monitor;
use super::task::Task;
use super::threads::ThreadPool;
use crate::device::{self, Backend, Device, Driver};
use crate::error::MapError;
use crate::record::{Idleness, Record, Store};
use crate::threading::Threading;
use crate::{Error, own_image};
use admin_cluster::cluster::{Cluster, Contact, service_addresses};
use attach_devices::OpenImage;
use attach_devices::ublk::{self, Control, DEPTH, Served, State, UblkError};
use client::UserHistory;
use drystone::{NodeAddresses, OpenMode};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::Deadline;
use support_os::process::spawn_thread;
use wire::ClusterId;

/// How often the driver is asked whether it has noticed the end of a device's former server.
const TURN: Duration = Duration::from_millis(10);
/// How long the driver may take to notice that a device's former server has ended.
const ORPHAN_LIMIT: Duration = Duration::from_secs(10);

/// What the driver keeps to tell whose a device is.
fn mark(backend: &Backend) -> u64 {
    // FNV-1a.
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    backend.as_str().as_bytes().iter().fold(0xcbf2_9ce4_8422_2325, step)
}

/// A new device gets no I/O scheduler, and one tag of each queue stays free. Linux 6.12 notices a server's death by the commands that wait on
/// free tags; with a full queue only when a request times out, after 30 seconds.
fn tune(device: Device) {
    let tuned = device::tune(device, "scheduler", "none")
        .and_then(|()| device::tune(device, "nr_requests", DEPTH - 1));
    if let Err(error) = tuned {
        tracing::warn!(%device, "its queue cannot be set up, so a crash may pause it for 30 s: {error}");
    }
}

/// Removes what a server that has died has left of an image that is unmapped: the names of its devices, whose numbers others will
/// get, and a device that was made and never started.
pub fn clear(store: &Store, backend: &Backend) -> Result<(), Error> {
    for device in store.named(backend) {
        if let Ok(mut driver) = Control::open()
            && let Ok(Some(found)) = driver.find(device.number)
            && found.mark == mark(backend)
        {
            driver.remove(device.number).map_err(MapError::Ublk)?;
        }
        store.unname(device)?;
    }
    Ok(())
}

/// An image to be served, and where.
struct Order {
    store: Store,
    backend: Backend,
    record: Record,
    cluster: ClusterId,
    addresses: NodeAddresses,
    pool: Arc<ThreadPool>,
}

/// A device that is ready to be started.
struct Ready {
    number: u32,
    /// It is an old one, whose requests wait.
    orphaned: bool,
}

/// A device that is served, or is about to be.
struct Server {
    served: Arc<Served>,
    thread: JoinHandle<Result<(), Error>>,
    /// Tells it that its device was closed after the requests had made this progress.
    unused: Sender<idle::Closed>,
    /// The device has this size, or the driver has refused it.
    told_bytes: u64,
    cluster: ClusterId,
    pool: Arc<ThreadPool>,
}

/// All devices that this program serves.
pub struct Servers {
    running: BTreeMap<Backend, Server>,
    /// When each may be started, also again.
    starts: BTreeMap<Backend, Task>,
    threading: Threading,
}

impl Servers {
    /// None yet.
    pub fn new(threading: Threading) -> Self {
        Self { running: BTreeMap::new(), starts: BTreeMap::new(), threading }
    }

    /// Serves the images of these records, and no others.
    pub fn follow(
        &mut self,
        contact: &Contact,
        store: &Store,
        records: &BTreeMap<&Backend, &Record>,
        monitor: &Monitor,
        stop: &Stop,
    ) {
        self.starts.retain(|backend, _| records.contains_key(&backend));
        for (backend, server) in &self.running {
            if let Some(size_bytes) =
                monitor.size_bytes(backend).filter(|_| store.idleness(backend).is_some())
            {
                server.served.size_bytes.store(size_bytes, Ordering::Relaxed);
            }
        }

        for (backend, error) in self.look(|backend| records.contains_key(&backend)) {
            let Some(task) = self.starts.get_mut(&backend) else { continue };
            let Some(error) = error else {
                // Its device has been removed, and the next one is waited for.
                *task = Task::default();
                continue;
            };
            task.log_once(backend.as_str(), &error);
            if let Err(error) = store.tell(&backend, Some(&error.to_string())) {
                tracing::warn!("{error}");
            }
        }

        for (&backend, &record) in records {
            let mut task = self.starts.remove(backend).unwrap_or_default();
            if !self.running.contains_key(backend) && task.is_due() && !stop.is_requested() {
                task.begin();
                if let Err(error) = self.start(contact, store, backend, record) {
                    task.log_once(&record.image, &error);
                }
            }
            self.starts.insert(backend.clone(), task);
        }
    }

    /// Has a device release its image that was seen closed.
    pub fn release(&self, backend: &Backend, seen: idle::Closed) {
        if let Some(server) = self.running.get(backend) {
            // A server that has ended holds nothing.
            let _ = server.unused.send(seen);
        }
    }

    fn start(
        &mut self,
        contact: &Contact,
        store: &Store,
        backend: &Backend,
        record: &Record,
    ) -> Result<(), Error> {
        let cluster = Directory::connect(contact, store)?.id;
        let addresses = contact.cluster.clone().or_else(|| store.service_cluster());
        let addresses = service_addresses(&addresses.unwrap_or_default())?;
        let pool =
            match self.running.values().find(|server| server.cluster == cluster && !server.pool.has_failed())
            {
                Some(server) => server.pool.clone(),
                None => Arc::new(ThreadPool::start(&addresses, self.threading)?),
            };

        let served = Arc::new(Served::default());
        let order = Order {
            store: store.clone(),
            backend: backend.clone(),
            record: record.clone(),
            cluster,
            addresses,
            pool: pool.clone(),
        };
        let shared = served.clone();
        let (unused, told_unused) = channel();
        let thread = spawn_thread("image", move || order.carry_out(&shared, told_unused))?;
        self.running.insert(backend.clone(), Server { served, thread, unused, told_bytes: 0, cluster, pool });
        Ok(())
    }

    /// Looks after all: ends those that are not `wanted`, tells new sizes, and returns those that have ended, with the reason if
    /// that was an error.
    fn look(&mut self, wanted: impl Fn(&Backend) -> bool) -> Vec<(Backend, Option<Error>)> {
        for (backend, server) in &mut self.running {
            if !wanted(backend) {
                server.served.unmapped.store(true, Ordering::Relaxed);
                server.served.stop.store(true, Ordering::Release);
            }
            if server.pool.has_failed() {
                // The device's next server gets its requests, and a new pool.
                server.served.stop.store(true, Ordering::Release);
            }
            server.tell_size(backend);
        }
        let (ended, running) = std::mem::take(&mut self.running)
            .into_iter()
            .partition(|(_, server)| server.thread.is_finished());
        self.running = running;
        let result = |server: Server| match server.thread.join() {
            Ok(result) => result.err(),
            Err(_) => Some(MapError::Served("its thread has failed".into()).into()),
        };
        let ended: BTreeMap<Backend, Server> = ended;
        ended.into_iter().map(|(backend, server)| (backend, result(server))).collect()
    }

    /// Ends all. The devices stay, and their requests wait.
    pub fn stop(self) {
        self.running.values().for_each(|server| server.served.stop.store(true, Ordering::Relaxed));
        for (_, server) in self.running {
            let _ = server.thread.join();
        }
    }
}

impl Server {
    /// The device gets the image's size where that has changed.
    fn tell_size(&mut self, backend: &Backend) {
        let size_bytes = self.served.size_bytes.load(Ordering::Relaxed);
        if size_bytes == self.told_bytes {
            return;
        }
        let Some(device) = device::find(backend) else { return };
        self.told_bytes = size_bytes;
        if device::size_bytes(device) == size_bytes {
            return;
        }
        if let Err(error) = Control::open().and_then(|mut driver| driver.resize(device.number, size_bytes)) {
            tracing::warn!(%device, "the new size is seen when the device is idle or mapped again: {error}");
        }
    }
}

impl Order {
    /// Serves the image until its device is removed.
    fn carry_out(&self, served: &Arc<Served>, unused: Receiver<idle::Closed>) -> Result<(), Error> {
        let (sender, ready) = channel();
        std::thread::scope(|scope| {
            // The start reads the partition table, which may hang. Meanwhile the device can still be unmapped.
            let server = scope.spawn(move || self.serve(served, &sender, &unused));
            let started = ready.iter().try_for_each(|ready| self.start(&ready));
            if started.is_err() {
                served.has_failed.store(true, Ordering::Relaxed);
                served.stop.store(true, Ordering::Release);
            }
            let ended = server.join().map_err(|_| MapError::Served("its thread has failed".into()))?;
            ended.and(started)
        })
    }

    fn start(&self, ready: &Ready) -> Result<(), Error> {
        let mut driver = Control::open().map_err(MapError::Ublk)?;
        let device = Device::ublk(ready.number);
        let started = match ready.orphaned {
            true => driver.end_recovery(ready.number),
            false => driver.start(ready.number).map(|()| tune(device)),
        };
        started.map_err(MapError::Ublk)?;
        self.store.tell(&self.backend, None)?;
        self.store.link(&self.record, device)?;
        device::announce(device);
        tracing::info!(image = self.record.image, %device, orphaned = ready.orphaned, "served");
        Ok(())
    }

    fn serve(
        &self,
        served: &Arc<Served>,
        ready: &Sender<Ready>,
        unused: &Receiver<idle::Closed>,
    ) -> Result<(), Error> {
        let Self { store, backend, record, pool, .. } = self;
        let mut image = store.idleness(backend).is_none().then(|| self.open(served)).transpose()?;
        let size_bytes = match &image {
            Some(image) => image.info.disk_bytes,
            None => self.directory()?.size_bytes(&record.image)?,
        };
        served.size_bytes.store(size_bytes, Ordering::Relaxed);

        let mut driver = Control::open().map_err(MapError::Ublk)?;
        let mut orphan = self.orphan(&mut driver)?;
        let number = orphan.map_or_else(|| self.make(&mut driver, None, size_bytes), Ok)?;
        loop {
            let server = ublk::Server::new(
                number,
                &pool.io,
                &record.image,
                image.take(),
                served,
                pool.left_rings.clone(),
            );
            let mut tending =
                Tending { order: self, served, unused, refusals: Refusals::default(), is_withdrawn: false };
            let outcome = server.and_then(|server| {
                // Who waits for it has gone only together with this thread.
                let _ = ready.send(Ready { number, orphaned: orphan.take().is_some() });
                server.run(|server| tending.turn(server, Device::ublk(number)))
            });

            if outcome.is_err() || !tending.is_withdrawn || served.stop.load(Ordering::Acquire) {
                if matches!(driver.find(number), Ok(None)) {
                    store.unname(Device::ublk(number))?;
                }
                return outcome.map_err(|error| MapError::Ublk(error).into());
            }
            self.make(&mut driver, Some(number), served.size_bytes.load(Ordering::Relaxed))?;
        }
    }

    /// Makes a device. One that replaces another gets its number, since copies of its node may exist, as in containers.
    fn make(&self, driver: &mut Control, replaced: Option<u32>, size_bytes: u64) -> Result<u32, Error> {
        let _lock = self.store.lock()?;
        if let Some(number) = replaced {
            driver.remove(number).map_err(MapError::Ublk)?;
            self.store.unname(Device::ublk(number))?;
        }
        self.store.record(&self.backend).ok_or_else(|| MapError::NotMapped(self.record.image.clone()))?;

        let read_only = self.backend.image().is_none();
        let number =
            driver.add(replaced, mark(&self.backend), self.pool.thread_count()).map_err(MapError::Ublk)?;
        let described = self.store.name(Device::ublk(number), &self.backend).and_then(|()| {
            driver.describe(number, size_bytes, read_only).map_err(|error| MapError::Ublk(error).into())
        });
        if described.is_err() {
            let _ = driver.remove(number);
            self.store.unname(Device::ublk(number))?;
        }
        described.map(|()| number)
    }

    /// The image's device whose server has ended, readied for this one.
    fn orphan(&self, driver: &mut Control) -> Result<Option<u32>, Error> {
        let deadline = Deadline::after(ORPHAN_LIMIT);
        for device in self.store.named(&self.backend) {
            loop {
                let found = driver.find(device.number).map_err(MapError::Ublk)?;
                let Some(found) = found.filter(|found| found.mark == mark(&self.backend)) else {
                    // The number is another one's by now, or nobody's.
                    self.store.unname(device)?;
                    break;
                };
                let readied = match found.state {
                    State::Orphaned => driver.begin_recovery(device.number),
                    State::Live => Err(UblkError::Served),
                    State::Dead => {
                        driver.remove(device.number).map_err(MapError::Ublk)?;
                        self.store.unname(device)?;
                        break;
                    }
                };
                match readied {
                    Ok(()) => return Ok(Some(device.number)),
                    Err(error) if deadline.passed() => return Err(MapError::Ublk(error).into()),
                    Err(_) => std::thread::park_timeout(TURN),
                }
            }
        }
        Ok(None)
    }

    fn directory(&self) -> Result<Directory, Error> {
        Ok(Directory { cluster: Cluster::at(&self.addresses.current())?, id: self.cluster })
    }

    /// Opens the image for this host only; for a fenced device, to read it, unless its contents were replaced.
    fn open(&self, served: &Served) -> Result<OpenImage, Error> {
        let Self { store, backend, record, .. } = self;
        let mut directory = self.directory()?;
        if directory.is_fenced(store, backend)? {
            tracing::warn!("{}", MapError::Fenced(record.image.clone()));
            let mut image = self.open_as(served, OpenMode::ReadOnly)?;
            if directory.is_replaced(store, backend)? {
                // Every request fails then.
                image.close();
                image.info.disk_bytes = 0;
            }
            return Ok(image);
        }
        directory.check_name(backend, &record.image)?;
        let opened = self.open_as(served, OpenMode::Exclusive)?;
        directory.refuse_fenced(store, backend, &record.image)?;
        if device::find(backend).and(store.first_hold(backend)).is_none() {
            store.keep_first_hold(backend, Some(directory.first_hold(backend)?))?;
        }
        store.keep_generation(backend, directory.shown_generation(store, backend)?)?;
        Ok(opened)
    }

    fn open_as(&self, served: &Served, mode: OpenMode) -> Result<OpenImage, Error> {
        let name = &self.record.image;
        let is_in_use = device::find(&self.backend).is_some() && self.store.idleness(&self.backend).is_none();
        let history = if is_in_use { UserHistory::Unknown } else { UserHistory::New };
        let image = own_image::open(&self.pool.io, name, mode, history, &served.stop)?;

        // The name may be another image's by now.
        if Backend::of(self.cluster, image.info.id).at(image.snapshot) == self.backend {
            return Ok(image);
        }
        Err(MapError::NameTaken(name.clone()).into())
    }
}

/// What the thread of a device does for it if it is mapped on demand.
struct Tending<'a> {
    order: &'a Order,
    served: &'a Served,
    unused: &'a Receiver<idle::Closed>,
    refusals: Refusals,
    /// The device has been taken away, to be made again with another size.
    is_withdrawn: bool,
}

impl Tending<'_> {
    fn turn(&mut self, server: &mut ublk::Server, device: Device) -> Result<(), UblkError> {
        let seen = self.unused.try_iter().last();
        if server.has_image() {
            return seen.map_or(Ok(()), |seen| self.release(server, seen));
        }

        let Order { store, backend, .. } = self.order;
        let Some(idleness) = store.idleness(backend).filter(|_| !self.is_withdrawn) else { return Ok(()) };
        if server.has_requests()? {
            return self.wake(server, idleness);
        }

        let is_started = device::backend_of(device).is_some();
        let is_outgrown = self.served.size_bytes.load(Ordering::Relaxed) != device::size_bytes(device);
        if is_started && is_outgrown && !Driver::Ublk.can_resize() && device::users(device).is_empty() {
            self.is_withdrawn = true;
            return server.withdraw();
        }
        if idleness == Idleness::Wanted { self.wake(server, idleness) } else { Ok(()) }
    }

    fn release(&self, server: &mut ublk::Server, seen: idle::Closed) -> Result<(), UblkError> {
        let Order { store, backend, record, .. } = self.order;
        let mut image = None;
        let released = idle::release(store, backend, seen.progress, || {
            image = server.detach().map_err(MapError::Ublk)?;
            Ok(image.is_some())
        });
        if let Err(error) = released {
            tracing::info!("{} is not released: {error}", record.image);
        }

        match image {
            Some(image) if store.idleness(backend).is_some() => {
                if !seen.was_open {
                    image.spare_admission();
                }
                Ok(image.give_back().map(drop)?)
            }
            Some(image) => server.attach(image),
            None => Ok(()),
        }
    }

    fn wake(&mut self, server: &mut ublk::Server, idleness: Idleness) -> Result<(), UblkError> {
        let Order { store, backend, record, .. } = self.order;
        let opened = self.order.directory().and_then(|mut directory| {
            directory.wake(store, (backend, record), idleness, || {
                Ok((self.order.open_as(self.served, OpenMode::Exclusive)?, backend.image().is_some()))
            })
        });

        match opened {
            Ok(image) => {
                self.refusals = Refusals::default();
                server.attach(image)
            }
            Err(error) if self.refusals.note(store, backend, idleness, &error) => server.fail_requests(),
            Err(_) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::ImageId;

    #[test]
    fn images_have_marks_of_their_own() {
        let marks = [(1, 1), (1, 2), (2, 1)]
            .map(|(cluster, image)| mark(&Backend::of(ClusterId(cluster), ImageId(image))));
        assert!(marks[0] != marks[1] && marks[0] != marks[2] && marks[1] != marks[2] && marks[0] != 0);
    }
}
