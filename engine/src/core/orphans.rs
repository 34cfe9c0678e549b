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
//! Erasing goes through the log like any change, a few at a time within the background's share. *Limits:* a pass looks at
//! every slot of the slice; what cannot go yet is looked for again after 10 to 60 s.

use super::DataCore;
use crate::config::{
    ERASE_BUSY_MS, ERASE_COST_BYTES, ERASE_PARALLEL, ORPHANS_FIRST_MS, ORPHANS_RETRY_MAX_MS,
    ORPHANS_RETRY_MS, SCAN_SLOTS_PER_STEP,
};
use crate::msg::{OrphanScope, ToControl};
use crate::planted::Bug;
use crate::primary::PgEvent;
use crate::rounds::Rounds;
use crate::share::Turn;
use crate::shared::ShutdownStage;
use crate::slab::Key;
use crate::slices::SliceLife;
use crate::ticket;
use engine_store::{ListCursor, ListEntry, Presence, StoreError};
use placement::pg_of;
use reactor::invariant::OrBug;
use reactor::{Env, Mono};
use std::collections::BTreeMap;
use wire::{ObjectId, PgId, PoolId, SliceId};

/// Where the passes over the core's slices stand.
pub(crate) struct OrphanSweep {
    /// When the next one begins, if one has to be made.
    due: Option<Mono>,
    /// How long after a pass that had to leave something the next one is made.
    retry_ms: u64,
    pass: Option<Pass>,
    /// Objects whose erasing is not durable yet.
    erasing: usize,
}

#[derive(Default)]
struct Pass {
    /// The slice it has come to, and where in it.
    at: usize,
    cursor: ListCursor,
    /// What was heard about the pools met on this slice.
    heard: BTreeMap<PoolId, OrphanScope>,
    /// When the control core was asked, if it has not answered: the pass waits.
    asked: Option<Mono>,
    /// Until when it leaves a store alone that has too much to do.
    paused: Mono,
    erased: u64,
    /// Something was met that may not go yet.
    left: bool,
    /// Orphans were met on this slice.
    orphans: bool,
}

/// What a pass does with an object.
enum Verdict {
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
        Self { due: None, retry_ms: ORPHANS_RETRY_MS, pass: None, erasing: 0 }
    }

    /// A pool has this many PGs: what was heard under another count says nothing of them.
    pub(crate) fn recount(&mut self, pool: PoolId, count: u32) {
        let is_old =
            |scope: &OrphanScope| matches!(scope, OrphanScope::Of { pg_count, .. } if *pg_count != count);
        if let Some(pass) = &mut self.pass {
            pass.heard.retain(|own, scope| *own != pool || !is_old(scope));
        }
    }

    fn is_busy(&self, rounds: &Rounds) -> bool {
        self.erasing + rounds.deleting.len() >= ERASE_PARALLEL
    }
}

impl DataCore {
    /// Something may have left: a pass is made soon, or once more after the present one.
    pub(crate) fn look_for_orphans(&mut self, env: &mut dyn Env) {
        self.orphans.retry_ms = ORPHANS_RETRY_MS;
        self.next_pass_in(env, ORPHANS_FIRST_MS);
    }

    fn next_pass_in(&mut self, env: &mut dyn Env, ms: u64) {
        let at = env.now().plus_ms(ms);
        if self.orphans.due.is_none_or(|due| at < due) {
            self.orphans.due = Some(at);
            self.shared.metrics.strays_pending.set(1);
            self.shared.wake_at(env, at);
        }
    }

    /// Goes on with the pass in progress, a bounded step at a time.
    pub(crate) fn pump_orphans(&mut self, env: &mut dyn Env) {
        if self.shared.life != ShutdownStage::Running {
            return;
        }
        if std::mem::take(&mut self.shared.rounds.orphan_returned) {
            self.look_for_orphans(env);
        }
        if self.orphans.pass.is_none() {
            let Some(due) = self.orphans.due else { return };
            if env.now() < due {
                return self.shared.wake_at(env, due);
            }
            self.orphans.due = None;
            self.orphans.pass = Some(Pass::over(0));
        }
        self.shared.rounds.deleting.retain(|op| self.shared.ops.get(*op).is_some());
        if self.orphans.is_busy(&self.shared.rounds)
            || matches!(self.shared.background_turn(env), Turn::Wait(_))
        {
            return;
        }
        let Some(mut pass) = self.orphans.pass.take() else { return };
        // A question is lost where a core has more to tell than it may keep; housekeeping comes by here.
        pass.asked = pass.asked.filter(|asked| env.now() < asked.plus_ms(ORPHANS_RETRY_MS));
        if pass.asked.is_some() {
            self.orphans.pass = Some(pass);
            return;
        }
        if env.now() < pass.paused {
            self.shared.wake_at(env, pass.paused);
            self.orphans.pass = Some(pass);
            return;
        }
        if pass.at < self.shared.slices.len() {
            self.pass_step(env, &mut pass);
            let goes_on = pass.asked.is_none() && !self.orphans.is_busy(&self.shared.rounds);
            self.orphans.pass = Some(pass);
            if goes_on {
                self.shared.wake_in(env, 0);
            }
            return;
        }
        if pass.erased > 0 {
            tracing::info!(objects = pass.erased, "erased what placement groups that have left had here");
        }
        if pass.left {
            let ms = self.orphans.retry_ms;
            self.orphans.retry_ms = (ms * 2).min(ORPHANS_RETRY_MAX_MS);
            self.next_pass_in(env, ms);
        }
        self.note_end_of_orphans();
    }

    fn note_end_of_orphans(&self) {
        if let OrphanSweep { due: None, pass: None, erasing: 0, .. } = self.orphans {
            self.shared.metrics.strays_pending.set(0);
        }
    }

    /// Looks at some slots of the pass's slice, up to the first object that it cannot deal with now.
    fn pass_step(&mut self, env: &mut dyn Env, pass: &mut Pass) {
        let mut found = std::mem::take(&mut self.shared.list_scratch);
        found.clear();
        let (at, from) = (pass.at, pass.cursor);
        let next = match self.shared.slices.get(at) {
            Some(slice) if slice.life == SliceLife::Open => {
                let store = slice.store.as_deref();
                store.and_then(|store| store.list(from, SCAN_SLOTS_PER_STEP as u32, |_| true, &mut found))
            }
            _ => None,
        };
        let done = self.deal_with(env, pass, &found);
        self.shared.list_scratch = found;
        if let Some(slice) = self.shared.slices.get_mut(at) {
            let is_over = done && next.is_none();
            slice.erasing = pass.orphans || slice.erasing && !is_over;
        }
        match (done, next) {
            // The same slots once more, when there is an answer or room: what is erased already is not met again.
            (false, _) => {}
            (true, Some(next)) => pass.cursor = next,
            (true, None) => {
                let (erased, left) = (pass.erased, pass.left);
                *pass = Pass { erased, left, ..Pass::over(at + 1) };
            }
        }
    }

    /// False when one of the objects has to wait.
    fn deal_with(&mut self, env: &mut dyn Env, pass: &mut Pass, found: &[ListEntry]) -> bool {
        let Some(slice) = self.shared.slices.get(pass.at).or_bug().map(|slice| slice.id) else { return true };
        for entry in found {
            let (settings, image) = (&mut self.shared.cluster_settings, entry.object.image);
            if image != image.base() && !entry.tombstone && settings.images.size_of(image.base()) > 0 {
                settings.layers.expect(image);
            }
            match self.orphan(pass.at, slice, &pass.heard, entry) {
                Verdict::Keep => {}
                Verdict::Later => pass.left = true,
                Verdict::Ask => {
                    self.shared.tell(ToControl::AskOrphanScope { slice, pool: entry.object.pool });
                    pass.asked = Some(env.now());
                    return false;
                }
                Verdict::Erase | Verdict::Delete(_) if self.orphans.is_busy(&self.shared.rounds) => {
                    return false;
                }
                Verdict::Delete(pg) => {
                    // The next pass sees whether it is gone.
                    (pass.left, pass.orphans) = (true, true);
                    let event = PgEvent::Orphan(slice, entry.object);
                    if self.pg_key(pg).is_some_and(|key| self.step(env, key, event)) {
                        pass.paused = env.now().plus_ms(ERASE_BUSY_MS);
                        return false;
                    }
                    if !self.shared.rounds.deleting.is_empty() {
                        self.orphans.retry_ms = ORPHANS_RETRY_MS;
                    }
                }
                Verdict::Erase => {
                    match self.erase(env, pass.at, entry) {
                        Ok(()) => pass.erased += 1,
                        // A checkpoint makes room in moments.
                        Err(StoreError::Busy) => {
                            pass.paused = env.now().plus_ms(ERASE_BUSY_MS);
                            return false;
                        }
                        // It is met again by a pass of its own, not by this one in a circle.
                        Err(_) => pass.left = true,
                    }
                    self.shared.share.spend(env.now(), ERASE_COST_BYTES);
                }
            }
        }
        true
    }

    fn orphan(
        &self,
        at: usize,
        slice: SliceId,
        heard: &BTreeMap<PoolId, OrphanScope>,
        entry: &ListEntry,
    ) -> Verdict {
        let object = entry.object;
        let Some(scope) = heard.get(&object.pool) else { return Verdict::Ask };
        let (pg, may_go) = match scope {
            OrphanScope::Unknown => return Verdict::Later,
            OrphanScope::PoolRemoved => return Verdict::Erase,
            OrphanScope::Of { pg_count, settled } => {
                let former =
                    self.splits.former.get(&object.pool).filter(|_| self.shared.bug(Bug::OrphansByOldCount));
                let pg = pg_of(object, *former.unwrap_or(pg_count));
                (pg, settled.contains(&pg.index))
            }
        };
        match self.takes_part(pg, slice) {
            Part::Member if may_go && self.shared.bug(Bug::EraseReturned) => Verdict::Erase,
            Part::Member if !entry.tombstone && self.shared.is_of_removed_image(object) => {
                Verdict::Delete(pg)
            }
            Part::Member if !entry.tombstone && self.leads_empty(at, pg, object) => Verdict::Delete(pg),
            Part::Member => Verdict::Keep,
            Part::Leaving => Verdict::Later,
            Part::None if may_go => Verdict::Erase,
            Part::None => Verdict::Later,
        }
    }

    /// Whether an object has no block, and the slice at `at` is its primary.
    fn leads_empty(&self, at: usize, pg: PgId, object: ObjectId) -> bool {
        self.shared.group(at, pg).is_some_and(|group| group.empty > 0)
            && self.shared.cluster_settings.images.are_confirmed()
            && !self.shared.bug(Bug::EmptyObjectsStay)
            && self.shared.store_ref(at).is_some_and(|store| store.written_mask(object) == 0)
            && self.pg_key(pg).and_then(|key| self.primary(key)).is_some_and(|primary| primary.at == at)
    }

    /// Whether a slice of this core is, may be or has just been a member of a PG.
    fn takes_part(&self, pg: PgId, slice: SliceId) -> Part {
        let Some(pg) = self.pg_key(pg).and_then(|key| self.pgs.get(key)) else { return Part::None };
        let Some(update) = &pg.update else { return Part::Leaving };
        if update.record.names(slice) {
            Part::Member
        } else if pg.local(slice).is_some_and(|local| !local.is_idle()) {
            Part::Leaving
        } else {
            Part::None
        }
    }

    fn erase(&mut self, env: &mut dyn Env, at: usize, entry: &ListEntry) -> Result<(), StoreError> {
        let store = self.shared.store(at)?;
        let (object, version) = (entry.object, entry.version);
        if matches!(store.lookup(object), Presence::Live(_)) {
            store.delete(env, Key::NONE.tagged(ticket::NONE), object, version)?;
        }
        store.purge(env, Key::NONE.tagged(ticket::ERASE), object, version)?;
        self.orphans.erasing += 1;
        Ok(())
    }

    /// One more is gone for good, or its store has failed: both make room for the next.
    pub(crate) fn erased(&mut self, result: Result<(), StoreError>) {
        self.orphans.erasing = self.orphans.erasing.saturating_sub(1);
        if result.is_ok() {
            self.shared.metrics.erased.add(1);
        }
        self.note_end_of_orphans();
    }

    /// The control core's answer.
    pub(crate) fn orphan_scope(&mut self, slice: SliceId, pool: PoolId, scope: OrphanScope) {
        let at = self.shared.slice_at(slice);
        let in_use = || self.pgs.iter().any(|(_, pg)| pg.id.pool == pool);
        // The pool's PGs are still being taken down here.
        let too_early = scope == OrphanScope::PoolRemoved && in_use();
        let Some(pass) = self.orphans.pass.as_mut().filter(|pass| Some(pass.at) == at) else { return };
        pass.asked = None;
        pass.heard.insert(pool, if too_early { OrphanScope::Unknown } else { scope });
    }
}

impl Pass {
    fn over(at: usize) -> Self {
        Self { at, ..Self::default() }
    }
}

/// What a slice of this core is to a PG.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Part {
    Member,
    /// It is none any more, or not yet, and something is in flight all the same.
    Leaving,
    None,
}
