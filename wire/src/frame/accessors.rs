//! What the header's shared fields mean in each kind of frame.
//!
//! In `Read`, `Write`, `Zero` and their sub-operations, `block` and `blocks` are a range. Other kinds reuse these and further
//! fields. Each such meaning has a pair of accessors, `name` and `with_name`, and code uses only those.
//!
//! | kind | `argument` | `block` | `blocks` | `version.counter` |
//! |---|---|---|---|---|
//! | `Read` of a snapshot | `wanted_blocks` | | | |
//! | `Read` from a member | `own_changes` | | | `own_changes` |
//! | `Read` of no blocks, its reply | `written_blocks` | | `is_block_query` | |
//! | `Write` | `origin` | | | `piece_offset` |
//! | `Zero`, `Delete` | `origin` | | | `truncation` |
//! | `SubWrite`, `SubZero`, `SubDelete` | `origin` | `block_mask` with `FLAG_PART` | | |
//! | `SubPush`, `SubShard` | `origin`; in recovery `base_digest` | `block_mask` | its population | |
//! | `Activate` | | | `wants_origins` | |
//! | `ActivateReply` | `member_process` | `with_member_capabilities` | `has_all_origins` | `with_member_capabilities` |
//! | `List` | `buckets` | `cursor` | `question`, `list_order` | |
//! | `ListReply` | `scanned_to` | `next_cursor` | `next_cursor` | `answered_cursor` |
//! | `SubLookup`, its reply | | `cursor` | | `answered_cursor` |
//! | `SubDigests` | | `cursor` | | |
//! | `SubDigestsReply` | | `in_flight` | `has_strays` | `answered_cursor` |
//! | `SubRead` | | `selected_blocks` | `selected_blocks` | |
//! | `SubReadReply` | `noted_crc` | `returned_blocks` | its population | |
//! | `SubVerify` | `scrub_seed` | `scrub_blocks` | `is_deep_scrub` | |
//! | `SubSeal` | `sealed_revision` | `ended` | | `sealed_process` |
//! | `Pong` | `segments_sent`, `segments_retransmitted` | `traffic_mib` | | |
//! | `Link` | | | `step` | |
//! | `Proof` | `secret_id` | `cluster_tag` | `step` | |
//! | `ProofReply` | | `denial` | `step` | |
//! | `Hello` | `release` | `is_restricted` | `denial` | |
//!
//! `version.epoch` is a client's `hold`, or the `stamped_epoch` of a `SubDigestsReply`. The `object` of a `Hello` is its `group`.
//! The `slice` of a `Write` or `Zero` is its `generation`.
//! The top three flags of a primary's change are its `in_flight`.
//! The `version` that answers a stripe query has its `vacant_objects`.
//! `crate::layers` has the accessors for snapshots and clones, which also reuse `slice` and `primary`.
//!
//! Debug builds check the kind wherever a wrong one is this program's own mistake: in every setter, and in the getters of
//! requests, which are dispatched by kind. A reply is matched by its request number and its kind is the peer's choice, so its
//! getters do not assert.

use super::{FrameKind, Header};
use crate::access::{Denial, SecretId};
use crate::{Epoch, GroupId, HoldNumber, ImageId, Revision, SessionId, SliceId};
use FrameKind::*;

/// Set in the `argument` of a `SubReadReply` whose lower half is a checksum.
const HAS_NOTED_CRC: u64 = 1 << u32::BITS;

/// Checks in debug builds that a header is of one of these kinds.
macro_rules! expect_kind {
    ($header:expr, $kinds:pat) => {
        debug_assert!(matches!($header.kind, $kinds), "a {:?} has no such field", $header.kind)
    };
}

/// Clients' requests, and their replies.
impl Header {
    /// Identifies a client's change: the same in each of its attempts and sub-operations, and different for all other changes.
    /// Zero for a change that no client has made.
    #[inline]
    pub fn origin(&self) -> u64 {
        expect_kind!(
            self,
            Write | Zero | Delete | SubWrite | SubZero | SubDelete | SubPurge | SubPush | SubShard
        );
        self.argument
    }

    /// Sets `origin`.
    #[inline]
    #[must_use]
    pub fn with_origin(mut self, origin: u64) -> Self {
        expect_kind!(
            self,
            Write | Zero | Delete | SubWrite | SubZero | SubDelete | SubPurge | SubPush | SubShard
        );
        self.argument = origin;
        self
    }

    /// The number under which the client holds the image, in any of its requests.
    #[inline]
    pub fn hold(&self) -> HoldNumber {
        HoldNumber(self.version.epoch.0)
    }

    /// Sets `hold`.
    #[inline]
    #[must_use]
    pub fn with_hold(mut self, number: HoldNumber) -> Self {
        self.version.epoch = Epoch(number.0);
        self
    }

    /// The generation in which a client without a hold has opened the image. It travels plus one.
    #[inline]
    pub fn generation(&self) -> Option<u64> {
        self.slice.0.checked_sub(1).filter(|_| matches!(self.kind, Write | Zero))
    }

    /// Sets `generation`.
    #[inline]
    #[must_use]
    pub fn with_generation(mut self, generation: u64) -> Self {
        expect_kind!(self, Write | Zero);
        self.slice = SliceId(generation.saturating_add(1));
        self
    }

    /// Marks a `Zero` or `Delete` that is valid only past the image's end, by this revision of its record or a later one.
    #[inline]
    pub fn truncation(&self) -> Option<Revision> {
        let erases = matches!(self.kind, Zero | Delete);
        (erases && self.version.counter != 0).then_some(Revision(self.version.counter))
    }

    /// Sets `truncation`.
    #[inline]
    #[must_use]
    pub fn with_truncation(mut self, revision: Revision) -> Self {
        expect_kind!(self, Zero | Delete);
        self.version.counter = revision.0;
        self
    }

    /// The byte of its block at which a `Write` of less than a block begins.
    #[inline]
    pub fn piece_offset(&self) -> u64 {
        expect_kind!(self, Write);
        self.version.counter
    }

    /// Sets `piece_offset`.
    #[inline]
    #[must_use]
    pub fn with_piece_offset(mut self, offset: u64) -> Self {
        expect_kind!(self, Write);
        self.version.counter = offset;
        self
    }

    /// The mask of the blocks that a `Read` of a snapshot needs from its range.
    #[inline]
    pub fn wanted_blocks(&self) -> u32 {
        expect_kind!(self, Read);
        self.argument as u32
    }

    /// Sets `wanted_blocks`.
    #[inline]
    #[must_use]
    pub fn with_wanted_blocks(mut self, mask: u32) -> Self {
        expect_kind!(self, Read);
        self.argument = mask.into();
        self
    }

    /// Whether a `Read` asks which blocks are written, and not for data.
    #[inline]
    pub fn is_block_query(&self) -> bool {
        expect_kind!(self, Read);
        self.blocks == 0
    }

    /// The mask that answers a block query. The primary sets it in the request, from which the reply is made.
    #[inline]
    pub fn written_blocks(&self) -> u32 {
        self.argument as u32
    }

    /// Sets `written_blocks`.
    #[inline]
    #[must_use]
    pub fn with_written_blocks(mut self, mask: u32) -> Self {
        expect_kind!(self, Read | ReadReply);
        self.argument = mask.into();
        self
    }
}

/// Recovery and scrubs.
impl Header {
    /// The blocks that a sub-operation sets, if it has no range: bit i stands for block i.
    #[inline]
    pub fn block_mask(&self) -> u32 {
        expect_kind!(self, SubPush | SubShard | SubZero | SubDelete);
        self.block
    }

    /// Sets `block_mask`.
    #[inline]
    #[must_use]
    pub fn with_block_mask(mut self, mask: u32) -> Self {
        expect_kind!(self, SubPush | SubShard | SubZero | SubDelete | SubPurge);
        self.block = mask;
        self.blocks = mask.count_ones() as u16;
        self
    }

    /// The digest of the state in which the member must have the object for a partial push to apply.
    #[inline]
    pub fn base_digest(&self) -> u64 {
        expect_kind!(self, SubPush | SubShard | SubZero | SubDelete);
        self.argument
    }

    /// Sets `base_digest`.
    #[inline]
    #[must_use]
    pub fn with_base_digest(mut self, digest: u64) -> Self {
        expect_kind!(self, SubPush | SubShard | SubZero | SubDelete);
        self.argument = digest;
        self
    }

    /// The mask of the blocks that a `SubRead` asks for. `None` asks for the whole object.
    #[inline]
    pub fn selected_blocks(&self) -> Option<u32> {
        expect_kind!(self, SubRead);
        (self.blocks != 0).then_some(self.block)
    }

    /// Sets `selected_blocks`.
    #[inline]
    #[must_use]
    pub fn with_selected_blocks(mut self, mask: Option<u32>) -> Self {
        expect_kind!(self, SubRead);
        self.block = mask.unwrap_or(0);
        self.blocks = mask.is_some().into();
        self
    }

    /// The mask of the blocks in the payload of a `SubReadReply`.
    #[inline]
    pub fn returned_blocks(&self) -> u32 {
        self.block
    }

    /// Sets `returned_blocks`.
    #[inline]
    #[must_use]
    pub fn with_returned_blocks(mut self, mask: u32) -> Self {
        expect_kind!(self, SubReadReply);
        self.block = mask;
        self.blocks = mask.count_ones() as u16;
        self
    }

    /// The checksum that a bad block should have had, in the failed reply to a `SubRead` of that block alone.
    #[inline]
    pub fn noted_crc(&self) -> Option<u32> {
        (self.argument & HAS_NOTED_CRC != 0).then_some(self.argument as u32)
    }

    /// Sets `noted_crc`.
    #[inline]
    #[must_use]
    pub fn with_noted_crc(mut self, crc: Option<u32>) -> Self {
        expect_kind!(self, SubReadReply);
        self.argument = crc.map_or(0, |crc| HAS_NOTED_CRC | u64::from(crc));
        self
    }

    /// Whether a `SubVerify` has the member read `scrub_blocks`, and compare each with its checksum.
    #[inline]
    pub fn is_deep_scrub(&self) -> bool {
        expect_kind!(self, SubVerify);
        self.blocks != 0
    }

    /// Sets `is_deep_scrub`.
    #[inline]
    #[must_use]
    pub fn with_deep_scrub(mut self, is_deep: bool) -> Self {
        expect_kind!(self, SubVerify);
        self.blocks = is_deep.into();
        self
    }

    /// The mask of the blocks that a deep `SubVerify` reads.
    #[inline]
    pub fn scrub_blocks(&self) -> u32 {
        expect_kind!(self, SubVerify);
        self.block
    }

    /// Sets `scrub_blocks`.
    #[inline]
    #[must_use]
    pub fn with_scrub_blocks(mut self, mask: u32) -> Self {
        expect_kind!(self, SubVerify);
        self.block = mask;
        self
    }

    /// The TCP segments that the sender of a `Pong` has sent on this connection, or zero if it does not say.
    pub fn segments_sent(&self) -> u32 {
        expect_kind!(self, Pong);
        (self.argument >> u32::BITS) as u32
    }

    /// How many of them were retransmissions.
    pub fn segments_retransmitted(&self) -> u32 {
        expect_kind!(self, Pong);
        self.argument as u32
    }

    /// Sets `segments_sent` and `segments_retransmitted`.
    #[must_use]
    pub fn with_segments(mut self, sent: u32, retransmitted: u32) -> Self {
        expect_kind!(self, Pong);
        self.argument = u64::from(sent) << u32::BITS | u64::from(retransmitted);
        self
    }

    /// The MiB a second that pass the link of a `Pong`'s host, or zero if it does not say.
    pub fn traffic_mib(&self) -> u32 {
        expect_kind!(self, Pong);
        self.block
    }

    /// Sets `traffic_mib`.
    #[must_use]
    pub fn with_traffic_mib(mut self, mib_per_second: u32) -> Self {
        expect_kind!(self, Pong);
        self.block = mib_per_second;
        self
    }

    /// Unless it is zero, a deep `SubVerify` asks for sums of what is read. For a shard it is the seed of their weights.
    #[inline]
    pub fn scrub_seed(&self) -> u64 {
        expect_kind!(self, SubVerify);
        self.argument
    }

    /// Sets `scrub_seed`.
    #[inline]
    #[must_use]
    pub fn with_scrub_seed(mut self, seed: u64) -> Self {
        expect_kind!(self, SubVerify);
        self.argument = seed;
        self
    }
}

/// Activation and seals.
impl Header {
    /// Whether an `Activate` asks for the origins that the member remembers.
    #[inline]
    pub fn wants_origins(&self) -> bool {
        expect_kind!(self, Activate);
        self.blocks == 1
    }

    /// Sets `wants_origins`.
    #[inline]
    #[must_use]
    pub fn with_wants_origins(mut self, wants: bool) -> Self {
        expect_kind!(self, Activate);
        self.blocks = wants.into();
        self
    }

    /// Whether the member that sends an `ActivateReply` remembers all origins that there are to know.
    #[inline]
    pub fn has_all_origins(&self) -> bool {
        self.blocks == 1
    }

    /// Sets `has_all_origins`.
    #[inline]
    #[must_use]
    pub fn with_all_origins(mut self, has_all: bool) -> Self {
        expect_kind!(self, ActivateReply);
        self.blocks = has_all.into();
        self
    }

    /// The process that sends an `ActivateReply`. It changes when the member restarts or reopens its slice.
    #[inline]
    pub fn member_process(&self) -> SessionId {
        SessionId(self.argument)
    }

    /// Sets `member_process`.
    #[inline]
    #[must_use]
    pub fn with_member_process(mut self, process: SessionId) -> Self {
        expect_kind!(self, ActivateReply);
        self.argument = process.0;
        self
    }

    /// Marks an `ActivateReply` for a primary of 0.14.0, which otherwise takes the member for one that knows no fence, takes no
    /// shard with lost blocks, and lists in no order. Drop in 0.16.0.
    #[inline]
    #[must_use]
    pub fn with_member_capabilities(mut self) -> Self {
        expect_kind!(self, ActivateReply);
        self.block = 1;
        self.version.counter = 1;
        self.flags |= super::FLAG_ORDERED_LISTS;
        self
    }

    /// The revision up to which the receiver of a `SubSeal` has all of every snapshot.
    #[inline]
    pub fn sealed_revision(&self) -> Revision {
        expect_kind!(self, SubSeal);
        Revision(self.argument)
    }

    /// Sets `sealed_revision`.
    #[inline]
    #[must_use]
    pub fn with_sealed_revision(mut self, revision: Revision) -> Self {
        expect_kind!(self, SubSeal);
        self.argument = revision.0;
        self
    }

    /// The `member_process` for which a `SubSeal` is valid.
    #[inline]
    pub fn sealed_process(&self) -> SessionId {
        expect_kind!(self, SubSeal);
        SessionId(self.version.counter)
    }

    /// Sets `sealed_process`.
    #[inline]
    #[must_use]
    pub fn with_sealed_process(mut self, process: SessionId) -> Self {
        expect_kind!(self, SubSeal);
        self.version.counter = process.0;
        self
    }
}

/// What a primary's `List` asks of a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ListOrder {
    /// A page in the order of keys, from the request's `object` on. The reply's `object` begins the next page.
    Keys = 1,
    /// The objects that changed last.
    History = 2,
}

/// Listings, and the comparison of copies.
impl Header {
    /// What a primary's `List` asks for; `None` if it names no known order.
    #[inline]
    pub fn list_order(&self) -> Option<ListOrder> {
        expect_kind!(self, List);
        let known = [ListOrder::Keys, ListOrder::History];
        known.into_iter().find(|order| *order as u16 == self.blocks)
    }

    /// Sets `list_order`.
    #[inline]
    #[must_use]
    pub fn with_list_order(mut self, order: ListOrder) -> Self {
        expect_kind!(self, List);
        self.blocks = order as u16;
        self
    }

    /// Where the requested page begins. The first page has the cursor zero.
    #[inline]
    pub fn cursor(&self) -> u32 {
        expect_kind!(self, List | SubLookup | SubDigests);
        self.block
    }

    /// Sets `cursor`.
    #[inline]
    #[must_use]
    pub fn with_cursor(mut self, cursor: u32) -> Self {
        expect_kind!(self, List | SubLookup | SubDigests);
        self.block = cursor;
        self
    }

    /// The mask of the digest buckets that a primary's `List` asks for. An empty mask is read as all of them.
    #[inline]
    pub fn buckets(&self) -> u64 {
        expect_kind!(self, List);
        if self.argument == 0 { u64::MAX } else { self.argument }
    }

    /// Sets `buckets`.
    #[inline]
    #[must_use]
    pub fn with_buckets(mut self, mask: u64) -> Self {
        expect_kind!(self, List);
        self.argument = mask;
        self
    }

    /// The `cursor` that a member's reply answers. The request number names only the PG, not the page.
    #[inline]
    pub fn answered_cursor(&self) -> u64 {
        self.version.counter
    }

    /// Sets `answered_cursor`.
    #[inline]
    #[must_use]
    pub fn with_answered_cursor(mut self, cursor: u32) -> Self {
        expect_kind!(self, ListReply | SubLookupReply | SubDigestsReply);
        self.version.counter = cursor.into();
        self
    }

    /// The cursor of the page that follows a `ListReply`, if there is one.
    #[inline]
    pub fn next_cursor(&self) -> Option<u32> {
        (self.blocks == 1).then_some(self.block)
    }

    /// Sets `next_cursor`.
    #[inline]
    #[must_use]
    pub fn with_next_cursor(mut self, cursor: Option<u32>) -> Self {
        expect_kind!(self, ListReply);
        self.block = cursor.unwrap_or(0);
        self.blocks = cursor.is_some().into();
        self
    }

    /// In the reply to a client's scan of one image: later pages have no object with a lower index. Nodes before 0.13.0 say zero.
    #[inline]
    pub fn scanned_to(&self) -> u64 {
        self.argument
    }

    /// Sets `scanned_to`.
    #[inline]
    #[must_use]
    pub fn with_scanned_to(mut self, index: u64) -> Self {
        expect_kind!(self, ListReply);
        self.argument = index;
        self
    }

    /// Whether the sender of a `SubDigestsReply` has shards of another position. Its digests then prove nothing.
    #[inline]
    pub fn has_strays(&self) -> bool {
        self.blocks == 1
    }

    /// Sets `has_strays`.
    #[inline]
    #[must_use]
    pub fn with_strays(mut self, has_strays: bool) -> Self {
        expect_kind!(self, SubDigestsReply);
        self.blocks = has_strays.into();
        self
    }

    /// The highest epoch among the PG's versions at the sender of a `SubDigestsReply`.
    #[inline]
    pub fn stamped_epoch(&self) -> Epoch {
        self.version.epoch
    }

    /// Sets `stamped_epoch`.
    #[inline]
    #[must_use]
    pub fn with_stamped_epoch(mut self, epoch: Epoch) -> Self {
        expect_kind!(self, SubDigestsReply);
        self.version.epoch = epoch;
        self
    }
}

/// The opening of a connection. These frames come from strangers, so no getter asserts.
impl Header {
    /// The step of a negotiation: one of `LINK_*` or `PROOF_*`. Other kinds of frame have none.
    #[inline]
    pub fn step(&self) -> Option<u16> {
        matches!(self.kind, Link | LinkReply | Proof | ProofReply).then_some(self.blocks)
    }

    /// Sets `step`.
    #[inline]
    #[must_use]
    pub fn with_step(mut self, step: u16) -> Self {
        expect_kind!(self, Link | LinkReply | Proof | ProofReply);
        self.blocks = step;
        self
    }

    /// The public name of the secret that a `Proof` is made with.
    #[inline]
    pub fn secret_id(&self) -> SecretId {
        SecretId(self.argument)
    }

    /// Sets `secret_id`.
    #[inline]
    #[must_use]
    pub fn with_secret_id(mut self, id: SecretId) -> Self {
        expect_kind!(self, Proof);
        self.argument = id.0;
        self
    }

    /// The first bits of the identity of the cluster that a `Proof`'s key was made for.
    #[inline]
    pub fn cluster_tag(&self) -> u32 {
        self.block
    }

    /// Sets `cluster_tag`.
    #[inline]
    #[must_use]
    pub fn with_cluster_tag(mut self, tag: u32) -> Self {
        expect_kind!(self, Proof);
        self.block = tag;
        self
    }

    /// Why a `Hello` or a `ProofReply` refuses the caller, if its key is the reason.
    #[inline]
    pub fn denial(&self) -> Option<Denial> {
        match self.kind {
            Hello => Denial::from_number(self.blocks),
            ProofReply => u16::try_from(self.block).ok().and_then(Denial::from_number),
            _ => None,
        }
    }

    /// Sets `denial`.
    #[inline]
    #[must_use]
    pub fn with_denial(mut self, denial: Option<Denial>) -> Self {
        expect_kind!(self, Hello | ProofReply);
        let number = denial.map_or(0, |denial| denial as u16);
        if self.kind == Hello {
            self.blocks = number;
        } else {
            self.block = number.into();
        }
        self
    }

    /// Whether the answer to a `Hello` says that the caller's key is less than an administrator's.
    #[inline]
    pub fn is_restricted(&self) -> bool {
        self.block != 0
    }

    /// Sets `is_restricted`.
    #[inline]
    #[must_use]
    pub fn with_restricted(mut self, is_restricted: bool) -> Self {
        expect_kind!(self, Hello);
        self.block = is_restricted.into();
        self
    }

    /// The metadata group of the sender of a `Hello`, if it knows one. The message itself has a frozen layout.
    #[inline]
    pub fn group(&self) -> Option<GroupId> {
        let bits = u128::from(self.object.image.0) | u128::from(self.object.index) << u64::BITS;
        (bits != 0).then_some(GroupId(bits))
    }

    /// Sets `group`.
    #[inline]
    #[must_use]
    pub fn with_group(mut self, group: Option<GroupId>) -> Self {
        expect_kind!(self, Hello);
        let GroupId(bits) = group.unwrap_or_default();
        self.object.image = ImageId(bits as u64);
        self.object.index = (bits >> u64::BITS) as u64;
        self
    }
}
