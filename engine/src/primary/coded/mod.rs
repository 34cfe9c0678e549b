//! The additional work of a primary in an erasure-coded pool.
//!
//! Each object is one stripe (`wire::shard`). Every member takes every version, with or without data, so comparing, lists,
//! tombstones and dedup are those of replication, and any member can lead. Only the primary computes.
//!
//! **An object has one change in flight, and a member keeps at most two versions of it.** A change is *tentative* beside its
//! base until all members in sync have it (`crate::stable`). So whenever a primary dies, enough of them have one of the two.
//!
//! Read `rows` (getting blocks from shards), `write` and `join` (changes), `divergence` (where members differ), `rewrite` and
//! `stale` (bad shards).

mod divergence;
mod join;
mod rewrite;
mod rows;
mod stale;
mod write;

pub(crate) use divergence::Rebuild;
pub(crate) use rewrite::RewriteCause;
pub(crate) use rows::RowRead;

use super::{PgContext, Primary};
use crate::member_set::{MemberSet, OWN};
use crate::planted::Bug;
use crate::stripe::PackedBlocks;
use engine_store::{ShardChange, SliceStore, StoreError};
use reactor::{Frame, IoBuf};
use wire::shard::{Position, Shard, ShardNote, Stripe};
use wire::{FrameKind, Header, ObjectId, Version};

#[inline]
fn has_bit(mask: u32, index: usize) -> bool {
    (mask >> index) & 1 == 1
}

/// Picks one shard's blocks from the result of `BlockMap::encode`.
fn piece_of(pieces: &[PackedBlocks], shard: Shard) -> Option<&PackedBlocks> {
    pieces.get(usize::from(shard.position().0))
}

/// The frame with a member's part of a change. `header` has the fields that are the same as for replication.
pub(super) fn shard_frame(header: Header, note: ShardNote, pieces: &[PackedBlocks]) -> Frame {
    let piece = piece_of(pieces, note.shard);
    let mask = piece.map_or(0, |piece| piece.mask);
    let payload = piece.and_then(|piece| piece.data.clone());
    let crcs = note.after(piece.iter().flat_map(|piece| piece.crcs.as_slice()).copied());

    let header = Header {
        kind: FrameKind::SubShard,
        payload_len: payload.as_ref().map_or(0, IoBuf::len) as u32,
        ..header
    };
    Frame { header: header.with_block_mask(mask), crcs, payload }
}

/// Submits the primary's part of a change to the local store.
fn store_shard(
    store: &mut SliceStore,
    env: &mut dyn reactor::Env,
    ticket: u64,
    object: ObjectId,
    version: Version,
    note: ShardNote,
    pieces: &[PackedBlocks],
) -> Result<(), StoreError> {
    let mut change = ShardChange { object, version, note, mask: 0, data: &[], crcs: &[] };
    if let Some(piece) = piece_of(pieces, note.shard) {
        change.mask = piece.mask;
        change.data = piece.data.as_slice();
        change.crcs = piece.crcs.as_slice();
    }

    store.change_shard(env, ticket, change)
}

impl Primary {
    /// Whether the PG's pool is erasure-coded.
    #[inline]
    pub(crate) fn is_coded(&self) -> bool {
        self.shard.is_some()
    }

    /// The shard of a member, or of `OWN`.
    pub(super) fn shard_of(&self, index: usize) -> Option<Shard> {
        let position = if index == OWN { self.shard?.position() } else { self.members.get(index)?.position };
        self.shard?.code().shard(position)
    }

    /// The copies that hold a position.
    fn holders_of(&self, position: Position) -> MemberSet {
        let mut holders = self.members.select(|member| member.position == position);
        if self.shard.is_some_and(|own| own.position() == position) {
            holders.insert(OWN);
        }
        holders
    }

    /// Whether every position has a member: nobody who is away could supply a shard.
    fn has_all_positions(&self, cx: &PgContext) -> bool {
        self.copies_with(cx, self.members.all()) >= usize::from(cx.update.pool.copies)
    }

    /// The newest state of an object in the local store.
    pub(super) fn stripe_of(cx: &PgContext, object: ObjectId) -> Stripe {
        cx.store_ref().map(|store| store.shard_states(object).newest().stripe).unwrap_or_default()
    }

    /// Makes a version stable here and on the members. All members in sync must have it.
    pub(super) fn declare_stable(&mut self, cx: &mut PgContext, object: ObjectId, version: Version) {
        if let Ok(store) = cx.shared.store(self.at) {
            store.make_stable(cx.env, object, version);
        }

        for member in self.members.iter() {
            let entry = wire::StableEntry {
                slice: member.slice,
                pg: self.id.index,
                epoch: self.epoch,
                object,
                version,
            };
            cx.shared.queue_stable(cx.env, member.peer, &entry);
        }
    }

    /// Runs when a new primary has compared its members. A version that is tentative here and not divergent is on all of them.
    pub(super) fn settle_agreed(&mut self, cx: &mut PgContext) {
        for (object, version) in cx.shared.tentative_in(self.at, cx.update) {
            let mut is_agreed = !self.divergences.awaits(object);
            if cx.planted.has(Bug::StableWhileDivergent) {
                is_agreed = true;
            }

            if is_agreed && let Ok(store) = cx.shared.store(self.at) {
                store.make_stable(cx.env, object, version);
            }
        }
    }
}
