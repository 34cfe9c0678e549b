//! The settings of one core.

use super::choice::Backend;
use super::disk_file::DiskFile;
use super::late_disks::LateDisks;
use super::polled::Polling;
use super::stats::CoreStats;
use std::sync::Arc;
use std::time::Duration;

/// How a core is made.
#[derive(Clone)]
pub struct CoreOptions {
    /// Its disks, in the order of `DiskIndex`.
    pub disks: Vec<Arc<DiskFile>>,
    /// Disks that come while it runs.
    pub late_disks: LateDisks,
    /// How long an operation that finds no room in a drive's queue is tried again. As long as whoever uses the core waits
    /// for a disk.
    pub disk_timeout: Duration,
    /// Size of its arena. Memory is taken when first used.
    pub arena_bytes: usize,
    /// At most this much of the arena, from its start, is registered with the kernel, which takes that
    /// memory at once.
    pub registered_bytes_max: usize,
    /// Whether drives are polled. Not for a core that is waited for through its eventfd, which polled completions
    /// do not reach.
    pub polling: Polling,
    /// How long it polls for a request before it sleeps; for a reply, eight times as long. Zero never polls.
    pub spin: Duration,
    /// Entries of the submission queue.
    pub ring_entries: u32,
    /// The core may be polled from different threads (one after the other). Costs a little speed.
    pub movable: bool,
    /// The backend that it must use. `None` leaves the choice to the environment and the kernel (`Backend::detect`).
    pub backend: Option<Backend>,
    /// Where it counts.
    pub stats: Arc<CoreStats>,
}

impl Default for CoreOptions {
    fn default() -> Self {
        Self {
            disks: Vec::new(),
            late_disks: LateDisks::default(),
            disk_timeout: Duration::from_secs(10),
            arena_bytes: 64 << 20,
            registered_bytes_max: 4 << 20,
            polling: Polling::Never,
            spin: Duration::from_micros(20),
            ring_entries: 512,
            movable: false,
            backend: None,
            stats: Arc::default(),
        }
    }
}
