//! The cache of recent reads. Callers with the same key share a result, and wait for a read that is in flight.

use crate::answer::ApiError;
use crate::paging::Rows;
use crate::viewer::{CallerIdentity, KeyView};
use bytes::Bytes;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// The time to live of a result that comes from the metadata alone.
pub(crate) const METADATA_TTL: Duration = Duration::from_secs(1);
/// The time to live of a result for which nodes or a leader were asked.
pub(crate) const COSTLY_TTL: Duration = Duration::from_secs(5);
/// The time to live of an error, and of a result once others have changed the cluster.
const MINIMUM_TTL: Duration = Duration::from_millis(500);
/// A slow read is cached for this many times its duration, up to this many times its usual time to live.
const SLOW_READ_FACTOR: u32 = 5;
const ENTRIES_PER_KEY_MAX: usize = 32;

pub(crate) enum ReadOutput {
    Json(Bytes),
    Listing(Rows),
}

struct CacheEntry {
    result: Result<Rc<ReadOutput>, ApiError>,
    identity: CallerIdentity,
    /// How many events the mirror of the metadata had seen when the read began.
    events: u64,
    began: Instant,
    ended: Instant,
    ttl: Duration,
}

impl CacheEntry {
    fn is_fresh(&self, identity: &CallerIdentity, events: u64, last_change: Instant) -> bool {
        if self.began < last_change || self.identity != *identity {
            return false;
        }

        let ttl = if self.events == events && self.result.is_ok() { self.ttl } else { MINIMUM_TTL };
        self.ended.elapsed() < ttl
    }
}

/// A slot stays locked while its read is in flight.
type Slot = Rc<Mutex<Option<CacheEntry>>>;

/// The cached reads of one key, by route and parameters.
#[derive(Default)]
pub(crate) struct ReadCache {
    slots: RefCell<BTreeMap<String, Slot>>,
}

impl ReadCache {
    /// Returns the cached result if it is fresh and its read began after `last_change`. Otherwise it runs `read`.
    pub async fn get_or_read(
        &self,
        cache_key: String,
        ttl: Duration,
        view: &KeyView,
        last_change: Instant,
        read: impl Future<Output = Result<ReadOutput, ApiError>>,
    ) -> Result<Rc<ReadOutput>, ApiError> {
        let slot = self.get_or_insert_slot(cache_key);
        let mut slot = slot.lock().await;

        let events = view.mirror.events();
        if let Some(entry) = slot.as_ref()
            && entry.is_fresh(&view.identity, events, last_change)
        {
            return entry.result.clone();
        }

        let began = Instant::now();
        let result = read.await.map(Rc::new);
        let ttl = (began.elapsed() * SLOW_READ_FACTOR).clamp(ttl, ttl * SLOW_READ_FACTOR);

        *slot = Some(CacheEntry {
            result: result.clone(),
            identity: view.identity.clone(),
            events,
            began,
            ended: Instant::now(),
            ttl,
        });
        result
    }

    fn get_or_insert_slot(&self, cache_key: String) -> Slot {
        let mut slots = self.slots.borrow_mut();
        if slots.len() >= ENTRIES_PER_KEY_MAX && !slots.contains_key(&cache_key) {
            evict_oldest(&mut slots);
        }
        slots.entry(cache_key).or_default().clone()
    }

    /// Removes the entries that have expired.
    pub fn sweep(&self) {
        self.slots.borrow_mut().retain(|_, slot| match slot.try_lock() {
            Ok(entry) => entry.as_ref().is_some_and(|entry| entry.ended.elapsed() < entry.ttl),
            // The slot's read is in flight.
            Err(_) => true,
        });
    }
}

/// Evicts an empty slot, or else the one with the oldest result. A slot whose read is in flight stays.
fn evict_oldest(slots: &mut BTreeMap<String, Slot>) {
    let idle_slots = slots.iter().filter_map(|(cache_key, slot)| {
        let Ok(entry) = slot.try_lock() else { return None };
        let ended = entry.as_ref().map(|entry| entry.ended);
        Some((ended, cache_key))
    });

    if let Some((_, oldest)) = idle_slots.min() {
        let oldest = oldest.clone();
        slots.remove(&oldest);
    }
}
