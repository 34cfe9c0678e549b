//! Writes that wait for one coded object become one version. Else a database's log would be written at depth 1.
//!
//! The first of them is the change in flight; the others are answered with it. Members hear their origins ahead of it, and
//! remember them when they take it.

use super::write::Edit;
use crate::dedup::DedupLog;
use crate::op::{Op, OpKind, Stage};
use crate::payload::attach;
use crate::primary::layered::Route;
use crate::primary::{Context, Primary};
use crate::slab::Key;
use reactor::invariant::OrBug;
use wire::crc::ZERO_BLOCK_CRC;
use wire::frame::{FLAG_BACKGROUND, FLAG_OVER_PARENT, FLAG_PART, FLAG_RESENT};
use wire::{FrameKind, Header, OriginEntry, Status};

/// Writes that join another at most: twice an object's blocks.
const JOINED_MAX: usize = 64;

fn joined_of(cx: &Context, key: Key) -> Vec<Key> {
    cx.shared
        .ops
        .get(key)
        .and_then(|op| op.coded.as_ref())
        .map_or_else(Vec::new, |coded| coded.joined.clone())
}

impl Primary {
    /// Whether a waiting operation is a plain write that could start as it is.
    fn may_join(&self, cx: &Context, key: Key, op: &Op) -> bool {
        let layer = op.object().layer();
        op.kind == OpKind::Write
            && op.client.is_some()
            && op.header.flags & (FLAG_RESENT | FLAG_OVER_PARENT | FLAG_BACKGROUND) == 0
            && !op.is_piece()
            && op.crcs.as_slice().first() != Some(&ZERO_BLOCK_CRC)
            && cx.shared.refusal(op).is_none()
            && (cx.shared.cluster_settings.is_plain(&op.header)
                || self.route_of(cx, key) == Ok(Route::Change(layer, layer)))
            && !self.is_full_for(cx, op.kind, op.object(), op.mask)
            && op.piece().is_sound()
    }

    /// Those at the head of an object's waiting list that join a change, and what all of them do. `have`: the other blocks that
    /// have been read. `Err`: these have to be read first.
    pub(super) fn joiners(
        &self,
        cx: &Context,
        key: Key,
        obj: Key,
        first: Edit,
        have: Option<u32>,
    ) -> Result<(Edit, Vec<Key>), u32> {
        let needs = |edit: Edit| self.shard.map_or(0, |shard| edit.needs(shard.code()));
        let is_ready = |edit: Edit| needs(edit) & !have.unwrap_or(0) == 0;
        let leads = cx.shared.ops.get(key).is_some_and(|op| op.kind == OpKind::Write);
        let waiting = cx
            .shared
            .objs
            .get(obj)
            .filter(|_| leads)
            .into_iter()
            .flat_map(|obj| obj.waiting.iter(&cx.shared.ops));
        let (mut edit, mut joined, mut ready) = (first, Vec::new(), is_ready(first).then_some((first, 0)));
        for (key, op) in waiting.take(JOINED_MAX).take_while(|(key, op)| self.may_join(cx, *key, op)) {
            edit = edit.then(op);
            joined.push(key);
            ready = is_ready(edit).then_some((edit, joined.len())).or(ready);
        }
        // Those that came while blocks were read, and need further ones, are left for the next version.
        let (edit, count) =
            ready.filter(|(_, count)| have.is_some() || *count == joined.len()).ok_or(needs(edit))?;
        joined.truncate(count);
        Ok((edit, joined))
    }

    /// A change has its version: those that join it leave the waiting list.
    pub(crate) fn join(&mut self, cx: &mut Context, key: Key, obj: Key) {
        let Some(version) = cx.shared.ops.get(key).or_bug().map(|op| op.version) else { return };
        let mut mask = 0;
        for joined in joined_of(cx, key) {
            cx.shared.objs.get_mut(obj).map(|obj| obj.waiting.pop(&mut cx.shared.ops));
            let Some(op) = cx.shared.ops.get_mut(joined).or_bug() else { continue };
            (op.stage, op.version, mask) = (Stage::Joined, version, mask | op.mask);
            cx.local.dedup.record(op.object(), op.header.origin, version);
            cx.shared.metrics.joined_writes.add(1);
        }
        cx.shared.ops.get_mut(key).into_iter().for_each(|op| op.mask |= mask);
        cx.shared.objs.get_mut(obj).into_iter().for_each(|obj| obj.inflight_mask = u32::MAX);
    }

    /// Tells a member who has joined the change that follows.
    pub(crate) fn send_joined(&self, cx: &mut Context, key: Key, change: Header, peer: usize) {
        let (object, version) = (change.object, change.version);
        let joined = joined_of(cx, key).into_iter().filter_map(|key| cx.shared.ops.get(key));
        let entries: Vec<OriginEntry> = joined
            .map(|op| OriginEntry {
                image: object.image,
                index: object.index,
                origin: op.header.origin,
                version,
            })
            .collect();
        let header = Header { kind: FrameKind::SubOrigins, flags: FLAG_PART, request: 0, ..change };
        if !entries.is_empty()
            && let Some(frame) = attach(header, &DedupLog::encode(entries.iter()))
        {
            cx.send_peer(peer, frame);
        }
    }

    /// Answers a change, and those that have joined it.
    #[inline]
    pub(crate) fn answer_change(&self, cx: &mut Context, key: Key, status: Status) {
        cx.answer(key, status, None);
        if self.is_coded() {
            joined_of(cx, key).into_iter().for_each(|joined| cx.answer(joined, status, None));
        }
    }

    /// Those that have joined a change have their answers.
    pub(crate) fn end_joined(&mut self, cx: &mut Context, key: Key) {
        joined_of(cx, key).into_iter().for_each(|joined| self.ops.discard(&mut cx.shared.ops, joined));
    }
}
