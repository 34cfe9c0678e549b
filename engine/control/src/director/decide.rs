//! The next configuration of one PG: a pure function of the map.
//!
//! What must hold, whatever the director believes:
//! - A primary is live and in sync, and its process is the one named in the record.
//! - `in_sync` shrinks only in a record that names a primary, and only by members that are not acting:
//!   the set that may hold acknowledged writes is recorded before the first write of an epoch.
//! - It never becomes empty, and nobody joins it who lacks something acknowledged, except where all who were in it are
//!   given up (`gone`, `salvage`).
//! - Nobody is primary without all members that are being merged.
//! - In a coded pool positions count, not members (`placement::Scheme`). N of them are in sync at all times, and act under every
//!   primary. A slice keeps its position while the record names it.
//! - Nobody replaces a primary whose process still has its lease, except with that process's consent: it
//!   may be out of our sight and serve reads all the same. Until then the record names no primary, keeps
//!   `primary_session`, and has the former primary first in `acting`.
//!
//! A drained node's slice becomes primary only where no other in-sync member is up. One whose process has been replaced
//! becomes primary again only where no other can, or once all is clean.

use super::gone::RetiredSlices;
use super::salvage::{salvage, without_given_up};
use crate::planted::{Bug, Planted};
use crate::view::{PgEntry, View};
use meta::pg::has_minimum;
pub use meta::pg::{begin_hand_over, may_serve};
use placement::{PgRecord, PgTarget, Pool, Scheme};
use std::collections::BTreeSet;
use wire::{Epoch, NodeId, SessionId, SliceId};

/// Members of one epoch that a primary takes: the old and the new holder of each position of the widest code.
const ACTING_MAX: usize = 2 * wire::shard::WIDTH_MAX;

/// What a decision depends on besides the record.
#[derive(Clone, Copy)]
pub struct Situation<'a> {
    /// The map.
    pub view: &'a View,
    /// The PG's pool.
    pub pool: &'a Pool,
    /// Where placement wants the copies.
    pub aim: &'a PgTarget,
    /// The director, or everything, has just begun: members that are not here yet are on their way.
    pub settling: bool,
    /// Nodes that have gone since it began: they are not on their way.
    pub lost: &'a BTreeSet<NodeId>,
    /// Members that are not to be taken back yet.
    pub held: &'a BTreeSet<SliceId>,
    /// Members that will never be back.
    pub gone: &'a RetiredSlices,
    /// A member's process has changed without leaving: begin a new epoch even if nothing else changes.
    pub restarted: bool,
    /// The process that may still act as primary has said that it does not.
    pub consent: bool,
    /// Test switch.
    pub planted: Planted,
}

/// Who may become primary.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fence {
    /// Any in-sync member: no process can believe itself primary.
    Free,
    /// Only this slice, in the same process.
    Only(SliceId),
    /// Nobody, until the process that holds authority is gone.
    Nobody,
}

impl Situation<'_> {
    fn up(&self, slice: SliceId) -> bool {
        self.view.up(slice).is_some() && !self.held.contains(&slice)
    }

    fn scheme(&self) -> Scheme {
        if self.planted.has(Bug::MembersCounted) { Scheme::default() } else { self.pool.scheme() }
    }

    fn fence(&self, record: &PgRecord) -> Fence {
        let Some(session) = record.primary_session else { return Fence::Free };
        let Some(node) = self.view.node_of_session(session) else { return Fence::Free };
        if self.consent {
            return Fence::Free;
        }
        let Some(former) = record.primary.or(record.acting.first().copied()) else { return Fence::Nobody };
        match self.view.home(former) {
            // Also one that has failed: it may be back by now. Its core consents as soon as it gives the slice up.
            Some(home) if home.node == node => Fence::Only(former),
            _ => Fence::Nobody,
        }
    }

    /// Members of the next epoch: the targets that are up; while they do not all hold everything, or the records are
    /// hints, also the other in-sync members that are up; those being merged; and a primary that must hand over first. While a
    /// coded PG has no shard to spare, lapsed members act too: they may have what one in sync has lost. So do former members
    /// of a PG with lost blocks.
    fn acting(&self, record: &PgRecord, fence: Fence) -> Vec<SliceId> {
        let mut acting: Vec<SliceId> = self.aim.target.iter().copied().filter(|s| self.up(*s)).collect();
        let complete = self.aim.target.iter().all(|s| self.up(*s) && record.in_sync.contains(s))
            && record.merging.is_empty()
            && !self.view.holdings().are_hints_for(self.pool.id);
        if let Fence::Only(former) = fence
            && self.up(former)
            && record.in_sync.contains(&former)
            && !acting.contains(&former)
        {
            acting.push(former);
        }
        if !complete {
            for slice in record.acting.iter().chain(&record.in_sync).chain(&record.merging) {
                let is_needed = record.in_sync.contains(slice) || record.merging.contains(slice);
                if is_needed && self.up(*slice) && !acting.contains(slice) {
                    acting.push(*slice);
                }
            }
        }
        let scheme = self.scheme();
        if scheme.code().is_some() && scheme.count(record, record.in_sync.iter().copied()) <= scheme.needed()
        {
            // Somebody may take an emptied node or disk away at any time.
            let stays = |slice| !self.view.is_emptied(slice);
            let supplies =
                |slice: &&SliceId| self.up(**slice) && !self.view.gone().has(**slice) && stays(**slice);
            let lapsed: Vec<SliceId> = record
                .lapsed
                .iter()
                .filter(supplies)
                .filter(|slice| !acting.contains(slice))
                .copied()
                .collect();
            acting.extend(lapsed);
        }
        for slice in &record.former {
            if self.up(*slice) && !self.view.gone().has(*slice) && !acting.contains(slice) {
                acting.push(*slice);
            }
        }
        self.within_bounds(self.without_failing(acting, record, fence), record, fence)
    }

    /// Moves that overtake each other leave more members than a primary takes. Those go first that add nothing in sync.
    fn within_bounds(&self, mut acting: Vec<SliceId>, record: &PgRecord, fence: Fence) -> Vec<SliceId> {
        while acting.len() > ACTING_MAX {
            let without = |left: Option<SliceId>| {
                let synced =
                    acting.iter().copied().filter(|s| record.in_sync.contains(s) && Some(*s) != left);
                self.scheme().count(record, synced)
            };
            let is_spare = |slice: &SliceId| {
                fence != Fence::Only(*slice)
                    && !record.merging.contains(slice)
                    && without(Some(*slice)) == without(None)
            };
            let Some(at) = acting.iter().rposition(is_spare) else { break };
            acting.remove(at);
        }
        acting
    }

    /// Members on failing slices leave as soon as enough others have everything: a write would wait for a store that
    /// may take no more, and what they hold can still be read until then.
    fn without_failing(&self, mut acting: Vec<SliceId>, record: &PgRecord, fence: Fence) -> Vec<SliceId> {
        let fails = |slice: &SliceId| self.view.is_failing(*slice);
        let whole = acting.iter().copied().filter(|slice| record.in_sync.contains(slice) && !fails(slice));
        if self.scheme().count(record, whole) >= usize::from(self.pool.min_copies.max(1)) {
            acting.retain(|slice| {
                !fails(slice) || fence == Fence::Only(*slice) || record.merging.contains(slice)
            });
        }
        acting
    }

    /// The record of a PG whose complete copies are all given up.
    fn after_loss(&self, old: &PgRecord) -> Option<PgRecord> {
        // The former primary of a coded PG may be among those that are left.
        let may_act = old.primary.is_some() || old.primary_session.is_some() && self.pool.code.is_none();
        if may_act || self.settling || !self.gone.may_go_on_without(self.scheme(), old) {
            return None;
        }
        salvage(self.view, self.scheme(), old, &BTreeSet::new(), true)
    }

    /// Placement wants two slices that have one position: the record that forgets the less useful one, so that the next can
    /// give it another.
    fn without_clash(&self, old: &PgRecord) -> Option<PgRecord> {
        let former = old.primary.or(old.primary_session.and(old.acting.first().copied()));
        let worth = |slice: &SliceId| {
            let (is_up, in_sync) = (self.up(*slice), old.in_sync.contains(slice));
            (in_sync && is_up, in_sync, former == Some(*slice), is_up, old.lapsed.contains(slice))
        };
        let mut both =
            self.aim.clash.filter(|_| !self.settling && !self.view.holdings().are_hints_for(self.pool.id))?;
        both.sort_by_key(worth);
        let [goes, stays] = both;
        if former == Some(goes) || old.merging.contains(&goes) || old.former.contains(&goes) {
            return None;
        }
        let mut new = old.clone();
        new.target.iter_mut().filter(|slice| **slice == goes).for_each(|slice| *slice = stays);
        new.acting.retain(|slice| *slice != goes);
        new.in_sync.retain(|slice| *slice != goes);
        if !may_serve(&new.acting, &new, self.pool) {
            new = begin_hand_over(&new);
        }
        new = PgRecord { epoch: Epoch(old.epoch.0 + 1), ..new.after(old) };
        new.lapsed.retain(|slice| *slice != goes);
        new.positions.remove(&goes);
        Some(new)
    }

    /// The record to write, or `None` when the present one is as good as it can be now.
    pub fn next(&self, entry: &PgEntry) -> Option<PgRecord> {
        let old = &entry.record;
        self.after_loss(old)
            .or_else(|| self.with_members(old).map(|new| new.after(old)))
            .or_else(|| without_given_up(self.view, old))
            .or_else(|| self.without_clash(old))
            .filter(|new| !self.view.gone().strands(self.scheme(), old, new))
    }

    fn with_members(&self, old: &PgRecord) -> Option<PgRecord> {
        let on_its_way = |slice: &SliceId| {
            let gone = |home: crate::view::SliceLocation| {
                !self.view.live().contains_key(&home.node) && !self.lost.contains(&home.node)
            };
            self.view.home(*slice).is_some_and(gone) || self.view.is_opening(*slice) && !self.serves(old)
        };
        if self.settling && old.acting.iter().chain(&old.in_sync).any(on_its_way) {
            return None;
        }
        let fence = self.fence(old);
        let PgTarget { target, positions, .. } = self.aim.clone();
        let mut new = PgRecord { target, positions, ..old.clone() };
        let mut acting = self.acting(&new, fence);
        let synced: Vec<SliceId> = acting.iter().copied().filter(|s| old.in_sync.contains(s)).collect();
        let any_primary = self.planted.has(Bug::PickStalePrimary);
        let enough = if self.planted.has(Bug::MembersCounted) {
            synced.len() >= self.pool.scheme().needed()
                && has_minimum(&acting, &new, self.pool, self.scheme())
        } else if any_primary {
            has_minimum(&acting, &new, self.pool, self.scheme())
        } else {
            may_serve(&acting, &new, self.pool)
        };
        let eligible = if any_primary { &acting } else { &synced };
        let primary = match fence {
            _ if !enough => None,
            // A primary that has just restarted has lost what it remembered, and its disk perhaps more than that: one of
            // those that lived on compares it, instead of the other way round.
            Fence::Free => {
                let restarted = |slice: &SliceId| self.restarted && old.primary == Some(*slice);
                let is_spared = |slice: &SliceId| {
                    self.scheme().is_parity(&new, *slice) && new.target.first() != Some(slice)
                };
                let drawbacks =
                    |slice: &&SliceId| (self.view.drawback(**slice), restarted(slice), is_spared(slice));
                eligible.iter().min_by_key(drawbacks).copied()
            }
            Fence::Only(former) => eligible.contains(&former).then_some(former),
            Fence::Nobody => None,
        };
        if let Some(primary) = primary {
            new.primary = Some(primary);
            new.primary_session = self.view.up(primary);
            new.in_sync = synced;
            if any_primary && !new.in_sync.contains(&primary) {
                new.in_sync.push(primary);
            }
        } else {
            if fence == Fence::Free && old.primary.is_none() && old.primary_session.is_none()
                || fence == Fence::Free && self.settling && !self.serves(old)
            {
                // Nobody acts on the old record and nobody could on a new one. (While the cluster
                // starts that is also true of a record that names a process of the past.)
                return (new.target != old.target).then_some(new);
            }
            new.primary = None;
            if fence == Fence::Free {
                new.primary_session = None;
            }
            if let Fence::Only(former) = fence {
                acting.retain(|slice| *slice != former);
                acting.insert(0, former);
            }
        }
        new.acting = acting;
        let changed = new.acting != old.acting
            || new.primary != old.primary
            || new.primary_session != old.primary_session
            || self.restarted && new.primary.is_some();
        if changed {
            new.epoch = Epoch(old.epoch.0 + 1);
            return Some(new);
        }
        (new.target != old.target || new.in_sync != old.in_sync).then_some(new)
    }

    /// Whether the process that the record names as primary's is there.
    fn serves(&self, record: &PgRecord) -> bool {
        record.primary.is_some()
            && record.primary_session.is_some_and(|s| self.view.node_of_session(s).is_some())
    }

    /// The record of a PG that does not exist yet.
    pub fn first(&self) -> Option<PgRecord> {
        let acting: Vec<SliceId> = self.aim.target.iter().copied().filter(|s| self.up(*s)).collect();
        let all = acting.len() == self.aim.target.len();
        let enough = acting.len() >= usize::from(self.pool.min_copies.max(1));
        if !(all || enough && !self.settling) {
            return None;
        }
        let primary = acting.first().copied()?;
        Some(PgRecord {
            epoch: Epoch(1),
            target: self.aim.target.clone(),
            positions: self.aim.positions.clone(),
            in_sync: acting.clone(),
            acting,
            primary: Some(primary),
            primary_session: self.view.up(primary),
            ..PgRecord::default()
        })
    }

    /// Whether a drained node, or a failing slice, should give its primary to a better member, which can take it
    /// now. The PG need not be clean for that: what the new primary lacks nobody has acknowledged.
    pub fn wants_relief(&self, record: &PgRecord) -> bool {
        let Some(primary) = record.primary else { return false };
        let takes =
            |slice: &&SliceId| self.up(**slice) && self.view.drawback(**slice) < self.view.drawback(primary);
        record.acting.iter().filter(takes).any(|slice| record.in_sync.contains(slice))
            && self.fence(record) == Fence::Only(primary)
    }

    /// Whether the PG is clean and another member should be its primary.
    pub fn wants_hand_over(&self, record: &PgRecord) -> bool {
        let allowed = |slice: &SliceId| self.aim.target.contains(slice) || record.primary == Some(*slice);
        let ready = |slice: &SliceId| {
            self.up(*slice) && record.acting.contains(slice) && record.in_sync.contains(slice)
        };
        let first = self.aim.target.first().copied();
        // A target that leads already continues where the first should rather not.
        let is_better = |primary: SliceId| {
            self.aim.target.contains(&primary)
                && first.is_some_and(|first| self.view.drawback(primary) < self.view.drawback(first))
        };
        record.primary.is_some()
            && record.primary != first
            && !record.primary.is_some_and(is_better)
            && record.acting.iter().all(allowed)
            && self.aim.target.iter().all(ready)
            && self.fence(record) == record.primary.map_or(Fence::Nobody, Fence::Only)
    }
}

/// The second half, written by the node that gives the primary away, once its core has said that it
/// serves no longer. Members are the director's business: nobody joins here, and nobody is reinstated. Where nobody can
/// take over from a slice that has failed, the record ends the process's authority, and the director continues alone. So it
/// does in the pause of a split.
pub fn finish_hand_over(view: &View, entry: &PgEntry, pool: &Pool, own: SessionId) -> Option<PgRecord> {
    let record = &entry.record;
    let former = record.acting.first()?;
    if record.primary.is_some() || record.primary_session != Some(own) {
        return None;
    }
    if view.splits.is_pausing(pool.id) {
        return Some(meta::split::stopped(record));
    }
    let others = record
        .target
        .iter()
        .chain(&record.in_sync)
        .chain(&record.merging)
        .chain(&record.lapsed)
        .chain(&record.former);
    let held = others.filter(|slice| !record.acting.contains(slice)).copied().collect();
    let situation = Situation {
        view,
        pool,
        aim: &PgTarget::of(record),
        settling: false,
        lost: &BTreeSet::new(),
        held: &held,
        gone: &RetiredSlices::default(),
        restarted: false,
        consent: true,
        planted: Planted::none(),
    };
    let has_failed = view.up(*former).is_none();
    situation.next(entry).filter(|next| next.primary.map_or(has_failed, |primary| primary != *former))
}

/// A primary's request about a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PgRequest {
    /// It holds everything.
    InSync,
    /// It missed something.
    OutOfSync,
    /// Its store cannot serve.
    Failed,
    /// The primary cannot reach it.
    Unreachable,
    /// It is the primary itself, which has stopped: it cannot reach enough of the others.
    GivesAway,
    /// It is the primary itself, which does not serve: its disk has gone back in time, and another one has everything.
    Behind,
    /// It is the primary itself, and needs an epoch above this one.
    Renew {
        /// The highest epoch that may have been used.
        above: Epoch,
    },
}

/// The record after a primary's request; `None` when it does not apply (any more). `own` is the process
/// that requests: only the primary of this very epoch may.
pub fn fulfil(
    entry: &PgEntry,
    pool: &Pool,
    own: SessionId,
    epoch: Epoch,
    slice: SliceId,
    request: PgRequest,
) -> Option<PgRecord> {
    requested(&entry.record, pool, own, epoch, slice, request).map(|new| new.after(&entry.record))
}

fn requested(
    record: &PgRecord,
    pool: &Pool,
    own: SessionId,
    epoch: Epoch,
    slice: SliceId,
    request: PgRequest,
) -> Option<PgRecord> {
    let primary = record.primary?;
    if record.epoch != epoch || record.primary_session != Some(own) || !record.acting.contains(&slice) {
        return None;
    }
    let mut new = record.clone();
    if request == PgRequest::InSync {
        if new.in_sync.contains(&slice) {
            return None;
        }
        new.in_sync.push(slice);
        return Some(new); // no new epoch: nobody has to act differently
    }
    // A shard that cannot be spared stays in sync. A primary that finds an epoch skipped begins fresh, and compares all objects.
    let lags = if slice == primary { PgRequest::Behind } else { PgRequest::OutOfSync };
    if request == lags && pool.code.is_some() && !pool.scheme().suffice(record, |other| other != slice) {
        return Some(PgRecord { epoch: Epoch(epoch.0 + 2), ..new });
    }
    if slice == primary {
        match request {
            PgRequest::Failed | PgRequest::GivesAway => {}
            PgRequest::Behind if new.in_sync.iter().any(|s| *s != slice) => {
                new.in_sync.retain(|s| *s != slice)
            }
            PgRequest::Renew { above } => {
                new.epoch = Epoch(epoch.0.max(above.0) + 1);
                return Some(new);
            }
            _ => return None, // everybody is measured by the primary
        }
        // The request is the consent: its core has stopped serving. Unless it is behind, it holds every acknowledged write.
        new.epoch = Epoch(epoch.0 + 1);
        new.primary = None;
        new.primary_session = None;
        new.acting.retain(|s| *s != slice);
        return Some(new);
    }
    if matches!(request, PgRequest::GivesAway | PgRequest::Behind | PgRequest::Renew { .. }) {
        return None;
    }
    new.epoch = Epoch(epoch.0 + 1);
    new.in_sync.retain(|s| *s != slice);
    if matches!(request, PgRequest::Failed | PgRequest::Unreachable) {
        new.acting.retain(|s| *s != slice);
    }
    if request == PgRequest::Unreachable && !has_minimum(&new.acting, record, pool, pool.scheme()) {
        return None; // it may well be the primary that is cut off: not for it to end the PG's service
    }
    if !may_serve(&new.acting, record, pool) {
        // Below the minimum nothing is served. The primary's process stays named: it may come back to
        // it, nobody else may.
        new.in_sync = record.in_sync.clone();
        new.primary = None;
        new.acting.retain(|s| *s != primary);
        new.acting.insert(0, primary);
    }
    Some(new)
}
