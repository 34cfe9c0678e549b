//! The core hands gathered reads to whoever asked. `crate::gather` has the rules.

use super::DataCore;
use crate::gather::Gathered;
use crate::primary::PgEvent;
use crate::slab::Key;
use engine_store::{ReadData, StoreError};
use reactor::Env;
use reactor::invariant::OrBug;

impl DataCore {
    /// The store has read a run.
    pub(crate) fn run_read(
        &mut self,
        env: &mut dyn Env,
        class: u8,
        id: Key,
        result: Result<ReadData, StoreError>,
    ) {
        if let Some((key, gathered)) = self.shared.run_read(class, id, result) {
            self.hand_over_gathered(env, key, gathered);
        }
    }

    /// The store has read all runs at once.
    pub(crate) fn stack_read(&mut self, env: &mut dyn Env, id: Key, result: Result<ReadData, StoreError>) {
        if let Some((key, gathered)) = self.shared.stack_read(env, id, result) {
            self.hand_over_gathered(env, key, gathered);
        }
    }

    fn hand_over_gathered(&mut self, env: &mut dyn Env, key: Key, gathered: Gathered) {
        let Some(op) = self.shared.ops.get(key).or_bug() else { return };
        if op.on_copy {
            self.end_copy_read(env, key, Some(gathered));
        } else if let Some((primary, mut cx)) = self.enter(env, op.pg) {
            primary.step(PgEvent::Gathered(key, gathered), &mut cx);
        }
    }
}
