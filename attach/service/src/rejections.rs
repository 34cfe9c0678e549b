//! Notices that the cluster rejects a service's clients, as after `meta rebuild`. Only new clients can serve then.
//!
//! All threads have to agree. An idle one knows only the addresses that it was given, which may be those of one stray node.

use client::{AdminError, ClientCore};
use std::sync::atomic::{AtomicBool, Ordering};

/// For each I/O thread, whether its client is rejected.
pub(crate) struct Rejections(Box<[AtomicBool]>);

impl Rejections {
    pub(crate) fn new(threads: usize) -> Self {
        Self((0..threads).map(|_| AtomicBool::new(false)).collect())
    }

    /// Publishes the state of one thread's client. Fails with its refusal if all are rejected.
    pub(crate) fn update(&self, thread: usize, client: &ClientCore) -> Result<(), AdminError> {
        let rejection = client.rejection();
        // This runs in every turn, and the flags share a cache line.
        if let Some(own) = self.0.get(thread)
            && own.load(Ordering::Relaxed) != rejection.is_some()
        {
            own.store(rejection.is_some(), Ordering::Relaxed);
        }

        match rejection {
            Some(error) if self.0.iter().all(|flag| flag.load(Ordering::Relaxed)) => Err(error.clone()),
            _ => Ok(()),
        }
    }
}
