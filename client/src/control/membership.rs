//! Whether the metadata group that this client belongs to still exists.
//!
//! `meta rebuild` and `meta restore` found a new group. A client of the former one must not continue there, since its map and its holds
//! are void, and it must not wait for ever either. But a node of another group may also be a stray, beside a cluster that is only
//! down. So a client is *rejected* only when it has met its group's successor, or more than half of the addresses that it knows lead
//! to another group or cluster, and a whole round has then found no node of its own.
//! It continues trying, and the first such node ends the rejection.

use super::addresses::ControlAddresses;
use crate::error::AdminError;
use reactor::{Backoff, Mono};
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// How long a node is used that has named no group, as one does not in its first moment. Then the client connects again.
const RECHECK: Backoff = Backoff { min_ms: 2_000, max_ms: 60_000 };

/// What has happened since the last greeting of a node of the client's own group.
#[derive(Default)]
pub(super) struct Membership {
    /// The known addresses that have led to another group or cluster.
    foreign: BTreeMap<SocketAddr, AdminError>,
    /// One of them belongs to a group that has replaced the client's.
    has_successor: bool,
    /// Connections that have ended since then, or since they became the majority.
    tries: u32,
    rejected_since: Option<Mono>,
    /// Set while the connected node has named no group.
    recheck_at: Option<Mono>,
    rechecks: u32,
}

impl Membership {
    pub(super) fn on_own_group(&mut self) {
        *self = Self::default();
    }

    pub(super) fn on_unnamed_group(&mut self, now: Mono) {
        self.recheck_at = Some(now.plus_ms(RECHECK.pause_ms(self.rechecks)));
        self.rechecks = self.rechecks.saturating_add(1);
        self.tries = 0;
        self.rejected_since = None;
    }

    pub(super) fn on_foreign(&mut self, addr: SocketAddr, error: &AdminError) {
        if self.foreign.is_empty() {
            tracing::warn!("{error}");
        }
        self.foreign.insert(addr, error.clone());
    }

    pub(super) fn on_successor(&mut self, addr: SocketAddr, error: &AdminError) {
        self.on_foreign(addr, error);
        self.has_successor = true;
    }

    pub(super) fn on_closed(&mut self, now: Mono, addrs: &ControlAddresses) {
        self.recheck_at = None;
        if self.foreign.is_empty() {
            return;
        }

        let known = addrs.distinct();
        self.foreign.retain(|addr, _| known.contains(addr));
        let is_majority = 2 * self.foreign.len() > known.len();
        self.tries = if is_majority || self.has_successor { self.tries.saturating_add(1) } else { 0 };

        if self.tries >= addrs.round_len() {
            self.rejected_since.get_or_insert(now);
        } else {
            self.rejected_since = None;
        }
    }

    pub(super) fn is_recheck_due(&self, now: Mono) -> bool {
        self.recheck_at.is_some_and(|at| now >= at)
    }

    pub(super) fn has_met_foreign_node(&self) -> bool {
        !self.foreign.is_empty()
    }

    /// One of the refusals, if the client has been rejected for at least this long.
    pub(super) fn rejection(&self, now: Mono, for_ms: u64) -> Option<&AdminError> {
        self.rejected_since.filter(|since| now >= since.plus_ms(for_ms))?;
        self.foreign.values().next()
    }
}
