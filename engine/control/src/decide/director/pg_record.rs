//! The next configuration of one PG: a pure function of the map.
//!
//! # Invariants
//!
//! They hold whatever the director believes.
//!
//! - Another primary, another process of it, or other acting members mean a higher epoch.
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
use super::routing::{self, Route, Router};
use super::salvage::{salvage, without_given_up};
use crate::planted::{Bug, Planted};
use crate::view::{PgEntry, View};
use meta::membership::{Membership, counting_scheme, protected_minimum};
use meta::pg::has_minimum;
pub use meta::pg::{begin_hand_over, may_serve};
use placement::absentee::AbsenteeUpdate;
use placement::{PgRecord, PgTarget, Pool, Scheme};
use reactor::invariant::holds;
use std::collections::BTreeSet;
use wire::{Epoch, NodeId, SessionId, SliceId};

/// What a decision depends on besides the record.
#[derive(Clone, Copy)]
pub struct PgSituation<'a> {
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
    /// What the network means for the PG: the result of `find_route`.
    pub route: Option<&'a Route>,
    /// Members that will never be back.
    pub gone: &'a RetiredSlices,
    /// A member's process has changed without leaving: begin a new epoch even if nothing else changes.
    pub restarted: bool,
    /// The process that may still act as primary has said that it does not.
    pub consent: bool,
    /// Deliberate bugs, for the simulator.
    pub planted: Planted,
}

/// Who may become primary.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PrimaryFence {
    /// Any in-sync member: no process can believe itself primary.
    Free,
    /// Only this slice, in the same process.
    Only(SliceId),
    /// Nobody, until the process that holds authority is gone.
    Nobody,
}

impl PgSituation<'_> {
    pub(super) fn is_up(&self, slice: SliceId) -> bool {
        let is_omitted = self.route.is_some_and(|route| route.omitted.contains(&slice));
        self.view.up(slice).is_some() && !self.held.contains(&slice) && !is_omitted
    }

    fn may_lead(&self, slice: SliceId) -> bool {
        self.route.is_none_or(|route| !route.avoided.contains(&slice))
    }

    /// `None` if no fault of the network touches the PG.
    pub(super) fn find_route(&self, old: &PgRecord) -> Option<Route> {
        if !routing::is_in_force(self.view) {
            return None;
        }

        let record = &self.retargeted(old);
        let acting_without = &|omitted: &BTreeSet<SliceId>| {
            PgSituation { held: &(self.held | omitted), ..*self }.acting(record, PrimaryFence::Free)
        };
        let resigned = old.acting.first().copied().filter(|_| self.consent);
        let minimum = protected_minimum(self.view, self.pool, self.planted);
        Router { view: self.view, pool: self.pool, record, acting_without, resigned, minimum }.route()
    }

    fn retargeted(&self, old: &PgRecord) -> PgRecord {
        let PgTarget { target, positions, .. } = self.aim.clone();
        PgRecord { target, positions, ..old.clone() }
    }

    fn scheme(&self) -> Scheme {
        counting_scheme(self.pool, self.planted)
    }

    fn fence(&self, record: &PgRecord) -> PrimaryFence {
        let Some(session) = record.primary_session else { return PrimaryFence::Free };
        let Some(node) = self.view.node_of_session(session) else { return PrimaryFence::Free };
        if self.consent {
            return PrimaryFence::Free;
        }

        let Some(former) = record.primary.or(record.acting.first().copied()) else {
            return PrimaryFence::Nobody;
        };
        match self.view.home(former) {
            // That includes a slice that has failed, which may be back by now. Its core consents as soon as it gives the slice up.
            Some(home) if home.node == node => PrimaryFence::Only(former),
            _ => PrimaryFence::Nobody,
        }
    }

    /// The members of the next epoch.
    fn acting(&self, record: &PgRecord, fence: PrimaryFence) -> Vec<SliceId> {
        let retained = match fence {
            PrimaryFence::Only(former) => Some(former),
            PrimaryFence::Free | PrimaryFence::Nobody => None,
        };
        let is_up = &|slice| self.is_up(slice);
        Membership { view: self.view, pool: self.pool, record, is_up, retained, planted: self.planted }
            .acting()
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
            let is_up = self.is_up(*slice);
            let in_sync = old.in_sync.contains(slice);
            (in_sync && is_up, in_sync, former == Some(*slice), is_up, old.lapsed.contains(slice))
        };
        let mut both =
            self.aim.clash.filter(|_| !self.settling && !self.view.holdings().are_hints_for(self.pool.id))?;
        both.sort_by_key(worth);
        let [goes, stays] = both;
        let is_being_compared =
            old.absentee(goes).is_some() && old.acting.contains(&goes) && old.primary.is_some();
        if former == Some(goes)
            || old.merging.contains(&goes)
            || old.former.contains(&goes)
            || is_being_compared
        {
            return None;
        }

        let mut new = old.clone();
        for slice in new.target.iter_mut().filter(|slice| **slice == goes) {
            *slice = stays;
        }
        new.acting.retain(|slice| *slice != goes);
        new.in_sync.retain(|slice| *slice != goes);
        if !may_serve(&new.acting, &new, self.pool) {
            new = begin_hand_over(&new);
        }
        new = PgRecord { epoch: Epoch(old.epoch.0 + 1), ..new.after(old) };
        new.lapsed.retain(|slice| *slice != goes);
        new.positions.remove(&goes);
        Some(new.without_absentees(|slice| slice == goes))
    }

    /// Nothing is to be expected of a slice that is retired, or that leaves while it is up and in sync, because it is failing.
    fn without_needless_absentees(&self, old: &PgRecord, new: PgRecord) -> PgRecord {
        let is_dismissed =
            |slice| old.in_sync.contains(&slice) && self.is_up(slice) && self.view.is_failing(slice);
        new.without_absentees(|slice| self.view.gone().has(slice) || is_dismissed(slice))
    }

    /// The record to write, or `None` when the present one is as good as it can be now.
    pub fn next(&self, entry: &PgEntry) -> Option<PgRecord> {
        let old = &entry.record;
        self.after_loss(old)
            .or_else(|| self.with_members(old).map(|new| checked_successor(old, new)))
            .or_else(|| without_given_up(self.view, old))
            .or_else(|| self.without_clash(old))
            .map(|new| self.without_needless_absentees(old, new))
            .filter(|new| !self.view.gone().strands(self.scheme(), old, new))
    }

    /// The record with the members and the primary that suit the map, if it differs from the present one.
    fn with_members(&self, old: &PgRecord) -> Option<PgRecord> {
        if self.awaits_members(old) {
            return None;
        }

        let fence = self.fence(old);
        let retargeted = self.retargeted(old);
        let acting = self.acting(&retargeted, fence);

        // Without a primary, a new epoch is of use only to stop somebody who acts on the old record. While the cluster
        // starts, nobody does so even if the record names a process of the past.
        let names_nobody = old.primary.is_none() && old.primary_session.is_none();
        let is_dormant = fence == PrimaryFence::Free && (names_nobody || self.settling && !self.serves(old));
        let mut new = match self.choose_primary(&retargeted, &acting, fence) {
            Some(primary) => self.with_primary(retargeted, acting, primary),
            None if is_dormant => return (retargeted.target != old.target).then_some(retargeted),
            None => without_primary(retargeted, acting, fence),
        };

        if changes_roles(old, &new) || self.restarted && new.primary.is_some() {
            new.epoch = Epoch(old.epoch.0 + 1);
            return Some(new);
        }
        (new.target != old.target || new.in_sync != old.in_sync).then_some(new)
    }

    /// Whether the cluster is starting, and a member has yet to register or to open.
    fn awaits_members(&self, record: &PgRecord) -> bool {
        let is_starting = |node| !self.view.live().contains_key(&node) && !self.lost.contains(&node);
        let is_expected = |slice: &SliceId| {
            let is_opening = self.view.is_opening(*slice) && !self.serves(record);
            is_opening || self.view.home(*slice).is_some_and(|home| is_starting(home.node))
        };
        self.settling && record.acting.iter().chain(&record.in_sync).any(is_expected)
    }

    /// `None` if these members may not serve, or the fence admits none of those in sync.
    fn choose_primary(&self, record: &PgRecord, acting: &[SliceId], fence: PrimaryFence) -> Option<SliceId> {
        let mut eligible = in_sync_among(acting, record);
        let mut can_serve = may_serve(acting, record, self.pool);

        if self.planted.has(Bug::MembersCounted) {
            can_serve = eligible.len() >= self.pool.scheme().needed()
                && has_minimum(acting, record, self.pool, self.scheme());
        }
        if self.planted.has(Bug::PickStalePrimary) {
            eligible = acting.to_vec();
            can_serve = has_minimum(acting, record, self.pool, self.scheme());
        }

        // A primary that has just restarted has lost what it remembered, and its disk perhaps more than that. So one of
        // those that lived on compares it, instead of the other way round.
        let drawbacks = |slice: &SliceId| {
            let has_restarted = self.restarted && record.primary == Some(*slice);
            let is_parity = self.scheme().is_parity(record, *slice) && record.target.first() != Some(slice);
            (self.view.drawback(*slice), has_restarted, is_parity)
        };

        eligible.retain(|slice| self.may_lead(*slice));
        match fence {
            _ if !can_serve => None,
            PrimaryFence::Free => eligible.into_iter().min_by_key(drawbacks),
            PrimaryFence::Only(former) => eligible.contains(&former).then_some(former),
            PrimaryFence::Nobody => None,
        }
    }

    /// Members that do not act under this primary miss its writes, so they leave `in_sync`.
    fn with_primary(&self, record: PgRecord, acting: Vec<SliceId>, primary: SliceId) -> PgRecord {
        let mut in_sync = in_sync_among(&acting, &record);
        if self.planted.has(Bug::PickStalePrimary) && !in_sync.contains(&primary) {
            in_sync.push(primary);
        }

        let primary_session = self.view.up(primary);
        holds(primary_session.is_some() && in_sync.contains(&primary));
        PgRecord { primary: Some(primary), primary_session, acting, in_sync, ..record }
    }

    /// Whether the process that the record names as primary's is there.
    fn serves(&self, record: &PgRecord) -> bool {
        record.primary.is_some()
            && record.primary_session.is_some_and(|slice| self.view.node_of_session(slice).is_some())
    }

    /// The record of a PG that does not exist yet.
    pub fn first(&self) -> Option<PgRecord> {
        let acting: Vec<SliceId> =
            self.aim.target.iter().copied().filter(|slice| self.is_up(*slice)).collect();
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
        let takes = |slice: &&SliceId| {
            self.is_up(**slice)
                && self.may_lead(**slice)
                && self.view.drawback(**slice) < self.view.drawback(primary)
        };
        record.acting.iter().filter(takes).any(|slice| record.in_sync.contains(slice))
            && self.fence(record) == PrimaryFence::Only(primary)
    }

    /// Whether the PG is clean and another member should be its primary.
    pub fn wants_hand_over(&self, record: &PgRecord) -> bool {
        let allowed = |slice: &SliceId| self.aim.target.contains(slice) || record.primary == Some(*slice);
        let ready = |slice: &SliceId| {
            self.is_up(*slice) && record.acting.contains(slice) && record.in_sync.contains(slice)
        };
        let first = self.aim.target.first().copied();

        // A target that leads already continues where the first should rather not.
        let is_better = |primary: SliceId| {
            self.aim.target.contains(&primary)
                && first.is_some_and(|first| self.view.drawback(primary) < self.view.drawback(first))
        };
        record.primary.is_some()
            && record.primary != first
            && first.is_some_and(|first| self.may_lead(first))
            && !record.primary.is_some_and(is_better)
            && record.acting.iter().all(allowed)
            && self.aim.target.iter().all(ready)
            && self.fence(record) == record.primary.map_or(PrimaryFence::Nobody, PrimaryFence::Only)
    }
}

fn in_sync_among(members: &[SliceId], record: &PgRecord) -> Vec<SliceId> {
    members.iter().copied().filter(|slice| record.in_sync.contains(slice)).collect()
}

/// A record under which nobody serves. A process that may still believe itself primary stays named in it.
fn without_primary(record: PgRecord, acting: Vec<SliceId>, fence: PrimaryFence) -> PgRecord {
    let mut new = PgRecord { primary: None, acting, ..record };
    match fence {
        PrimaryFence::Free => new.primary_session = None,
        PrimaryFence::Only(former) => {
            new.acting.retain(|slice| *slice != former);
            new.acting.insert(0, former);
        }
        PrimaryFence::Nobody => {}
    }
    new
}

/// Whether somebody has to act differently under the new record.
fn changes_roles(old: &PgRecord, new: &PgRecord) -> bool {
    new.acting != old.acting || new.primary != old.primary || new.primary_session != old.primary_session
}

/// Completes a record with what it inherits from the one before, and checks its epoch.
fn checked_successor(old: &PgRecord, new: PgRecord) -> PgRecord {
    holds(new.epoch >= old.epoch);
    holds(new.epoch > old.epoch || !changes_roles(old, &new));
    new.after(old)
}

/// The second half of a hand-over, written by the node that gives the primary away, once its core has said that it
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
        .chain(&record.former)
        .chain(record.absentees.iter().map(|absentee| &absentee.slice));
    let held = others.filter(|slice| !record.acting.contains(slice)).copied().collect();
    let situation = PgSituation {
        view,
        pool,
        aim: &PgTarget::of(record),
        settling: false,
        lost: &BTreeSet::new(),
        held: &held,
        route: None,
        gone: &RetiredSlices::default(),
        restarted: false,
        consent: true,
        planted: Planted::none(),
    };
    let route = situation.find_route(record);
    let situation = PgSituation { route: route.as_ref(), ..situation };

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
    /// It is the primary itself, which has stopped because its slice has failed.
    GivesAway,
    /// It is the primary itself, which does not serve: its disk has gone back in time, and another one has everything.
    Behind,
    /// It is the primary itself, and needs an epoch above this one.
    Renew {
        /// The highest epoch that may have been used.
        above: Epoch,
    },
    /// It is an absentee, and need not act.
    Absentee(AbsenteeUpdate),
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
    let record = &entry.record;
    let primary = record.primary?;
    if record.epoch != epoch || record.primary_session != Some(own) {
        return None;
    }
    if let PgRequest::Absentee(update) = request {
        return Some(record.clone().with_absentee_update(slice, update)).filter(|new| new != record);
    }
    if !record.acting.contains(&slice) {
        return None;
    }

    let lags = request == if slice == primary { PgRequest::Behind } else { PgRequest::OutOfSync };
    let new = if lags && pool.code.is_some() && !pool.scheme().suffice(record, |other| other != slice) {
        // A shard that cannot be spared stays in sync. A primary that finds an epoch skipped begins fresh, and compares all objects.
        PgRecord { epoch: Epoch(epoch.0 + 2), ..record.clone() }
    } else if slice == primary {
        fulfil_for_primary(record, primary, request)?
    } else {
        fulfil_for_member(record, pool, primary, slice, request)?
    };
    Some(checked_successor(record, new))
}

/// The epoch stays, as nobody has to act differently.
fn with_in_sync(record: &PgRecord, slice: SliceId) -> Option<PgRecord> {
    if record.in_sync.contains(&slice) {
        return None;
    }

    let mut new = record.clone();
    new.in_sync.push(slice);
    Some(new)
}

fn fulfil_for_primary(record: &PgRecord, primary: SliceId, request: PgRequest) -> Option<PgRecord> {
    let is_other = |slice: &SliceId| *slice != primary;
    let mut new = PgRecord { epoch: Epoch(record.epoch.0 + 1), ..record.clone() };
    match request {
        PgRequest::InSync => return with_in_sync(record, primary),
        PgRequest::Renew { above } => {
            return Some(PgRecord { epoch: Epoch(record.epoch.0.max(above.0) + 1), ..new });
        }
        // The primary stays in sync: it holds every acknowledged write.
        PgRequest::Failed | PgRequest::GivesAway => {}
        PgRequest::Behind if new.in_sync.iter().any(is_other) => new.in_sync.retain(is_other),
        // Members are measured against the primary, and the last one in sync stays so.
        PgRequest::Behind | PgRequest::OutOfSync | PgRequest::Absentee(_) => return None,
    }

    // The request is the consent: the primary's core has stopped serving.
    new.primary = None;
    new.primary_session = None;
    new.acting.retain(is_other);
    Some(new)
}

fn fulfil_for_member(
    record: &PgRecord,
    pool: &Pool,
    primary: SliceId,
    member: SliceId,
    request: PgRequest,
) -> Option<PgRecord> {
    let is_other = |slice: &SliceId| *slice != member;
    let mut acting = record.acting.clone();
    match request {
        PgRequest::InSync => return with_in_sync(record, member),
        // The member continues acting, and is recovered.
        PgRequest::OutOfSync => {}
        PgRequest::Failed => acting.retain(is_other),
        PgRequest::GivesAway | PgRequest::Behind | PgRequest::Renew { .. } | PgRequest::Absentee(_) => {
            return None;
        }
    }

    let mut new = PgRecord { epoch: Epoch(record.epoch.0 + 1), ..record.clone() };
    if !may_serve(&acting, record, pool) {
        // Nothing is written below the minimum, so the member stays in sync.
        return Some(without_primary(new, acting, PrimaryFence::Only(primary)));
    }

    new.acting = acting;
    new.in_sync.retain(is_other);
    Some(new)
}
