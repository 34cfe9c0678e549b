//! The core hears of stable versions. `crate::stable` has the rules.

use super::DataCore;
use crate::payload::bytes_of;
use reactor::{ConnId, Env, Frame};
use wire::{PgId, StableEntry};

impl DataCore {
    pub(crate) fn sub_stable(&mut self, env: &mut dyn Env, conn: ConnId, frame: &Frame) {
        let Some(entries) = bytes_of(frame).and_then(StableEntry::decode_all) else {
            tracing::warn!("connection of a peer closed: damaged list of versions");
            return self.shared.drop_inbound(env, conn, false);
        };
        for StableEntry { slice, pg, epoch, object, version } in entries {
            let pg = self.pg_key(PgId { pool: object.pool, index: pg }).and_then(|key| self.pgs.get(key));
            // A later primary may have decided otherwise.
            if let Some(local) = pg.filter(|pg| pg.promised == epoch).and_then(|pg| pg.local(slice))
                && let Ok(store) = self.shared.store(local.at)
            {
                store.make_stable(env, object, version);
            }
        }
    }
}
