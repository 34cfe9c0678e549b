//! What a client can make a gateway keep, and for how long.

use s3_protocol::Error;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use support_http::bounds::BUFFER_BYTES;

/// See [`RECEIVE_TIME`].
pub(crate) const PROGRESS_BYTES: usize = 4 << 10;
/// The longest silence towards a client that waits for a copy.
pub(crate) const PATIENCE: Duration = Duration::from_millis(if cfg!(test) { 1 } else { 10_000 });
/// Longest XML in a request: enough for 10,000 parts with their checksums.
pub(crate) const XML_BYTES_MAX: usize = 4 << 20;
/// Of the texts of all requests and answers of the process, beyond [`BUFFER_BYTES`] each.
const HELD_BYTES_MAX: usize = 64 << 20;
/// Entries of a [`Memo`].
const MEMO_MAX: usize = 64;

static HELD_BYTES: AtomicUsize = AtomicUsize::new(0);

/// A share of [`HELD_BYTES_MAX`].
#[derive(Default)]
pub(crate) struct Held(usize);

impl Held {
    /// Makes it enough for a text of this length.
    pub fn cover(&mut self, bytes: usize) -> Result<(), Error> {
        let more = bytes.saturating_sub(BUFFER_BYTES + self.0);
        if more > 0 && HELD_BYTES.fetch_add(more, Relaxed) + more > HELD_BYTES_MAX {
            HELD_BYTES.fetch_sub(more, Relaxed);
            return Err(Error::SlowDown);
        }
        self.0 += more;
        Ok(())
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        if self.0 > 0 {
            HELD_BYTES.fetch_sub(self.0, Relaxed);
        }
    }
}

/// What was lately derived from texts. The whole text is the key, so nothing here can be stale.
pub struct Memo<V>(RefCell<BTreeMap<String, Rc<V>>>);

impl<V> Default for Memo<V> {
    fn default() -> Self {
        Self(RefCell::default())
    }
}

impl<V> Memo<V> {
    pub(crate) fn get(&self, text: &str, derive: impl FnOnce(&str) -> V) -> Rc<V> {
        let mut known = self.0.borrow_mut();
        if let Some(value) = known.get(text) {
            return value.clone();
        }
        if known.len() >= MEMO_MAX {
            known.clear();
        }
        known.entry(text.to_owned()).or_insert(Rc::new(derive(text))).clone()
    }
}
