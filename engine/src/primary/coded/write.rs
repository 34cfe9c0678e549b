//! Changes of a coded object.
//!
//! New parity needs the other blocks of the rows that a change touches. The object is held while they are read, as for a write of
//! less than a block, and all that let the change begin is checked again afterwards. Members get whole blocks, or only version and
//! marks.
//!
//! A member without room does not leave the in-sync set, which could not spare it: the change is undone by a further version of its
//! base, which needs no block.

use super::{shard_frame, store_shard};
use crate::op::{Encoding, Exclusive, LOCAL, Op, OpKind, Stage};
use crate::planted::Bug;
use crate::primary::layered::Route;
use crate::primary::{Context, Primary};
use crate::slab::Key;
use crate::stripe::{Blocks, Decoded, Piece, ZEROES};
use crate::ticket;
use engine_store::{Presence, SliceStore, StoreError};
use reactor::invariant::OrBug;
use reactor::{Env, Frame};
use wire::crc::{LOST_BLOCK_CRC, ZERO_BLOCK_CRC};
use wire::layers::blocks;
use wire::shard::{Base, Code, Marks, Shard, ShardNote, Stripe};
use wire::{BLOCK_BYTES, FrameKind, Header, Layer, ObjectId, Status, Version};

impl Encoding {
    /// For a change of the primary's own.
    pub(crate) fn with(base: Option<Stripe>, others: Option<Decoded>) -> Box<Self> {
        Box::new(Self { base, others, ..Self::default() })
    }

    fn note(&self, shard: Shard) -> ShardNote {
        let base = self.base.unwrap_or_default().version;
        let base = if self.is_whole { Base::Keeps(base) } else { Base::Changes(base) };
        ShardNote { shard, base, marks: self.marks, changed: self.changed, is_stable: false }
    }

    /// Hands the primary's shard to its store.
    pub(crate) fn store(
        &self,
        store: &mut SliceStore,
        env: &mut dyn Env,
        ticket: u64,
        of: (ObjectId, Version),
        shard: Shard,
    ) -> Result<(), StoreError> {
        store_shard(store, env, ticket, of, self.note(shard), &self.pieces)
    }

    /// A member's.
    pub(crate) fn frame(&self, header: Header, shard: Shard) -> Frame {
        shard_frame(header, self.note(shard), &self.pieces)
    }
}

/// What one or more changes make of an object's marks.
#[derive(Clone, Copy)]
pub(super) struct Edit {
    before: Marks,
    after: Marks,
    touched: u32,
}

impl Edit {
    fn of(before: Marks) -> Self {
        Self { before, after: before, touched: 0 }
    }

    /// With a further change.
    pub(super) fn then(self, op: &Op) -> Self {
        let (piece, is_layer) = (op.piece(), op.object().layer() != Layer::BASE);
        let mut new = Marks::default();
        for (block, (bytes, crc)) in blocks(piece.mask).filter_map(|block| Some((block, piece.get(block)?))) {
            *match crc {
                ZERO_BLOCK_CRC if is_layer && bytes == ZEROES => &mut new.whiteouts,
                LOST_BLOCK_CRC if op.kind == OpKind::Decide && bytes == ZEROES => &mut new.lost,
                _ => &mut new.data,
            } |= 1 << block;
        }
        if op.kind == OpKind::Zero && is_layer {
            new.whiteouts = piece.mask;
        }
        Self { after: self.after.without(piece.mask).under(new), touched: self.touched | piece.mask, ..self }
    }

    /// The blocks whose part in the parity changes.
    fn differing(self) -> u32 {
        self.touched & (self.before.data | self.after.data)
    }

    /// The other blocks that their new parity is made of.
    pub(super) fn needs(self, code: Code) -> u32 {
        code.blocks_in(code.rows_of(self.differing())) & self.after.data & !self.touched
    }
}

impl Op {
    /// The blocks that a change sets, and what it brings for them.
    pub(super) fn piece(&self) -> Piece {
        let mask = if self.kind == OpKind::Decide { self.header.block } else { self.mask };
        Piece { mask, data: self.payload.clone(), crcs: self.crcs.clone() }
    }

    /// Whether a change is to be undone.
    pub(crate) fn is_refused(&self) -> bool {
        self.coded.as_ref().is_some_and(|encoding| encoding.is_refused)
    }

    fn deletes(&self) -> bool {
        self.kind == OpKind::Delete || self.header.kind == FrameKind::SubDelete
    }
}

impl Primary {
    /// The other blocks that a change of these blocks may need for its parity: none in a replicated pool.
    pub(crate) fn others_of(&self, cx: &Context, object: ObjectId, changed: u32) -> u32 {
        let Some(code) = self.shard.map(Shard::code) else { return 0 };
        let data = Self::stripe_of(cx, object).marks.unwrap_or_default().data;
        code.blocks_in(code.rows_of(changed)) & data & !changed
    }

    /// Makes the shards of a change that may start. False when it has failed, or other blocks are read first.
    pub(crate) fn encode(&mut self, cx: &mut Context, key: Key, obj: Key) -> bool {
        let (Some(op), Some(shard)) = (cx.shared.ops.get_mut(key).or_bug(), self.shard.or_bug()) else {
            return false;
        };
        let mut encoding = op.coded.take().unwrap_or_default();
        let (object, code, deletes, is_whole) = (op.object(), shard.code(), op.deletes(), op.replaces());
        let base = encoding.base.unwrap_or_else(|| Self::stripe_of(cx, object));
        let is_current = |others: &Decoded| others.stripe == base || cx.bug(Bug::RowsOfAnotherVersion);
        let others = encoding.others.take().filter(|others| others.object == object && is_current(others));
        let Some(op) = cx.shared.ops.get(key).or_bug() else { return false };
        let first = Edit::of(base.marks.filter(|_| !is_whole).unwrap_or_default());
        let first = if deletes { first } else { first.then(op) };
        let have = others.as_ref().map(|others| others.blocks.mask());
        let (edit, joined) = match self.joiners(cx, key, obj, first, have) {
            Ok(joined) => joined,
            Err(needed) => {
                self.read_others(cx, key, obj, needed);
                return false;
            }
        };
        let mut all = others.map_or_else(Blocks::default, |others| others.blocks);
        let ops = [key].into_iter().chain(joined.iter().copied()).filter_map(|key| cx.shared.ops.get(key));
        ops.filter(|op| op.payload.is_some()).for_each(|op| all.add(op.piece()));
        let changed =
            edit.differing() & if cx.bug(Bug::TrimLeavesParity) { edit.after.data } else { u32::MAX };
        let pieces = all.cut(cx.env, cx.shared.coders.of(code), [changed, edit.after.data], true);
        // The own store sees one shard only. After encoding, so that damage meanwhile shows too.
        let is_sound = op.kind != OpKind::Write || op.piece().is_sound() || cx.bug(Bug::PayloadUnchecked);
        let (Some(pieces), true, Some(op)) = (pieces, is_sound, cx.shared.ops.get_mut(key)) else {
            self.fail(cx, key, if is_sound { Status::Busy } else { Status::Corrupt });
            return false;
        };
        let (marks, changed) =
            ((!deletes).then_some(edit.after), if is_whole { u32::MAX } else { edit.touched });
        *encoding =
            Encoding { base: Some(base), is_whole, marks, changed, pieces, joined, ..Encoding::default() };
        op.coded = Some(encoding);
        true
    }

    /// Nothing that changes the object starts until the blocks are here. A change of the primary's own has to bring them.
    fn read_others(&mut self, cx: &mut Context, key: Key, obj: Key, needed: u32) {
        let Some(op) = cx.shared.ops.get_mut(key).filter(|op| !op.kind.is_own()) else {
            return self.fail(cx, key, Status::Busy);
        };
        (op.stage, op.obj) = (Stage::Merging, obj);
        let object = op.object();
        if !cx.bug(Bug::RowsOfAnotherVersion) {
            self.set_exclusive(cx, obj, Exclusive::Merge);
        }
        self.read_newest(cx, key.tagged(ticket::OTHERS), object, needed);
    }

    /// Starts the change, if it still may.
    pub(super) fn others_read(&mut self, cx: &mut Context, key: Key, found: Result<Decoded, StoreError>) {
        let Some(op) = cx.shared.ops.get_mut(key) else { return };
        let (object, header, is_wanted) = (op.object(), op.header, op.client.is_some());
        let failure = found.as_ref().err().copied();
        op.coded = Some(Encoding::with(None, found.ok()));
        let Some(obj) = self.make(cx, object) else { return self.fail(cx, key, Status::NotPrimary) };
        self.end_merge(cx, obj);
        let is_routed = cx.shared.cluster_settings.is_plain(&header)
            || matches!(self.route_of(cx, key), Ok(Route::Change(layer, _)) if layer == object.layer())
            || cx.bug(Bug::NoCheckAfterRows);
        let may_start = is_routed && self.may_start(cx, key, obj, true);
        // What a piece was merged with may change while it waits.
        let was_merged = header.kind == FrameKind::Write && (header.payload_len as usize) < BLOCK_BYTES;
        match failure {
            _ if !is_wanted => self.ops.discard(&mut cx.shared.ops, key),
            None if may_start => self.start_change(cx, key, obj),
            // The client asks again until the other blocks are back, or given up.
            Some(error) if error.is_bad_block() => {
                self.fail(cx, key, Status::NotActive);
                self.rewrite(cx, obj, true);
            }
            _ if was_merged || failure.is_some() => self.fail(cx, key, Status::Busy),
            _ if is_routed => self.wait(cx, key, obj, true),
            _ => self.route(cx, key, obj),
        }
        self.progress(cx, obj);
    }

    /// A member has no room for a change. False when undoing that would not help.
    pub(crate) fn undo_later(&mut self, cx: &mut Context, key: Key, index: usize) -> bool {
        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return false };
        let left_out = self.recovery_brings(op.object());
        let brings_data = |encoding: &&mut Box<Encoding>| encoding.changed != 0 && encoding.marks.is_some();
        let Some(encoding) = op.coded.as_mut().filter(brings_data) else { return false };
        encoding.is_refused = true;
        self.bits_done(cx, key, 1 << index | left_out);
        true
    }

    /// A change has ended on all members. True when it stands; else it is in flight again, to be undone.
    pub(crate) fn stands(&mut self, cx: &mut Context, key: Key) -> bool {
        let Some(op) = cx.shared.ops.get_mut(key).or_bug() else { return false };
        let (object, version, obj) = (op.object(), op.version, op.obj);
        let Some(encoding) = op.coded.as_deref_mut().filter(|encoding| encoding.is_refused) else {
            self.declare_stable(cx, object, version);
            return true;
        };
        let base = encoding.base.unwrap_or_default();
        let undo = Encoding {
            base: Some(base),
            is_whole: base.marks.is_none(),
            marks: base.marks,
            is_undo: true,
            ..Encoding::default()
        };
        let version = Version { epoch: self.epoch, counter: version.counter + 1 };
        let Some(shard) = self.shard.or_bug() else { return false };
        let store = cx.shared.store(self.at);
        // A store that is busy is asked again with the next tick.
        if store
            .and_then(|store| undo.store(store, cx.env, key.tagged(ticket::OP), (object, version), shard))
            .is_err()
        {
            return false;
        }
        self.end_joined(cx, key);
        self.remember_as(cx, object, None, Some(base.version).filter(|_| !cx.bug(Bug::OriginsSurviveUndo)));
        self.recognise_again(cx, obj);
        let members = self.all_members() & !self.recovery_brings(object);
        let (Some(op), Some(obj)) =
            (cx.shared.ops.get_mut(key).or_bug(), cx.shared.objs.get_mut(obj).or_bug())
        else {
            return false;
        };
        obj.presence =
            if base.marks.is_some() { Presence::Live(version) } else { Presence::Tombstone(version) };
        (op.version, op.mask, op.pending, op.coded) = (version, 0, LOCAL | members, Some(Box::new(undo)));
        cx.local.inflight += 1;
        cx.shared.metrics.undone_changes.add(1);
        blocks(members).for_each(|index| self.send_change(cx, key, index));
        false
    }
}
