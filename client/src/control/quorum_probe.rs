//! Whether the node at the other end is a way to the metadata store.
//!
//! A node that does not hear the other voters, or that they do not hear, answers every ping, and its map stays what it
//! was. Only a read of the store shows that: one that is in flight anyway, or one that is made for this alone when
//! operations wait for long. A node that does not answer it is left for the next one.

use super::Control;
use placement::key;
use reactor::{Env, Mono};
use std::ops::RangeInclusive;
use wire::control::MetaRequest;

/// How long a node may leave a request without an answer of the store, in milliseconds: longer than an election takes.
/// Doubles with each node that did, as it is not the nodes then; a third one still gets its turn while an image is
/// being opened.
const UNANSWERED_MS: RangeInclusive<u64> = 1_500..=6_000;
/// Pause between two reads that are made for this alone, in milliseconds: operations may have to wait for hours.
const PROBE_PAUSE_MS: u64 = 1_000;
/// How long such a read lives, in milliseconds: longer than any patience.
const PROBE_MS: u64 = 2 * *UNANSWERED_MS.end();

/// What is known of it.
#[derive(Default)]
pub(super) struct QuorumProbe {
    next_probe: Mono,
    /// Nodes left since the store has answered last.
    left: u32,
}

impl QuorumProbe {
    /// The store has answered.
    pub(super) fn found(&mut self) {
        self.left = 0;
    }

    fn patience_ms(&self) -> u64 {
        (UNANSWERED_MS.start() << self.left.min(8)).min(*UNANSWERED_MS.end())
    }
}

impl Control {
    /// Asks when somebody is `waiting` and nothing is asked already; leaves a node that does not answer.
    pub(super) fn probe_quorum(&mut self, env: &mut dyn Env, waiting: bool, late: bool) {
        if !self.is_up() {
            return;
        }
        let now = env.now();
        if waiting && self.calls.is_empty() && now >= self.quorum_probe.next_probe {
            self.quorum_probe.next_probe = now.plus_ms(PROBE_PAUSE_MS);
            let request = MetaRequest::Range { prefix: key::CLUSTER.to_owned(), limit: 1 };
            // Nobody waits for its answer: that there is one is enough.
            let _ = self.call(env, request, PROBE_MS);
        }
        let patience_ms = self.quorum_probe.patience_ms();
        let waits = self.calls.values_mut().filter_map(|call| call.asked.as_mut());
        // Each has to be looked at, as each counts for itself whether it was spared.
        let unanswered = waits.fold(false, |any, wait| wait.is_over(now, patience_ms, late) | any);
        // What becomes of a transaction on its way would not be known.
        if unanswered && self.changes_in_flight().next().is_none() {
            self.quorum_probe.left += 1;
            self.link.close(env);
        }
    }
}
