//! What a member does beyond the usual in an erasure-coded pool: it takes shards, and says which it has.
//!
//! A slice may hold *strays*: shards of another position, from a time when it was a member before. They have versions like the right
//! ones, so they are kept out of every comparison: a member with any is listed in full, and names them with the version zero.

use crate::planted::Bug;
use crate::shared::Shared;
use crate::stripe::PackedBlocks;
use engine_erasure::{SUM_BYTES, Weights};
use engine_store::{Group, ObjectData, Presence, ShardChange, ShardState, SliceStore, StoreError, digest_of};
use reactor::{Env, Frame, IoBuf};
use wire::shard::{Base, Marks, Shard, ShardNote, Stripe};
use wire::{BLOCK_BYTES, Header, ObjectId, OriginEntry, Status, Version};

const STRIPE_BYTES: usize = Stripe::WORDS * size_of::<u32>();

/// Whether mask, payload and note of a `SubShard` fit together.
pub(crate) fn is_sound(frame: &Frame) -> bool {
    let mask = frame.header.block_mask();
    let length = frame.payload.as_ref().map_or(0, IoBuf::len);
    ShardNote::split(frame.crcs.as_slice()).is_some_and(|(crcs, note)| {
        let stored = note.shard.part_of(note.marks.unwrap_or_default().data);
        mask & !stored == 0 && crcs.len() == mask.count_ones() as usize && length == crcs.len() * BLOCK_BYTES
    })
}

/// Whether a `SubShard` brings more blocks than the slice has of the object.
pub(crate) fn grows(store: &SliceStore, frame: &Frame) -> bool {
    let stored =
        |shard: Shard, stripe: Option<Marks>| shard.part_of(stripe.unwrap_or_default().data).count_ones();
    let ShardState { stripe, shard } = store.shard_states(frame.header.object).newest();
    ShardNote::split(frame.crcs.as_slice()).is_some_and(|(_, note)| {
        stored(note.shard, note.marks) > shard.map_or(0, |shard| stored(shard, stripe.marks))
    })
}

/// The stable and the newest state of an object, as far as they are of this shard.
pub(crate) fn states_of(store: &SliceStore, object: ObjectId, shard: Shard) -> [Stripe; 2] {
    let states = store.shard_states(object);
    let own = |held: ShardState| {
        if held.shard.is_none_or(|held| held == shard) { held.stripe } else { Stripe::default() }
    };
    [states.stable, states.newest()].map(own)
}

/// The payload of a `SubStatesReply`.
pub(crate) fn encode_states<'a>(
    states: [Stripe; 2],
    origins: impl Iterator<Item = &'a OriginEntry>,
) -> Vec<u8> {
    let mut bytes = states.into_iter().flat_map(Stripe::to_words).flat_map(u32::to_le_bytes).collect();
    for entry in origins {
        entry.encode(&mut bytes);
    }
    bytes
}

/// Decodes the payload of a `SubStatesReply`, unless it is malformed.
pub(crate) fn states_from(bytes: &[u8]) -> Option<([Stripe; 2], Vec<OriginEntry>)> {
    let (stable, rest) = bytes.split_first_chunk::<STRIPE_BYTES>()?;
    let (newest, origins) = rest.split_first_chunk::<STRIPE_BYTES>()?;
    let stripe = |bytes: &[u8; STRIPE_BYTES]| {
        Stripe::from_words(std::array::from_fn(|word| u32::from_le_bytes(bytes.as_chunks().0[word])))
    };
    Some(([stable, newest].map(stripe), OriginEntry::decode_all(origins)?.collect()))
}

/// Each row's sum of a shard that was read, for a deep scrub.
pub(crate) fn sums(shard: Shard, ObjectData { mask, data, crcs, .. }: ObjectData, seed: u64) -> Vec<u8> {
    let piece = PackedBlocks { mask, data, crcs };
    let weights = Weights::new(seed);
    let sum = |row: u32| {
        let block = wire::layers::blocks(mask & ((1 << row) << shard.first()))
            .next()
            .and_then(|block| piece.get(block));
        block.map_or([0; SUM_BYTES], |(bytes, _)| weights.sum(bytes))
    };
    (0..shard.code().rows()).flat_map(sum).collect()
}

/// What is to be done with a sub-operation.
pub(crate) enum SubAction {
    Apply,
    /// It has been applied already.
    Repeated,
    Refuse(Status),
}

impl Shared {
    /// Whether a slice that is to hold this shard of a PG has strays.
    pub(crate) fn has_strays(&self, group: &Group, shard: Option<Shard>) -> bool {
        if self.bug(Bug::StraysCount) {
            return false;
        }
        shard.is_some_and(|shard| u64::from(group.shards[usize::from(shard.position().0)]) != group.objects)
    }

    /// What a slice has of an object, for comparing. A stray has the version zero.
    pub(crate) fn comparable(&self, at: usize, shard: Option<Shard>, object: ObjectId) -> Presence {
        let Some(store) = self.store_ref(at) else { return Presence::Absent };
        let presence = store.lookup(object);
        if self.bug(Bug::StraysCount) {
            return presence;
        }

        let is_stray = matches!(presence, Presence::Live(_))
            && shard.is_some()
            && store.shard_states(object).newest().shard != shard;
        if is_stray { Presence::Live(Version::default()) } else { presence }
    }

    /// What is to be done with a `SubShard`. The store checks later whether its base is here.
    pub(crate) fn shard_action(&self, at: usize, frame: &Frame) -> SubAction {
        let Frame { header, crcs, .. } = frame;
        let Some(store) = self.store_ref(at) else { return SubAction::Refuse(Status::NotActive) };
        let Some((_, note)) = ShardNote::split(crcs.as_slice()) else {
            return SubAction::Refuse(Status::NotActive);
        };

        if note.is_stable && matches!(note.base, Base::Keeps(_)) {
            return SubAction::Apply;
        }
        if states_of(store, header.object, note.shard).iter().any(|state| state.version == header.version) {
            return SubAction::Repeated;
        }
        if note.is_stable && digest_of(header.object, store.lookup(header.object)) != header.base_digest() {
            return SubAction::Refuse(Status::OutOfSync);
        }
        SubAction::Apply
    }

    /// Hands a `SubShard` to the store.
    pub(crate) fn store_shard(
        &mut self,
        env: &mut dyn Env,
        at: usize,
        ticket: u64,
        frame: &Frame,
    ) -> Result<(), StoreError> {
        let (crcs, mut note) = ShardNote::split(frame.crcs.as_slice()).ok_or(StoreError::Invalid)?;
        let Header { object, version, .. } = frame.header;
        let planted = self.config.planted;
        let store = self.store(at)?;

        // Recovery names the state that it adds to by its digest, which `shard_action` has checked.
        if note.is_stable
            && let Base::Changes(base) = &mut note.base
        {
            *base = store.lookup(object).version().unwrap_or_default();
        }
        if planted.has(Bug::StableAtOnce) {
            note.is_stable = true;
        }

        let mask = frame.header.block_mask();
        let data = frame.payload.as_slice();
        store.change_shard(env, ticket, ShardChange { object, version, note, mask, data, crcs })
    }
}
