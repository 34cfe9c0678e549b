//! The I/O threads of ublk devices.

use crate::rejections::Rejections;
use crate::service::{attach_for, core_for, failed};
use crate::threading::{Threading, UBLK_ARENA_BYTES};
use crate::{Error, own_image};
use attach_devices::ublk::LeftRings;
use attach_devices::{IoLoop, IoThreads, Meter};
use attach_nbd::Attach;
use drystone::{KeySource, NodeAddresses, OpenMode};
use reactor::backend::ForeignCore;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::thread::JoinHandle;
use std::time::Duration;
use support_os::process::{spawn_or_log, spawn_thread};

/// The longest sleep: how long a thread outlives its pool.
const TURN: Duration = Duration::from_millis(250);

/// The threads for the devices of one cluster.
pub struct ThreadPool {
    pub io: IoThreads,
    pub left_rings: LeftRings,
    threads: Vec<JoinHandle<()>>,
    exit: Arc<AtomicBool>,
}

fn make_core(addresses: &NodeAddresses, spin: Duration) -> Result<ForeignCore<Attach>, Error> {
    let key = KeySource::default();
    key.check().map_err(|error| admin_cluster::Error::Client(error.to_string()))?;

    let mut service = attach_for(addresses, OpenMode::Exclusive);
    service.client().set_program(drystone::this_program());
    service.client().set_key(move |cluster| key.now(cluster));

    // One device serves an image here, so that a holder in this very process has ended, too.
    let has_ended = own_image::has_ended();
    let own_host = support_os::host_name();
    service
        .client()
        .set_former(move |host, pid| has_ended(host, pid) || (host == own_host && pid == std::process::id()));

    core_for(service, net_rdma::Choice::from_environment(), spin, UBLK_ARENA_BYTES)
}

fn run(mut own: IoLoop<Attach>, place: usize, rejections: &Rejections, exit: &AtomicBool) {
    let mut meter = Meter::register();
    while !exit.load(Ordering::Relaxed) {
        if let Err(error) = own.turn(TURN) {
            return tracing::error!("an I/O thread has failed: {error}");
        }
        if let Err(error) = rejections.update(place, own.core.service_mut().client()) {
            return tracing::warn!("an I/O thread ends, and its devices get a new one: {error}");
        }
        meter.publish_with(own.core.now().0, || own.core.service().usages());
    }
}

impl ThreadPool {
    /// Returns when all of them run.
    pub fn start(addresses: &NodeAddresses, threading: Threading) -> Result<Self, Error> {
        let (io, commands) = IoThreads::new(threading.threads.max(1), false);
        let mut pool =
            Self { io, left_rings: LeftRings::default(), threads: Vec::new(), exit: Arc::default() };
        let rejections = Arc::new(Rejections::new(commands.len()));

        for (place, commands) in commands.into_iter().enumerate() {
            let addresses = addresses.clone();
            let io = pool.io.clone();
            let exit = pool.exit.clone();
            let rejections = rejections.clone();
            let (on_failure, failure) = channel();
            pool.threads.push(spawn_thread(&format!("map-{place}"), move || {
                let core = make_core(&addresses, threading.spin);
                match core.and_then(|core| io.join(place, commands, core).map_err(|error| failed(&error))) {
                    Ok(own) => {
                        drop(on_failure);
                        run(own, place, &rejections, &exit);
                    }
                    Err(error) => drop(on_failure.send(error)),
                }
            })?);

            if let Ok(error) = failure.recv() {
                return Err(error);
            }
        }
        Ok(pool)
    }

    pub fn thread_count(&self) -> usize {
        self.threads.len()
    }

    /// Whether a thread has ended. The requests that it had would never be answered.
    pub fn has_failed(&self) -> bool {
        self.threads.iter().any(JoinHandle::is_finished)
    }
}

impl Drop for ThreadPool {
    fn drop(&mut self) {
        self.exit.store(true, Ordering::Relaxed);

        // Not here: a service that makes way for another would keep its devices waiting.
        let threads = std::mem::take(&mut self.threads);
        let left_rings = self.left_rings.clone();
        spawn_or_log("map-join", move || {
            for thread in threads {
                let _ = thread.join();
            }
            left_rings.close();
        });
    }
}
