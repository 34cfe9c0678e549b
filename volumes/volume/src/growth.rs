//! Keeps a database from outgrowing a small pool. The leader hears of a full pool only seconds later, and a checkpoint without room would
//! leave no way to delete anything. So it counts what the nodes cannot have reported yet.

use crate::Limits;
use crate::database::TIGHT_ROOM_BYTES;
use crate::disk::UsedBytes;
use std::collections::VecDeque;

/// The ticks within which the space that a checkpoint has taken shows in the [`Limits`].
const REPORT_TICKS: usize = 8;
/// So much growth is left to the space above `full`. A pool that fills with data is then not taken for full too early.
const UNCOUNTED_BYTES: u64 = 1 << 20;

/// What the device had of the database at the last ticks, the oldest first.
#[derive(Default)]
pub(crate) struct Growth(VecDeque<u64>);

impl Growth {
    pub(crate) fn tick(&mut self, used: UsedBytes) {
        if self.0.len() > REPORT_TICKS {
            self.0.pop_front();
        }
        self.0.push_back(used.checkpointed);
    }

    pub(crate) fn tighten(&self, limits: Limits, used: UsedBytes) -> Limits {
        let reported = self.0.front().copied().unwrap_or(used.checkpointed);
        let growth = used.committed.saturating_sub(reported);
        // The log and its mirror may have grown as much as the pages.
        let with_log = |growth: u64| growth + (2 * growth).min(TIGHT_ROOM_BYTES);
        let unreported = with_log(growth.saturating_sub(UNCOUNTED_BYTES));
        let has_used_reserve = limits.reserve_free_bytes.is_some_and(|free| with_log(growth) > free);

        let is_outgrown =
            !limits.is_pool_full && limits.names_free_bytes.is_some_and(|free| unreported > free);
        Limits {
            names_free_bytes: limits.names_free_bytes.map(|free| free.saturating_sub(unreported)),
            is_pool_full: limits.is_pool_full || is_outgrown,
            is_reserve_low: limits.is_reserve_low || is_outgrown || has_used_reserve,
            ..limits
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_count_against_the_room_until_the_nodes_have_had_time_to_report_them() {
        let limits = Limits { names_free_bytes: Some(12 << 20), ..Limits::default() };
        let used = |checkpointed: u64, committed: u64| UsedBytes {
            checkpointed: checkpointed << 20,
            committed: committed << 20,
        };
        let mut growth = Growth::default();
        growth.tick(used(100, 100));
        assert!(!growth.tighten(limits, used(100, 105)).is_pool_full);
        assert!(growth.tighten(limits, used(100, 106)).is_pool_full);
        assert!(!growth.tighten(Limits::default(), used(100, 900)).is_pool_full);

        let mut is_full_after_tick = || {
            growth.tick(used(106, 106));
            growth.tighten(limits, used(106, 106)).is_pool_full
        };
        assert_eq!((0..20).take_while(|_| is_full_after_tick()).count(), REPORT_TICKS);
    }

    #[test]
    fn in_a_full_pool_names_count_against_the_reserve_at_once() {
        let limits = Limits { is_pool_full: true, reserve_free_bytes: Some(3 << 20), ..Limits::default() };
        let grown_by = |bytes: u64| UsedBytes { checkpointed: 100 << 20, committed: (100 << 20) + bytes };

        assert!(!Growth::default().tighten(limits, grown_by(1 << 20)).is_reserve_low);
        assert!(Growth::default().tighten(limits, grown_by(2 << 20)).is_reserve_low);
    }
}
