//! Whether the node at the other end is a way to the metadata store.
//!
//! A node that does not hear the other voters, or that they do not hear, answers every ping, and its map stays what it
//! was. Only a read of the store shows that: one that is in flight anyway, or one that is made for this alone when
//! operations wait for long. A node that does not answer it is left for the next one.

use reactor::session::store_probe;
use reactor::{Backoff, Mono};
use wire::control::MetaRequest;

/// How long a node may leave a request without an answer of the store: longer than an election takes. It doubles with each node that
/// did, since the store itself is then the likely cause. A third node still gets its turn while an image is being opened.
const NODE_TIMEOUT: Backoff = Backoff { min_ms: 1_500, max_ms: 6_000 };
/// The pause between two probes, in milliseconds: operations may have to wait for hours.
const PROBE_PAUSE_MS: u64 = 1_000;
/// How long a probe lives, in milliseconds: longer than any node is waited for.
pub(super) const PROBE_TIMEOUT_MS: u64 = 2 * NODE_TIMEOUT.max_ms;

#[derive(Default)]
pub(super) struct QuorumProbe {
    next_probe: Mono,
    /// How many nodes were left since the store has answered last.
    nodes_left: u32,
}

impl QuorumProbe {
    /// The probe, if one is due.
    pub(super) fn poll(&mut self, now: Mono) -> Option<MetaRequest> {
        if now < self.next_probe {
            return None;
        }
        self.next_probe = now.plus_ms(PROBE_PAUSE_MS);
        Some(store_probe())
    }

    pub(super) fn node_timeout_ms(&self) -> u64 {
        NODE_TIMEOUT.pause_ms(self.nodes_left)
    }

    /// Whether a node was left for want of an answer, and the store has given none since.
    pub(super) fn is_store_silent(&self) -> bool {
        self.nodes_left > 0
    }

    pub(super) fn on_answer(&mut self) {
        self.nodes_left = 0;
    }

    pub(super) fn on_node_left(&mut self) {
        self.nodes_left += 1;
    }
}
