//! Shares the room of the target's pools among a run's streams, so that none begins that cannot end.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use wire::PoolId;

/// The bytes that the streams in progress may still write to each pool.
#[derive(Default)]
pub(super) struct Reservations(Mutex<BTreeMap<PoolId, u64>>);

/// Room for one stream, until this is dropped.
pub(super) struct Reservation<'a> {
    all: &'a Reservations,
    pool: PoolId,
    bytes: u64,
}

impl Reservations {
    fn by_pool(&self) -> MutexGuard<'_, BTreeMap<PoolId, u64>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reserves `bytes`, if the other streams leave that many of the pool's `free_bytes`. What those have written already is counted
    /// twice, so a refusal is a reason to wait for them, and not to fail.
    pub fn reserve(&self, pool: PoolId, bytes: u64, free_bytes: u64) -> Option<Reservation<'_>> {
        let mut by_pool = self.by_pool();
        let reserved = by_pool.entry(pool).or_default();
        if bytes > free_bytes.saturating_sub(*reserved) {
            return None;
        }

        *reserved += bytes;
        Some(Reservation { all: self, pool, bytes })
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        if let Some(reserved) = self.all.by_pool().get_mut(&self.pool) {
            *reserved -= self.bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_streams_that_fit_only_alone_take_turns() {
        let reservations = Reservations::default();
        let first = reservations.reserve(PoolId(1), 60, 100);
        assert!(first.is_some() && reservations.reserve(PoolId(1), 60, 100).is_none());
        assert!(reservations.reserve(PoolId(1), 40, 100).is_some());
        assert!(reservations.reserve(PoolId(2), 60, 100).is_some());

        drop(first);
        assert!(reservations.reserve(PoolId(1), 60, 100).is_some());
    }
}
