//! What the kernel counts about a process: CPU time and memory.

use crate::paths::read_system_text;
use std::collections::BTreeMap;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

/// Ticks per second of the times in `/proc/PID/stat`: a fixed part of the kernel's user interface on
/// every architecture that this runs on.
const TICKS_PER_SECOND: u64 = 100;

// The fields of `/proc/PID/stat`, named and numbered as in proc(5).
const STATE: usize = 3;
const PGRP: usize = 5;
const TPGID: usize = 8;
const MINFLT: usize = 10;
const UTIME: usize = 14;
const STIME: usize = 15;
const CUTIME: usize = 16;
const CSTIME: usize = 17;
const EXIT_CODE: usize = 52;

/// Whether this process may read its terminal: one in the background would be stopped by that.
pub fn is_in_foreground() -> bool {
    // Without `/proc` there is no way to tell, and the foreground is the usual case.
    let Ok(stat) = read_system_text("/proc/self/stat") else { return true };
    stat_text(&stat, PGRP) == stat_text(&stat, TPGID)
}

/// How a process has exited, even if it cannot be reaped yet because one of its threads still waits for a drive.
pub fn exit_status(pid: u32) -> Option<ExitStatus> {
    const ZOMBIE: &str = "Z";
    let stat = read_system_text(format!("/proc/{pid}/stat")).ok()?;
    let status = stat_text(&stat, EXIT_CODE)?.parse().ok()?;
    (stat_text(&stat, STATE)? == ZOMBIE).then(|| ExitStatus::from_raw(status))
}

/// Decodes a path from `/proc`, where the kernel writes blanks and backslashes as a backslash and three octal digits.
pub fn unescape(text: &str) -> String {
    let mut out = Vec::new();
    let mut rest = text.as_bytes();
    while let Some((first, after)) = rest.split_first() {
        if *first == b'\\'
            && let Some((digits, after_digits)) = after.split_at_checked(3)
            && let Some(byte) = parse_octal(digits)
        {
            out.push(byte);
            rest = after_digits;
        } else {
            out.push(*first);
            rest = after;
        }
    }
    String::from_utf8_lossy(&out).into_owned()
}

fn parse_octal(digits: &[u8]) -> Option<u8> {
    let digits = std::str::from_utf8(digits).ok()?;
    u8::from_str_radix(digits, 8).ok()
}

/// The CPU time of a process, in user mode and in the kernel together.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CpuTime {
    /// The time of all its threads, including io_uring's workers and threads that have exited.
    pub own: Duration,
    /// The time of the children that it has waited for.
    pub children: Duration,
}

impl CpuTime {
    pub fn total(&self) -> Duration {
        self.own + self.children
    }
}

fn malformed(pid: u32) -> io::Error {
    io::Error::other(format!("/proc/{pid}/stat has an unknown form"))
}

/// CPU time of a process so far. Also answers for one that has ended and not been waited for.
pub fn cpu_time(pid: u32) -> io::Result<CpuTime> {
    let stat = read_system_text(format!("/proc/{pid}/stat"))?;
    parse_stat(&stat).ok_or_else(|| malformed(pid))
}

/// A field of a `stat` file, by its number in proc(5).
fn stat_text(stat: &str, field: usize) -> Option<&str> {
    // The command's name, in parentheses, may contain anything, so fields are counted from the last closing parenthesis.
    let (_, after_name) = stat.rsplit_once(')')?;
    after_name.split_whitespace().nth(field - STATE)
}

fn stat_number(stat: &str, field: usize) -> Option<u64> {
    stat_text(stat, field)?.parse().ok()
}

fn ticks_to_duration(ticks: u64) -> Duration {
    Duration::from_millis(ticks * 1000 / TICKS_PER_SECOND)
}

fn parse_stat(stat: &str) -> Option<CpuTime> {
    let own = stat_number(stat, UTIME)? + stat_number(stat, STIME)?;
    let children = stat_number(stat, CUTIME)? + stat_number(stat, CSTIME)?;
    Some(CpuTime { own: ticks_to_duration(own), children: ticks_to_duration(children) })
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
    /// The usage since an earlier reading, or all of it if the thread did not exist then.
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
    let mut threads = BTreeMap::new();
    for task in std::fs::read_dir(format!("/proc/{pid}/task"))?.flatten() {
        if let Ok(tid) = task.file_name().to_string_lossy().parse()
            && let Some(usage) = read_thread_usage(&task.path())
        {
            threads.insert(tid, usage);
        }
    }

    if threads.is_empty() { Err(malformed(pid)) } else { Ok(threads) }
}

/// Returns `None` if the thread has exited.
fn read_thread_usage(task: &Path) -> Option<ThreadUsage> {
    let schedstat = read_system_text(task.join("schedstat")).ok()?;
    let cpu_ns = schedstat.split_whitespace().next()?.parse().ok()?;

    let stat = read_system_text(task.join("stat")).ok()?;
    Some(ThreadUsage { cpu: Duration::from_nanos(cpu_ns), page_faults: stat_number(&stat, MINFLT)? })
}

/// CPU time that the whole machine has been at work: all processes, the kernel's own threads and its interrupts.
pub fn busy_time() -> io::Result<Duration> {
    let text = read_system_text("/proc/stat")?;
    parse_busy(&text).ok_or_else(|| io::Error::other("/proc/stat has an unknown form"))
}

fn parse_busy(text: &str) -> Option<Duration> {
    let fields = text.lines().next()?.strip_prefix("cpu ")?.split_whitespace();
    let ticks: Vec<u64> = fields.map(|field| field.parse().ok()).collect::<Option<_>>()?;

    // The time of guests is part of `user` already.
    let [user, nice, system, _idle, _iowait, irq, softirq, ..] = ticks.as_slice() else { return None };
    Some(ticks_to_duration(user + nice + system + irq + softirq))
}

/// The TCP segments that this network namespace has sent.
pub fn tcp_segments_sent() -> io::Result<u64> {
    let text = read_system_text("/proc/net/snmp")?;
    let mut rows = text.lines().filter(|line| line.starts_with("Tcp:")).map(str::split_whitespace);
    let (names, values) = rows.next().zip(rows.next()).ok_or(io::ErrorKind::InvalidData)?;

    let value = names.zip(values).find_map(|(name, value)| (name == "OutSegs").then_some(value));
    Ok(value.and_then(|value| value.parse().ok()).ok_or(io::ErrorKind::InvalidData)?)
}

/// The bytes that have crossed this network namespace's loopback device.
pub fn loopback_bytes() -> io::Result<u64> {
    let text = read_system_text("/proc/net/dev")?;
    let counters = text.lines().find_map(|line| line.trim_start().strip_prefix("lo:"));
    let received = counters.and_then(|counters| counters.split_whitespace().next()?.parse().ok());
    Ok(received.ok_or(io::ErrorKind::InvalidData)?)
}

/// Resident memory in bytes.
pub fn resident_bytes(pid: u32) -> io::Result<u64> {
    let text = read_system_text(format!("/proc/{pid}/status"))?;
    let kib = parse_resident_kib(&text).ok_or_else(|| malformed(pid))?;
    Ok(kib * 1024)
}

fn parse_resident_kib(status: &str) -> Option<u64> {
    let value = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    value.split_whitespace().next()?.parse().ok()
}

/// Whether the kernel ignores this process's limit on locked memory: it has CAP_IPC_LOCK, and not only within a user
/// namespace of its own.
pub fn locks_without_limit() -> bool {
    // If a file cannot be read, the limit is assumed to apply.
    let read = |name: &str| read_system_text(format!("/proc/self/{name}")).unwrap_or_default();
    may_lock(&read("status"), &read("uid_map"))
}

fn may_lock(status: &str, uid_map: &str) -> bool {
    const CAP_IPC_LOCK: u64 = 1 << 14;

    // The initial user namespace maps every uid to itself.
    let is_initial_namespace = uid_map.split_whitespace().eq(["0", "0", "4294967295"]);
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let bits = effective.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok());
    is_initial_namespace && bits.is_some_and(|bits| bits & CAP_IPC_LOCK != 0)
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
