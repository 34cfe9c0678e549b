//! Writes that wait for one coded object become one version. Otherwise a database's log would be written at depth 1.
//!
//! The first of them is the change in flight; the others are answered with it. Members get their origins ahead of it, and
//! remember them when they take it.

use super::write::MarksEdit;
use crate::dedup::DedupLog;
use crate::op::{Op, OpKind, OpStage};
use crate::payload::attach;
use crate::primary::layered::LayerRoute;
use crate::primary::{NO_REPLY, PgContext, Primary};
use crate::slab::Key;
use crate::stripe::ALL_BLOCKS;
use reactor::invariant::{OrBug, holds};
use wire::crc::ZERO_BLOCK_CRC;
use wire::frame::{FLAG_BACKGROUND, FLAG_OVER_PARENT, FLAG_PART, FLAG_RESENT};
use wire::shard::Code;
use wire::{FrameKind, Header, OriginEntry, Status};

/// The most writes that can join one change: twice the blocks of an object.
const JOINED_MAX: usize = 64;

/// A change together with the waiting writes that join it.
pub(super) struct WriteBatch {
    pub(super) edit: MarksEdit,
    pub(super) joined: Vec<Key>,
}

/// The untouched blocks that have to be read before a batch can be encoded.
pub(super) struct NeedsBlocks(pub(super) u32);

/// The writes that have joined a change.
fn joined_of<'a>(cx: &'a PgContext, key: Key) -> &'a [Key] {
    match cx.shared.ops.get(key) {
        Some(Op { coded: Some(encoding), .. }) => &encoding.joined,
        _ => &[],
    }
}

impl Primary {
    /// Whether a waiting operation is a plain write that could start as it is.
    fn may_join(&self, cx: &PgContext, key: Key, op: &Op) -> bool {
        let layer = op.object().layer();
        op.kind == OpKind::Write
            && op.client.is_some()
            && op.header.flags & (FLAG_RESENT | FLAG_OVER_PARENT | FLAG_BACKGROUND) == 0
            && !op.is_piece()
            && op.crcs.as_slice().first() != Some(&ZERO_BLOCK_CRC)
            && cx.shared.refusal(op).is_none()
            && (cx.shared.cluster_settings.is_plain(&op.header)
                || self.route_of(cx, key) == Ok(LayerRoute::change(layer)))
            && !self.lacks_space_for(cx, op.kind, op.object(), op.mask)
            && op.piece().is_sound()
    }

    /// Finds the writes at the head of an object's waiting list that can join the change `key`, whose own edit is `first`.
    /// `already_read` is the mask of untouched blocks at hand, or `None` if no read has been made for this change.
    pub(super) fn plan_batch(
        &self,
        cx: &PgContext,
        key: Key,
        entry_key: Key,
        code: Code,
        first: MarksEdit,
        already_read: Option<u32>,
    ) -> Result<WriteBatch, NeedsBlocks> {
        let is_ready = |edit: MarksEdit| edit.untouched_blocks(code) & !already_read.unwrap_or(0) == 0;
        let mut edit = first;
        let mut joined = Vec::new();

        // These describe the longest prefix of the batch that needs no further block.
        let mut ready_edit = is_ready(first).then_some(first);
        let mut ready_count = 0;

        let is_write = cx.shared.ops.get(key).is_some_and(|op| op.kind == OpKind::Write);
        if is_write && let Some(entry) = cx.shared.entries.get(entry_key) {
            for (waiting_key, op) in entry.waiting.iter(&cx.shared.ops).take(JOINED_MAX) {
                if !self.may_join(cx, waiting_key, op) {
                    break;
                }

                edit = edit.followed_by(op);
                joined.push(waiting_key);
                if is_ready(edit) {
                    ready_edit = Some(edit);
                    ready_count = joined.len();
                }
            }
        }

        // Writes that arrived during the read and need further blocks are left for the next version.
        if let Some(edit) = ready_edit
            && (already_read.is_some() || ready_count == joined.len())
        {
            joined.truncate(ready_count);
            return Ok(WriteBatch { edit, joined });
        }
        Err(NeedsBlocks(edit.untouched_blocks(code)))
    }

    /// Takes the writes that join a change off the waiting list, once that change has its version.
    pub(crate) fn join(&mut self, cx: &mut PgContext, key: Key, entry_key: Key) {
        let Some(version) = cx.shared.ops.get(key).or_bug().map(|op| op.version) else { return };
        let joined = joined_of(cx, key).to_vec();

        let mut joined_blocks = 0;
        for joined_key in joined {
            let first_waiter = Self::dequeue(cx, entry_key);
            holds(first_waiter == Some(joined_key));

            let Some(op) = cx.shared.ops.get_mut(joined_key).or_bug() else { continue };
            op.stage = OpStage::Joined;
            op.version = version;
            joined_blocks |= op.mask;
            cx.local.dedup.record(op.object(), op.header.origin(), version);
            cx.shared.metrics.joined_writes.add(1);
        }

        if let Some(op) = cx.shared.ops.get_mut(key).or_bug() {
            op.mask |= joined_blocks;
        }
        if let Some(entry) = cx.shared.entries.get_mut(entry_key).or_bug() {
            entry.inflight_mask = ALL_BLOCKS;
        }
    }

    /// Sends a member the origins of the writes that have joined the change that follows.
    pub(crate) fn send_joined(&self, cx: &mut PgContext, key: Key, change: Header, peer: usize) {
        let entries: Vec<OriginEntry> = joined_of(cx, key)
            .iter()
            .filter_map(|joined_key| cx.shared.ops.get(*joined_key))
            .map(|op| OriginEntry {
                image: change.object.image,
                index: change.object.index,
                origin: op.header.origin(),
                version: change.version,
            })
            .collect();
        if entries.is_empty() {
            return;
        }

        let header = Header { kind: FrameKind::SubOrigins, flags: FLAG_PART, request: NO_REPLY, ..change };
        if let Some(frame) = attach(header, &DedupLog::encode(entries.iter())) {
            cx.send_peer(peer, frame);
        }
    }

    /// Answers a change, and the writes that have joined it.
    #[inline]
    pub(crate) fn answer_change(&self, cx: &mut PgContext, key: Key, status: Status) {
        cx.answer(key, status, None);

        if self.is_coded() {
            let joined = joined_of(cx, key).to_vec();
            for joined_key in joined {
                cx.answer(joined_key, status, None);
            }
        }
    }

    /// Discards the writes that have joined a change. They must have been answered.
    pub(crate) fn end_joined(&mut self, cx: &mut PgContext, key: Key) {
        let joined = joined_of(cx, key).to_vec();
        for joined_key in joined {
            self.ops.discard(&mut cx.shared.ops, joined_key);
        }
    }
}
