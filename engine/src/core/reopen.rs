//! The core opens failed slices again. `crate::reopen` has the rules.

use super::DataCore;
use crate::disk_health::Watch;
use crate::msg::ToControl;
use crate::planted::Bug;
use crate::shared::ShutdownStage;
use crate::slices::SliceLife;
use engine_store::{DamagedPart, SliceStore};
use reactor::Env;
use reactor::invariant::OrBug;
use wire::{Epoch, SliceId, Status};

impl DataCore {
    /// Reopens a slice that has failed, when it is time.
    pub(crate) fn open_again(&mut self, env: &mut dyn Env, at: usize) {
        let (is_spared, is_hasty) = (self.can_spare(at), self.shared.bug(Bug::ReopenTooSoon));
        let runs = self.shared.life == ShutdownStage::Running;
        let Some(slice) = self.shared.slices.get_mut(at).or_bug() else { return };
        let is_quiet = slice.store.as_deref().is_none_or(SliceStore::is_quiet);
        if !slice.reopen.is_due(is_spared) || !runs || !is_quiet && !is_hasty {
            return;
        }
        tracing::info!(slice = %slice.id, disk = slice.disk().0, "a slice that had failed is opened again");
        slice.reopen.is_opening = true;
        slice.reopen.lives += 1;
        slice.open(env, &self.shared.config);
        slice.reopen.is_damaged = false;
        if std::mem::take(&mut slice.reopen.salvages) {
            slice.store.iter_mut().for_each(|store| store.salvage());
        }

        let mut waiting = Vec::new();
        for (_, pg) in self.pgs.iter_mut() {
            for local in pg.locals.iter_mut().filter(|local| local.at == at) {
                waiting.extend(local.activating.take());
                // Its primaries ask for the promise again.
                local.activated = Epoch(0);
            }
        }
        for (conn, header) in waiting {
            self.shared.answer_status(env, conn, &header, Status::NotActive);
        }
    }

    /// Tells the control core that a failed slice could be salvaged.
    pub(crate) fn report_damage(&mut self, at: usize, part: DamagedPart) {
        let Some(slice) = self.shared.slices.get_mut(at).or_bug() else { return };
        let SliceLife::Failed(why) = slice.life.clone() else { return };
        slice.reopen.is_damaged = true;
        let slice = slice.id;
        self.shared.tell(ToControl::SliceDamaged { slice, part, why: why.text });
    }

    /// The order is dropped while the slice is being opened anyway: the outcome of that is reported.
    pub(crate) fn told_to_salvage(&mut self, env: &mut dyn Env, slice: SliceId) {
        let Some(at) = self.shared.slice_at(slice) else { return };
        if let Some(slice) = self.shared.slices.get_mut(at).filter(|slice| slice.reopen.is_damaged) {
            slice.reopen.salvages = true;
            self.open_again(env, at);
        }
    }

    /// A slice that had failed is open again.
    pub(crate) fn slice_is_back(&mut self, env: &mut dyn Env, at: usize) {
        if let Some(slice) = self.shared.slices.get_mut(at) {
            (slice.watch, slice.kept_despite, slice.failing) = (Watch::default(), None, false);
        }
        self.forget_lost_origins(at);
        // Placement groups may have left it meanwhile.
        self.look_for_orphans(env);
    }
}
