//! How long the clients' operations have been in flight. It does not rely on the code that reports stalls.

use client::ClientCore;
use sim_env::clock::{Nanos, SEC};
use std::collections::BTreeMap;

/// An operation that has waited for this long must show in the list of problems.
pub const OVERDUE_NS: Nanos = 30 * SEC;
/// How long a client and the metadata store must have worked before a report can be expected.
pub const REPORTING_NS: Nanos = 15 * SEC;
const SAMPLE_INTERVAL_NS: Nanos = SEC;
/// A client without a sample for this long is dead or paused.
const SILENCE_NS: Nanos = 3 * SEC;

#[derive(Default)]
struct Sample {
    at: Nanos,
    oldest_ns: Nanos,
    /// When the client was last paused, or without a node.
    cut_off_at: Nanos,
}

/// The last sample of each client process, by its session.
#[derive(Default)]
pub struct Waits(BTreeMap<wire::SessionId, Sample>);

impl Waits {
    /// Takes a sample, if one is due.
    pub fn observe(&mut self, client: &ClientCore, now: Nanos) {
        let sample = self.0.entry(client.session()).or_default();
        if now < sample.at + SAMPLE_INTERVAL_NS {
            return;
        }

        if client.connected_to().is_none() || now > sample.at + SILENCE_NS {
            sample.cut_off_at = now;
        }
        sample.at = now;
        sample.oldest_ns = client.usages().iter().map(|usage| usage.oldest_ns).max().unwrap_or(0);
    }

    /// The longest overdue wait of a client that could have reported it, among the samples from `since` on.
    pub fn overdue_ns(&self, since: Nanos) -> Option<Nanos> {
        let counts = |sample: &&Sample| sample.at >= since && sample.at >= sample.cut_off_at + REPORTING_NS;
        self.0.values().filter(counts).map(|sample| sample.oldest_ns).max().filter(|ns| *ns >= OVERDUE_NS)
    }
}
