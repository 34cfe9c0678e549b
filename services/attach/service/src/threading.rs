//! How a service uses the host's CPUs.

use std::num::NonZero;
use std::time::Duration;

/// Threads that can be asked for.
pub const THREADS_MAX: u16 = 64;
/// The default for `Threading::spin`, in microseconds.
pub const DEFAULT_SPIN_US: u32 = 50;
/// Longest polling that can be asked for, in microseconds.
pub const SPIN_US_MAX: u32 = 10_000;
/// By default there is a thread for this many CPUs, as most belong to the virtual machines.
const CPUS_PER_THREAD: usize = 4;
/// Enough to fill 200 Gbit/s. Each thread has connections of its own to the nodes.
pub const DEFAULT_THREADS_MAX: usize = 8;
/// The buffers of a thread that serves only ublk devices, whose requests bring their own.
pub const UBLK_ARENA_BYTES: usize = 64 << 20;

/// Threads, and how they wait.
#[derive(Clone, Copy, Debug)]
pub struct Threading {
    /// The threads that the service's disks share.
    pub threads: usize,
    /// How long a thread polls for a request before it sleeps.
    pub spin: Duration,
}

impl Threading {
    /// Without `threads`, their number follows from the CPUs that this process may use.
    pub fn new(threads: Option<u16>, spin_us: u32) -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
        let threads = threads.map_or((cpus / CPUS_PER_THREAD).clamp(1, DEFAULT_THREADS_MAX), usize::from);
        if threads > cpus {
            tracing::warn!(
                "--threads {threads} is more than the CPUs that this process may use ({cpus}): fewer would be faster"
            );
        }
        Self { threads, spin: Duration::from_micros(spin_us.into()) }
    }
}
