//! Limits on the memory and time that clients can take from a gateway.

use s3_protocol::Error;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use support_http::bounds::BUFFER_BYTES;

/// A client has to send this much of a body within each [`support_http::bounds::RECEIVE_TIME`].
pub(crate) const PROGRESS_BYTES: usize = 4 << 10;
/// The longest silence towards a client that waits for a copy.
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(if cfg!(test) { 1 } else { 10_000 });
/// The longest XML in a request. It is enough for 10,000 parts with their checksums.
pub(crate) const XML_BYTES_MAX: usize = 4 << 20;
/// The memory for the texts of all requests and responses of the process. The first [`BUFFER_BYTES`] of each do not count.
const RESERVED_BYTES_MAX: usize = 64 << 20;
const CACHE_ENTRIES_MAX: usize = 64;

static RESERVED_BYTES: AtomicUsize = AtomicUsize::new(0);

/// A share of [`RESERVED_BYTES_MAX`], which is released on drop.
#[derive(Default)]
pub(crate) struct MemoryReservation {
    bytes: usize,
}

impl MemoryReservation {
    /// Grows the reservation until it covers a text of this length.
    pub fn grow_to(&mut self, text_bytes: usize) -> Result<(), Error> {
        let missing = text_bytes.saturating_sub(BUFFER_BYTES + self.bytes);
        if missing == 0 {
            return Ok(());
        }

        let total = RESERVED_BYTES.fetch_add(missing, Relaxed) + missing;
        if total > RESERVED_BYTES_MAX {
            RESERVED_BYTES.fetch_sub(missing, Relaxed);
            return Err(Error::SlowDown);
        }

        self.bytes += missing;
        Ok(())
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        if self.bytes > 0 {
            RESERVED_BYTES.fetch_sub(self.bytes, Relaxed);
        }
    }
}

/// Caches values that are derived from texts. The whole text is the key, so no entry can be stale.
pub struct MemoCache<V>(RefCell<BTreeMap<String, Rc<V>>>);

impl<V> Default for MemoCache<V> {
    fn default() -> Self {
        Self(RefCell::default())
    }
}

impl<V> MemoCache<V> {
    pub(crate) fn get_or_insert_with(&self, text: &str, derive: impl FnOnce(&str) -> V) -> Rc<V> {
        let mut entries = self.0.borrow_mut();
        if let Some(value) = entries.get(text) {
            return value.clone();
        }

        if entries.len() >= CACHE_ENTRIES_MAX {
            entries.clear();
        }

        let value = Rc::new(derive(text));
        entries.insert(text.to_owned(), value.clone());
        value
    }
}
