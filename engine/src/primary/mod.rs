//! The primary of one placement group: a state machine that the core enters through `Primary::step`.
//!
//! It sees no other PG. Its effects go through a `PgContext` at once, with no queue in between. Its operations and jobs lie in
//! tables of the core, so an idle PG takes no memory for them. What it remembers is divided among the parts in `state`; the other
//! modules are the protocol that drives those parts:
//!
//! | subject | modules, in the order of reading |
//! |---|---|
//! | the data path | `objects`, `order`, `append`, `commit`, `read`, `merge`, `dedup`, `stripe_query` |
//! | snapshots and clones | `layered`, `seal`, `compact`, `exempt` |
//! | from a record to serving | `epoch`, `activate`, `peering`, `listing`, `reach`, `report` |
//! | copies that differ or are bad | `newest`, `late`, `late_verdict`, `decision`, `fetch`, `damage`, `former` |
//! | the background | `backfill`, `recovery`, `push`, `priority`, `purge`, `scrub` |
//! | what erasure codes add to all of that | `coded` |
//!
//! # Invariants
//!
//! A member is *promotable* if it is in sync, or has been reported as such.
//!
//! - The PG is active only while every member is compared, or has a backfill and no say in what is served.
//! - Nothing of an object is sent to a member before its state there has been compared.
//! - A change is acknowledged only when it is durable here and on every promotable member, and while the lease holds.
//! - A read shows nothing that a failover could undo: no change in flight, and no state that a promotable member lacks.
//! - The versions of an object rise, and a version never names two contents.
//! - An object that a late copy keeps is never overwritten there.
//! - An object has at most one lock, and the job that it names exists.
//! - A coded object has at most one change in flight.
//!
//! `Primary::check_invariants` checks what can be seen from within. The simulator's judges check the rest.

mod absentees;
mod activate;
mod append;
mod backfill;
mod coded;
mod commit;
mod compact;
mod confirm;
mod context;
mod damage;
mod decision;
mod dedup;
mod epoch;
mod event;
mod exempt;
pub(crate) mod fetch;
mod former;
mod in_flight;
mod late;
mod late_verdict;
mod layered;
mod listing;
pub(crate) mod merge;
mod newest;
mod objects;
mod order;
pub(crate) mod peering;
mod priority;
mod purge;
mod push;
mod reach;
mod read;
mod recovery;
mod report;
mod scrub;
mod seal;
pub(crate) mod state;
mod stripe_query;
mod work;

pub(crate) use context::{PgContext, StepOutcome};
pub(crate) use event::{PgEvent, PgJob};
pub(crate) use state::members::{MemberLink, MemberState};
pub(crate) use state::peering::PgPhase;
pub(crate) use work::BackgroundWork;

use crate::local_member::LocalMember;
use crate::member_set::MemberSet;
use crate::op::{ObjectEntry, ObjectLock, Op};
use crate::slab::{Key, Owned};
use coded::RowRead;
use engine_store::Group;
use fetch::Fetch;
use reactor::invariant::{OrBug, holds};
use state::charges::Charges;
use state::damage::DamageList;
use state::divergences::Divergences;
use state::late::LateFindings;
use state::members::Members;
use state::peering::Peering;
use state::purging::Purging;
use state::rebuilds::Rebuilds;
use state::recoveries::Recoveries;
use state::reports::Reports;
use state::scrubs::Scrubs;
use wire::shard::Shard;
use wire::{Epoch, FrameKind, Header, ObjectId, PgId, SliceId};

/// The request number of a frame whose reply is of no interest.
const NO_REPLY: u64 = 0;

/// A PG whose primary is on this core.
#[derive(Default)]
pub(crate) struct Primary {
    // Who it is. Only the epoch changes.
    id: PgId,
    /// The key of its `Pg` in the core's table.
    key: Key,
    pub(crate) slice: SliceId,
    /// The index of its slice in `Pg::locals`.
    pub(crate) local: usize,
    /// The index of its slice among those of the core.
    pub(crate) at: usize,
    /// What its slice holds, in a coded pool.
    shard: Option<Shard>,
    first_epoch: Epoch,
    pub(crate) epoch: Epoch,

    // What it has in flight.
    ops: Owned<Op>,
    entries: Owned<ObjectEntry>,
    fetches: Owned<Fetch>,
    row_reads: Owned<RowRead>,
    /// The `Op::seq` of the latest change.
    last_seq: u64,
    /// By how much the changes in flight raise their objects' counters.
    unconfirmed_changes: u64,
    /// By how many further changes the promotable members may differ (`in_flight`).
    promotable_distance: u64,
    /// The operations that wait for a snapshot or rollback to settle.
    paused: Vec<Key>,
    /// It has asked for the compaction that its predecessor may have left unfinished.
    has_resumed_compaction: bool,
    /// It is in the core's round of backfills.
    is_backfill_scheduled: bool,

    // Its parts.
    pub(crate) members: Members,
    pub(crate) peering: Peering,
    pub(crate) damage: DamageList,
    divergences: Divergences,
    late: LateFindings,
    recoveries: Recoveries,
    rebuilds: Rebuilds,
    purging: Purging,
    scrubs: Scrubs,
    reports: Reports,
    charges: Charges,
}

impl Primary {
    /// A primary on the slice `own`, which is its PG's `locals[local]`. It knows nothing of its members' objects yet.
    pub(crate) fn new(
        key: Key,
        id: PgId,
        epoch: Epoch,
        local: usize,
        own: &LocalMember,
        members: Vec<MemberState>,
    ) -> Self {
        let LocalMember { at, slice, shard, .. } = *own;
        Self {
            id,
            key,
            local,
            at,
            slice,
            shard,
            first_epoch: epoch,
            epoch,
            members: Members::new(members),
            ..Self::default()
        }
    }

    /// Whether operations may start.
    #[inline]
    pub(crate) fn serves(&self) -> bool {
        self.peering.is_active() && !self.peering.is_superseded()
    }

    pub(crate) fn has_link_down(&self) -> bool {
        self.members.iter().any(|member| member.link == MemberLink::Down)
    }

    pub(crate) fn uses_peer(&self, peer: usize) -> bool {
        self.members.iter().any(|member| member.peer == peer)
    }

    pub(crate) fn has_paused_ops(&self) -> bool {
        !self.paused.is_empty()
    }

    /// The members that get an object's changes in flight only through recovery, because they lack the object. In a coded pool
    /// promotable members get the change itself, or leave: it must not become stable on fewer.
    fn left_to_recovery(&self, object: ObjectId) -> MemberSet {
        let lacking = self.members.lacking(object);
        if self.is_coded() { lacking - self.members.promotable() } else { lacking }
    }

    /// How many copies, or distinct shards, the primary and these members have together.
    fn copies_with(&self, cx: &PgContext, members: MemberSet) -> usize {
        let slices = self.members.among(members).map(|member| member.slice).chain([self.slice]);
        cx.update.pool.scheme().count(&cx.update.record, slices)
    }

    /// The header of a request to a member, with the fields by which it fences other primaries.
    #[inline]
    fn header_for(&self, member: &MemberState, kind: FrameKind, request: u64) -> Header {
        let mut header = Header::new(kind, request);
        header.pg = self.id;
        header.object.pool = self.id.pool;
        header.epoch = self.epoch;
        header.slice = member.slice;
        header.primary = self.slice;
        header
    }

    /// What the local slice holds of the PG, or `None` while it is still counting.
    fn local_group<'a>(&self, cx: &'a PgContext) -> Option<&'a Group> {
        cx.shared.group(self.at, self.id)
    }

    /// Runs once per tick in debug builds.
    fn check_invariants(&self, cx: &PgContext) {
        // A planted bug has to be caught by its effect on clients.
        if cx.planted.any() {
            return;
        }

        holds(!self.peering.is_active() || self.members.iter().all(MemberState::is_compared));
        for member in self.members.iter().filter(|member| member.backfill.is_some()) {
            holds(!member.is_promotable());
            holds(!member.missing.keys().any(|object| member.is_uncompared(*object)));
        }

        let in_flight = self.ops.select(&cx.shared.ops, Op::is_in_flight);
        let steps = in_flight.into_iter().filter_map(|key| cx.shared.ops.get(key)).map(Op::counter_step);
        holds(self.unconfirmed_changes == steps.sum::<u64>());

        for key in self.entries.keys(&cx.shared.entries) {
            let Some(entry) = cx.shared.entries.get(key).or_bug() else { continue };
            entry.check_invariants(key, &cx.shared.ops);

            holds(!self.is_coded() || entry.inflight.iter(&cx.shared.ops).count() <= 1);
            holds(match entry.lock {
                ObjectLock::Free | ObjectLock::Merge => true,
                ObjectLock::OwnChange => entry.inflight.any(&cx.shared.ops, |op| op.kind.is_own()),
                ObjectLock::Recovery(job) => cx.work.recoveries.get(job).is_some(),
                ObjectLock::Fetch(job) => cx.work.fetches.get(job).is_some(),
                ObjectLock::Scrub(job) => cx.work.checks.get(job).is_some(),
            });
        }
    }
}
