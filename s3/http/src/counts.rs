//! What a store's gateway has answered.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};

/// The counters of one store, shared by all threads that answer for it.
#[derive(Debug, Default)]
pub struct Counts {
    /// Bounded by the operations and statuses that exist.
    requests: Mutex<BTreeMap<(&'static str, u16), u64>>,
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    cut_downloads: AtomicU64,
}

/// [`Counts`] at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Figures {
    /// By operation and status.
    pub requests: Vec<(&'static str, u16, u64)>,
    /// Of the data of objects and parts.
    pub received_bytes: u64,
    /// Likewise.
    pub sent_bytes: u64,
    /// Downloads whose data could not be read after the status was sent.
    pub cut_downloads: u64,
}

impl Counts {
    /// The figures so far.
    pub fn read(&self) -> Figures {
        let requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner);
        Figures {
            requests: requests.iter().map(|(&(name, status), &count)| (name, status, count)).collect(),
            received_bytes: self.received_bytes.load(Relaxed),
            sent_bytes: self.sent_bytes.load(Relaxed),
            cut_downloads: self.cut_downloads.load(Relaxed),
        }
    }

    pub(crate) fn answered(&self, operation: &'static str, status: u16) {
        let mut requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner);
        *requests.entry((operation, status)).or_default() += 1;
    }

    pub(crate) fn received(&self, bytes: usize) {
        self.received_bytes.fetch_add(bytes as u64, Relaxed);
    }

    pub(crate) fn sent(&self, bytes: usize) {
        self.sent_bytes.fetch_add(bytes as u64, Relaxed);
    }

    pub(crate) fn cut(&self) {
        self.cut_downloads.fetch_add(1, Relaxed);
    }
}
