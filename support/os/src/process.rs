//! Child processes and threads.

use crate::Error;
use crate::deadline::Deadline;
use crate::error::doing;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::Pid;
use std::io::Write;
use std::panic::resume_unwind;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

/// Waits for a child's end without a busy loop: its pidfd becomes readable then.
pub fn wait_for_end(
    child: &mut Child,
    deadline: Deadline,
) -> std::io::Result<Option<std::process::ExitStatus>> {
    // One that was reaped has no pidfd, and its number may be another process's by now.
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
        wait_readable(&fd, deadline.left())?;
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

/// Runs a program to its end; a failure carries what it said.
pub fn run_to_end(command: &mut Command) -> Result<Vec<u8>, Error> {
    run_with_input(command, &[])
}

/// The same with something to read, which the program takes before it says anything long.
pub fn run_with_input(command: &mut Command, input: &[u8]) -> Result<Vec<u8>, Error> {
    let program = Path::new(command.get_program()).display().to_string();
    let failed = |error: std::io::Error| Error::Program {
        program: program.clone(),
        why: format!("cannot be started: {error}"),
    };
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(failed)?;
    if let Some(mut stdin) = child.stdin.take() {
        // One that has ended already says why below.
        let _ = stdin.write_all(input);
    }
    let output = child.wait_with_output().map_err(failed)?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(Error::Program { program, why: format!("ended with {}: {}", output.status, said.trim()) })
}

/// The end of a log, for error messages.
pub fn last_lines(path: &Path) -> String {
    const LINES: usize = 12;
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines.get(lines.len().saturating_sub(LINES)..).unwrap_or(&[]).join("\n")
}

/// Keeps this thread, and those that it starts, from waiting for the disks or files that they serve when they ask for memory.
pub fn become_io_flusher() -> Result<(), String> {
    rustix::process::configure_io_flusher_behavior(true).map_err(|error| {
        format!("without CAP_SYS_RESOURCE, mapped images and mounts can hang when memory is short: PR_SET_IO_FLUSHER: {error}")
    })
}

/// Starts a thread.
pub fn thread<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, Error> {
    Builder::new().name(name.into()).spawn(work).map_err(doing(format!("start thread {name}")))
}

/// The same, but a failure is only logged.
pub fn beside<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<JoinHandle<T>> {
    thread(name, work).inspect_err(|error| tracing::error!("{error}")).ok()
}

/// Asks up to `at_once` of these at the same time, so that one that does not answer costs its own time only. The answers keep
/// their order.
pub fn ask_each<T: Sync, A: Send>(all: &[T], at_once: usize, ask: impl Fn(&T) -> A + Sync) -> Vec<A> {
    let next = AtomicUsize::new(0);
    let work = || {
        let taken = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        Vec::from_iter(taken.map_while(|at| Some((at, ask(all.get(at)?)))))
    };
    let mut answers = std::thread::scope(|scope| {
        // This thread takes part, so all are asked even if no other can be started.
        let start = |_| Builder::new().name("ask".into()).spawn_scoped(scope, work).ok();
        let others: Vec<_> = (1..all.len().min(at_once)).filter_map(start).collect();
        let mut answers = work();
        answers.extend(
            others.into_iter().flat_map(|other| other.join().unwrap_or_else(|panic| resume_unwind(panic))),
        );
        answers
    });
    answers.sort_by_key(|(at, _)| *at);
    answers.into_iter().map(|(_, answer)| answer).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    #[test]
    fn a_child_that_was_reaped_has_ended() {
        let mut child = Command::new("true").spawn().unwrap();
        let status = child.wait().unwrap();
        assert_eq!(wait_for_end(&mut child, Deadline::after(Duration::ZERO)).unwrap(), Some(status));
    }
}
