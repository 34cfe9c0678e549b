//! Changes for the *followers*: the nodes that subscribe to all keys here.
//!
//! Every node writes keys that every node gets, so one message for each revision would grow with the square of the nodes. Revisions
//! that follow each other closely share a message instead. The first one after a pause goes at once.
//!
//! # Invariants
//!
//! - A follower gets all changes in their order, and no answer ahead of a change that was applied before it.
//! - `Session::batched_from` is an index into the batch.

use super::subscriptions::EncodedChanges;
use super::{Server, Session};
use reactor::{ConnId, Env, Mono};
use std::collections::BTreeMap;
use wire::Revision;
use wire::control::{Change, Role};
use wire::subscription::{ALL_KEYS, key_and_item};

/// What each follower adds to the pause between two batches, in nanoseconds. So a voter sends 2,000 of their messages a second at most.
const PAUSE_PER_FOLLOWER_NS: u64 = 500_000;
/// A batch of several revisions has at most this many bytes, a quarter of what a frame holds.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// What a change takes in a message besides its text.
const CHANGE_OVERHEAD_BYTES: usize = 64;

#[derive(Default)]
pub(super) struct ChangeBatch {
    changes: Vec<Change>,
    bytes: usize,
    /// The last revision in it. One that has changed no key counts too: a node has to know that it has reached it.
    revision: Option<Revision>,
    due: Mono,
}

impl ChangeBatch {
    fn encode_from(&self, index: usize) -> EncodedChanges {
        let changes = self.changes.iter().skip(index).cloned().collect();
        self.revision.map_or(EncodedChanges::Empty, |revision| EncodedChanges::new(revision, changes))
    }
}

fn bytes_of(change: &Change) -> usize {
    let (key, item) = key_and_item(change);
    CHANGE_OVERHEAD_BYTES + key.len() + item.map_or(0, |item| item.value.len())
}

impl Session {
    pub(super) fn is_follower(&self) -> bool {
        matches!(self.accepted.role(), Some(Role::Node(_))) && *self.prefixes == [ALL_KEYS]
    }
}

impl Server {
    /// When the batch has to be sent, if there is one.
    pub fn batch_due(&self) -> Option<Mono> {
        self.batch.revision.map(|_| self.batch.due)
    }

    pub(super) fn add_to_batch(&mut self, env: &mut dyn Env, revision: Revision, changes: &[Change]) {
        let bytes: usize = changes.iter().map(bytes_of).sum();
        if self.batch.bytes + bytes > BATCH_BYTES_MAX {
            self.send_batch(env);
        }

        let mut has_followers = false;
        for session in
            self.sessions.values_mut().filter(|session| session.gets_changes() && session.is_follower())
        {
            session.batched_from.get_or_insert(self.batch.changes.len());
            has_followers = true;
        }

        if has_followers {
            self.batch.changes.extend_from_slice(changes);
            self.batch.bytes += bytes;
            self.batch.revision = Some(revision);
        }
    }

    /// Queues for each follower what it has not been sent of the batch.
    pub(super) fn send_batch(&mut self, env: &mut dyn Env) {
        let mut encoded = BTreeMap::new();
        let mut messages = Vec::new();
        for (conn, session) in &mut self.sessions {
            if let Some(index) = session.batched_from.take() {
                messages.push((
                    *conn,
                    encoded.entry(index).or_insert_with(|| self.batch.encode_from(index)).clone(),
                ));
            }
        }

        let due = env.now().plus_ns(PAUSE_PER_FOLLOWER_NS * messages.len() as u64);
        self.batch = ChangeBatch { due, ..ChangeBatch::default() };
        for (conn, message) in messages {
            self.queue_changes(conn, message);
        }
    }

    /// The same for one follower, ahead of another message to it.
    pub(super) fn send_batch_to(&mut self, conn: ConnId) {
        if let Some(index) = self.sessions.get_mut(&conn).and_then(|session| session.batched_from.take()) {
            self.queue_changes(conn, self.batch.encode_from(index));
        }
    }
}
