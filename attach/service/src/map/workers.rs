//! The threads to which busy ublk devices offload.

use crate::Error;
use crate::threading::Threading;
use attach_devices::Workers;
use drystone::{Client, CoreError, Hosting, NodeAddresses, Options};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;
use support_os::process::spawn_thread;

/// The longest sleep: how long a thread outlives its pool.
const TURN: Duration = Duration::from_secs(1);

/// Workers for the devices of one cluster. It must outlive their clients.
pub struct WorkerPool {
    pub workers: Workers,
    /// For the devices' own clients, too.
    pub hosting: Hosting,
    threads: Vec<JoinHandle<()>>,
    exit: Arc<AtomicBool>,
}

impl WorkerPool {
    pub fn start(addresses: &NodeAddresses, threading: Threading) -> Result<Self, Error> {
        // Each device has a thread of its own.
        let count = if threading.threads > 1 { threading.threads } else { 0 };
        let hosting = Hosting { spin: threading.spin, ..Hosting::default() };
        let mut pool =
            Self { workers: Workers::new(count), hosting, threads: Vec::new(), exit: Arc::default() };

        for place in 0..count {
            let addresses = addresses.clone();
            let workers = pool.workers.clone();
            let exit = pool.exit.clone();
            let work = move || -> Result<(), CoreError> {
                let mut client = Client::hosted(&addresses.current(), Options::default(), hosting)?;
                client.follow(&addresses);
                client.set_channels(Box::new(workers.channels(client.poster(), Some(place))));
                while !exit.load(Ordering::Relaxed) {
                    client.poll(Some(TURN))?;
                }
                Ok(())
            };
            let logged =
                move || work().unwrap_or_else(|error| tracing::error!("a worker thread has failed: {error}"));
            pool.threads.push(spawn_thread(&format!("worker-{place}"), logged)?);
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

impl Drop for WorkerPool {
    fn drop(&mut self) {
        self.exit.store(true, Ordering::Relaxed);
    }
}
