//! Cancellation of work by a signal or by another thread.

use crate::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A cancellation token. Clones share the same flag.
#[derive(Clone, Debug)]
pub struct Stop(Arc<AtomicBool>);

impl Stop {
    /// Creates a token that is cancelled by setting `flag`, as a signal handler does.
    // RENAME: from_flag
    pub fn by(flag: Arc<AtomicBool>) -> Self {
        Self(flag)
    }

    /// Creates a token that no signal cancels.
    pub fn never() -> Self {
        Self(Arc::new(AtomicBool::new(false)))
    }

    /// Requests the stop from within the process.
    // RENAME: request
    pub fn ask(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    // RENAME: is_requested
    pub fn asked(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Fails with [`Error::Interrupted`] once a stop was requested.
    pub fn check(&self) -> Result<(), Error> {
        if self.asked() { Err(Error::Interrupted) } else { Ok(()) }
    }
}
