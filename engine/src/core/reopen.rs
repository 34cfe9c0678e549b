//! The core opens failed slices again. `crate::reopen` has the rules.

use super::DataCore;
use crate::disk_health::DiskWatch;
use crate::msg::ToControl;
use crate::planted::Bug;
use crate::reopen::ReopenMode;
use crate::slices::SliceLife;
use engine_store::{DamagedPart, SliceStore};
use reactor::Env;
use reactor::invariant::OrBug;
use wire::{Epoch, SliceId, Status};

impl DataCore {
    /// Reopens a slice that has failed, when it is time.
    pub(crate) fn poll_reopen(&mut self, env: &mut dyn Env, at: usize) {
        let lacked_space = self.shared.slices.get(at).is_some_and(|slice| slice.reopen.lacked_space());
        let can_be_spared =
            if lacked_space { self.should_leave_for_space(env, at) } else { self.can_spare(at) };
        let is_running = self.shared.is_running();
        let Some(slice) = self.shared.slices.get_mut(at).or_bug() else { return };
        slice.reopen.tick_failed();

        let mut is_quiet = slice.store.as_deref().is_none_or(SliceStore::is_quiet);
        if self.shared.config.planted.has(Bug::ReopenTooSoon) {
            is_quiet = true;
        }
        if !is_running || !is_quiet || !slice.reopen.is_due(can_be_spared) {
            return;
        }

        tracing::info!(slice = %slice.id, disk = slice.disk().0, "a slice that had failed is opened again");
        let mode = slice.reopen.begin_opening();
        slice.open(env, &self.shared.config);
        if mode == ReopenMode::Salvage
            && let Some(store) = slice.store.as_deref_mut().or_bug()
        {
            store.salvage();
        }
        self.revoke_activations(env, at);
    }

    /// Makes the primaries of a slice ask for its promise again.
    fn revoke_activations(&mut self, env: &mut dyn Env, at: usize) {
        let mut waiting = Vec::new();
        for (_, pg) in self.pgs.iter_mut() {
            for local in pg.locals.iter_mut().filter(|local| local.at == at) {
                waiting.extend(local.activating.take());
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
        slice.reopen.mark_damaged();
        let slice = slice.id;
        self.shared.send_control(ToControl::SliceDamaged { slice, part, why: why.text });
    }

    /// Applies a `ToData::Salvage`. It is dropped while the slice is being opened anyway: the outcome of that is reported.
    pub(crate) fn salvage_slice(&mut self, env: &mut dyn Env, slice: SliceId) {
        let Some(at) = self.shared.slice_at(slice) else { return };
        if let Some(slice) = self.shared.slices.get_mut(at).or_bug()
            && slice.reopen.allow_salvage()
        {
            self.poll_reopen(env, at);
        }
    }

    /// Prunes the dedup logs of a reopened slice: changes that its former store had not finished may not be on its disk.
    fn forget_lost_origins(&mut self, at: usize) {
        let Some(slice) = self.shared.slices.get(at).or_bug() else { return };
        for log in self.splits.inherited_on(slice.id) {
            log.mark_ahead();
        }

        for (_, pg) in self.pgs.iter_mut() {
            let pool = pg.id.pool;
            if let Some(local) = pg.local_at(at) {
                local.dedup.forget_expected();
                local.dedup.mark_ahead();
                local.dedup.prune(pool, slice.store.as_deref());
            }
        }
    }

    /// A slice that had failed is open again.
    pub(crate) fn on_slice_reopened(&mut self, env: &mut dyn Env, at: usize) {
        if let Some(slice) = self.shared.slices.get_mut(at).or_bug() {
            slice.watch = DiskWatch::default();
            slice.kept_despite = None;
            slice.failing = false;
        }

        self.forget_lost_origins(at);
        // Placement groups may have left it meanwhile.
        self.schedule_orphan_sweep(env);
    }
}
