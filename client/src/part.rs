//! Operations in flight and the parts they are split into: one part per object touched.

use crate::error::IoError;
use crate::index::{ImageIndex, NIL, OpIndex, PartIndex, PeerIndex, SpreadIndex};
use crate::list::Links;
use crate::parent_read::{Leg, ParentRead};
use reactor::{IoBuf, Mono};
use wire::{BLOCK_BYTES, Epoch, FrameKind, Layer, OBJECT_BLOCKS, OBJECT_BYTES, ObjectId, PgId, SliceId};

/// A client that offloads parts to other threads, as its workers know it (`offload`).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct OwnerId(pub u32);

/// What an operation does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum IoKind {
    Read,
    Write,
    Zero,
    Delete,
    /// Asks which blocks are written, or changed.
    Written,
    /// Announces a new hold number to primaries.
    Announce,
    Flatten,
    Scan,
    Flush,
    /// The kind of a part that asks on behalf of parts of the kind `Zero` (`io::probes`).
    ProbeZero,
    /// The same for the kind `Written`.
    ProbeWritten,
}

/// The frame that asks for something, and the one that answers it.
#[derive(Clone, Copy)]
pub(crate) struct FrameKinds {
    pub request: FrameKind,
    pub reply: FrameKind,
}

impl IoKind {
    /// Whether it changes data: such operations exclude each other and reads, and flushes wait for them.
    pub(crate) fn changes(self) -> bool {
        matches!(self, Self::Write | Self::Zero | Self::Delete)
    }

    /// Whether it names blocks; if not, the primary answers what it knows of the object.
    pub(crate) fn has_data(self) -> bool {
        !matches!(self, Self::Written | Self::Announce | Self::Flatten)
    }

    #[inline]
    pub(crate) fn is_probe(self) -> bool {
        matches!(self, Self::ProbeZero | Self::ProbeWritten)
    }

    /// Whether later flushes wait for it.
    pub(crate) fn is_flushed(self) -> bool {
        self.changes() || self == Self::Flush
    }

    /// The frames that ask for it and answer it; a flush sends nothing.
    pub(crate) fn frames(self) -> Option<FrameKinds> {
        match self {
            Self::Scan => Some(FrameKinds { request: FrameKind::List, reply: FrameKind::ListReply }),
            Self::Read | Self::Written | Self::Announce | Self::Flatten | Self::ProbeWritten => {
                Some(FrameKinds { request: FrameKind::Read, reply: FrameKind::ReadReply })
            }
            Self::Write => Some(FrameKinds { request: FrameKind::Write, reply: FrameKind::WriteReply }),
            Self::Zero | Self::ProbeZero => {
                Some(FrameKinds { request: FrameKind::Zero, reply: FrameKind::ZeroReply })
            }
            Self::Delete => Some(FrameKinds { request: FrameKind::Delete, reply: FrameKind::DeleteReply }),
            Self::Flush => None,
        }
    }
}

/// An operation in flight.
pub(crate) struct OpState {
    pub kind: IoKind,
    pub image: ImageIndex,
    /// Bytes from the start of the image: where the buffer's first byte belongs.
    pub offset: u64,
    pub len: u64,
    pub buf: Option<IoBuf>,
    pub user: u64,
    /// It is a job of this client on another thread, whose part `user` names.
    pub owner: Option<OwnerId>,
    /// The job goes back to its owner undone.
    pub is_returned: bool,
    /// The snapshot that it compares with.
    pub since: Option<Layer>,
    /// Parts not finished.
    pub parts_left: u32,
    pub error: Option<IoError>,
    /// Its time is over or its image is gone: no part is sent again.
    pub is_cancelled: bool,
    pub accepted: Mono,
    /// The image's limits do not let it start earlier.
    pub not_before: Mono,
    pub deadline: Option<Mono>,
    /// Neighbours among the image's changes and flushes, in order of submission.
    pub in_flush_order: Links,
}

impl OpState {
    /// An operation without a buffer and without a time limit.
    pub(crate) fn new(kind: IoKind, image: ImageIndex, now: Mono) -> Self {
        Self {
            kind,
            image,
            offset: 0,
            len: 0,
            buf: None,
            user: 0,
            owner: None,
            is_returned: false,
            since: None,
            parts_left: 0,
            error: None,
            is_cancelled: false,
            accepted: now,
            not_before: now,
            deadline: None,
            in_flush_order: Links::NONE,
        }
    }
}

/// Where a part is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PartState {
    /// Waits for earlier overlapping parts.
    Blocked,
    /// In the ready queue, or held by its image's window or share.
    Ready,
    /// In a peer's queue: waits for its connection, or for room in it.
    Waiting,
    /// In the parked list until a time, or until the map changes.
    Parked { until: Mono },
    /// Sent.
    InFlight { request: u64 },
    /// Its helpers are in flight (`spread`).
    Spread,
    /// Waits for the answer to this probe (`io::probes`).
    Probed { probe: PartIndex },
    /// Another thread carries it out (`offload`).
    Offloaded { worker: usize },
}

/// A change that must take effect at most once, and may have been applied (`io::resend`).
#[derive(Clone, Copy)]
pub(crate) struct Doubt {
    /// The PG's epoch of the first such try.
    pub epoch: Epoch,
    /// When that try was sent.
    pub sent_at: Mono,
    /// The primary cannot tell, so the blocks are read.
    pub is_comparing: bool,
}

/// A piece of an operation within one object.
pub(crate) struct Part {
    pub op: OpIndex,
    pub kind: IoKind,
    pub object: ObjectId,
    pub pg: PgId,
    pub block: u8,
    pub blocks: u8,
    /// Where it begins in its first block, and how long it is: less than a block, or whole blocks.
    pub skip: u16,
    pub bytes: u32,
    /// Its blocks of the object, one bit each.
    pub mask: u32,
    pub state: PartState,
    /// Earlier parts that overlap it and are not finished.
    pub blockers: u32,
    /// Neighbours in the order table's bucket, oldest first.
    pub in_bucket: Links,
    /// The peer that it was last meant for.
    pub peer: PeerIndex,
    /// Neighbours in that peer's list of sent parts.
    pub in_sent: Links,
    /// The PG's epoch of the last try.
    pub epoch: Epoch,
    /// Tries that brought nothing, for the backoff.
    pub retries: u32,
    /// Tries that ended in a checksum mismatch or a device error.
    pub faults: u8,
    /// Tries that the key was not good for.
    pub denials: u8,
    /// Names the change in every try: the session plus a count of parts, never 0.
    pub origin: u64,
    /// An earlier try may have reached a primary: later ones say so.
    pub maybe_done: bool,
    /// The time of the last try, if this is a change that must take effect at most once.
    pub sent_at: Option<Mono>,
    pub doubt: Option<Doubt>,
    /// The copy that is being asked, unless it is the primary.
    pub copy: Option<SliceId>,
    /// Whether the next try may go to a copy.
    pub may_ask_copy: bool,
    /// Its last try has not asked the node to verify the blocks (`io::verification`).
    pub is_unverified: bool,
    /// Its image's window has let it through.
    pub in_window: bool,
    /// What it counts for in its lane (`share`); 0 until it has started there.
    pub share_cost: u8,
    /// It is decided which thread sends it (`offload`).
    pub has_thread: bool,
    pub parent_read: Option<ParentRead>,
    /// Of a helper, where its answer is noted (`spread`); else `NIL`.
    pub spread: SpreadIndex,
}

impl Part {
    pub(crate) fn new(
        op: OpIndex,
        kind: IoKind,
        object: ObjectId,
        pg: PgId,
        Piece { block, blocks, skip, bytes, .. }: Piece,
        origin: u64,
    ) -> Self {
        Self {
            op,
            kind,
            object,
            pg,
            block,
            blocks,
            skip,
            bytes,
            // An announcement conflicts with nothing, since earlier changes may be waiting for it.
            mask: if kind == IoKind::Announce { 0 } else { mask(block, blocks) },
            state: PartState::Blocked,
            blockers: 0,
            in_bucket: Links::NONE,
            peer: NIL,
            in_sent: Links::NONE,
            epoch: Epoch(0),
            retries: 0,
            faults: 0,
            denials: 0,
            origin,
            maybe_done: false,
            sent_at: None,
            doubt: None,
            copy: None,
            may_ask_copy: true,
            is_unverified: false,
            in_window: false,
            share_cost: 0,
            has_thread: false,
            parent_read: None,
            spread: NIL,
        }
    }

    /// Bytes from the start of the image.
    pub(crate) fn image_offset(&self) -> u64 {
        self.object.index * OBJECT_BYTES as u64
            + u64::from(self.block) * BLOCK_BYTES as u64
            + u64::from(self.skip)
    }

    /// Where its bytes begin in its operation's buffer.
    #[inline]
    pub(crate) fn offset_in(&self, op: &OpState) -> usize {
        self.image_offset().saturating_sub(op.offset) as usize
    }

    /// Whether it reads one shard for another part (`spread`).
    pub(crate) fn is_helper(&self) -> bool {
        self.spread != NIL
    }

    /// Begins its way through the layers: at a snapshot, or at the image as it is now.
    pub(crate) fn start_parent_read(&mut self, snapshot: Option<Layer>) {
        let leg = snapshot.map_or(Leg::Start, |layer| Leg::Snapshot(self.object.in_layer(layer)));
        self.parent_read = Some(ParentRead::new(leg, self.mask));
    }

    /// Whether the answer on this leg is the blocks themselves, and not only their mask.
    pub(crate) fn wants_data_on(&self, leg: Leg) -> bool {
        let copies_up = self.kind == IoKind::Flatten || self.is_fraction();
        self.kind == IoKind::Read || matches!(leg, Leg::Snapshot(_)) && copies_up
    }

    /// The blocks whose data its next try asks for.
    pub(crate) fn wanted_data(&self) -> u32 {
        match &self.parent_read {
            None => self.mask,
            Some(parent_read) if self.wants_data_on(parent_read.leg()) => parent_read.left(),
            Some(_) => 0,
        }
    }

    pub(crate) fn len_bytes(&self) -> usize {
        self.bytes as usize
    }

    /// Records that the last try may have been applied.
    #[inline]
    pub(crate) fn note_maybe_done(&mut self) {
        self.maybe_done = true;
        if let Some(sent_at) = self.sent_at {
            self.doubt.get_or_insert(Doubt { epoch: self.epoch, sent_at, is_comparing: false });
        }
    }

    /// Whether it is a change that a node may have carried out, or still may.
    pub(crate) fn may_take_effect(&self) -> bool {
        self.kind.changes() && self.maybe_done
    }

    /// Whether it is less than a block.
    pub(crate) fn is_fraction(&self) -> bool {
        self.len_bytes() < BLOCK_BYTES
    }

    /// The frames that ask for it and answer it. A fraction of a block is zeroed by writing zeroes.
    pub(crate) fn frames(&self) -> Option<FrameKinds> {
        match self.kind {
            IoKind::Zero if self.is_fraction() => IoKind::Write.frames(),
            kind => kind.frames(),
        }
    }

    /// Whether the later of the two has to wait for the earlier.
    #[inline]
    pub(crate) fn conflicts(&self, other: &Part) -> bool {
        self.mask & other.mask != 0
            && self.object.index == other.object.index
            && self.object.image == other.object.image
            && (self.kind.changes() || other.kind.changes())
    }
}

fn mask(block: u8, blocks: u8) -> u32 {
    let ones = if usize::from(blocks) >= OBJECT_BLOCKS { u32::MAX } else { (1u32 << blocks) - 1 };
    ones.checked_shl(u32::from(block)).unwrap_or(0)
}

/// A range within one object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Piece {
    pub index: u64,
    pub block: u8,
    pub blocks: u8,
    /// See `Part`.
    pub skip: u16,
    pub bytes: u32,
}

impl Piece {
    /// Whole blocks of the object with this index.
    pub(crate) fn of_blocks(index: u64, block: u8, blocks: u8) -> Self {
        Self { index, block, blocks, skip: 0, bytes: u32::from(blocks) * BLOCK_BYTES as u32 }
    }
}

/// Cuts a range of an image at object borders, and off its ends what is less than a block.
pub(crate) fn split(offset: u64, len: u64) -> impl Iterator<Item = Piece> {
    let end = offset.saturating_add(len);
    let mut at = offset;
    std::iter::from_fn(move || {
        if at >= end {
            return None;
        }
        let index = at / OBJECT_BYTES as u64;
        let within = at % OBJECT_BYTES as u64;
        let skip = within % BLOCK_BYTES as u64;
        let left = end - at;
        let block = BLOCK_BYTES as u64;

        let take = match skip {
            0 if left >= block => (OBJECT_BYTES as u64 - within).min(left) / block * block,
            _ => (block - skip).min(left),
        };
        at += take;
        Some(Piece {
            index,
            block: (within / block) as u8,
            blocks: take.div_ceil(block) as u8,
            skip: skip as u16,
            bytes: take as u32,
        })
    })
}

/// How many pieces `split` makes.
pub(crate) fn piece_count(offset: u64, len: u64) -> usize {
    if len == 0 {
        return 0;
    }
    if !(offset | len).is_multiple_of(BLOCK_BYTES as u64) {
        return split(offset, len).count();
    }
    let last = offset.saturating_add(len - 1) / OBJECT_BYTES as u64;
    (last - offset / OBJECT_BYTES as u64 + 1) as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use wire::SECTOR_BYTES;

    proptest! {
        #[test]
        fn pieces_cover_the_range_once_and_never_cross_an_object(
            first in 0u64..1 << 40, sectors in 1u64..70_000, aligned in any::<bool>()
        ) {
            let unit = if aligned { BLOCK_BYTES } else { SECTOR_BYTES } as u64;
            let (offset, len) = (first * unit, (sectors * SECTOR_BYTES as u64).next_multiple_of(unit));
            let mut at = offset;
            let mut count = 0;
            for piece in split(offset, len) {
                let start = piece.index * OBJECT_BYTES as u64
                    + u64::from(piece.block) * BLOCK_BYTES as u64
                    + u64::from(piece.skip);
                prop_assert_eq!(start, at);
                let whole = piece.skip == 0 && piece.bytes as usize == usize::from(piece.blocks) * BLOCK_BYTES;
                let fraction = usize::from(piece.skip) + piece.bytes as usize <= BLOCK_BYTES && piece.blocks == 1;
                prop_assert!(piece.bytes > 0 && (whole || fraction));
                prop_assert!(usize::from(piece.block + piece.blocks) <= OBJECT_BLOCKS);
                at += u64::from(piece.bytes);
                count += 1;
            }
            prop_assert_eq!(at, offset + len);
            prop_assert_eq!(count, piece_count(offset, len));
        }

        #[test]
        fn masks_overlap_exactly_when_ranges_do(a in 0u8..32, b in 0u8..32, la in 1u8..=32, lb in 1u8..=32) {
            let (la, lb) = (la.min(32 - a), lb.min(32 - b));
            let overlap = a < b + lb && b < a + la;
            prop_assert_eq!(mask(a, la) & mask(b, lb) != 0, overlap);
            prop_assert_eq!(mask(a, la).count_ones(), u32::from(la));
        }
    }
}
