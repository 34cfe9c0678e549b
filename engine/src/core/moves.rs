//! Gives the slices' stores their turns to move blocks (`store`: order comes back), within the background's share.

use super::DataCore;
use crate::config::{MOVE_IDLE_MS, MOVE_STEPS_PER_EVENT, PIECE_OBJECTS, REWRITES_PER_CORE_MAX};
use crate::share::BackgroundTurn;
use crate::slices::SliceState;
use engine_store::{MOVES_MAX, SliceStore};
use reactor::Env;

/// The store of a slice, unless that lies on a hard disk.
#[inline]
fn flash_store(slice: &SliceState) -> Option<&SliceStore> {
    slice.store.as_deref().filter(|_| slice.head.is_none())
}

fn moves_in_flight(slices: &[SliceState]) -> usize {
    slices.iter().filter_map(flash_store).map(SliceStore::moves_in_flight).sum()
}

impl DataCore {
    /// Moves come after all other background work.
    pub(crate) fn pump_moves(&mut self, env: &mut dyn Env) {
        if self.shared.has_spindles && self.shared.is_running() {
            self.move_on_spindles(env);
        }
        if self.shared.slices.iter().filter_map(flash_store).any(SliceStore::wants_moves)
            && self.shared.is_running()
        {
            self.rewrite_scanned(env);
            self.move_on_flash(env);
        }
    }

    /// Writing what a scan has just read takes a fraction of the scan's own work, and far less than moving it later. So it counts as
    /// part of the scan, and not against the background's share. It begins only in the gaps between clients' changes, whose commits it
    /// would lengthen. Like other moves, it waits for recovery.
    fn rewrite_scanned(&mut self, env: &mut dyn Env) {
        let shared = &mut self.shared;
        let has_scanned = shared.slices.iter().filter_map(flash_store).any(SliceStore::has_scanned);
        if !has_scanned || shared.rounds.background_recoveries > 0 {
            return;
        }
        if shared.share.has_member_changes() || shared.ops.iter().any(|(_, op)| op.is_in_flight()) {
            return;
        }

        let mut in_flight = moves_in_flight(&shared.slices);
        for slice in &mut shared.slices {
            if flash_store(slice).is_some_and(SliceStore::has_scanned)
                && let Ok(store) = slice.open_store()
            {
                let before = store.moves_in_flight();
                store.rewrite_scanned(env, REWRITES_PER_CORE_MAX.saturating_sub(in_flight));
                in_flight += store.moves_in_flight() - before;
            }
        }
    }

    /// On hard disks, moves get the pieces that nothing else has begun.
    fn move_on_spindles(&mut self, env: &mut dyn Env) {
        let mut needs_wake = false;
        for slice in &mut self.shared.slices {
            if slice.is_open()
                && let Some(head) = &mut slice.head
                && head.piece_left == PIECE_OBJECTS
                && let Some(store) = slice.store.as_deref_mut()
                && store.wants_moves()
            {
                let steps = (0..PIECE_OBJECTS).map_while(|_| store.move_next()).count();
                head.own_work = store.own_work();
                slice.has_unflushed |= steps > 0;
                // The steps have only searched, so no completion will wake the loop.
                needs_wake |= steps == PIECE_OBJECTS && store.moves_in_flight() == 0;
            }
        }

        if needs_wake {
            self.shared.wake_in(env, 0);
        }
    }

    /// The other slices take a step each in turn, until none wants one or a bound is reached.
    fn move_on_flash(&mut self, env: &mut dyn Env) {
        let shared = &mut self.shared;
        let mut in_flight = moves_in_flight(&shared.slices);
        let mut idle_slices = 0;
        let mut steps = 0;

        while idle_slices < shared.slices.len() {
            let in_flight_max = match shared.share.turn_after(env.now(), MOVE_IDLE_MS) {
                BackgroundTurn::Alone => MOVES_MAX,
                BackgroundTurn::Beside => 1,
                BackgroundTurn::Wait(until) => return shared.wake_at(env, until),
            };
            // The end of a move, or of a repair, wakes the loop.
            if in_flight >= in_flight_max || shared.rounds.background_recoveries > 0 {
                return;
            }
            if steps == MOVE_STEPS_PER_EVENT {
                return shared.wake_in(env, 0);
            }

            shared.rounds.moving = (shared.rounds.moving + 1) % shared.slices.len();
            idle_slices += 1;
            if let Some(slice) = shared.slices.get_mut(shared.rounds.moving)
                && flash_store(slice).is_some_and(SliceStore::wants_moves)
                && let Ok(store) = slice.open_store()
            {
                let before = store.moves_in_flight();
                let Some(cost_bytes) = store.move_next() else { continue };
                in_flight += store.moves_in_flight() - before;
                shared.share.spend(env.now(), cost_bytes);
                idle_slices = 0;
                steps += 1;
            }
        }
    }
}
