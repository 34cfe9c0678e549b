//! Notices that the cluster rejects a service's clients, as after `meta rebuild`. Only new clients can serve then.
//!
//! All threads have to agree. An idle one knows only the addresses that it was given, which may be those of one stray node.
//! An idle one may also join the new metadata at once, which counts as agreeing.

use client::{AdminError, ClientCore};
use std::sync::atomic::{AtomicBool, Ordering};

/// For each I/O thread, whether its client has lost its first metadata group.
pub(crate) struct Rejections(Box<[AtomicBool]>);

impl Rejections {
    pub(crate) fn new(threads: usize) -> Self {
        Self((0..threads).map(|_| AtomicBool::new(false)).collect())
    }

    /// Publishes the state of one thread's client. Fails with its refusal if all agree.
    pub(crate) fn update(&self, thread: usize, client: &ClientCore) -> Result<(), AdminError> {
        let rejection = client.rejection();
        let has_lost_group = rejection.is_some() || client.has_joined_successor();

        // This runs in every turn, and the flags share a cache line.
        if let Some(own) = self.0.get(thread)
            && own.load(Ordering::Relaxed) != has_lost_group
        {
            own.store(has_lost_group, Ordering::Relaxed);
        }

        match rejection {
            Some(error) if self.0.iter().all(|flag| flag.load(Ordering::Relaxed)) => Err(error.clone()),
            _ => Ok(()),
        }
    }
}
