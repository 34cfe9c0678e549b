//! Gives the slices' stores their turns to move blocks (`store`: order comes back), within the background's share.

use super::DataCore;
use crate::config::{MOVE_IDLE_MS, MOVE_STEPS_PER_EVENT, PIECE_OBJECTS};
use crate::share::Turn;
use crate::shared::ShutdownStage;
use crate::slices::SliceLife;
use reactor::Env;

impl DataCore {
    /// Moves get the pieces that nothing else has begun.
    fn move_on_spindles(&mut self, env: &mut dyn Env) {
        let mut looks_on = false;
        for slice in &mut self.shared.slices {
            let head = slice.head.as_mut().filter(|head| head.piece_left == PIECE_OBJECTS);
            let store = slice.store.as_deref_mut().filter(|store| store.wants_moves());
            let (Some(head), Some(store), SliceLife::Open) = (head, store, &slice.life) else { continue };
            let steps = (0..PIECE_OBJECTS).map_while(|_| store.move_next()).count();
            head.own_work = store.own_work();
            slice.has_unflushed |= steps > 0;
            looks_on |= steps == PIECE_OBJECTS && store.moves_in_flight() == 0;
        }
        if looks_on {
            self.shared.wake_in(env, 0);
        }
    }

    /// After everything else that the background does, and one slice after the other.
    pub(crate) fn pump_moves(&mut self, env: &mut dyn Env) {
        if self.shared.has_spindles && self.shared.life == ShutdownStage::Running {
            self.move_on_spindles(env);
        }
        let shared = &mut self.shared;
        let flash = || shared.slices.iter().filter(|slice| slice.head.is_none());
        let stores = || flash().filter_map(|slice| slice.store.as_deref());
        if !stores().any(|store| store.wants_moves()) || shared.life != ShutdownStage::Running {
            return;
        }
        let mut in_flight: usize = stores().map(|store| store.moves_in_flight()).sum();
        let (mut idle, mut steps) = (0, 0);
        while idle < shared.slices.len() {
            let bound = match shared.share.turn_after(env.now(), MOVE_IDLE_MS) {
                Turn::Alone => engine_store::MOVES_MAX,
                Turn::Beside => 1,
                Turn::Wait(until) => return shared.wake_at(env, until),
            };
            // The end of a move, or of a repair, brings the loop back.
            if in_flight >= bound || shared.rounds.repairs_background > 0 {
                return;
            }
            if steps == MOVE_STEPS_PER_EVENT {
                return shared.wake_in(env, 0);
            }
            shared.rounds.moving = (shared.rounds.moving + 1) % shared.slices.len();
            let slice = shared.slices.get_mut(shared.rounds.moving).filter(|slice| slice.head.is_none());
            let wanting =
                slice.filter(|slice| slice.store.as_deref().is_some_and(|store| store.wants_moves()));
            idle += 1;
            if let Some(store) = wanting.and_then(|slice| slice.open_store().ok()) {
                let before = store.moves_in_flight();
                let Some(cost) = store.move_next() else { continue };
                in_flight += store.moves_in_flight() - before;
                shared.share.spend(env.now(), cost);
                (idle, steps) = (0, steps + 1);
            }
        }
    }
}
