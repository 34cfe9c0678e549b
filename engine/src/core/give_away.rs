//! A primary whose slice has failed gives its placement group away.

use super::DataCore;
use crate::msg::ToControl;
use crate::primary::PgEvent;
use crate::slab::Key;
use reactor::Env;
use reactor::invariant::OrBug;
use wire::Status;

impl DataCore {
    /// Steps down as primary for the rest of the epoch, and reports it, so that others may take over at once.
    pub(crate) fn give_away(&mut self, env: &mut dyn Env, key: Key) {
        let Some(pg) = self.pgs.get_mut(key).or_bug() else { return };
        // A failed change is reported after its slice has failed, and by then the primary has gone.
        let Some(primary) = pg.primary.as_deref() else { return };
        let epoch = primary.epoch;
        let slice = primary.slice;
        pg.gave_away = epoch;
        let id = pg.id;

        tracing::warn!(pg = %id, %slice, why = "its slice has failed", "the primary gives its placement group away");
        self.step(env, key, PgEvent::GiveAway);
        self.step_down(env, key, Status::NotActive);
        self.shared.send_control(ToControl::GivesAway { pg: id, epoch, slice });
    }
}
