//! A node's session ends with its lease: one under which a node has taken part never registers again.
//!
//! The director replaces a primary as soon as its session is gone, and would not notice that it had come back. Histories do not show
//! that, as a node catches up with the map before it serves.

use placement::key;
use std::collections::BTreeSet;
use wire::control::KeyValue;

/// The leases of nodes' sessions, as a watch of the metadata tells them.
#[derive(Default)]
pub struct Registrations {
    /// Those with a report. A node that never learnt of its registration has sent none, and may try the same session again.
    used: BTreeSet<u64>,
    ended: BTreeSet<u64>,
}

impl Registrations {
    /// Returns the violation, if this registers a session that has ended.
    pub fn on_put(&mut self, item: &KeyValue) -> Option<String> {
        let lease = item.lease?;
        if item.key.starts_with(key::STATS) {
            self.used.insert(lease);
        }

        let is_revived = item.key.starts_with(key::LIVE) && self.ended.contains(&lease);
        is_revived.then(|| format!("sessions: {} has the session {lease:x} again, which had ended", item.key))
    }

    /// Follows the deletion of a key that had this value.
    pub fn on_delete(&mut self, item: &KeyValue) {
        if item.key.starts_with(key::LIVE)
            && let Some(lease) = item.lease.and_then(|lease| self.used.take(&lease))
        {
            self.ended.insert(lease);
        }
    }
}
