//! Child processes and threads.

use crate::Error;
use crate::deadline::Deadline;
use crate::error::doing;
use crate::paths::read_system_text;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::Pid;
use std::io::Write;
use std::panic::resume_unwind;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

/// Waits on a child's pidfd until it exits. Returns `None` if the deadline passes first.
pub fn wait_for_exit(
    child: &mut Child,
    deadline: Deadline,
) -> std::io::Result<Option<std::process::ExitStatus>> {
    // A child that was reaped has no pidfd, and its pid may belong to another process by now.
    if let Some(status) = child.try_wait()? {
        return Ok(Some(status));
    }

    let pid = Pid::from_raw(child.id() as i32).ok_or(std::io::ErrorKind::NotFound)?;
    let fd = rustix::process::pidfd_open(pid, rustix::process::PidfdFlags::empty())?;
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        if deadline.passed() {
            return Ok(None);
        }
        wait_readable(&fd, deadline.remaining())?;
    }
}

/// Sleeps until a descriptor is readable or the time is over. A signal ends it early.
pub fn wait_readable(fd: &impl std::os::fd::AsFd, limit: Duration) -> std::io::Result<()> {
    let timeout = Timespec { tv_sec: limit.as_secs() as i64, tv_nsec: i64::from(limit.subsec_nanos()) };
    match poll(&mut [PollFd::new(fd, PollFlags::IN)], Some(&timeout)) {
        Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Runs a program, and returns its standard output. If it fails, the error includes its standard error.
pub fn run_to_end(command: &mut Command) -> Result<Vec<u8>, Error> {
    run_with_input(command, &[])
}

/// Like [`run_to_end`], with standard input. The program must read that before it writes much, or both sides block.
pub fn run_with_input(command: &mut Command, input: &[u8]) -> Result<Vec<u8>, Error> {
    let program = Path::new(command.get_program()).display().to_string();
    let failed = |error: std::io::Error| Error::Program {
        program: program.clone(),
        why: format!("cannot be started: {error}"),
    };

    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(failed)?;
    if let Some(mut stdin) = child.stdin.take() {
        // If the child has exited already, its status below gives the better reason.
        let _ = stdin.write_all(input);
    }

    let output = child.wait_with_output().map_err(failed)?;
    if output.status.success() {
        return Ok(output.stdout);
    }

    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(Error::Program { program, why: format!("ended with {}: {}", output.status, stderr.trim()) })
}

/// The end of a log, to add to an error message. An unreadable log gives no text, so that it does not hide that error.
pub fn last_lines(path: &Path) -> String {
    const LINES: usize = 12;

    let text = read_system_text(path).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LINES)..].join("\n")
}

/// Keeps this thread, and those that it starts, from waiting for the disks or files that they serve when they ask for memory.
pub fn become_io_flusher() -> Result<(), String> {
    rustix::process::configure_io_flusher_behavior(true).map_err(|error| {
        format!("without CAP_SYS_RESOURCE, mapped images and mounts can hang when memory is short: PR_SET_IO_FLUSHER: {error}")
    })
}

/// Starts a named thread.
pub fn spawn_thread<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, Error> {
    Builder::new().name(name.into()).spawn(work).map_err(doing(format!("start thread {name}")))
}

/// Starts a named thread, and only logs a failure to do so.
pub fn spawn_or_log<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<JoinHandle<T>> {
    spawn_thread(name, work).inspect_err(|error| tracing::error!("{error}")).ok()
}

/// Applies `map` to all items on up to `threads_max` threads, so that a slow item does not hold up the others. The results are
/// in the order of the items.
pub fn parallel_map<T: Sync, R: Send>(
    items: &[T],
    threads_max: usize,
    map: impl Fn(&T) -> R + Sync,
) -> Vec<R> {
    let next_index = AtomicUsize::new(0);
    let work = || {
        let mut results = Vec::new();
        loop {
            let index = next_index.fetch_add(1, Ordering::Relaxed);
            let Some(item) = items.get(index) else { return results };
            results.push((index, map(item)));
        }
    };

    let mut results = std::thread::scope(|scope| {
        // This thread takes part, so all items are done even if no worker can be started.
        let mut workers = Vec::new();
        for _ in 1..items.len().min(threads_max) {
            if let Ok(worker) = Builder::new().name("ask".into()).spawn_scoped(scope, work) {
                workers.push(worker);
            }
        }

        let mut results = work();
        for worker in workers {
            results.extend(worker.join().unwrap_or_else(|panic| resume_unwind(panic)));
        }
        results
    });

    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    #[test]
    fn a_child_that_was_reaped_has_ended() {
        let mut child = Command::new("true").spawn().unwrap();
        let status = child.wait().unwrap();
        assert_eq!(wait_for_exit(&mut child, Deadline::after(Duration::ZERO)).unwrap(), Some(status));
    }
}
