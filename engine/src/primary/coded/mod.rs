//! What a primary does beyond the usual in an erasure-coded pool.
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
pub(crate) use rows::Rows;

use super::{Context, Primary};
use crate::op::LOCAL;
use crate::planted::Bug;
use crate::stripe::Piece;
use engine_store::{ShardChange, SliceStore, StoreError};
use reactor::{Frame, IoBuf};
use wire::shard::{Position, Shard, ShardNote, Stripe};
use wire::{FrameKind, Header, ObjectId, Version};

/// The primary among members that are numbered by their bits.
pub(super) const OWN: usize = LOCAL.trailing_zeros() as usize;

/// What a shard gets of those that `Blocks::cut` has made.
fn piece_of(pieces: &[Piece], shard: Shard) -> Option<&Piece> {
    pieces.get(usize::from(shard.position().0))
}

/// A member's part of a change. `header` has all that is the same for replication.
pub(super) fn shard_frame(header: Header, note: ShardNote, pieces: &[Piece]) -> Frame {
    let piece = piece_of(pieces, note.shard);
    let payload = piece.and_then(|piece| piece.data.clone());
    let crcs = note.after(piece.iter().flat_map(|piece| piece.crcs.as_slice()).copied());
    let (block, payload_len) =
        (piece.map_or(0, |piece| piece.mask), payload.as_ref().map_or(0, IoBuf::len) as u32);
    let header =
        Header { kind: FrameKind::SubShard, block, blocks: block.count_ones() as u16, payload_len, ..header };
    Frame { header, crcs, payload }
}

/// The same for the own store.
fn store_shard(
    store: &mut SliceStore,
    env: &mut dyn reactor::Env,
    ticket: u64,
    (object, version): (ObjectId, Version),
    note: ShardNote,
    pieces: &[Piece],
) -> Result<(), StoreError> {
    let (mask, data, crcs) = piece_of(pieces, note.shard)
        .map_or((0, &[][..], &[][..]), |piece| (piece.mask, piece.data.as_slice(), piece.crcs.as_slice()));
    store.change_shard(env, ticket, ShardChange { object, version, note, mask, data, crcs })
}

impl Primary {
    /// Whether its pool is erasure-coded.
    #[inline]
    pub(crate) fn is_coded(&self) -> bool {
        self.shard.is_some()
    }

    /// The shard of a member, or of `OWN`.
    pub(super) fn shard_of(&self, index: usize) -> Option<Shard> {
        let position = if index == OWN { self.shard?.position() } else { self.members.get(index)?.position };
        self.shard?.code().shard(position)
    }

    /// The bits of those that hold a position.
    fn holders_of(&self, position: Position) -> u32 {
        let holds = |index: &usize| self.shard_of(*index).is_some_and(|shard| shard.position() == position);
        (0..self.members.len()).chain([OWN]).filter(holds).fold(0, |bits, index| bits | 1 << index)
    }

    /// Whether every position has a member: nobody who is away could supply a shard.
    fn has_all_positions(&self, cx: &Context) -> bool {
        self.count(cx, self.all_members()) >= u32::from(cx.update.pool.copies)
    }

    /// The newest state of an object here.
    pub(super) fn stripe_of(cx: &Context, object: ObjectId) -> Stripe {
        cx.store_ref().map(|store| store.shard_states(object).newest().stripe).unwrap_or_default()
    }

    /// All members in sync have this version.
    pub(super) fn declare_stable(&mut self, cx: &mut Context, object: ObjectId, version: Version) {
        if let Ok(store) = cx.shared.store(self.at) {
            store.make_stable(cx.env, object, version);
        }
        for member in &self.members {
            let entry = wire::StableEntry {
                slice: member.slice,
                pg: self.id.index,
                epoch: self.epoch,
                object,
                version,
            };
            cx.shared.tell_stable(cx.env, member.peer, &entry);
        }
    }

    /// A new primary has compared its members: what is tentative here and not divergent, all of them have.
    pub(super) fn settle_agreed(&mut self, cx: &mut Context) {
        for (object, version) in cx.shared.tentative_in(self.at, cx.update) {
            if (!self.awaits(object) || cx.bug(Bug::StableWhileDivergent))
                && let Ok(store) = cx.shared.store(self.at)
            {
                store.make_stable(cx.env, object, version);
            }
        }
    }
}
