//! Rings that outlive the threads that served them.
//!
//! Closing a ring has the driver take back a device's requests. Linux 6.12 continues handing over those that were already on their way,
//! unless their thread is exiting. Such a request is never taken back, and its device hangs until the host is rebooted. So the ring of a
//! device in use is closed only after its thread has ended, as in a crash.

use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The rings of the devices that some I/O threads had when they ended: one for each device.
#[derive(Clone, Default)]
pub struct LeftRings(Arc<Mutex<Vec<OwnedFd>>>);

impl LeftRings {
    fn rings(&self) -> MutexGuard<'_, Vec<OwnedFd>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn keep_open(&self, ring: BorrowedFd<'_>) {
        match ring.try_clone_to_owned() {
            Ok(ring) => self.rings().push(ring),
            Err(error) => tracing::warn!("a device's ring is closed before its thread has ended: {error}"),
        }
    }

    /// Lets other servers have the devices. All those threads must have been joined.
    pub fn close(&self) {
        self.rings().clear();
    }
}
