//! How members of a coded pool learn that a change is on all of them, and drop the version before it.
//!
//! The primary's core tells theirs in a `SubStable`, with its next frame or after `STABLE_DELAY_MS`. That has no answer and waits
//! behind nothing, since it frees the space that parked changes may need. The object's next change says the same by naming its base.
//!
//! It is lost only with a connection or a primary, and then the member promises an epoch again. So the member notes what is
//! tentative when it promises, and makes that stable with the first seal which says that all changes before have ended.

use crate::msg::PgUpdate;
use crate::shared::Shared;
use crate::stripe::buffer;
use reactor::invariant::OrBug;
use reactor::{Env, Frame, Mono};
use wire::{BlockCrcs, FrameKind, Header, ObjectId, StableEntry, Version, block_crc};

/// How long the news waits for another frame to travel with. Until it arrives, reads of the changed blocks go to the primary.
const STABLE_DELAY_MS: u64 = 1;
/// Entries in one frame.
const ENTRIES_MAX: usize = 1024;

/// What a peer has yet to be told.
#[derive(Default)]
pub(crate) struct Untold {
    entries: Vec<u8>,
    due: Mono,
    /// Another frame has gone there since the first entry.
    pub(crate) has_company: bool,
}

impl Shared {
    pub(crate) fn tell_stable(&mut self, env: &mut dyn Env, peer: usize, entry: &StableEntry) {
        let Some(untold) = self.peers.get_mut(peer).or_bug().map(|peer| &mut peer.untold) else { return };
        let is_first = untold.entries.is_empty();
        entry.encode(&mut untold.entries);
        if is_first {
            let due = env.now().plus_ms(STABLE_DELAY_MS);
            (untold.due, untold.has_company) = (due, false);
            self.rounds.untold.push(peer);
        } else if untold.entries.len() >= ENTRIES_MAX * StableEntry::BYTES {
            self.send_stable(env, peer);
        }
    }

    /// At the end of a batch: sends what is due.
    pub(crate) fn pump_stable(&mut self, env: &mut dyn Env) {
        let (now, mut peers) = (env.now(), std::mem::take(&mut self.rounds.untold));
        peers.retain(|peer| match self.peers.get(*peer).map(|peer| &peer.untold) {
            Some(&Untold { due, has_company: false, .. }) if now < due => {
                self.wake_at(env, due);
                true
            }
            _ => {
                self.send_stable(env, *peer);
                false
            }
        });
        self.rounds.untold = peers;
    }

    fn send_stable(&mut self, env: &mut dyn Env, peer: usize) {
        let entries = self.peers.get_mut(peer).map(|peer| &mut peer.untold.entries);
        let Some(entries) = entries.filter(|entries| !entries.is_empty()) else { return };
        let Some(mut payload) = buffer(env, entries.len()) else { return };
        payload.as_mut_slice().into_iter().for_each(|bytes| bytes.copy_from_slice(entries));
        let header = Header { payload_len: entries.len() as u32, ..Header::new(FrameKind::SubStable, 0) };
        let crcs = BlockCrcs::one(block_crc(entries));
        entries.clear();
        self.send_peer(env, peer, Frame { header, crcs, payload: Some(payload) });
    }

    /// What is tentative of a PG on a slice.
    pub(crate) fn tentative_in(&self, at: usize, update: &PgUpdate) -> Vec<(ObjectId, Version)> {
        let all = self
            .store_ref(at)
            .filter(|_| update.pool.code.is_some())
            .into_iter()
            .flat_map(|store| store.tentative());
        all.filter(|(object, _)| placement::pg_of(*object, update.pool.pg_count) == update.pg).collect()
    }
}
