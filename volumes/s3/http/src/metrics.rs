//! The counters of a store's requests and traffic.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};

/// The counters of one store, shared by all threads that answer for it.
#[derive(Debug, Default)]
pub struct EndpointCounters {
    /// The count for each operation and status. The map is bounded, as both come from fixed lists.
    requests: Mutex<BTreeMap<(&'static str, u16), u64>>,
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    cut_downloads: AtomicU64,
}

/// The values of a store's counters at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EndpointStats {
    /// Each operation and status, with the number of its requests.
    pub requests: Vec<(&'static str, u16, u64)>,
    /// The data of objects and parts that clients have uploaded.
    pub received_bytes: u64,
    /// The data of objects and parts that clients have downloaded.
    pub sent_bytes: u64,
    /// Downloads whose data could not be read after the status was sent.
    pub cut_downloads: u64,
}

impl EndpointCounters {
    pub fn snapshot(&self) -> EndpointStats {
        let requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner);
        EndpointStats {
            requests: requests.iter().map(|(&(name, status), &count)| (name, status, count)).collect(),
            received_bytes: self.received_bytes.load(Relaxed),
            sent_bytes: self.sent_bytes.load(Relaxed),
            cut_downloads: self.cut_downloads.load(Relaxed),
        }
    }

    pub(crate) fn record_request(&self, operation: &'static str, status: u16) {
        let mut requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner);
        *requests.entry((operation, status)).or_default() += 1;
    }

    pub(crate) fn record_received(&self, bytes: usize) {
        self.received_bytes.fetch_add(bytes as u64, Relaxed);
    }

    pub(crate) fn record_sent(&self, bytes: usize) {
        self.sent_bytes.fetch_add(bytes as u64, Relaxed);
    }

    pub(crate) fn record_cut_download(&self) {
        self.cut_downloads.fetch_add(1, Relaxed);
    }
}
