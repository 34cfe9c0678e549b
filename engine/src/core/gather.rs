//! The core hands gathered reads to whoever asked. `crate::gather` has the rules.

use super::DataCore;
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
        let Some((key, gathered)) = self.shared.run_read(class, id, result) else { return };
        let Some(op) = self.shared.ops.get(key).or_bug() else { return };
        if op.on_copy {
            self.end_copy_read(env, key, Some(gathered));
        } else if let Some((primary, mut cx)) = self.enter(env, op.pg) {
            primary.step(PgEvent::Gathered(key, gathered), &mut cx);
        }
    }
}
