//! The metadata client: requests and one subscription, on a connection to a control core. Programs use it, and so do nodes
//! that do not vote. Its owner chooses whom to connect to, and which requests to send again.
//!
//! # Invariants
//!
//! - No snapshot is passed on that is older than a revision which the owner has seen, on this connection or an earlier one,
//!   unless a linearizable read has proved that the store has lost that revision.
//! - Changes are passed on only after a whole snapshot of the same connection.
//! - At most one snapshot is being received, and each request is answered at most once.

use super::store_probe;
use crate::{ConnId, Env, Mono, frames};
use std::collections::BTreeMap;
use wire::Revision;
use wire::control::{Change, ControlMsg, KeyValue, MetaReply, MetaRequest};
use wire::subscription::{ASK_DIFFERENCE, is_covered};

/// Most entries of a snapshot: eight times those of the reference cluster.
const ITEMS_MAX: usize = 8 << 20;
/// Most bytes of its keys and values: what the largest metadata store can hold.
const BYTES_MAX: usize = 1 << 30;
/// After this many stale snapshots in a row, the store itself may have gone back.
const STALE_SNAPSHOTS_MAX: u32 = 3;
/// The ticket of the read that finds that out. Owners count theirs from 1.
const PROBE_TICKET: u64 = u64::MAX;

/// What a received message means for the owner.
#[derive(Debug, PartialEq)]
pub enum MetaEvent {
    /// Nothing that was asked for.
    Nothing,
    /// The answer to the request with this ticket.
    Reply(u64, MetaReply),
    /// A part of the snapshot; more follow.
    Part,
    /// The whole snapshot.
    Snapshot(Revision, Vec<KeyValue>),
    /// What leads from the subscription before to the present one, in place of a snapshot.
    Difference(Revision, Vec<Change>),
    /// The next changes. While a snapshot is coming they belong to the subscription before it.
    Changes(Revision, Vec<Change>),
    /// The snapshot is older than what was passed on already: its node may be cut off, or have just restarted. The connection
    /// is to be closed, unless `probe_store` keeps it.
    Stale,
    /// The store has lost revisions that were passed on. The connection is to be closed, and the next brings an older snapshot.
    RolledBack,
    /// No node sends this. The connection is to be closed.
    Broken,
}

/// The parts of a snapshot that have arrived.
#[derive(Debug, Default)]
struct PartialSnapshot {
    items: Vec<KeyValue>,
    /// Entries and bytes, also beyond the bounds.
    count: usize,
    bytes: usize,
}

/// The client outlives its connections, so that it never goes back in time.
#[derive(Debug, Default)]
pub struct MetaClient {
    /// Requests that this connection has not answered, and when they were sent.
    pending: BTreeMap<u64, Mono>,
    /// What is subscribed to on this connection.
    prefixes: Vec<String>,
    /// The snapshot of `prefixes`, until it is complete.
    partial_snapshot: Option<PartialSnapshot>,
    /// This connection has brought a whole snapshot.
    has_snapshot: bool,
    /// The owner takes differences on this connection.
    accepts_differences: bool,
    /// The next subscription is to bring a whole snapshot, also of the same prefixes.
    is_renewed: bool,
    /// The latest revision that was passed on.
    newest: Revision,
    /// The stale snapshots since the last good one, or the last probe.
    stale_snapshots: u32,
}

impl MetaClient {
    /// For an owner that has seen this revision.
    pub fn new(newest: Revision) -> Self {
        Self { newest, ..Self::default() }
    }

    /// The connection has ended, and with it the subscription and the wait for answers.
    pub fn closed(&mut self) {
        *self = Self { stale_snapshots: self.stale_snapshots, ..Self::new(self.newest) };
    }

    /// Follows `MetaEvent::Stale`. Returns whether it has asked the store for its revision, so that the connection has to stay.
    pub fn probe_store(&mut self, env: &mut dyn Env, conn: ConnId) -> bool {
        if self.stale_snapshots < STALE_SNAPSHOTS_MAX {
            return false;
        }

        self.stale_snapshots = 0;
        self.ask(env, conn, PROBE_TICKET, store_probe())
    }

    fn on_probe_reply(&mut self, reply: &MetaReply) -> MetaEvent {
        match *reply {
            MetaReply::Range { revision, .. } if revision < self.newest => {
                tracing::warn!(seen = %self.newest, %revision, "the metadata has gone back to an older revision");
                self.newest = revision;
                MetaEvent::RolledBack
            }
            _ => MetaEvent::Stale,
        }
    }

    /// Sends a request. False when that is not possible now.
    pub fn ask(&mut self, env: &mut dyn Env, conn: ConnId, ticket: u64, request: MetaRequest) -> bool {
        let is_sent = send(env, conn, &ControlMsg::Meta { ticket, request });
        if is_sent {
            self.wait_for(ticket, env.now());
        }
        is_sent
    }

    /// Waits for the answer to a request that was sent on this connection.
    pub fn wait_for(&mut self, ticket: u64, since: Mono) {
        self.pending.insert(ticket, since);
    }

    /// Stops waiting for a request. A late answer is ignored.
    pub fn cancel(&mut self, ticket: u64) {
        self.pending.remove(&ticket);
    }

    /// Whether this request is in flight.
    pub fn waits_for(&self, ticket: u64) -> bool {
        self.pending.contains_key(&ticket)
    }

    /// The requests in flight, and when they were sent.
    pub fn in_flight(&self) -> impl Iterator<Item = (u64, Mono)> {
        self.pending.iter().map(|(ticket, sent)| (*ticket, *sent))
    }

    /// Subscribes to these prefixes, unless that is the case. While a snapshot is coming it does nothing either, so that the
    /// parts of two never mix: call it again after that one. False when the message could not be sent.
    pub fn subscribe(&mut self, env: &mut dyn Env, conn: ConnId, prefixes: &[String]) -> bool {
        if self.partial_snapshot.is_some() || (self.prefixes == prefixes && !self.is_renewed) {
            return true;
        }

        let mut asked = prefixes.to_vec();
        if self.accepts_differences && self.has_snapshot && !self.is_renewed {
            asked.push(ASK_DIFFERENCE.to_owned());
        }

        let is_sent = send(env, conn, &ControlMsg::Subscribe { prefixes: asked });
        if is_sent {
            self.is_renewed = false;
            self.prefixes = prefixes.to_vec();
            self.partial_snapshot = Some(PartialSnapshot::default());
        }
        is_sent
    }

    /// Has further subscriptions on this connection ask for differences.
    pub fn accept_differences(&mut self) {
        self.accepts_differences = true;
    }

    /// Makes the next `subscribe` ask for a whole snapshot, also of the same prefixes.
    pub fn renew(&mut self) {
        self.is_renewed = !self.prefixes.is_empty() || self.has_snapshot;
        self.prefixes.clear();
    }

    /// The latest revision that was passed on.
    pub fn newest(&self) -> Revision {
        self.newest
    }

    /// What is subscribed to.
    pub fn prefixes(&self) -> &[String] {
        &self.prefixes
    }

    /// Whether everything under these prefixes was passed on, and its changes follow.
    pub fn covers(&self, prefixes: &[String]) -> bool {
        self.is_following() && prefixes.iter().all(|prefix| is_covered(prefix, &self.prefixes))
    }

    /// Whether the latest subscription has its snapshot.
    pub fn is_following(&self) -> bool {
        self.has_snapshot && self.partial_snapshot.is_none()
    }

    /// Takes a message of the connection.
    pub fn take(&mut self, msg: ControlMsg) -> MetaEvent {
        match msg {
            ControlMsg::MetaReply { ticket, reply } if self.pending.remove(&ticket).is_some() => {
                if ticket == PROBE_TICKET {
                    self.on_probe_reply(&reply)
                } else {
                    MetaEvent::Reply(ticket, reply)
                }
            }
            // They follow the stale snapshot.
            ControlMsg::Changes { .. } if self.waits_for(PROBE_TICKET) => MetaEvent::Nothing,
            ControlMsg::Snapshot { revision, items, more } => self.add_part(revision, items, more),
            ControlMsg::Changes { revision, changes } if self.has_snapshot => {
                self.newest = self.newest.max(revision);
                MetaEvent::Changes(revision, changes)
            }
            ControlMsg::Changes { .. } | ControlMsg::Error { .. } => MetaEvent::Broken,
            // The answer to a cancelled request, or a message that is meant for nodes.
            _ => MetaEvent::Nothing,
        }
    }

    fn add_part(&mut self, revision: Revision, items: Vec<KeyValue>, more: bool) -> MetaEvent {
        let Some(parts) = &mut self.partial_snapshot else { return MetaEvent::Nothing };
        let bytes = items.iter().map(|item| item.key.len() + item.value.len()).sum();
        parts.count = parts.count.saturating_add(items.len());
        parts.bytes = parts.bytes.saturating_add(bytes);
        if parts.count > ITEMS_MAX || parts.bytes > BYTES_MAX {
            tracing::warn!("the snapshot of the metadata is too large");
            return MetaEvent::Broken;
        }

        parts.items.extend(items);
        if more {
            return MetaEvent::Part;
        }
        if revision < self.newest {
            self.stale_snapshots = self.stale_snapshots.saturating_add(1);
            return MetaEvent::Stale;
        }

        let items = std::mem::take(&mut parts.items);
        self.partial_snapshot = None;
        self.has_snapshot = true;
        self.stale_snapshots = 0;
        self.newest = revision;

        if items.first().is_some_and(|first| first.key == ASK_DIFFERENCE && first.value.is_empty()) {
            return MetaEvent::Difference(revision, items.into_iter().skip(1).map(change_of).collect());
        }
        MetaEvent::Snapshot(revision, items)
    }
}

fn change_of(item: KeyValue) -> Change {
    if item.value.is_empty() { Change::Delete { key: item.key } } else { Change::Put(item) }
}

fn send(env: &mut dyn Env, conn: ConnId, msg: &ControlMsg) -> bool {
    frames::control(msg).is_some_and(|frame| env.send(conn, frame).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::Status;

    fn item(key: &str) -> KeyValue {
        KeyValue { key: key.into(), value: String::new(), mod_revision: Revision(1), lease: None }
    }

    fn part(client: &mut MetaClient, revision: u64, keys: &[&str], more: bool) -> MetaEvent {
        let items = keys.iter().map(|key| item(key)).collect();
        client.take(ControlMsg::Snapshot { revision: Revision(revision), items, more })
    }

    fn changes(client: &mut MetaClient, revision: u64) -> MetaEvent {
        client.take(ControlMsg::Changes { revision: Revision(revision), changes: Vec::new() })
    }

    fn subscribe(client: &mut MetaClient) {
        client.partial_snapshot = Some(PartialSnapshot::default());
    }

    #[test]
    fn parts_become_one_snapshot_unless_it_is_older_than_what_was_seen() {
        let client = &mut MetaClient::new(Revision(5));
        subscribe(client);
        assert_eq!(part(client, 4, &["/old"], false), MetaEvent::Stale);
        client.closed();
        subscribe(client);
        assert_eq!(part(client, 6, &["/a"], true), MetaEvent::Part);
        assert_eq!(
            part(client, 6, &["/b"], false),
            MetaEvent::Snapshot(Revision(6), vec![item("/a"), item("/b")])
        );
        subscribe(client);
        assert_eq!(part(client, 6, &[], false), MetaEvent::Snapshot(Revision(6), Vec::new()));
        assert_eq!(changes(client, 8), MetaEvent::Changes(Revision(8), Vec::new()));
        client.closed();
        subscribe(client);
        assert_eq!(part(client, 7, &[], false), MetaEvent::Stale);
    }

    #[test]
    fn a_snapshot_beyond_a_bound_never_completes() {
        for (count, bytes) in [(ITEMS_MAX - 1, 0), (0, BYTES_MAX - 2)] {
            let partial_snapshot = Some(PartialSnapshot { count, bytes, items: Vec::new() });
            let client = &mut MetaClient { partial_snapshot, ..MetaClient::default() };
            assert_eq!(part(client, 1, &["/a"], true), MetaEvent::Part);
            assert_eq!(part(client, 1, &["/b"], true), MetaEvent::Broken);
            assert_eq!(part(client, 1, &[], false), MetaEvent::Broken);
            client.closed();
            subscribe(client);
            assert_eq!(part(client, 1, &[], false), MetaEvent::Snapshot(Revision(1), Vec::new()));
        }
    }

    #[test]
    fn changes_count_only_after_a_snapshot_on_the_same_connection() {
        let client = &mut MetaClient::default();
        assert_eq!(part(client, 1, &["/unasked"], false), MetaEvent::Nothing);
        subscribe(client);
        assert_eq!(changes(client, 1), MetaEvent::Broken);
        part(client, 1, &[], false);
        subscribe(client);
        assert!(!client.is_following());
        assert_eq!(changes(client, 2), MetaEvent::Changes(Revision(2), Vec::new()));
        client.closed();
        assert_eq!(changes(client, 3), MetaEvent::Broken);
    }

    #[test]
    fn a_request_is_answered_once_and_only_on_its_connection() {
        let busy = || MetaReply::failed(Status::Busy);
        let mut client = MetaClient::default();
        (1..=3).for_each(|ticket| client.wait_for(ticket, Mono(0)));
        client.cancel(2);
        let mut answer = |ticket| client.take(ControlMsg::MetaReply { ticket, reply: busy() });
        assert_eq!(
            [answer(1), answer(1), answer(2)],
            [MetaEvent::Reply(1, busy()), MetaEvent::Nothing, MetaEvent::Nothing]
        );
        assert!(client.waits_for(3));
        client.closed();
        assert_eq!(client.take(ControlMsg::MetaReply { ticket: 3, reply: busy() }), MetaEvent::Nothing);
    }
}
