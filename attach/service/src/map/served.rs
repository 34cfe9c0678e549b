//! Devices of the kernel's ublk driver. This program serves them itself: a request goes from the kernel to the client library,
//! and to nobody in between.
//!
//! A device and its requests outlive this program. Its next start finds the device by the record of its image, makes sure by the
//! driver's mark that it is the same, takes the image over from its former self, and gets the requests that have waited.

use super::Directory;
use super::threads::ThreadPool;
use crate::device::{self, Backend, Device};
use crate::error::MapError;
use crate::record::{Record, Store};
use crate::threading::Threading;
use crate::{Error, own_image};
use admin::cluster::Cluster;
use attach_devices::OpenImage;
use attach_devices::ublk::{Control, DEPTH, Served, State, UblkError};
use client::UserHistory;
use collections::SortedMap;
use drystone::{NodeAddresses, OpenMode};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;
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
#[derive(Clone)]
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
    /// The device has this size, or the driver has refused it.
    told_bytes: u64,
    cluster: ClusterId,
    pool: Arc<ThreadPool>,
}

/// All devices that this program serves.
pub struct Servers {
    running: SortedMap<Backend, Server>,
    threading: Threading,
}

impl Servers {
    /// None yet.
    pub fn new(threading: Threading) -> Self {
        Self { running: SortedMap::new(), threading }
    }

    /// Whether an image is served, or about to be.
    pub fn has(&self, backend: &Backend) -> bool {
        self.running.contains_key(backend)
    }

    /// Begins to serve an image.
    pub fn start(
        &mut self,
        store: &Store,
        (backend, record): (&Backend, &Record),
        cluster: ClusterId,
        addresses: NodeAddresses,
    ) -> Result<(), Error> {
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
        let thread = spawn_thread("image", move || order.carry_out(&shared))?;
        self.running.insert(backend.clone(), Server { served, thread, told_bytes: 0, cluster, pool });
        Ok(())
    }

    /// Looks after all: ends those that are not `wanted`, tells new sizes, and returns those that have ended, with the reason if
    /// that was an error.
    pub fn look(&mut self, wanted: impl Fn(&Backend) -> bool) -> Vec<(Backend, Option<Error>)> {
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
        let ended: SortedMap<Backend, Server> = ended;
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
            tracing::warn!(%device, "the new size is seen when the image is mapped again: {error}");
        }
    }
}

impl Order {
    /// Serves the image until its device is removed.
    fn carry_out(&self, served: &Arc<Served>) -> Result<(), Error> {
        let (sender, ready) = channel();
        std::thread::scope(|scope| {
            // The start reads the partition table, which may hang. Meanwhile the device can still be unmapped.
            let server = scope.spawn(|| self.serve(served, sender));
            let started = ready.recv().map_or(Ok(()), |ready| self.start(&ready));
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

    fn serve(&self, served: &Arc<Served>, ready: Sender<Ready>) -> Result<(), Error> {
        let image = self.open(served)?;
        let size_bytes = image.info.disk_bytes;
        served.size_bytes.store(size_bytes, Ordering::Relaxed);
        let mut driver = Control::open().map_err(MapError::Ublk)?;
        let (number, orphaned) = match self.orphan(&mut driver)? {
            Some(number) => (number, true),
            None => (self.make(&mut driver, size_bytes, image.snapshot.is_some())?, false),
        };
        let outcome =
            attach_devices::ublk::serve(number, image, served, self.pool.left_rings.clone(), || {
                // Who waits for it has gone only together with this thread.
                let _ = ready.send(Ready { number, orphaned });
            });
        if matches!(driver.find(number), Ok(None)) {
            self.store.unname(Device::ublk(number))?;
        }
        outcome.map_err(|error| MapError::Ublk(error).into())
    }

    fn make(&self, driver: &mut Control, size_bytes: u64, read_only: bool) -> Result<u32, Error> {
        let number = driver.add(mark(&self.backend), self.pool.thread_count()).map_err(MapError::Ublk)?;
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

    /// Opens the image for this host only; for a fenced device, to read it, unless its contents were replaced.
    fn open(&self, served: &Served) -> Result<OpenImage, Error> {
        let Self { store, backend, record, .. } = self;
        let mut directory = Directory { cluster: Cluster::at(&self.addresses.current())?, id: self.cluster };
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
        let history =
            if device::find(&self.backend).is_some() { UserHistory::Unknown } else { UserHistory::New };
        let image = own_image::open(&self.pool.io, name, mode, history, &served.stop)?;

        // The name may be another image's by now.
        if Backend::of(self.cluster, image.info.id).at(image.snapshot) == self.backend {
            return Ok(image);
        }
        Err(MapError::NameTaken(name.clone()).into())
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
