//! What a process needs that stands behind this host's disks: `drystone attach`, and `drystone map watch`.

use crate::Error;
use crate::own_image::is_over;
use admin::deadline::Deadline;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, configure_io_flusher_behavior, kill_process};
use std::time::Duration;

/// How long a process that is replaced may take to end after each signal: what its unit allows.
const END_LIMIT: Duration = Duration::from_secs(15);
const LOOK: Duration = Duration::from_millis(5);

/// Keeps this thread, and those that it starts, from waiting for the disks that they serve when they ask for memory.
pub fn become_io_flusher() -> Result<(), String> {
    configure_io_flusher_behavior(true).map_err(|error| {
        format!("without CAP_SYS_RESOURCE, mapped images can hang when memory is short: PR_SET_IO_FLUSHER: {error}")
    })
}

/// Ends the process whose place this one takes, and waits for that. One that hangs is killed.
pub fn replace(pid: Pid) -> Result<(), Error> {
    let what = format!("process {} to end", pid.as_raw_nonzero());
    for signal in [Signal::TERM, Signal::KILL] {
        match kill_process(pid, signal) {
            Ok(()) | Err(Errno::SRCH) => {}
            Err(error) => return Err(Error::io(format!("tell {what}"), error.into())),
        }
        let deadline = Deadline::after(END_LIMIT);
        while !deadline.passed() {
            if is_over(pid) {
                return Ok(());
            }
            std::thread::park_timeout(LOOK);
        }
    }
    Err(Error::Admin(admin::Error::TimedOut { what, seconds: 2 * END_LIMIT.as_secs() }))
}
