//! What the kernel counts about a process: CPU time and memory.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

/// Ticks per second of the times in `/proc/PID/stat`: a fixed part of the kernel's user interface on
/// every architecture that this runs on.
const TICKS_PER_SECOND: u64 = 100;

/// Whether this process may read its terminal: one in the background would be stopped by that.
pub fn is_in_foreground() -> bool {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let field = |at: usize| stat.rsplit(')').next()?.split_whitespace().nth(at);
    // Its process group, and the terminal's.
    field(2) == field(5)
}

/// The kernel writes blanks and backslashes in paths as three octal digits.
pub fn unescaped(text: &str) -> String {
    let mut out = Vec::new();
    let mut rest = text.as_bytes();
    while let Some((first, after)) = rest.split_first() {
        let digits = after.get(..3).and_then(|digits| std::str::from_utf8(digits).ok());
        match digits.and_then(|digits| u8::from_str_radix(digits, 8).ok()).filter(|_| *first == b'\\') {
            Some(byte) => {
                out.push(byte);
                rest = after.get(3..).unwrap_or_default();
            }
            None => {
                out.push(*first);
                rest = after;
            }
        }
    }
    String::from_utf8_lossy(&out).into_owned()
}

/// CPU time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CpuTime {
    /// In user mode and in the kernel, all threads (io_uring's workers too), ended ones included.
    pub own: Duration,
    /// The same of children that were waited for.
    pub children: Duration,
}

impl CpuTime {
    /// Both.
    pub fn total(&self) -> Duration {
        self.own + self.children
    }
}

fn bad(pid: u32) -> io::Error {
    io::Error::other(format!("/proc/{pid}/stat has an unknown form"))
}

/// CPU time of a process so far. Also answers for one that has ended and not been waited for.
pub fn cpu_time(pid: u32) -> io::Result<CpuTime> {
    parse_stat(&std::fs::read_to_string(format!("/proc/{pid}/stat"))?).ok_or_else(|| bad(pid))
}

/// A numeric field of a `stat` file, by its number in proc(5).
fn stat_field(text: &str, field: usize) -> Option<u64> {
    // The name, in parentheses, may contain anything: fields are counted after the last one, from the third on.
    text.rsplit_once(')')?.1.split_whitespace().nth(field - 3)?.parse().ok()
}

fn parse_stat(text: &str) -> Option<CpuTime> {
    // utime, stime, cutime and cstime are fields 14 to 17.
    let ticks = |field| stat_field(text, field);
    let time = |ticks: u64| Duration::from_millis(ticks * 1000 / TICKS_PER_SECOND);
    Some(CpuTime { own: time(ticks(14)? + ticks(15)?), children: time(ticks(16)? + ticks(17)?) })
}

/// What a thread has used.
#[derive(Clone, Copy, Debug, Default)]
pub struct ThreadUsage {
    /// Its time on a CPU, as the scheduler has measured it.
    pub cpu: Duration,
    /// Its minor page faults.
    pub page_faults: u64,
}

impl ThreadUsage {
    /// What has come since an earlier reading, if the thread existed then.
    pub fn since(&self, earlier: Option<&Self>) -> Self {
        let earlier = earlier.copied().unwrap_or_default();
        Self {
            cpu: self.cpu.saturating_sub(earlier.cpu),
            page_faults: self.page_faults.saturating_sub(earlier.page_faults),
        }
    }
}

/// The threads of a process, by their numbers. Those that end meanwhile are left out.
pub fn thread_usage(pid: u32) -> io::Result<BTreeMap<u32, ThreadUsage>> {
    const MINFLT: usize = 10;

    let usage = |task: std::fs::DirEntry| {
        let read = |name| std::fs::read_to_string(task.path().join(name)).ok();
        let cpu = Duration::from_nanos(read("schedstat")?.split_whitespace().next()?.parse().ok()?);
        let page_faults = stat_field(&read("stat")?, MINFLT)?;
        Some((task.file_name().to_str()?.parse().ok()?, ThreadUsage { cpu, page_faults }))
    };
    let threads: BTreeMap<_, _> =
        std::fs::read_dir(format!("/proc/{pid}/task"))?.flatten().filter_map(usage).collect();
    if threads.is_empty() { Err(bad(pid)) } else { Ok(threads) }
}

/// CPU time that the whole machine has been at work: all processes, the kernel's own threads and its interrupts.
pub fn busy_time() -> io::Result<Duration> {
    let text = std::fs::read_to_string("/proc/stat")?;
    parse_busy(&text).ok_or_else(|| io::Error::other("/proc/stat has an unknown form"))
}

fn parse_busy(text: &str) -> Option<Duration> {
    // user, nice, system, idle, iowait, irq, softirq, steal; time of guests is in user already.
    let fields = text.lines().next()?.strip_prefix("cpu ")?.split_whitespace();
    let ticks: Vec<u64> = fields.map(|field| field.parse().ok()).collect::<Option<_>>()?;
    let [user, nice, system, _idle, _waiting, irq, softirq, ..] = ticks.as_slice() else { return None };
    Some(Duration::from_millis((user + nice + system + irq + softirq) * 1000 / TICKS_PER_SECOND))
}

/// Resident memory in bytes.
pub fn resident_bytes(pid: u32) -> io::Result<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let kib = text
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
    kib.map(|kib| kib * 1024).ok_or_else(|| bad(pid))
}

/// Whether the kernel ignores this process's limit on locked memory: it has CAP_IPC_LOCK, and not only within a user
/// namespace of its own.
pub fn locks_without_limit() -> bool {
    let read = |name: &str| std::fs::read_to_string(format!("/proc/self/{name}")).unwrap_or_default();
    may_lock(&read("status"), &read("uid_map"))
}

fn may_lock(status: &str, uid_map: &str) -> bool {
    const CAP_IPC_LOCK: u64 = 1 << 14;
    // The first user namespace maps every number to itself.
    let is_first = uid_map.split_whitespace().eq(["0", "0", "4294967295"]);
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let bits = effective.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok());
    is_first && bits.is_some_and(|bits| bits & CAP_IPC_LOCK != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_counted_after_the_name() {
        let text = "77 (a ) b) S 1 77 77 0 -1 4194304 1 0 0 0 150 50 30 20 20 0 9 0 1 2 3";
        let time = parse_stat(text).unwrap();
        assert_eq!((time.own, time.children), (Duration::from_secs(2), Duration::from_millis(500)));
        assert_eq!(time.total(), Duration::from_millis(2500));
    }

    #[test]
    fn only_a_capability_that_counts_everywhere_lifts_the_limit() {
        let all = "Name:\tx\nCapPrm:\t0000000000000000\nCapEff:\t000001ffffffffff\n";
        let first = "         0          0 4294967295\n";
        assert!(may_lock(all, first));
        assert!(!may_lock(all, "         0       1000          1\n"), "root of a user namespace");
        assert!(!may_lock("CapEff:\t000001ffffffbfff\n", first), "without CAP_IPC_LOCK");
        assert!(!may_lock("", ""));
    }

    #[test]
    fn a_machine_is_busy_when_it_neither_idles_nor_waits() {
        let text = "cpu  100 20 30 9000 8000 40 10 7 3 1\ncpu0 1 1 1 1 1 1 1 1 1 1\n";
        assert_eq!(parse_busy(text), Some(Duration::from_secs(2)));
        assert!(busy_time().unwrap() > Duration::ZERO);
    }

    #[test]
    fn this_process_has_memory_and_time() {
        assert!(resident_bytes(std::process::id()).unwrap() > 100_000);
        cpu_time(std::process::id()).unwrap();
    }
}
