//! Frames that name an epoch of which this node has no record. They are refused, or wait for a record that does not come, and do
//! no harm; but somebody forges, or has a memory that the cluster has lost, and a person should hear of it.

use super::DataCore;
use crate::config::{SUPERSEDED_TICKS_MAX, UNKNOWN_EPOCH_QUIET_MS};
use reactor::Env;
use wire::{Epoch, Header};

impl DataCore {
    /// Counts such a frame, and logs one now and then: a peer that sends one may send many.
    pub(crate) fn report_unknown_epoch(&mut self, env: &mut dyn Env, header: &Header, known: Epoch) {
        self.shared.metrics.unknown_epochs.add(1);

        let now = env.now();
        if now >= self.unknown_epoch_logged_at.plus_ms(UNKNOWN_EPOCH_QUIET_MS)
            || self.shared.metrics.unknown_epochs.get() == 1
        {
            self.unknown_epoch_logged_at = now;
            let Header { pg, kind, primary, epoch, .. } = *header;
            tracing::warn!(%pg, ?kind, %primary, %epoch, %known, "a frame names an epoch that no record knows");
        }
    }

    /// Reports each `Activate` that has waited for the record of its epoch for seconds. A short wait is normal.
    pub(crate) fn poll_unknown_epochs(&mut self, env: &mut dyn Env) {
        let mut found = Vec::new();
        for (_, pg) in self.pgs.iter_mut() {
            let Some(known) = pg.update.as_ref().map(|update| update.record.epoch) else { continue };
            for local in &mut pg.locals {
                let Some((_, header)) = local.activating.filter(|(_, header)| header.epoch > known) else {
                    local.unrecorded_ticks = 0;
                    continue;
                };
                local.unrecorded_ticks = local.unrecorded_ticks.saturating_add(1);
                if local.unrecorded_ticks == SUPERSEDED_TICKS_MAX {
                    found.push((header, known));
                }
            }
        }

        for (header, known) in found {
            self.report_unknown_epoch(env, &header, known);
        }
    }
}
