//! Runs a function in a copy of the process. A cluster cannot be cloned otherwise: its services are trait objects that share memory.

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{self, Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitStatus;

/// The CPU time after which a child counts as an endless loop, and is killed.
const CPU_LIMIT_S: libc::rlim_t = 120;

/// Call it before the cluster is built.
pub(crate) fn prepare() {
    let threads = std::fs::read_dir("/proc/self/task").map(Iterator::count);
    assert!(matches!(threads, Ok(1)), "only a process with one thread may fork: {threads:?}");

    // A child uses little of each arena, but would clear a whole huge page for it. A refusal costs only speed.
    // SAFETY: the call takes no pointer, and changes no contents of memory.
    unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, 1_usize, 0_usize, 0_usize, 0_usize) };
}

/// Waits for the result of `work`. Whatever else it changes is lost with the child.
pub(super) fn in_child<T: Serialize + DeserializeOwned>(work: impl FnOnce() -> T) -> io::Result<T> {
    let (mut reader, mut writer) = io::pipe()?;
    // SAFETY: `prepare` has seen that there is no other thread, so the child finds no lock held.
    let child = unsafe { libc::fork() };
    if child < 0 {
        return Err(io::Error::last_os_error());
    }

    if child == 0 {
        drop(reader);
        let limit = libc::rlimit { rlim_cur: CPU_LIMIT_S, rlim_max: CPU_LIMIT_S };
        // SAFETY: the pointer is valid during the call.
        unsafe { libc::setrlimit(libc::RLIMIT_CPU, &limit) };

        let sent = catch_unwind(AssertUnwindSafe(|| writer.write_all(&serde_json::to_vec(&work())?)));
        // SAFETY: it ends the child without running the parent's destructors, or flushing its buffers.
        unsafe { libc::_exit(i32::from(!matches!(sent, Ok(Ok(()))))) };
    }

    drop(writer);
    let mut result = Vec::new();
    reader.read_to_end(&mut result)?;

    let mut status = 0;
    // SAFETY: the pointer is valid during the call.
    if unsafe { libc::waitpid(child, &mut status, 0) } < 0 {
        return Err(io::Error::last_os_error());
    }
    if status != 0 {
        return Err(io::Error::other(format!("its process ended with {}", ExitStatus::from_raw(status))));
    }
    Ok(serde_json::from_slice(&result)?)
}
