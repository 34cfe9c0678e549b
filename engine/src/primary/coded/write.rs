//! Changes of a coded object.
//!
//! New parity needs the *untouched* blocks of the rows that a change writes to. The object is locked while they are read, as for a write of
//! less than a block, and all that let the change begin is checked again afterwards. Members get whole blocks, or only version and
//! marks.
//!
//! A member without room does not leave the in-sync set, which could not spare it: the change is undone by a further version of its
//! base, which needs no block.

use super::join::{NeedsBlocks, WriteBatch};
use super::{RewriteCause, shard_frame, store_shard};
use crate::member_set::MemberSet;
use crate::op::{Encoding, ObjectLock, Op, OpKind, OpStage};
use crate::planted::Bug;
use crate::primary::layered::LayerRoute;
use crate::primary::order::QueuePlace;
use crate::primary::{PgContext, Primary};
use crate::slab::Key;
use crate::stripe::{ALL_BLOCKS, BlockMap, Decoded, PackedBlocks, ZEROES};
use crate::ticket;
use engine_store::{Presence, SliceStore, StoreError};
use reactor::invariant::OrBug;
use reactor::{Env, Frame};
use wire::crc::{LOST_BLOCK_CRC, ZERO_BLOCK_CRC};
use wire::layers::blocks;
use wire::shard::{Base, Code, Marks, Shard, ShardNote, Stripe};
use wire::{BLOCK_BYTES, FrameKind, Header, Layer, ObjectId, Status, Version};

impl Encoding {
    /// For a change of the primary's own that builds on a given state rather than the newest.
    pub(crate) fn on_base(base: Stripe) -> Box<Self> {
        Box::new(Self { base: Some(base), ..Self::default() })
    }

    /// For a change whose untouched blocks have been read. `None` means that the read failed.
    pub(crate) fn with_untouched(untouched: Option<Decoded>) -> Box<Self> {
        Box::new(Self { untouched, ..Self::default() })
    }

    fn note(&self, shard: Shard) -> ShardNote {
        let version = self.base.unwrap_or_default().version;
        let base = if self.is_whole { Base::Keeps(version) } else { Base::Changes(version) };
        ShardNote { shard, base, marks: self.marks, changed: self.changed, is_stable: false }
    }

    /// Submits the primary's shard to the local store.
    pub(crate) fn store(
        &self,
        store: &mut SliceStore,
        env: &mut dyn Env,
        ticket: u64,
        object: ObjectId,
        version: Version,
        shard: Shard,
    ) -> Result<(), StoreError> {
        store_shard(store, env, ticket, object, version, self.note(shard), &self.pieces)
    }

    /// The frame that carries a member's shard.
    pub(crate) fn frame(&self, header: Header, shard: Shard) -> Frame {
        shard_frame(header, self.note(shard), &self.pieces)
    }
}

/// The effect of one or more changes on an object's marks.
#[derive(Clone, Copy)]
pub(super) struct MarksEdit {
    before: Marks,
    after: Marks,
    touched: u32,
}

impl MarksEdit {
    fn new(before: Marks) -> Self {
        Self { before, after: before, touched: 0 }
    }

    /// The effect of these changes and then `op`.
    pub(super) fn followed_by(self, op: &Op) -> Self {
        let piece = op.piece();
        let is_above_base = op.object().layer() != Layer::BASE;

        let mut new = Marks::default();
        for block in blocks(piece.mask) {
            let Some((bytes, crc)) = piece.get(block) else { continue };
            match crc {
                ZERO_BLOCK_CRC if is_above_base && bytes == ZEROES => new.whiteouts |= 1 << block,
                LOST_BLOCK_CRC if op.kind == OpKind::Decide && bytes == ZEROES => new.lost |= 1 << block,
                _ => new.data |= 1 << block,
            }
        }
        if op.kind == OpKind::Zero && is_above_base {
            new.whiteouts = piece.mask;
        }

        Self {
            before: self.before,
            after: self.after.without(piece.mask).under(new),
            touched: self.touched | piece.mask,
        }
    }

    /// The blocks whose part in the parity changes.
    fn changed_blocks(self) -> u32 {
        self.touched & (self.before.data | self.after.data)
    }

    /// The other data blocks in the rows of the changed ones, which the new parity is also made of.
    pub(super) fn untouched_blocks(self, code: Code) -> u32 {
        code.blocks_in(code.rows_of(self.changed_blocks())) & self.after.data & !self.touched
    }
}

impl Op {
    /// The blocks that this change sets, with its payload.
    pub(super) fn piece(&self) -> PackedBlocks {
        let mask = if self.kind == OpKind::Decide { self.header.block_mask() } else { self.mask };
        PackedBlocks { mask, data: self.payload.clone(), crcs: self.crcs.clone() }
    }
}

/// Adds a batch's payloads to the untouched blocks in `row_blocks`, and computes what each position gets.
#[inline]
fn encode_batch(
    cx: &mut PgContext,
    key: Key,
    code: Code,
    batch: &WriteBatch,
    row_blocks: &mut BlockMap,
) -> Result<Vec<PackedBlocks>, Status> {
    let first = cx.shared.ops.get(key).ok_or(Status::Busy)?;
    if first.payload.is_some() {
        row_blocks.add(first.piece());
    }
    for joined_key in &batch.joined {
        if let Some(op) = cx.shared.ops.get(*joined_key)
            && op.payload.is_some()
        {
            row_blocks.add(op.piece());
        }
    }

    let data_blocks = batch.edit.after.data;
    let mut changed = batch.edit.changed_blocks();
    if cx.planted.has(Bug::TrimLeavesParity) {
        changed &= data_blocks;
    }
    let pieces = row_blocks.encode(cx.env, cx.shared.coders.of(code), changed, data_blocks);

    // The local store verifies only its own shard. The payload is checked after encoding, so that damage meanwhile shows too.
    let mut is_sound = first.kind != OpKind::Write || first.piece().is_sound();
    if cx.planted.has(Bug::PayloadUnchecked) {
        is_sound = true;
    }
    if !is_sound {
        return Err(Status::Corrupt);
    }
    pieces.ok_or(Status::Busy)
}

impl Primary {
    /// The other blocks that a change of `changed` may need for its parity. There are none in a replicated pool.
    pub(crate) fn untouched_blocks(&self, cx: &PgContext, object: ObjectId, changed: u32) -> u32 {
        let Some(code) = self.shard.map(Shard::code) else { return 0 };
        let data_blocks = Self::stripe_of(cx, object).marks.unwrap_or_default().data;
        code.blocks_in(code.rows_of(changed)) & data_blocks & !changed
    }

    /// Computes the shards of a change that may start. Returns false if the change has failed, or waits for its untouched blocks.
    pub(crate) fn encode(&mut self, cx: &mut PgContext, key: Key, entry_key: Key) -> bool {
        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return false };
        let Some(code) = self.shard.or_bug().map(Shard::code) else { return false };
        let object = op.object();
        let deletes = op.deletes();
        let is_whole = op.replaces();

        let mut prepared = op.coded.take();
        let given_base = prepared.as_ref().and_then(|encoding| encoding.base);
        let base = given_base.unwrap_or_else(|| Self::stripe_of(cx, object));

        // Blocks that were read at another version would give the wrong parity.
        let mut untouched = None;
        if let Some(encoding) = &mut prepared
            && let Some(read) = encoding.untouched.take()
        {
            let mut is_current = read.stripe == base;
            if cx.planted.has(Bug::RowsOfAnotherVersion) {
                is_current = true;
            }
            if is_current && read.object == object {
                untouched = Some(read.blocks);
            }
        }

        let Some(op) = cx.shared.ops.get(key).or_bug() else { return false };
        let marks_before = if is_whole { Marks::default() } else { base.marks.unwrap_or_default() };
        let mut edit = MarksEdit::new(marks_before);
        if !deletes {
            edit = edit.followed_by(op);
        }

        let already_read = untouched.as_ref().map(BlockMap::mask);
        let batch = match self.plan_batch(cx, key, entry_key, code, edit, already_read) {
            Ok(batch) => batch,
            Err(NeedsBlocks(needed)) => {
                self.read_untouched(cx, key, entry_key, needed);
                return false;
            }
        };

        let mut row_blocks = untouched.unwrap_or_default();
        let pieces = match encode_batch(cx, key, code, &batch, &mut row_blocks) {
            Ok(pieces) => pieces,
            Err(status) => {
                self.conclude(cx, key, status);
                return false;
            }
        };

        // The box is allocated only now, so that a change which first has to read does not allocate two.
        let mut encoding = prepared.unwrap_or_default();
        *encoding = Encoding {
            untouched: None,
            base: Some(base),
            is_whole,
            marks: if deletes { None } else { Some(batch.edit.after) },
            changed: if is_whole { ALL_BLOCKS } else { batch.edit.touched },
            pieces,
            joined: batch.joined,
            is_refused: false,
            is_undo: false,
        };

        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return false };
        op.coded = Some(encoding);
        true
    }

    /// Reads a change's untouched blocks. No other change of the object starts until they are here.
    fn read_untouched(&mut self, cx: &mut PgContext, key: Key, entry_key: Key, needed: u32) {
        // A change of the primary's own has to bring these blocks itself.
        let Some(op) = cx.shared.ops.get_mut(key).filter(|op| !op.kind.is_own()) else {
            return self.conclude(cx, key, Status::Busy);
        };
        op.stage = OpStage::Merging;
        op.entry = entry_key;
        let object = op.object();

        self.read_newest(cx, key.tagged(ticket::UNTOUCHED), object, needed);

        if cx.planted.has(Bug::RowsOfAnotherVersion) {
            return;
        }
        cx.set_lock(entry_key, ObjectLock::Merge);
    }

    /// Starts the change whose untouched blocks have been read, if it still may start.
    pub(super) fn on_untouched_read(
        &mut self,
        cx: &mut PgContext,
        key: Key,
        result: Result<Decoded, StoreError>,
    ) {
        // A primary that steps down discards its operations before their reads.
        let Some(op) = cx.shared.ops.get_mut(key) else { return };
        let object = op.object();
        let header = op.header;
        let has_client = op.client.is_some();
        let failure = result.as_ref().err().copied();
        op.coded = Some(Encoding::with_untouched(result.ok()));

        let Some(entry_key) = self.ensure_entry(cx, object) else {
            return self.conclude(cx, key, Status::NotPrimary);
        };
        Self::release_merge_lock(cx, entry_key);

        let mut is_routed = cx.shared.cluster_settings.is_plain(&header)
            || matches!(self.route_of(cx, key), Ok(LayerRoute::Change { target, .. }) if target == object.layer());
        if cx.planted.has(Bug::NoCheckAfterRows) {
            is_routed = true;
        }
        let may_start = is_routed && self.may_start(cx, key, entry_key, QueuePlace::Front);
        let was_merged = header.kind == FrameKind::Write && (header.payload_len as usize) < BLOCK_BYTES;

        match failure {
            _ if !has_client => self.ops.discard(&mut cx.shared.ops, key),
            // The client retries until the untouched blocks are repaired or given up.
            Some(error) if error.is_bad_block() => {
                self.conclude(cx, key, Status::NotActive);
                self.start_rewrite(cx, entry_key, RewriteCause::FailedWrite);
            }
            Some(_) => self.conclude(cx, key, Status::Busy),
            None if may_start => self.start_change(cx, key, entry_key),
            // A write of less than a block cannot wait, since the block that it was merged into may change meanwhile.
            None if was_merged => self.conclude(cx, key, Status::Busy),
            None if is_routed => Self::enqueue(cx, key, entry_key, QueuePlace::Front),
            None => self.route(cx, key, entry_key),
        }
        self.start_waiters(cx, entry_key);
    }

    /// Marks a change to be undone, because a member has no room for it. Returns false if undoing it would not help.
    pub(crate) fn undo_later(&mut self, cx: &mut PgContext, key: Key, member: usize) -> bool {
        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return false };
        let left_out = self.left_to_recovery(op.object());
        let Some(encoding) = &mut op.coded else { return false };
        if encoding.changed == 0 || encoding.marks.is_none() {
            return false;
        }

        encoding.is_refused = true;
        self.confirm(cx, key, MemberSet::of(member) | left_out);
        true
    }

    /// Concludes a change that has ended on all members. Returns true if it is committed; otherwise it stays in flight, to be undone.
    pub(crate) fn commit_or_undo(&mut self, cx: &mut PgContext, key: Key) -> bool {
        let Some(op) = cx.shared.ops.get(key).or_bug() else { return false };
        if let Some(encoding) = &op.coded
            && encoding.is_refused
        {
            let base = encoding.base.unwrap_or_default();
            self.start_undo(cx, key, base);
            return false;
        }

        let object = op.object();
        let version = op.version;
        self.declare_stable(cx, object, version);
        true
    }

    /// Turns a refused change into one that restores its base under the next version.
    fn start_undo(&mut self, cx: &mut PgContext, key: Key, base: Stripe) {
        let Some(op) = cx.shared.ops.get(key).or_bug() else { return };
        let Some(shard) = self.shard.or_bug() else { return };
        let object = op.object();
        let entry_key = op.entry;
        let version = Version { epoch: self.epoch, counter: op.version.counter + 1 };
        let undo = Encoding {
            base: Some(base),
            is_whole: base.marks.is_none(),
            marks: base.marks,
            is_undo: true,
            ..Encoding::default()
        };

        cx.set_in_flight_bound(self.in_flight_bound(1));
        // A store that is busy is asked again with the next tick.
        let Ok(store) = cx.shared.store(self.at) else { return };
        if undo.store(store, cx.env, key.tagged(ticket::OP), object, version, shard).is_err() {
            return;
        }

        self.end_joined(cx, key);
        let mut back_to = Some(base.version);
        if cx.planted.has(Bug::OriginsSurviveUndo) {
            back_to = None;
        }
        Self::replace_origins(cx, object, None, back_to);
        Self::redetect_duplicates(cx, entry_key);

        let members = self.members.all() - self.left_to_recovery(object);
        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return };
        let Some(entry) = cx.shared.entries.get_mut(entry_key).or_bug() else { return };
        entry.presence =
            if base.marks.is_some() { Presence::Live(version) } else { Presence::Tombstone(version) };
        op.version = version;
        self.unconfirmed_changes += 1;
        op.mask = 0;
        op.pending = MemberSet::LOCAL | members;
        op.coded = Some(Box::new(undo));

        cx.local.inflight += 1;
        cx.shared.metrics.undone_changes.add(1);
        for member in members.iter() {
            self.send_change(cx, key, member);
        }
    }
}
