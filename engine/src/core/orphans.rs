//! Orphans: objects of PGs that have left a slice. Nothing writes, reads or compares them any more; they only take
//! space until they are erased here.
//!
//! What may go is the control core's to say, because a data core knows nothing of PGs that are not its own: only
//! objects of a PG whose record names other slices and calls all of them in sync, and only once the map is known to
//! be younger than this process (an older one could be of a time before this slice joined, with the last copy of
//! something on it since). Between that word and the erasing a PG may come back: then this core has its record, and
//! leaves it alone. A pass goes over one slice after the other in bounded steps, beside everything else; it is made at
//! start, after PGs have left, and again as long as something could not be erased yet.
//!
//! The same pass finds the objects of removed images. Their PG is in use, so its primary deletes them on all copies.
//! It does the same with the objects without any block that releases before 0.4.0 leave behind a discard.
//!
//! Erasing goes through the log like any change, a few at a time within the background's share. `orphan_listing` says
//! which objects a pass looks at. *Limit:* what cannot go yet is looked for again after 10 to 60 s.
//!
//! # Invariants
//!
//! - An object is erased only within a scope that the control core has given during this pass, for this slice.
//! - No object of an existing pool is erased from a slice that its PG's record names, or on which its PG has work in flight.
//! - At most `ERASE_PARALLEL` erasures and deletions are in flight.

use super::DataCore;
use super::orphan_listing::SweepListing;
use crate::config::{ERASE_BUSY_MS, ERASE_COST_BYTES, ERASE_PARALLEL, ORPHANS_FIRST_MS, ORPHANS_RETRY};
use crate::msg::{OrphanScope, ToControl};
use crate::planted::Bug;
use crate::primary::PgEvent;
use crate::rounds::Rounds;
use crate::share::BackgroundTurn;
use crate::slab::Key;
use crate::ticket;
use engine_store::{ListEntry, Presence, StoreError};
use placement::pg_of;
use reactor::invariant::OrBug;
use reactor::{Env, Mono, Retry};
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use wire::{ImageId, ObjectId, PgId, PoolId, SliceId};

/// Where the passes over the core's slices stand.
pub(crate) struct OrphanSweep {
    /// When the next one begins, if one has to be made.
    due: Option<Mono>,
    /// How long after a pass that had to leave something the next one is made.
    retry: Retry,
    pass: Option<SweepPass>,
    /// Objects whose erasing is not durable yet.
    erasing: usize,
}

/// A search for orphans, slice by slice.
#[derive(Default)]
struct SweepPass {
    at: usize,
    listing: SweepListing,
    /// The control core's answers for the pools met on this slice.
    scopes: BTreeMap<PoolId, OrphanScope>,
    /// When the control core was asked, while the pass waits for its answer.
    asked_at: Option<Mono>,
    /// Until when the pass leaves a busy store alone.
    paused_until: Mono,
    erased: u64,
    /// Something was met that may not go yet, so the pass has to be repeated.
    is_incomplete: bool,
    /// Objects that their primaries have to delete were met on this slice.
    has_met_orphans: bool,
}

/// What a pass does with an object.
enum SweepAction {
    /// It belongs here.
    Keep,
    Erase,
    /// It is an orphan in this PG, or empty.
    Delete(PgId),
    /// It is an orphan that may not go yet.
    Later,
    /// The control core has to be asked about its pool first.
    Ask,
}

impl OrphanSweep {
    pub(crate) fn new() -> Self {
        Self { due: None, retry: Retry::default(), pass: None, erasing: 0 }
    }

    /// A pool has this many PGs: what was heard under another count says nothing of them.
    pub(crate) fn recount(&mut self, pool: PoolId, count: u32) {
        let is_old =
            |scope: &OrphanScope| matches!(scope, OrphanScope::Of { pg_count, .. } if *pg_count != count);
        if let Some(pass) = &mut self.pass {
            pass.scopes.retain(|own, scope| *own != pool || !is_old(scope));
            pass.listing.forget_groups();
        }
    }

    /// The slice `at` has been counted, so a pass over it may not have to walk all its slots after all.
    pub(crate) fn on_counted(&mut self, at: usize) {
        if let Some(pass) = &mut self.pass
            && pass.at == at
            && matches!(pass.listing, SweepListing::Slots(_))
        {
            pass.listing = SweepListing::Unplanned;
        }
    }

    fn is_busy(&self, rounds: &Rounds) -> bool {
        self.erasing + rounds.deleting.len() >= ERASE_PARALLEL
    }
}

impl DataCore {
    /// Asks for a pass soon, or for another after the present one.
    pub(crate) fn schedule_orphan_sweep(&mut self, env: &mut dyn Env) {
        self.orphans.retry = Retry::default();
        self.schedule_sweep_in(env, ORPHANS_FIRST_MS);
    }

    fn schedule_sweep_in(&mut self, env: &mut dyn Env, ms: u64) {
        let at = env.now().plus_ms(ms);
        if self.orphans.due.is_none_or(|due| at < due) {
            self.orphans.due = Some(at);
            self.shared.metrics.strays_pending.set(1);
            self.shared.wake_at(env, at);
        }
    }

    /// Continues with the pass in progress, a bounded step at a time.
    pub(crate) fn pump_orphans(&mut self, env: &mut dyn Env) {
        if !self.shared.is_running() {
            return;
        }
        if std::mem::take(&mut self.shared.rounds.orphan_returned) {
            self.schedule_orphan_sweep(env);
        }

        if self.orphans.pass.is_none() {
            let Some(due) = self.orphans.due else { return };
            if env.now() < due {
                return self.shared.wake_at(env, due);
            }
            self.orphans.due = None;
            self.orphans.pass = Some(SweepPass::over(0));
        }

        self.shared.rounds.deleting.retain(|op| self.shared.ops.get(*op).is_some());
        if !self.orphans.is_busy(&self.shared.rounds)
            && !matches!(self.shared.background_turn(env), BackgroundTurn::Wait(_))
        {
            self.continue_sweep(env);
        }
    }

    fn continue_sweep(&mut self, env: &mut dyn Env) {
        let Some(mut pass) = self.orphans.pass.take().or_bug() else { return };
        // A full outbox drops the question. The core's tick comes by here, so it is then asked again.
        pass.asked_at = pass.asked_at.filter(|asked_at| env.now() < asked_at.plus_ms(ORPHANS_RETRY.min_ms));

        if pass.asked_at.is_some() {
            // The answer wakes the loop.
        } else if env.now() < pass.paused_until {
            self.shared.wake_at(env, pass.paused_until);
        } else if pass.at < self.shared.slices.len() {
            self.sweep_page(env, &mut pass);
            if pass.asked_at.is_none() && !self.orphans.is_busy(&self.shared.rounds) {
                self.shared.wake_in(env, 0);
            }
        } else {
            return self.end_sweep(env, &pass);
        }
        self.orphans.pass = Some(pass);
    }

    fn end_sweep(&mut self, env: &mut dyn Env, pass: &SweepPass) {
        if pass.erased > 0 {
            tracing::info!(objects = pass.erased, "erased what placement groups that have left had here");
        }
        if pass.is_incomplete {
            let ms = self.orphans.retry.failed(env.now(), ORPHANS_RETRY);
            self.schedule_sweep_in(env, ms);
        }
        self.update_sweep_gauge();
    }

    fn update_sweep_gauge(&self) {
        if let OrphanSweep { due: None, pass: None, erasing: 0, .. } = self.orphans {
            self.shared.metrics.strays_pending.set(0);
        }
    }

    /// Examines some objects of the pass's slice, up to the first one that has to wait.
    fn sweep_page(&mut self, env: &mut dyn Env, pass: &mut SweepPass) {
        let Some(id) = self.shared.slices.get(pass.at).or_bug().map(|slice| slice.id) else { return };
        let mut found = std::mem::take(&mut self.shared.list_scratch);
        found.clear();
        let next = self.list_for_sweep(pass.at, &mut pass.listing, &mut found);

        let waiting = found.iter().find(|entry| self.sweep_object(env, pass, id, entry).is_break());
        pass.listing.advance(next, waiting.map(|entry| entry.object));
        self.shared.list_scratch = found;

        let is_over = matches!(pass.listing, SweepListing::Done);
        if let Some(slice) = self.shared.slices.get_mut(pass.at).or_bug() {
            slice.erasing = pass.has_met_orphans || slice.erasing && !is_over;
        }
        if is_over {
            *pass = SweepPass {
                erased: pass.erased,
                is_incomplete: pass.is_incomplete,
                ..SweepPass::over(pass.at + 1)
            }
        }
    }

    /// The pass has met an object of this image above the base layer.
    pub(super) fn expect_layers(&mut self, image: ImageId) {
        let settings = &mut self.shared.cluster_settings;
        if settings.images.size_of(image) > 0 {
            settings.layers.expect(image);
        }
    }

    /// Breaks if the object has to wait for an answer, or for room.
    fn sweep_object(
        &mut self,
        env: &mut dyn Env,
        pass: &mut SweepPass,
        slice: SliceId,
        entry: &ListEntry,
    ) -> ControlFlow<()> {
        let image = entry.object.image;
        if image != image.base() && !entry.tombstone {
            self.expect_layers(image.base());
        }
        if !entry.tombstone {
            self.record_if_forgotten(image.base());
        }

        match self.sweep_action(pass, slice, entry) {
            SweepAction::Keep => {}
            SweepAction::Later => pass.is_incomplete = true,
            SweepAction::Ask => {
                self.shared.send_control(ToControl::AskOrphanScope { slice, pool: entry.object.pool });
                pass.asked_at = Some(env.now());
                return ControlFlow::Break(());
            }
            SweepAction::Erase | SweepAction::Delete(_) if self.orphans.is_busy(&self.shared.rounds) => {
                return ControlFlow::Break(());
            }
            SweepAction::Delete(pg) => {
                // The next pass sees whether the object is gone.
                pass.is_incomplete = true;
                pass.has_met_orphans = true;

                let event = PgEvent::Orphan(slice, entry.object);
                if self.pg_key(pg).is_some_and(|key| self.step(env, key, event)) {
                    return pass.pause(env.now());
                }
                if !self.shared.rounds.deleting.is_empty() {
                    self.orphans.retry = Retry::default();
                }
            }
            SweepAction::Erase => {
                match self.erase(env, pass.at, entry) {
                    Ok(()) => pass.erased += 1,
                    Err(StoreError::Busy) => return pass.pause(env.now()),
                    // Another pass tries again, so that this one ends.
                    Err(_) => pass.is_incomplete = true,
                }
                self.shared.share.spend(env.now(), ERASE_COST_BYTES);
            }
        }
        ControlFlow::Continue(())
    }

    fn sweep_action(&self, pass: &SweepPass, slice: SliceId, entry: &ListEntry) -> SweepAction {
        let object = entry.object;
        let (pg_count, settled) = match pass.scopes.get(&object.pool) {
            None => return SweepAction::Ask,
            Some(OrphanScope::Unknown) => return SweepAction::Later,
            Some(OrphanScope::PoolRemoved) => return SweepAction::Erase,
            Some(OrphanScope::Of { pg_count, settled }) => (*pg_count, settled),
        };

        let mut pg = pg_of(object, pg_count);
        if self.shared.bug(Bug::OrphansByOldCount)
            && let Some(former) = self.splits.former_count(object.pool)
        {
            pg = pg_of(object, former);
        }

        let is_settled = settled.contains(&pg.index);
        let membership = self.membership(pg, slice);
        if self.shared.bug(Bug::EraseReturned) && is_settled && membership == Membership::Member {
            return SweepAction::Erase;
        }

        match membership {
            Membership::Member if entry.tombstone => SweepAction::Keep,
            Membership::Member if self.shared.is_of_removed_image(object) => SweepAction::Delete(pg),
            Membership::Member if self.leads_empty(pass.at, pg, object) => SweepAction::Delete(pg),
            Membership::Member => SweepAction::Keep,
            Membership::None if is_settled => SweepAction::Erase,
            Membership::None | Membership::Leaving => SweepAction::Later,
        }
    }

    /// Whether an object has no block, and the slice `at` is its primary.
    fn leads_empty(&self, at: usize, pg: PgId, object: ObjectId) -> bool {
        self.leads_empty_objects(at, pg)
            && self.shared.store_ref(at).is_some_and(|store| store.written_mask(object) == 0)
    }

    /// Whether some object of a PG has no block, and the slice `at` is its primary.
    pub(super) fn leads_empty_objects(&self, at: usize, pg: PgId) -> bool {
        if self.shared.bug(Bug::EmptyObjectsStay) {
            return false;
        }

        self.shared.group(at, pg).is_some_and(|group| group.empty > 0)
            && self.shared.cluster_settings.images.are_confirmed()
            && self.pg_key(pg).and_then(|key| self.slice_of(key)) == Some(at)
    }

    /// Whether a slice of this core is, may be or has just been a member of a PG.
    pub(super) fn membership(&self, pg: PgId, slice: SliceId) -> Membership {
        let Some(pg) = self.pg_by_id(pg) else { return Membership::None };
        let Some(update) = &pg.update else { return Membership::Leaving };
        if update.record.names(slice) {
            Membership::Member
        } else if pg.local(slice).is_some_and(|local| !local.is_idle()) {
            Membership::Leaving
        } else {
            Membership::None
        }
    }

    fn erase(&mut self, env: &mut dyn Env, at: usize, entry: &ListEntry) -> Result<(), StoreError> {
        let store = self.shared.store(at)?;
        let ListEntry { object, version, .. } = *entry;
        if matches!(store.lookup(object), Presence::Live(_)) {
            store.delete(env, Key::NONE.tagged(ticket::NONE), object, version)?;
        }
        store.purge(env, Key::NONE.tagged(ticket::ERASE), object, version)?;
        self.orphans.erasing += 1;
        Ok(())
    }

    /// An erasure is durable, or its store has failed. Either makes room for the next.
    pub(crate) fn on_erased(&mut self, result: Result<(), StoreError>) {
        self.orphans.erasing = self.orphans.erasing.saturating_sub(1);
        if result.is_ok() {
            self.shared.metrics.erased.add(1);
        }
        self.update_sweep_gauge();
    }

    /// Applies a `ToData::OrphanScope`. An answer for a slice that the pass has left is dropped.
    pub(crate) fn orphan_scope(&mut self, slice: SliceId, pool: PoolId, scope: OrphanScope) {
        let at = self.shared.slice_at(slice);
        let in_use = || self.pgs.iter().any(|(_, pg)| pg.id.pool == pool);
        // The pool's PGs are still being taken down here.
        let too_early = scope == OrphanScope::PoolRemoved && in_use();

        let Some(pass) = self.orphans.pass.as_mut().filter(|pass| Some(pass.at) == at) else { return };
        pass.asked_at = None;
        pass.scopes.insert(pool, if too_early { OrphanScope::Unknown } else { scope });
    }
}

impl SweepPass {
    fn over(at: usize) -> Self {
        Self { at, ..Self::default() }
    }

    /// Waits a moment for a busy store, whose checkpoint will make room.
    fn pause(&mut self, now: Mono) -> ControlFlow<()> {
        self.paused_until = now.plus_ms(ERASE_BUSY_MS);
        ControlFlow::Break(())
    }
}

/// What a slice of this core is to a PG.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Membership {
    Member,
    /// It is none any more, or not yet, and something is in flight all the same.
    Leaving,
    None,
}
