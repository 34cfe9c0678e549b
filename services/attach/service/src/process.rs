//! What a process needs that stands behind this host's disks: `drystone attach`, and `drystone map watch`.

use crate::Error;
use crate::own_image::is_over;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};
use std::time::Duration;
use support_os::deadline::poll_until;
pub use support_os::process::become_io_flusher;

/// How long a process that is replaced may take to end after each signal: what its unit allows.
const END_LIMIT: Duration = Duration::from_secs(15);
const LOOK: Duration = Duration::from_millis(5);

/// Ends the process whose place this one takes, and waits for that. One that hangs is killed.
pub fn replace(pid: Pid) -> Result<(), Error> {
    let what = format!("process {} to end", pid.as_raw_nonzero());
    for signal in [Signal::TERM, Signal::KILL] {
        match kill_process(pid, signal) {
            Ok(()) | Err(Errno::SRCH) => {}
            Err(error) => return Err(Error::io(format!("tell {what}"), error.into())),
        }
        if poll_until(END_LIMIT, LOOK, || is_over(pid)) {
            return Ok(());
        }
    }
    Err(Error::Admin(admin_cluster::Error::TimedOut { what, seconds: 2 * END_LIMIT.as_secs() }))
}
