//! How members of a coded pool learn that a change is on all of them, and drop the version before it.
//!
//! The primary's core tells theirs in a `SubStable`, with its next frame or after `STABLE_DELAY_MS`. That has no answer and waits
//! behind nothing, since it frees the space that parked changes may need. The object's next change says the same by naming its base.
//!
//! It is lost only with a connection or a primary, and then the member promises an epoch again. So the member notes what is
//! tentative when it promises, and makes that stable with the first seal which says that all changes before have ended.

use crate::msg::PgUpdate;
use crate::shared::Shared;
use crate::stripe::alloc_buffer;
use reactor::invariant::OrBug;
use reactor::{Env, Frame, Mono};
use wire::{BlockCrcs, FrameKind, Header, ObjectId, StableEntry, Version, block_crc};

/// How long an entry waits for another frame to travel with. Until it arrives, reads of the changed blocks go to the primary.
const STABLE_DELAY_MS: u64 = 1;
/// The most entries in one frame.
const ENTRIES_MAX: usize = 1024;

/// The encoded `StableEntry`s that have not been sent to a peer yet.
#[derive(Default)]
pub(crate) struct StableQueue {
    entries: Vec<u8>,
    due: Mono,
    /// Another frame has been queued for the peer since the first entry.
    pub(crate) can_piggyback: bool,
}

impl Shared {
    pub(crate) fn queue_stable(&mut self, env: &mut dyn Env, peer: usize, entry: &StableEntry) {
        let Some(queue) = self.peers.get_mut(peer).or_bug().map(|peer| &mut peer.stable_queue) else {
            return;
        };
        let is_first = queue.entries.is_empty();
        entry.encode(&mut queue.entries);

        if is_first {
            queue.due = env.now().plus_ms(STABLE_DELAY_MS);
            queue.can_piggyback = false;
            self.rounds.stable_pending.push(peer);
        } else if queue.entries.len() >= ENTRIES_MAX * StableEntry::BYTES {
            self.send_stable(env, peer);
        }
    }

    /// Sends the queues that are due or can travel with another frame. This runs at the end of a batch.
    pub(crate) fn pump_stable(&mut self, env: &mut dyn Env) {
        let now = env.now();
        let mut pending = std::mem::take(&mut self.rounds.stable_pending);

        pending.retain(|&index| {
            if let Some(peer) = self.peers.get(index)
                && !peer.stable_queue.can_piggyback
                && now < peer.stable_queue.due
            {
                self.wake_at(env, peer.stable_queue.due);
                return true;
            }

            self.send_stable(env, index);
            false
        });
        self.rounds.stable_pending = pending;
    }

    fn send_stable(&mut self, env: &mut dyn Env, peer: usize) {
        let Some(entries) = self.peers.get_mut(peer).map(|peer| &mut peer.stable_queue.entries) else {
            return;
        };
        if entries.is_empty() {
            return;
        }

        let Some(mut payload) = alloc_buffer(env, entries.len()) else { return };
        if let Some(bytes) = payload.as_mut_slice() {
            bytes.copy_from_slice(entries);
        }
        let header = Header { payload_len: entries.len() as u32, ..Header::new(FrameKind::SubStable, 0) };
        let crcs = BlockCrcs::one(block_crc(entries));
        entries.clear();

        self.send_peer(env, peer, Frame { header, crcs, payload: Some(payload) });
    }

    /// The objects of a PG that have a tentative version on the slice `at`.
    pub(crate) fn tentative_in(&self, at: usize, update: &PgUpdate) -> Vec<(ObjectId, Version)> {
        let Some(store) = self.store_ref(at) else { return Vec::new() };
        if update.pool.code.is_none() {
            return Vec::new();
        }

        store
            .tentative()
            .filter(|(object, _)| placement::pg_of(*object, update.pool.pg_count) == update.pg)
            .collect()
    }
}
