//! The tie to the process that has started this one.

use crate::Error;
use rustix::process::Signal;

/// Asks the kernel to end this process when the one that started it ends.
pub fn die_with_parent() -> Result<(), Error> {
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))
        .map_err(|error| Error::io("tie this process to its parent", error.into()))
}
