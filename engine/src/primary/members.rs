//! What a primary knows of the other members of its placement group.

use crate::msg::Member;
use reactor::Mono;
use std::collections::BTreeMap;
use wire::{NodeId, ObjectId, SessionId, SliceId};

/// The way to a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Link {
    /// Not connected, or not asked yet.
    #[default]
    Down,
    /// `Activate` is in flight.
    Activating,
    /// The member obeys this epoch; sub-operations go out.
    Up,
}

/// What the primary knows of a member's objects.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Listing {
    /// Nothing: it has to be compared.
    #[default]
    Needed,
    /// It is asked for its digests.
    Digests,
    /// It is asked for objects of the primary's history; the hint after the last of them.
    Looking { from: usize },
    /// The buckets of `mask` differ and have to be listed.
    Differs,
    /// Pages are being asked for; the cursor of the next one.
    Running { cursor: u32 },
    /// Everything it has is compared; what it lacks is being collected from the primary's own list.
    Sweeping { part: usize },
    /// `missing` is all that differs.
    Done,
}

/// Whether a member knows which clients' changes have been made (`dedup`).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum DedupSync {
    /// Its process is younger than some of them.
    #[default]
    No,
    /// It is being told.
    Sent,
    Yes,
}

/// The state in which a member has an object (`engine_store::digest_of`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StateHash(pub(crate) u64);

impl StateHash {
    /// It has nothing of it, or nobody knows what: it needs the whole object.
    pub(crate) const NOTHING: Self = Self(0);
}

/// Another member of a PG, as its primary sees it.
#[derive(Debug, Default)]
pub(crate) struct MemberState {
    pub(crate) slice: SliceId,
    pub(crate) node: NodeId,
    /// Index into the core's peers.
    pub(crate) peer: usize,
    pub(crate) in_sync: bool,
    /// In a coded pool.
    pub(crate) position: wire::shard::Position,
    pub(crate) link: Link,
    pub(crate) listing: Listing,
    /// While comparing: its digests XOR the primary's, without what is known to be missing.
    pub(crate) diff: Vec<u64>,
    /// Objects it is being asked for.
    pub(crate) asked: Vec<ObjectId>,
    /// Digest buckets that are being listed.
    pub(crate) mask: u64,
    /// Objects in which it differs from the primary, and what it has of each.
    pub(crate) missing: BTreeMap<ObjectId, StateHash>,
    /// It lacks changes that are not in flight: it had confirmed them.
    pub(crate) lost: bool,
    /// Some object is older there than on the primary.
    pub(crate) lags: bool,
    /// It lagged when its primary began to serve, although its record calls it in sync.
    pub(crate) behind: bool,
    /// It is asked with its promise which changes it knows: it holds newer states than the primary.
    pub(crate) recalled: bool,
    /// Where background recovery goes on.
    pub(crate) next: Option<ObjectId>,
    /// Background recovery pauses until then after a failure.
    pub(crate) retry_at: Mono,
    /// Its slice has no room for what recovery brings in the background.
    pub(crate) too_full: bool,
    /// Nor for an object that a client's change needs there.
    pub(crate) no_room: bool,
    /// It refused something it should have been able to do; reported, a new epoch is due. The flag says
    /// whether its store failed altogether.
    pub(crate) desynced: Option<bool>,
    /// The control core has been told that it is out of reach.
    pub(crate) left_out: bool,
    /// The control core has been told that it has caught up.
    pub(crate) announced: bool,
    /// The same at any time under this epoch: the record may name it in sync before this core hears of it.
    pub(crate) vouched_for: bool,
    pub(crate) taught: DedupSync,
    /// In a coded pool, the changes that it knows, until it has been compared.
    pub(crate) origins: Vec<wire::OriginEntry>,
    /// Up to which revision it has been sealed since its last promise.
    pub(crate) sealed: wire::Revision,
    /// Changes that had begun by that promise, or by the last seal that said which have ended.
    pub(crate) sealed_at: u64,
    /// The same, if it has heard that all have ended, and got nothing from recovery since.
    pub(crate) quiet_at: Option<u64>,
    /// As a primary it would wait for members that are dropped.
    pub(crate) knows_fence: bool,
    /// It takes a shard with blocks that fail their checksums.
    pub(crate) takes_lost_blocks: bool,
    /// The process that serves it, from its last promise on.
    pub(crate) process: Option<SessionId>,
}

impl MemberState {
    pub(crate) fn new(member: &Member, peer: usize, in_sync: bool) -> Self {
        Self { slice: member.slice, node: member.node, peer, in_sync, ..Self::default() }
    }

    /// It holds everything the primary holds, as far as recovery goes, and knows what the primary knows.
    pub(crate) fn is_complete(&self) -> bool {
        self.listing == Listing::Done
            && self.missing.is_empty()
            && self.desynced.is_none()
            && self.taught == DedupSync::Yes
    }
}
