//! The primary of one placement group: a state machine that the core enters through `Primary::step`.
//!
//! It owns the order of its operations, its objects' entries, repairs, fetches, scrubs, divergences and damage, and sees no
//! other PG. Effects go through its `Context` at once, with no queue in between. Its entries lie in tables of the core,
//! so an idle PG takes no memory for them.
//!
//! Read `objects`, `append`, `commit`, `read` and `layered` (the data path), then `epoch`, `activate`, `peering` and `listing` (from
//! record to serving), `newest` (who wins where copies differ), and `recovery`, `push`, `fetch`, `priority`, `purge` and
//! `scrub` (the background). `coded` has what erasure codes add to all of that.
//!
//! The phases of a PG on its primary:
//!
//! ```text
//!  record names      own changes durable,   all members      every member
//!  this process      own slice counted      promised         compared
//!  ─────────────► settling ───────────► activating ─► comparing ─────────► active
//!                     ▲                                 │    ▲
//!                     │ fresh epoch                     ▼    │ a member differs beyond digests and history
//!                  (stepped down) ◄── any state      scanning
//!                     a newer epoch, a lost lease, a record without this primary
//! ```

mod activate;
mod append;
pub(crate) mod coded;
mod commit;
mod compact;
mod context;
pub(crate) mod damage;
mod dedup;
mod epoch;
mod event;
pub(crate) mod fetch;
mod former;
mod layered;
mod listing;
mod members;
pub(crate) mod merge;
mod newest;
mod objects;
pub(crate) mod own_list;
pub(crate) mod peering;
pub(crate) mod priority;
mod purge;
mod push;
mod reach;
mod read;
pub(crate) mod recovery;
mod report;
pub(crate) mod scrub;
mod work;

use crate::local_member::LocalMember;
use crate::op::{MEMBERS_MAX, Obj, Op};
use crate::rounds::Urgency;
use crate::slab::{Key, Owned};
use coded::RowRead;
pub(crate) use context::{Context, Outcome};
use damage::DamageList;
use engine_store::Group;
pub(crate) use event::{Job, PgEvent};
use fetch::Fetch;
pub(crate) use members::{DedupSync, Link, Listing, MemberState, StateHash};
use newest::Divergence;
use own_list::OwnList;
use reactor::Mono;
use recovery::Repair;
use report::Reported;
use scrub::{Check, Run};
use std::collections::{BTreeMap, VecDeque};
use wire::shard::Shard;
use wire::{Epoch, FrameKind, Header, ObjectId, PgId, SliceId};
pub(crate) use work::Work;

/// How far a primary is under its record.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Phase {
    /// Its own earlier changes must be durable before its own list counts.
    #[default]
    Settling,
    /// Members are asked to promise the epoch.
    Activating,
    /// The own objects are listed, in buckets in which a member differs.
    Scanning { cursor: u32 },
    /// They are put in order.
    Sorting,
    /// Members are compared.
    Comparing,
    /// Serving.
    Active,
}

/// A PG whose primary is on this core.
#[derive(Default)]
pub(crate) struct Primary {
    id: PgId,
    /// Of its `Pg` in the core's table.
    key: Key,
    /// Index of its own slice into `Pg::locals`.
    pub(crate) local: usize,
    ops: Owned<Op>,
    objs: Owned<Obj>,
    repairs: Owned<Repair>,
    fetches: Owned<Fetch>,
    checks: Owned<Check>,
    /// What its own slice holds, in a coded pool.
    shard: Option<Shard>,
    rows: Owned<RowRead>,
    /// Objects with a bad shard, each with the positions that a scrub has found wrong.
    rewrites: BTreeMap<ObjectId, u32>,
    /// Divergences whose winner the own store is taking, in order.
    completing: VecDeque<Key>,
    /// Changes started so far.
    seq: u64,
    /// Scrubs asked for, the one that runs or is next first.
    scrubs: VecDeque<Run>,
    pub(crate) damage: DamageList,
    /// Operations that wait for a snapshot or rollback to settle.
    pub(crate) paused: Vec<Key>,
    /// It has asked for the compaction that its predecessor may have left unfinished.
    swept: bool,
    /// Index into the core's slices.
    pub(crate) at: usize,
    pub(crate) slice: SliceId,
    pub(crate) epoch: Epoch,
    pub(crate) phase: Phase,
    /// It has been active under this epoch or one that leads contiguously to it.
    pub(crate) served: bool,
    /// A member has shown a newer epoch: nothing more is started under this one.
    pub(crate) superseded: bool,
    /// Ticks since then.
    superseded_ticks: u32,
    /// Ticks in which others could serve without it, and it could not without them.
    cut_off_ticks: u32,
    /// The other acting members; their order gives the bits of `Op::pending`.
    pub(crate) members: Vec<MemberState>,
    /// Objects of which a member has, or had, a newer state than the primary.
    divergences: BTreeMap<ObjectId, Divergence>,
    /// None of them is begun before then.
    divergences_at: Mono,
    /// In the core's list of PGs with divergences to resolve.
    in_divergences: bool,
    /// The highest epoch met in any version.
    stamped: Epoch,
    /// Ticks for which every wanted copy has been there and complete under this epoch.
    whole_ticks: u32,
    /// The last tombstone that was looked at for purging.
    purge_next: Option<ObjectId>,
    /// Own objects, while listing.
    own: OwnList,
    /// Own objects that changed last, once they are wanted for comparing.
    hints: Option<Vec<ObjectId>>,
    /// What was last told to the control core, and when.
    reported: Option<Reported>,
    reported_at: Mono,
    /// Whether a report waits for its interval.
    report_due: bool,
    /// In the core's round of PGs with something to recover, and in which queue.
    in_recovery: Option<Urgency>,
    /// In the core's list of PGs with tombstones to purge.
    in_purging: bool,
}

impl Primary {
    /// A primary on the slice `own`, its PG's `locals[local]`, that knows nothing of its members yet.
    pub(crate) fn new(
        key: Key,
        id: PgId,
        epoch: Epoch,
        local: usize,
        own: &LocalMember,
        members: Vec<MemberState>,
    ) -> Self {
        let LocalMember { at, slice, shard, .. } = *own;
        Self { id, key, local, at, slice, shard, epoch, members, ..Self::default() }
    }

    /// Whether operations may start.
    pub(crate) fn serves(&self) -> bool {
        self.phase == Phase::Active && !self.superseded
    }

    pub(crate) fn has_link_down(&self) -> bool {
        self.members.iter().any(|member| member.link == Link::Down)
    }

    pub(crate) fn uses_peer(&self, peer: usize) -> bool {
        self.members.iter().any(|member| member.peer == peer)
    }

    fn member_index(&self, slice: SliceId) -> Option<usize> {
        self.members.iter().position(|member| member.slice == slice)
    }

    fn member(&self, slice: SliceId) -> Option<&MemberState> {
        self.members.iter().find(|member| member.slice == slice)
    }

    /// Bits of all other members.
    fn all_members(&self) -> u32 {
        (1u32 << self.members.len().min(MEMBERS_MAX)) - 1
    }

    /// Bits of the members that lack `object`.
    fn lacking(&self, object: ObjectId) -> u32 {
        let mut bits = 0;
        for (at, member) in self.members.iter().enumerate() {
            if !member.missing.is_empty() && member.missing.contains_key(&object) {
                bits |= 1 << at;
            }
        }
        bits
    }

    /// Of these members, the ones that could become primary, or might by now.
    fn in_sync_of(&self, bits: u32) -> u32 {
        let possible = |(_, member): &(usize, &MemberState)| member.in_sync || member.vouched_for;
        let in_sync = self.members.iter().enumerate().filter(possible);
        in_sync.fold(0, |found, (at, _)| found | 1 << at) & bits
    }

    /// Of the members that lack an object, those that get a change of it in flight only by recovery. In a coded pool those in
    /// sync get the change itself, or leave: it must not become stable on fewer.
    fn recovery_brings(&self, object: ObjectId) -> u32 {
        let lacking = self.lacking(object);
        if self.is_coded() { lacking & !self.in_sync_of(lacking) } else { lacking }
    }

    /// How many copies, or distinct shards, the primary and these members have.
    fn count(&self, cx: &Context, bits: u32) -> u32 {
        let members = self.members.iter().enumerate().filter(|(index, _)| bits >> index & 1 == 1);
        let slices = members.map(|(_, member)| member.slice).chain([self.slice]);
        cx.update.pool.scheme().count(&cx.update.record, slices) as u32
    }

    /// Object copies still to be recovered.
    pub(crate) fn missing(&self) -> u64 {
        self.members.iter().map(|member| member.missing.len() as u64).sum()
    }

    /// Where a member of a PG is reached, and a header that asks it something as the PG's primary.
    fn question(&self, index: usize, kind: FrameKind, request: u64) -> Option<(usize, Header)> {
        let member = self.members.get(index)?;
        let mut header = Header::new(kind, request);
        header.pg = self.id;
        header.object.pool = self.id.pool;
        header.epoch = self.epoch;
        header.slice = member.slice;
        header.primary = self.slice;
        Some((member.peer, header))
    }

    /// What the own slice holds of the PG; `None` while that is not known.
    fn held<'a>(&self, cx: &'a Context) -> Option<&'a Group> {
        cx.shared.group(self.at, self.id)
    }
}
