//! Slices whose disk lacks space (`Disk::lacks_space`), because the file system beneath it is full.
//!
//! Such a slice is sound. If its PGs can do without it, it leaves, so that one host's lack stops no client. Otherwise it stays as a full
//! slice: reads, overwrites and removals continue. One that has left returns when there is room, or when it is needed.

use super::DataCore;
use crate::disk_health::{Fault, NO_SPACE};
use placement::DiskFailure;
use reactor::Env;
use reactor::invariant::OrBug;

impl DataCore {
    /// Brings an open slice in line with its disk. Called at each tick, and as soon as the lack begins or ends.
    pub(crate) fn follow_host_space(&mut self, env: &mut dyn Env, at: usize) {
        let Some(slice) = self.shared.slices.get(at).or_bug().filter(|slice| slice.is_open()) else { return };
        // Slices that have all left at once come back one by one, and do not know yet that the others are full, too.
        if slice.reopen.has_settled() && self.should_leave_for_space(env, at) {
            return self.give_up(env, at, DiskFailure::NoSpace.with_text(NO_SPACE), Fault::NoSpace);
        }

        let lacks_space = env.lacks_space(slice.disk());
        if let Some(store) = self.shared.slices.get_mut(at).and_then(|slice| slice.store.as_deref_mut()) {
            store.set_lacks_space(lacks_space);
        }
    }

    /// Whether the slice's disk lacks space, and each PG that counts on it is redundant without it, in members that have room.
    pub(crate) fn should_leave_for_space(&self, env: &dyn Env, at: usize) -> bool {
        let Some(slice) = self.shared.slices.get(at).or_bug() else { return false };
        if !env.lacks_space(slice.disk()) {
            return false;
        }

        self.updates().filter(|update| update.record.in_sync.contains(&slice.id)).all(|update| {
            let record = &update.record;
            let others = record.acting.iter().copied().filter(|other| {
                *other != slice.id
                    && record.in_sync.contains(other)
                    && !self.shared.is_any_full(std::iter::once(*other))
            });

            // Redundancy comes before the room for new data.
            let scheme = update.pool.scheme();
            scheme.count(record, others) >= usize::from(update.pool.min_copies).max(scheme.needed() + 1)
        })
    }
}
