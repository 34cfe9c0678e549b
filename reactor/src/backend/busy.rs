//! For how long a core has had work.
//!
//! Much of that work is done by the kernel, inside the same call in which the core sleeps, so the loop cannot time it. The scheduler
//! does. It also knows for how long the thread has waited for a CPU, and a CPU that others fill has no more room than one that the core does.

use super::clock;
use std::fs::File;
use std::os::unix::fs::FileExt;

/// The thread's time on a CPU, its time in a run queue, and its number of time slices.
const SCHEDULER_STATS: &str = "/proc/thread-self/schedstat";
/// Three numbers of 64 bits, with their separators.
const SCHEDULER_STATS_BYTES: usize = 64;

/// It belongs to the core's thread.
#[derive(Default)]
pub(super) struct BusyClock {
    /// Opened at the first reading, which most cores never take. Some kernels do not have the file.
    stats: Option<Option<File>>,
    /// The time in which the thread has only polled.
    pub(super) spun_ns: u64,
}

impl BusyClock {
    #[allow(clippy::disallowed_methods, reason = "the file is in the kernel's memory, so nothing blocks")]
    pub(super) fn read_ns(&mut self) -> u64 {
        let stats = self.stats.get_or_insert_with(|| File::open(SCHEDULER_STATS).ok());
        let queued_ns = stats.as_ref().and_then(queued_ns).unwrap_or(0);
        (clock::thread_cpu_ns() + queued_ns).saturating_sub(self.spun_ns)
    }
}

fn queued_ns(stats: &File) -> Option<u64> {
    let mut text = [0; SCHEDULER_STATS_BYTES];
    let len = stats.read_at(&mut text, 0).ok()?;
    str::from_utf8(text.get(..len)?).ok()?.split(' ').nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const WORK_NS: u64 = 20_000_000;

    #[test]
    fn work_counts_and_polling_does_not() {
        let mut busy = BusyClock::default();
        let before_ns = busy.read_ns();
        let until_ns = clock::thread_cpu_ns() + WORK_NS;
        while clock::thread_cpu_ns() < until_ns {}
        assert!(busy.read_ns() >= before_ns + WORK_NS);

        busy.spun_ns = Duration::from_secs(3_600).as_nanos() as u64;
        assert_eq!(busy.read_ns(), 0);
    }
}
