//! What is in flight on a primary: operations, and for each object the queues that order them.
//!
//! The operations of one object form two singly linked lists through the operation table. Those *in flight* have a version, and
//! their copies are being written. The *waiting* ones are behind an overlapping change, the object's lock, or another waiter.
//! An object with neither has no entry, so a read of a quiet object touches one hash slot.
//!
//! # Invariants
//!
//! - An operation is in at most one list.
//! - `ObjectEntry::inflight` has only changes that have started, in the order of their versions.
//! - `ObjectEntry::inflight_mask` covers the blocks of all of them.

use crate::member_set::MemberSet;
use crate::metrics::OpClass;
use crate::slab::{Key, Slab};
use crate::stripe::{ALL_BLOCKS, Decoded, PackedBlocks};
use engine_store::{Presence, Verifier};
use reactor::invariant::{OrBug, holds, impossible};
use reactor::{ConnId, IoBuf, Mono};
use wire::frame::{FLAG_PART, FLAG_RESENT, FLAG_UNVERIFIED};
use wire::resend::FLAG_INQUIRY;
use wire::shard::{Marks, Stripe};
use wire::{BLOCK_BYTES, BlockCrcs, FrameKind, Header, ObjectId, Version};

/// Who verifies the blocks that answer a client's read.
#[inline]
pub(crate) fn verifier_of(read: &Header) -> Verifier {
    if read.flags & FLAG_UNVERIFIED != 0 { Verifier::Reader } else { Verifier::Store }
}

/// What an operation does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OpKind {
    Read,
    Write,
    Zero,
    Delete,
    /// Removes a tombstone from all copies.
    Purge,
    /// Applies a `primary::decision`. `Op::header` is that of the frame that members get.
    Decide,
}

impl OpKind {
    /// Whether the primary makes this change by itself. No client waits for it, and it locks its object against recovery.
    pub(crate) fn is_own(self) -> bool {
        matches!(self, Self::Purge | Self::Decide)
    }
}

/// The class under which a client's operation is counted.
pub(crate) fn class_of(kind: OpKind) -> Option<OpClass> {
    match kind {
        OpKind::Read => Some(OpClass::Read),
        OpKind::Write => Some(OpClass::Write),
        OpKind::Zero => Some(OpClass::Zero),
        OpKind::Delete => Some(OpClass::Delete),
        OpKind::Purge | OpKind::Decide => None,
    }
}

/// How far an operation has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OpStage {
    /// In its PG's queue: the PG is not active, or not yet at the operation's epoch.
    Queued,
    /// In its object's waiting list, or paused for a snapshot.
    Waiting,
    /// A change for which other blocks are being read: the one that a piece belongs into, or those of its rows.
    Merging,
    /// A write that has joined another, and ends with it.
    Joined,
    /// A read at the store, or a change with a version on its way to all copies.
    Started,
    /// A change whose primary has stepped down. Only the local store's completion is still awaited.
    Orphan,
}

/// Where an operation's answer goes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Client {
    pub(crate) conn: ConnId,
}

/// What an operation takes of its image's window (`fairness`), for as long as it has a client. The default is nothing.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Charge {
    pub(crate) flow: Key,
    pub(crate) bytes: u32,
}

/// One read or change of one object.
pub(crate) struct Op {
    pub(crate) kind: OpKind,
    pub(crate) stage: OpStage,
    pub(crate) pg: Key,
    /// The object's entry; `NONE` for a read that is at the store.
    pub(crate) entry: Key,
    /// `None` once answered, or when the client has gone.
    pub(crate) client: Option<Client>,
    pub(crate) charge: Charge,
    /// The request. Its epoch follows the PG's for as long as the primary stays.
    pub(crate) header: Header,
    pub(crate) crcs: BlockCrcs,
    pub(crate) payload: Option<IoBuf>,
    /// The blocks of the object that it touches.
    pub(crate) mask: u32,
    /// Assigned when a change starts.
    pub(crate) version: Version,
    /// The version that the change builds on.
    pub(crate) before: Version,
    /// The copies on which the change is not yet durable.
    pub(crate) pending: MemberSet,
    /// The change's number within its PG. Changes are sent again in this order.
    pub(crate) seq: u64,
    pub(crate) arrived: Mono,
    /// The next operation in the object's list.
    pub(crate) next: Key,
    /// How often its read has met a bad block.
    pub(crate) retries: u8,
    /// The index of the local slice, once admitted.
    pub(crate) at: usize,
    /// The client has sent a change again that was applied before, so it is only answered.
    pub(crate) is_duplicate: bool,
    /// It waits until an object of its stack may be read (`primary::layered`).
    pub(crate) as_reader: bool,
    /// A member answers this read (`sealed`), and no primary owns it.
    pub(crate) on_copy: bool,
    /// Set for a change in a coded pool.
    pub(crate) coded: Option<Box<Encoding>>,
}

impl Op {
    /// A change without a client, of the whole object that the header names.
    pub(crate) fn own(kind: OpKind, pg: Key, entry: Key, header: Header, now: Mono) -> Self {
        Self {
            kind,
            stage: OpStage::Waiting,
            pg,
            entry,
            client: None,
            charge: Charge::default(),
            header,
            crcs: BlockCrcs::default(),
            payload: None,
            mask: ALL_BLOCKS,
            version: Version::default(),
            before: Version::default(),
            pending: MemberSet::EMPTY,
            seq: 0,
            arrived: now,
            next: Key::NONE,
            retries: 0,
            at: 0,
            is_duplicate: false,
            as_reader: false,
            on_copy: false,
            coded: None,
        }
    }

    pub(crate) fn object(&self) -> ObjectId {
        self.header.object
    }

    /// Whether it is a change that has a version and is not yet on all copies.
    pub(crate) fn is_in_flight(&self) -> bool {
        self.stage == OpStage::Started && self.kind != OpKind::Read
    }

    /// Whether it is a write of less than a block, which has yet to be merged into that block.
    pub(crate) fn is_piece(&self) -> bool {
        self.kind == OpKind::Write && self.payload.as_ref().is_some_and(|data| data.len() < BLOCK_BYTES)
    }

    #[inline]
    pub(crate) fn is_resent_change(&self) -> bool {
        self.header.flags & FLAG_RESENT != 0 && self.kind != OpKind::Read
    }

    /// Whether its client only asks if an earlier attempt was applied.
    #[inline]
    pub(crate) fn is_inquiry(&self) -> bool {
        self.is_resent_change() && self.header.flags & FLAG_INQUIRY != 0
    }

    /// Whether the client of a waiting operation has sent it again, or given it up.
    #[inline]
    pub(crate) fn is_abandoned(&self) -> bool {
        self.client.is_none() && self.kind != OpKind::Purge
    }

    /// Whether this coded change is to be undone, because a member had no room for it.
    pub(crate) fn is_refused(&self) -> bool {
        self.coded.as_ref().is_some_and(|encoding| encoding.is_refused)
    }

    /// By how much a change that has started raises its object's counter.
    #[inline]
    pub(crate) fn counter_step(&self) -> u64 {
        self.version.counter - self.before.counter
    }

    /// Whether it leaves a tombstone.
    #[inline]
    pub(crate) fn deletes(&self) -> bool {
        self.kind == OpKind::Delete || self.header.kind == FrameKind::SubDelete
    }

    /// Whether it takes the place of whatever a member has of the object.
    pub(crate) fn replaces(&self) -> bool {
        match self.kind {
            OpKind::Delete => true,
            OpKind::Decide => self.header.flags & FLAG_PART == 0,
            OpKind::Read | OpKind::Write | OpKind::Zero | OpKind::Purge => false,
        }
    }

    /// A discard that deletes its object still counts as a discard.
    #[inline]
    pub(crate) fn counted_as(&self) -> OpKind {
        if self.kind == OpKind::Delete && self.header.kind != FrameKind::Delete {
            OpKind::Zero
        } else {
            self.kind
        }
    }
}

/// Which job keeps changes of an object from starting.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ObjectLock {
    Free,
    /// A `Recovery` brings the object to members.
    Recovery(Key),
    /// A change of the primary's own is in flight.
    OwnChange,
    /// Blocks are being read that a change needs.
    Merge,
    /// A `Fetch` looks for a good state of the object. Only this lock also stops reads.
    Fetch(Key),
    /// A `ScrubCheck` compares the copies.
    Scrub(Key),
}

/// A queue of operations: head and tail of a list through the table.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OpQueue {
    head: Key,
    tail: Key,
}

impl OpQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.head.is_none()
    }

    /// The first operation, or `Key::NONE`.
    #[inline]
    pub(crate) fn front(&self) -> Key {
        self.head
    }

    pub(crate) fn push(&mut self, ops: &mut Slab<Op>, key: Key) {
        if let Some(op) = ops.get_mut(key) {
            op.next = Key::NONE;
        }

        match ops.get_mut(self.tail) {
            Some(last) => last.next = key,
            None => self.head = key,
        }
        self.tail = key;
    }

    pub(crate) fn push_front(&mut self, ops: &mut Slab<Op>, key: Key) {
        if let Some(op) = ops.get_mut(key).or_bug() {
            op.next = self.head;
        }

        if self.is_empty() {
            self.tail = key;
        }
        self.head = key;
    }

    pub(crate) fn pop(&mut self, ops: &mut Slab<Op>) -> Option<Key> {
        if self.is_empty() {
            return None;
        }

        let key = self.head;
        self.head = ops.get(key).or_bug().map_or(Key::NONE, |op| op.next);
        if self.is_empty() {
            self.tail = Key::NONE;
        }
        Some(key)
    }

    /// Removes an operation that has already left the table, and was followed by `next`. The search is short, since a list has only
    /// the concurrent operations of one object.
    pub(crate) fn unlink(&mut self, ops: &mut Slab<Op>, key: Key, next: Key) {
        let mut previous = Key::NONE;
        let mut current = self.head;
        while current != key {
            let Some(op) = ops.get(current) else { return impossible() };
            previous = current;
            current = op.next;
        }

        match ops.get_mut(previous) {
            Some(op) => op.next = next,
            None => self.head = next,
        }
        if self.tail == key {
            self.tail = previous;
        }
    }

    /// The operations with their keys, first to last.
    pub(crate) fn iter<'a>(&self, ops: &'a Slab<Op>) -> impl Iterator<Item = (Key, &'a Op)> {
        let mut next = self.head;
        std::iter::from_fn(move || {
            let key = next;
            let op = ops.get(key)?;
            next = op.next;
            Some((key, op))
        })
    }

    #[inline]
    pub(crate) fn any(&self, ops: &Slab<Op>, is_wanted: impl Fn(&Op) -> bool) -> bool {
        self.iter(ops).any(|(_, op)| is_wanted(op))
    }

    /// The keys of the wanted operations, for work that changes the queue on its way.
    pub(crate) fn select(&self, ops: &Slab<Op>, is_wanted: impl Fn(&Op) -> bool) -> Vec<Key> {
        self.iter(ops).filter(|(_, op)| is_wanted(op)).map(|(key, _)| key).collect()
    }

    /// The union of the operations' blocks.
    #[inline]
    pub(crate) fn blocks(&self, ops: &Slab<Op>) -> u32 {
        self.iter(ops).fold(0, |mask, (_, op)| mask | op.mask)
    }
}

/// An object that has operations, or is locked.
pub(crate) struct ObjectEntry {
    pub(crate) id: ObjectId,
    /// The next entry of its stack.
    pub(crate) sibling: Key,
    pub(crate) pg: Key,
    pub(crate) inflight: OpQueue,
    /// The blocks of the changes in flight. In a coded pool it has all blocks, since a read may need any of them.
    pub(crate) inflight_mask: u32,
    pub(crate) waiting: OpQueue,
    pub(crate) lock: ObjectLock,
    /// What the local store holds once all changes in flight are durable.
    pub(crate) presence: Presence,
}

impl ObjectEntry {
    #[inline]
    pub(crate) fn is_locked(&self) -> bool {
        !matches!(self.lock, ObjectLock::Free)
    }

    /// Whether these blocks are being changed or repaired.
    #[inline]
    pub(crate) fn hinders_reading(&self, mask: u32) -> bool {
        self.inflight_mask & mask != 0 || matches!(self.lock, ObjectLock::Fetch(_))
    }

    /// Whether nothing works on the object. Operations may still wait for it.
    #[inline]
    pub(crate) fn is_quiescent(&self) -> bool {
        self.inflight.is_empty() && !self.is_locked()
    }

    /// Whether the entry can be dropped.
    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        self.is_quiescent() && self.waiting.is_empty()
    }

    /// Checks the module's invariants for the entry with this key.
    pub(crate) fn check_invariants(&self, key: Key, ops: &Slab<Op>) {
        holds(!self.inflight.any(ops, |op| !op.is_in_flight() || op.entry != key));
        holds(!self.waiting.any(ops, |op| op.stage != OpStage::Waiting || op.entry != key));
        holds(self.inflight.iter(ops).is_sorted_by_key(|(_, op)| op.version));
        holds(self.inflight.blocks(ops) & !self.inflight_mask == 0);
    }
}

/// The blocks `block .. block + blocks` as a mask, as far as they lie within an object.
pub(crate) fn range_mask(block: u32, blocks: u16) -> u32 {
    if block >= u32::BITS {
        return 0;
    }

    let ones = if u32::from(blocks) >= u32::BITS { ALL_BLOCKS } else { (1 << blocks) - 1 };
    ones << block
}

/// The additional state of an operation that changes a coded object.
#[derive(Default)]
pub(crate) struct Encoding {
    /// The untouched blocks of the change's rows, which were read for the new parity.
    pub(crate) untouched: Option<Decoded>,
    /// The state that the change builds on. Before it starts, `None` stands for the newest state.
    pub(crate) base: Option<Stripe>,
    /// Members get whole shards, whatever they have.
    pub(crate) is_whole: bool,
    pub(crate) marks: Option<Marks>,
    pub(crate) changed: u32,
    /// What each position gets.
    pub(crate) pieces: Vec<PackedBlocks>,
    /// The writes that are answered together with this change (`join`).
    pub(crate) joined: Vec<Key>,
    /// A member had no room for the change.
    pub(crate) is_refused: bool,
    /// The operation now undoes its own change, so members forget its origins.
    pub(crate) is_undo: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(ops: &mut Slab<Op>) -> Key {
        let header = Header::new(FrameKind::Read, 0);
        ops.insert(Op::own(OpKind::Read, Key::NONE, Key::NONE, header, Mono(0)))
    }

    #[test]
    fn queues_keep_order_through_removals_at_every_place() {
        for removed in 0..4 {
            let mut ops = Slab::with_capacity(4);
            let mut queue = OpQueue::default();
            let mut keys: Vec<Key> = (0..4).map(|_| op(&mut ops)).collect();
            for key in &keys[1..] {
                queue.push(&mut ops, *key);
            }
            queue.push_front(&mut ops, keys[0]);
            let gone = keys.remove(removed);
            let next = ops.remove(gone).unwrap().next;
            queue.unlink(&mut ops, gone, next);
            let last = op(&mut ops);
            queue.push(&mut ops, last);
            keys.push(last);
            let seen: Vec<Key> = std::iter::from_fn(|| queue.pop(&mut ops)).collect();
            assert_eq!(seen, keys, "removed {removed}");
            assert!(queue.is_empty());
        }
    }

    #[test]
    fn masks_cover_exactly_the_range() {
        assert_eq!(range_mask(0, 32), u32::MAX);
        assert_eq!(range_mask(31, 1), 1 << 31);
        assert_eq!(range_mask(4, 2), 0b11_0000);
        assert_eq!(range_mask(40, 1), 0);
    }
}
