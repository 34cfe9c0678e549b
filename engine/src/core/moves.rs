//! Gives the slices' stores their turns to move blocks (`store`: order comes back), within the background's share.

use super::DataCore;
use crate::config::{MOVE_IDLE_MS, MOVE_STEPS_PER_EVENT};
use crate::share::Turn;
use crate::shared::Life;
use reactor::Env;

impl DataCore {
    /// After everything else that the background does, and one slice after the other.
    pub(crate) fn pump_moves(&mut self, env: &mut dyn Env) {
        let shared = &mut self.shared;
        let stores = || shared.slices.iter().filter_map(|slice| slice.store.as_deref());
        if !stores().any(|store| store.wants_moves()) || shared.life != Life::Running {
            return;
        }
        let mut in_flight: usize = stores().map(|store| store.moves_in_flight()).sum();
        let (mut idle, mut steps) = (0, 0);
        while idle < shared.slices.len() {
            let bound = match shared.share.turn_after(env.now(), MOVE_IDLE_MS) {
                Turn::Alone => store::MOVES_MAX,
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
            let slice = shared.slices.get_mut(shared.rounds.moving);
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
