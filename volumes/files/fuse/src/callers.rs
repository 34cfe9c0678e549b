//! What the kernel says about the threads that make requests. One outside the mount's PID namespace has the number 0.

use files_gateway::mount::{ProcessGroup, RunnableThread};
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process_group};
use std::collections::BTreeSet;
use support_os::paths::read_system_bytes;

/// Places among the fields of `/proc/THREAD/stat` that follow the name.
const STAT_FLAGS_INDEX: usize = 6;
const STAT_UTIME_INDEX: usize = 11;
const STAT_STIME_INDEX: usize = 12;
/// The unit of those times.
const TICK_MS: u64 = 10;
const PF_IO_WORKER: u64 = 0x10;

/// A field of `/proc/THREAD/status`, or `None` if the thread cannot be seen from here.
fn status(thread: u32, field: &str) -> Option<String> {
    // In the `/proc` of another namespace, the number would be somebody else's.
    let pid_in_proc = std::fs::read_link("/proc/self").ok()?;
    if pid_in_proc.to_str()? != std::process::id().to_string() {
        return None;
    }

    let status = read_system_bytes(format!("/proc/{thread}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    status.lines().find_map(|line| line.strip_prefix(field)).map(|value| value.trim().to_owned())
}

/// The kernel turns a fatal signal into a pending `SIGKILL` of each thread.
pub fn is_dying(thread: u32) -> Option<bool> {
    let pending = u64::from_str_radix(&status(thread, "SigPnd:")?, 16).ok()?;
    Some(pending & (1 << (libc::SIGKILL - 1)) != 0)
}

/// FUSE does not pass these. A thread that cannot be seen seems to have none, and so loses a set-group-ID bit.
pub fn supplementary_groups(thread: u32) -> Vec<u32> {
    let groups = status(thread, "Groups:").unwrap_or_default();
    groups.split_whitespace().filter_map(|gid| gid.parse().ok()).collect()
}

pub fn process_group(thread: u32) -> ProcessGroup {
    if thread == 0 {
        return ProcessGroup::UNKNOWN;
    }

    // SAFETY: the call takes no pointer. That of `rustix` cannot return the 0 of a group from an outer namespace.
    let group = unsafe { libc::getpgid(thread.cast_signed()) };
    u32::try_from(group).map_or(ProcessGroup::UNKNOWN, ProcessGroup)
}

pub fn is_alive(group: ProcessGroup) -> bool {
    Pid::from_raw(group.0.cast_signed())
        .is_some_and(|group| test_kill_process_group(group) != Err(Errno::SRCH))
}

/// FUSE does not mark a read-ahead. But any other read is of one page, and its thread sleeps interruptibly, whereas one that waits
/// for the page of a read-ahead is in "disk sleep".
pub fn is_read_ahead(thread: u32, len: u32) -> bool {
    // SAFETY: the call takes no pointer.
    let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    len > page_bytes as u32 || status(thread, "State:").is_some_and(|state| state.starts_with('D'))
}

pub fn is_zombie(thread: u32) -> bool {
    status(thread, "State:").is_some_and(|state| state.starts_with('Z'))
}

fn is_runnable(thread: u32) -> bool {
    status(thread, "State:").is_some_and(|state| state.starts_with('R'))
}

/// The threads of a thread's process.
fn siblings(thread: u32) -> impl Iterator<Item = u32> {
    let tasks = std::fs::read_dir(format!("/proc/{thread}/task")).into_iter().flatten().flatten();
    tasks.filter_map(|task| task.file_name().to_str()?.parse().ok())
}

/// The directory that describes a thread alone, and not its whole process.
fn task_directory(thread: u32) -> String {
    format!("/proc/{thread}/task/{thread}")
}

/// A number from the `stat` of a thread or process, or 0 if that has ended.
fn stat_field(directory: &str, index: usize) -> u64 {
    let stat = read_system_bytes(format!("{directory}/stat")).unwrap_or_default();
    let stat = String::from_utf8_lossy(&stat);
    let field = stat.rsplit_once(')').and_then(|(_, fields)| fields.split_whitespace().nth(index));
    field.and_then(|field| field.parse().ok()).unwrap_or(0)
}

fn cpu_ms(directory: &str) -> u64 {
    TICK_MS * (stat_field(directory, STAT_UTIME_INDEX) + stat_field(directory, STAT_STIME_INDEX))
}

/// io_uring repeats a read in a worker thread, which has its creator's name until it first runs. Only its flags tell it apart.
fn is_io_worker(thread: u32) -> bool {
    stat_field(&task_directory(thread), STAT_FLAGS_INDEX) & PF_IO_WORKER != 0
}

/// This also looks at their io_uring workers, and at the mount's other threads. Those come and go, so they count as one.
pub fn runnable_threads(threads: &[u32]) -> Vec<RunnableThread> {
    let mut related = BTreeSet::new();
    for thread in threads {
        if !related.contains(thread) {
            related.extend(siblings(*thread));
        }
    }

    let mut runnable = Vec::new();
    for id in related {
        if (threads.contains(&id) || is_io_worker(id)) && is_runnable(id) {
            runnable.push(RunnableThread { id, cpu_ms: cpu_ms(&task_directory(id)) });
        }
    }

    let current = rustix::thread::gettid().as_raw_nonzero().get().cast_unsigned();
    if siblings(current).any(|thread| thread != current && is_runnable(thread)) {
        runnable.push(RunnableThread { id: current, cpu_ms: cpu_ms("/proc/self") });
    }
    runnable
}
