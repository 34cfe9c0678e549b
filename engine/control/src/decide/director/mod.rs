//! The director: writes the configuration of every PG. It runs on the node whose metadata voter leads,
//! and holds nothing that a successor would miss: a new leader looks at every PG once.
//!
//! `pg_record` says what one PG's next record is, and `routing` what faults of the network mean for it.
//! This module knows which PGs to look at, bundles records
//! into transactions, creates the PGs of new pools, clears away removed ones, follows placement (`placing`) as far as there is room (`space`), and
//! gives primaries back to their preferred members. Two directors at once do no harm: every write
//! compares the record's revision.
//!
//! # Invariants
//!
//! - A PG is not decided again while a record of it is in flight: it is `busy` until the reply.
//! - Every transaction that writes PG records also compares `/guard`.
//! - Batch numbers are never used again, so the reply to an earlier leadership matches nothing.

mod absentees;
mod bundle;
pub mod handover;
pub mod hold_down;
pub mod pg_record;
mod placing;
mod restored;
mod route_table;
mod routing;
mod space;
mod split;

use crate::periods::{COMMON_START_MS, LEADER_SETTLE_MS, RETRY_MS};
use crate::planted::{Bug, Planted};
use crate::view::{PgEntry, View, ViewChange};
pub use bundle::put_record;
pub use meta::placing::{assigner_of, fits, rule_of, targets_of};
pub use meta::salvage;
pub use meta::view::gone;
use reactor::invariant::holds;
pub use route_table::RouteSummary;

use bundle::Bundle;
use handover::{ConsentWait, HandOvers, HandoverReason};
use hold_down::HoldDowns;
use pg_record::{PgSituation, begin_hand_over};
use placement::{Assigner, NodeStats, PgRecord, PgTarget, PlacementError, Pool, Positions, Topology, key};
use reactor::Mono;
use route_table::RouteTable;
use space::SpaceWatch;
use split::{SplitOutcome, SplitTracker};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use wire::control::{Compare, MetaReply, MetaRequest, Write};
use wire::{NodeId, PgId, PoolId, Revision, SessionId, SliceId};

/// PG records in one transaction: some 300 bytes each and 3,800 at most, below a transaction's bound, and few enough
/// that one conflict does not throw away much.
pub const PGS_PER_TXN: usize = 64;
/// Transactions on their way at once: enough to hide a commit's latency; the leader decides each against
/// all others on their way, so more of them cost it quadratically more.
pub const TXNS_IN_FLIGHT: usize = 4;
/// PGs looked at in one step: some ten microseconds each with their transaction.
pub const PGS_PER_STEP: usize = 128;
/// The epochs that a PG skips after a leap of the metadata: more than it can have had in the time that was forgotten.
const LEAP_EPOCHS: u64 = 500;

/// A transaction to submit; its reply goes to `Director::on_reply` with the same number.
#[derive(Clone, PartialEq, Debug)]
pub struct PlannedTxn {
    /// Chosen by the director.
    pub batch: u64,
    /// A `MetaRequest::Txn`.
    pub request: MetaRequest,
}

/// What the director has done, for metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DirectorCounters {
    /// PG records written.
    pub records: u64,
    /// Transactions refused because a record had changed meanwhile.
    pub conflicts: u64,
}

pub struct Director {
    leading: Option<LeaderState>,
    next_batch: u64,
    planted: Planted,
    counters: DirectorCounters,
}

enum Batch {
    Pgs(Vec<PgId>),
    Removal(PoolId),
    Split,
}

/// Where placement wants the PGs of a pool, by their index.
struct PoolTargets {
    slices: Vec<Vec<SliceId>>,
    /// Only a coded pool has positions.
    positions: Vec<Positions>,
    /// The slices that have given their copies up since.
    evicted: BTreeMap<u32, SliceId>,
}

/// A placement in progress.
struct Placing {
    pool: PoolId,
    room: Arc<Topology>,
    assigner: Assigner,
}

#[derive(Default)]
struct LeaderState {
    /// The end of `LEADER_SETTLE_MS`. The first tick after it sets `settled`.
    settle_until: Mono,
    settled: bool,
    /// A record from before this revision may have had successors that are lost.
    last_leap: Revision,
    /// The end of `COMMON_START_MS`, while the whole cluster is starting.
    starting_until: Option<Mono>,
    /// No transaction is planned before then.
    paused_until: Mono,
    /// Nodes that have gone since this director began to lead.
    lost: BTreeSet<NodeId>,
    /// The PGs that have to be decided.
    dirty: BTreeSet<PgId>,
    /// The PGs that need a new epoch because a member has a new session.
    restarted: BTreeSet<PgId>,
    /// The pools that may lack PGs, or be ready for removal.
    dirty_pools: BTreeSet<PoolId>,
    /// What the targets were computed from.
    topology: Arc<Topology>,
    /// Nodes that are to keep no copies.
    emptied: BTreeSet<NodeId>,
    /// Nodes that are marked out.
    out: BTreeSet<NodeId>,
    /// Slices that failed in the processes of their nodes seen last, or may have (`infer_failures_of_absent`). A node that is
    /// down has not repaired them.
    failed: BTreeMap<NodeId, Vec<SliceId>>,
    placing: Option<Placing>,
    /// The pools that have to be placed again.
    retarget: BTreeSet<PoolId>,
    targets: BTreeMap<PoolId, PoolTargets>,
    problems: BTreeMap<PoolId, PlacementError>,
    space: SpaceWatch,
    hold_downs: HoldDowns,
    routes: RouteTable,
    hand_overs: HandOvers,
    splits: SplitTracker,
    in_flight: BTreeMap<u64, Batch>,
    busy: BTreeSet<PgId>,
    /// Only for `Bug::DemoteBeforeLeaseExpiry`: the nodes that somebody could not reach.
    unreachable: BTreeSet<NodeId>,
}

impl Director {
    /// A director that does nothing until it leads.
    pub fn new(planted: Planted) -> Self {
        Self { leading: None, next_batch: 1, planted, counters: DirectorCounters::default() }
    }

    /// Whether it leads.
    pub fn is_leading(&self) -> bool {
        self.leading.is_some()
    }

    /// What it has done.
    pub fn counters(&self) -> DirectorCounters {
        self.counters
    }

    /// Pools that cannot be placed, and why.
    pub fn problems(&self) -> impl Iterator<Item = (&PoolId, &PlacementError)> {
        self.leading.iter().flat_map(|leading| &leading.problems)
    }

    /// What the faults of the network mean for the PGs. `None` while some have yet to be decided.
    pub fn route_summary(&self) -> Option<RouteSummary> {
        self.leading
            .as_ref()
            .filter(|leading| leading.dirty.is_empty())
            .map(|leading| leading.routes.summary())
    }

    /// Whether nothing is to be done and nothing is in progress.
    pub fn is_idle(&self) -> bool {
        self.leading.as_ref().is_none_or(|leading| {
            leading.dirty.is_empty()
                && leading.in_flight.is_empty()
                && leading.retarget.is_empty()
                && leading.placing.is_none()
                && leading.dirty_pools.is_empty()
        })
    }

    /// The local voter has become the leader.
    pub fn lead(&mut self, view: &View, now: Mono) {
        let mut leading = LeaderState {
            settle_until: now.plus_ms(LEADER_SETTLE_MS),
            // Who is live is forgotten only with a majority of the voters.
            starting_until: (view.live().is_empty() && !view.pgs().is_empty())
                .then(|| now.plus_ms(COMMON_START_MS)),
            paused_until: now,
            dirty: view.pgs().keys().copied().collect(),
            dirty_pools: view.pools().keys().copied().collect(),
            emptied: view.emptied(),
            out: view.out().clone(),
            retarget: view.pools().keys().copied().collect(),
            hand_overs: HandOvers::new(now),
            ..LeaderState::default()
        };

        for node in view.live().keys() {
            leading.note_failed(view, *node);
        }
        leading.infer_failures_of_absent(view);
        leading.topology = leading.placeable(view);
        self.leading = Some(leading);
    }

    /// Follows `lead`, with the revision of the last `consensus::Leap`.
    pub fn set_last_leap(&mut self, revision: Revision) {
        if let Some(leading) = &mut self.leading {
            leading.last_leap = revision;
        }
    }

    /// It leads no longer. Transactions on their way may still succeed.
    pub fn resign(&mut self) {
        self.leading = None;
    }

    /// A change has been applied to the view.
    pub fn on_view_change(&mut self, view: &View, change: ViewChange, now: Mono) {
        let Some(leading) = &mut self.leading else { return };
        match change {
            ViewChange::Pg(pg) => leading.on_pg_change(view, pg, now),
            ViewChange::Live { node, before } => leading.on_live_change(view, node, before, now),
            ViewChange::Node(node) | ViewChange::Drain(node) => {
                leading.follow_topology(view);
                leading.dirty.append(&mut view.pgs_of_node(node));
            }
            ViewChange::Layout => {
                leading.follow_topology(view);
                leading.retarget.extend(view.pools().keys());
            }
            ViewChange::Pool(pool) => {
                leading.retarget.insert(pool);
                leading.dirty_pools.insert(pool);
                leading.dirty.extend(view.pgs_of_pool(pool).map(|(pg, _)| pg));
            }
            ViewChange::Image(pool) => {
                leading.dirty_pools.insert(pool);
                // It may have been the last one with names in another pool.
                leading
                    .dirty_pools
                    .extend(view.pools().values().filter(|pool| pool.removing).map(|pool| pool.id));
            }
            ViewChange::Disk(disk) => {
                if let Some((record, _)) = view.disk(disk).filter(|(record, _)| record.retired.is_some()) {
                    leading.dirty.extend(record.slices.iter().flat_map(|mark| view.pgs_of_slice(mark.slice)));
                }
            }
            ViewChange::Restored => leading.on_restored_change(view),
            ViewChange::Settings => leading.retarget.extend(leading.space.short_pools()),
            ViewChange::Cluster
            | ViewChange::Scrub(_)
            | ViewChange::Lost(_)
            | ViewChange::Hold(_)
            | ViewChange::Generation { .. }
            | ViewChange::Layers
            | ViewChange::Access
            | ViewChange::Other => {}
        }
    }

    /// Somebody could not connect to this node. Nothing follows from it: only the lease decides.
    pub fn on_unreachable(&mut self, view: &View, node: NodeId) {
        if self.planted.has(Bug::DemoteBeforeLeaseExpiry)
            && let Some(leading) = &mut self.leading
        {
            leading.unreachable.insert(node);
            leading.dirty.extend(view.pgs_of_node(node));
        }
    }

    /// To be called every few ten milliseconds.
    pub fn on_tick(&mut self, view: &View, now: Mono) {
        let Some(leading) = &mut self.leading else { return };
        if !leading.settled && now >= leading.settle_until {
            leading.settled = true;
            leading.dirty.extend(view.pgs().keys());
            leading.dirty_pools.extend(view.pools().keys());
        }
        if leading.starting_until.is_some_and(|until| now >= until) {
            leading.starting_until = None;
            leading.dirty.extend(view.pgs().keys());
        }

        leading.dirty.extend(leading.hand_overs.due(now));
        leading.dirty.extend(leading.hold_downs.due(now));
        leading.dirty.append(&mut leading.routes.follow(view));
    }

    /// Reads a node's report of its space, if one is wanted. To be called before `plan`: without reports, every copy has room.
    pub fn read_reports(&mut self, view: &View, report_of: &dyn Fn(NodeId) -> Option<NodeStats>, now: Mono) {
        if let Some(leading) = &mut self.leading {
            leading.read_reports(view, report_of, now, self.planted);
        }
    }

    /// The transactions that are due. Bounded work; call again when `has_work`.
    pub fn plan(&mut self, view: &View, now: Mono) -> Vec<PlannedTxn> {
        let Some(leading) = &mut self.leading else { return Vec::new() };
        if now < leading.paused_until {
            return Vec::new();
        }
        leading.place(view, self.planted);

        let mut plans = Vec::new();
        let mut start = |leading: &mut LeaderState, batch, request| {
            self.next_batch += 1;
            leading.in_flight.insert(self.next_batch, batch);
            plans.push(PlannedTxn { batch: self.next_batch, request });
        };

        for request in leading.advance_splits(view, now, self.planted) {
            start(leading, Batch::Split, request);
        }

        while let Some(pool) = leading.dirty_pools.pop_first() {
            if let Some(request) = leading.plan_pool(view, pool) {
                start(leading, Batch::Removal(pool), request);
            }
        }

        let mut budget = PGS_PER_STEP;
        while leading.in_flight.len() < TXNS_IN_FLIGHT {
            let Bundle { pgs, mut compares, writes } =
                leading.next_bundle(view, now, &mut budget, self.planted);
            if pgs.is_empty() {
                break;
            }

            compares.push(view.guard());
            leading.busy.extend(&pgs);
            start(leading, Batch::Pgs(pgs), MetaRequest::Txn { compares, writes });
        }
        plans
    }

    /// Whether `plan` would find something to do now.
    pub fn has_work(&self, now: Mono) -> bool {
        self.leading.as_ref().is_some_and(|leading| {
            now >= leading.paused_until
                && (!leading.retarget.is_empty()
                    || leading.placing.is_some()
                    || leading.space.is_reading()
                    || !leading.dirty.is_empty() && leading.in_flight.len() < TXNS_IN_FLIGHT)
        })
    }

    /// The answer to a plan. The view should already have the changes of an applied one; if not, a
    /// comparison fails once more.
    pub fn on_reply(&mut self, batch: u64, reply: &MetaReply, now: Mono) {
        // The reply may belong to a leadership that has ended.
        let Some(leading) = &mut self.leading else { return };
        let Some(sent) = leading.in_flight.remove(&batch) else { return };
        match reply {
            MetaReply::Applied { .. } => {}
            MetaReply::CompareFailed { .. } => self.counters.conflicts += 1,
            _ => leading.paused_until = now.plus_ms(RETRY_MS),
        }

        match sent {
            Batch::Split => {}
            Batch::Removal(pool) => {
                leading.dirty_pools.insert(pool);
            }
            Batch::Pgs(pgs) => {
                let applied = matches!(reply, MetaReply::Applied { .. });
                if applied {
                    self.counters.records += pgs.len() as u64;
                }
                for pg in pgs {
                    leading.busy.remove(&pg);
                    leading.dirty.insert(pg);
                    if applied {
                        leading.restarted.remove(&pg);
                    }
                }
            }
        }
        holds(leading.busy.is_empty() || !leading.in_flight.is_empty());
    }
}

impl LeaderState {
    /// Whether members that are not here yet may be on their way.
    fn is_settling(&self) -> bool {
        !self.settled || self.starting_until.is_some()
    }

    /// `before` is the session that the node had until this change.
    fn on_live_change(&mut self, view: &View, node: NodeId, before: Option<SessionId>, now: Mono) {
        // The sets are merged, not filled one by one: a node may take part in thousands of PGs.
        let mut pgs = view.pgs_of_node(node);
        let session = view.live().get(&node).map(|live| live.session);
        if session != before {
            self.hand_overs.on_membership_change(now);
        }

        let has_new_session = session.is_some() && session != before;
        if has_new_session {
            self.hold_downs.release(|slice| view.home(slice).is_some_and(|home| home.node == node));
            if before.is_some() {
                self.restarted.append(&mut pgs.clone());
            }
        }
        self.dirty.append(&mut pgs);

        if session.is_none() {
            self.lost.insert(node);
            return;
        }

        self.note_failed(view, node);
        self.follow_topology(view);
        self.lost.remove(&node);
        self.unreachable.remove(&node);

        // The node may be a former member of PGs with lost blocks, and new pools may be waiting for it.
        self.dirty.extend(view.troubles().with_lost_blocks());
        self.dirty_pools.extend(view.pools().keys());
        self.dirty.extend(absentees::pgs_awaiting(view, node));
    }

    fn on_restored_change(&mut self, view: &View) {
        // Coded PGs that are still to be made stay where their shards lie.
        let is_unmade = |pool: &&Pool| view.pgs_of_pool(pool.id).count() < pool.pg_count as usize;
        for pool in view.pools().values().filter(|pool| pool.code.is_some()).filter(is_unmade) {
            self.targets.remove(&pool.id);
            self.retarget.insert(pool.id);
        }

        self.dirty_pools.extend(view.pools().keys());
        self.dirty.extend(view.pgs().keys());
    }

    fn on_pg_change(&mut self, view: &View, pg: PgId, now: Mono) {
        self.dirty.insert(pg);
        let Some(entry) = view.pgs().get(&pg) else {
            self.hand_overs.forget(pg);
            self.hold_downs.forget(pg);
            self.routes.set(pg, None);
            self.restarted.remove(&pg);
            self.dirty_pools.insert(pg.pool);
            return;
        };

        if entry.record.primary.is_some() {
            self.hand_overs.on_primary_named(pg, &entry.record);
        }

        for slice in view.dropped() {
            // What fails but still serves may be needed again at once.
            let pauses = view.up(*slice).is_some() && !view.is_failing(*slice);
            let is_wanted = entry.record.target.contains(slice) || entry.record.absentee(*slice).is_some();
            if pauses && is_wanted && !self.routes.omits(pg, *slice) {
                self.hold_downs.on_dropped(pg, *slice, view.former_primary(), now);
            }
        }
    }

    /// Wakes the PGs of a pool that do not exist yet, and clears away a removed pool.
    fn plan_pool(&mut self, view: &View, id: PoolId) -> Option<MetaRequest> {
        let pool = view.pools().get(&id)?;
        if !pool.removing {
            let known: BTreeSet<u32> = view.pgs_of_pool(id).map(|(pg, _)| pg.index).collect();
            if known.len() < pool.pg_count as usize {
                let missing = (0..pool.pg_count).filter(|index| !known.contains(index));
                self.dirty.extend(missing.map(|index| PgId { pool: id, index }));
            }
            return None;
        }

        let in_progress =
            self.in_flight.values().any(|batch| matches!(batch, Batch::Removal(pool) if *pool == id));
        if view.images_in(id) > 0 || in_progress {
            return None;
        }

        let delete = |key: String| Write::Delete { key };
        let mut writes: Vec<Write> = view
            .pgs_of_pool(id)
            .take(PGS_PER_TXN)
            .flat_map(|(pg, _)| [delete(key::pg(*pg)), delete(key::scrub(*pg))])
            .collect();
        if writes.is_empty() {
            let lost = Write::DeletePrefix { prefix: placement::trouble::lost_of(id) };
            let late = Write::DeletePrefix { prefix: placement::late::late_of(id) };
            writes = vec![delete(key::pool(id)), delete(key::pool_name(&pool.name)), lost, late];
        }
        Some(MetaRequest::Txn { compares: vec![Compare::Exists { key: key::pool(id) }], writes })
    }

    /// Decides dirty PGs until a transaction is full, and deducts them from the budget.
    fn next_bundle(&mut self, view: &View, now: Mono, budget: &mut usize, planted: Planted) -> Bundle {
        let mut bundle = Bundle::default();
        while bundle.pgs.len() < PGS_PER_TXN
            && *budget > 0
            && let Some(pg) = self.dirty.pop_first()
        {
            *budget -= 1;

            // A busy PG is dirty again after its reply.
            if self.busy.contains(&pg) {
                continue;
            }

            match self.split_pg(view, pg, &mut bundle, planted) {
                SplitOutcome::Unaffected => {
                    if let Some(record) = self.next_record(view, pg, now, planted) {
                        let revision = view.pgs().get(&pg).map_or(Revision(0), |entry| entry.revision);
                        bundle.add(pg, &record, revision);
                    }
                }
                SplitOutcome::Bundled => {}
                SplitOutcome::NoRoom => {
                    self.dirty.insert(pg);
                    break;
                }
            }
        }
        bundle
    }

    /// Where placement wants a PG. `None` until that has been computed, or if it was computed before a drain.
    fn placed_target(&self, view: &View, pool: &Pool, pg: PgId, record: &PgRecord) -> Option<PgTarget> {
        let targets = self.targets.get(&pg.pool)?;
        let slices = targets.slices.get(pg.index as usize)?;
        if slices.iter().any(|slice| view.is_emptied(*slice)) {
            return None;
        }

        let no_positions = Positions::new();
        let positions = targets.positions.get(pg.index as usize).unwrap_or(&no_positions);
        let aim = PgTarget::new(pool.code, record, slices, positions)?;
        Some(match targets.evicted.get(&pg.index) {
            Some(slice) => aim.without(*slice),
            None => aim,
        })
    }

    /// The record to write for a PG, if any.
    fn next_record(&mut self, view: &View, pg: PgId, now: Mono, planted: Planted) -> Option<PgRecord> {
        let pool = view.pools().get(&pg.pool).filter(|pool| !pool.removing)?;
        let entry = view.pgs().get(&pg);
        let record = &*view.record_or_found(pool, pg);
        let aim = self.placed_target(view, pool, pg, record);
        let aim = aim.or_else(|| Some(PgTarget::of(&entry?.record)))?;

        let mut held = self.hold_downs.of(pg, entry.map(|entry| &entry.record), now);
        let mut consent = false;
        if planted.has(Bug::DemoteBeforeLeaseExpiry)
            && let Some(primary) = entry.and_then(|entry| entry.record.primary)
            && view.home(primary).is_some_and(|home| self.unreachable.contains(&home.node))
        {
            held.insert(primary);
            consent = true;
        }

        let lost = std::mem::take(&mut self.lost);
        let situation = PgSituation {
            view,
            pool,
            aim: &aim,
            settling: self.is_settling(),
            lost: &lost,
            held: &held,
            route: None,
            gone: view.gone(),
            restarted: self.restarted.contains(&pg),
            consent,
            planted,
        };
        let route = entry.and_then(|entry| situation.find_route(&entry.record));
        let situation = PgSituation { route: route.as_ref(), ..situation };

        let record = match entry {
            Some(entry) => absentees::with_returned(&situation, pg, &entry.record)
                .or_else(|| self.next_or_hand_over(&situation, pg, entry, now))
                .map(|next| self.above_lost_epochs(view, entry, next)),
            None => restored::first(view.holdings(), &situation, pg),
        };
        self.lost = lost;
        self.routes.set(pg, route);
        if record.is_none() && self.settled {
            self.restarted.remove(&pg);
        }
        record
    }

    /// An absent member may have writes of epochs that the metadata has forgotten. If those were used again, one version would
    /// name two contents, and no comparison would find them. A primary that has lived on knows its epochs itself.
    fn above_lost_epochs(&self, view: &View, old: &PgEntry, mut next: PgRecord) -> PgRecord {
        let has_lived_on =
            old.record.primary_session.is_some_and(|session| view.node_of_session(session).is_some());
        if old.revision >= self.last_leap || has_lived_on {
            return next;
        }

        let is_accepted = next.accepted_at == Some(next.epoch);
        next.epoch.0 += LEAP_EPOCHS;
        if is_accepted {
            next.accepted_at = Some(next.epoch);
        }
        next
    }

    fn next_or_hand_over(
        &mut self,
        situation: &PgSituation<'_>,
        pg: PgId,
        entry: &PgEntry,
        now: Mono,
    ) -> Option<PgRecord> {
        if entry.record.primary.is_some() {
            self.hand_overs.abandon(pg);
        }

        let members_up = entry.record.acting.iter().all(|slice| situation.view.up(*slice).is_some());
        if self.hand_overs.poll_consent(pg, members_up, now) == ConsentWait::Wait {
            return None;
        }
        if let Some(next) = situation.next(entry) {
            self.hand_overs.withdraw(pg);
            return Some(next);
        }

        let why = if situation.wants_relief(&entry.record) {
            Some(HandoverReason::Drained)
        } else {
            situation.wants_hand_over(&entry.record).then_some(HandoverReason::Preferred)
        };
        let Some((why, former)) = why.zip(entry.record.primary) else {
            self.hand_overs.withdraw(pg);
            return None;
        };
        self.hand_overs.request(pg, why, former, now).then(|| begin_hand_over(&entry.record))
    }
}
