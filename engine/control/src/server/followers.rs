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
use super::visibility::Visibility;
use super::{Server, Session};
use crate::frames;
use crate::periods::PAUSE_PER_FOLLOWER_NS;
use placement::key::is_stats_part;
use reactor::{ConnId, Env, Frame, Mono};
use std::collections::BTreeMap;
use wire::Revision;
use wire::control::{Change, ControlMsg, Role};
use wire::subscription::{ALL_KEYS, ASK_COMPRESSION, ASK_NO_PG_REPORTS, key_and_item};

/// A batch of several revisions has at most this many bytes, a quarter of what a frame holds.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// What a change takes in a message besides its text.
const CHANGE_OVERHEAD_BYTES: usize = 64;

/// What a follower has asked for beside all keys.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct FollowerOptions {
    pub omits_pg_reports: bool,
    compresses: bool,
}

impl FollowerOptions {
    pub(super) fn of(prefixes: &[String]) -> Self {
        let has = |wanted: &str| prefixes.iter().any(|prefix| prefix == wanted);
        Self { omits_pg_reports: has(ASK_NO_PG_REPORTS), compresses: has(ASK_COMPRESSION) }
    }

    pub(super) fn wants(self, key: &str) -> bool {
        !(self.omits_pg_reports && is_stats_part(key))
    }

    /// A snapshot's part or changes as a frame.
    pub(super) fn frame(self, msg: &ControlMsg) -> Option<Frame> {
        // The length of a compressed frame would tell whether a name that a user has chosen resembles a secret beside it.
        let is_public = |key: &str| Visibility::Keyless.sees(key);
        let compresses = match msg {
            _ if !self.compresses => false,
            ControlMsg::Snapshot { items, .. } => items.iter().all(|item| is_public(&item.key)),
            ControlMsg::Changes { changes, .. } => changes.iter().all(|it| is_public(key_and_item(it).0)),
            _ => false,
        };
        if compresses { frames::compressed(msg) } else { frames::control(msg) }
    }
}

#[derive(Default)]
pub(super) struct ChangeBatch {
    changes: Vec<Change>,
    bytes: usize,
    /// The last revision in it. One that has changed no key counts too: a node has to know that it has reached it.
    revision: Option<Revision>,
    due: Mono,
}

impl ChangeBatch {
    fn encode_from(&self, index: usize, options: FollowerOptions) -> EncodedChanges {
        let Some(revision) = self.revision else { return EncodedChanges::Empty };
        let wanted = self.changes.iter().skip(index).filter(|change| options.wants(key_and_item(change).0));
        EncodedChanges::of(
            options.frame(&ControlMsg::Changes { revision, changes: wanted.cloned().collect() }),
        )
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
                let options = session.options;
                let message =
                    encoded.entry((index, options)).or_insert_with(|| self.batch.encode_from(index, options));
                messages.push((*conn, message.clone()));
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
        if let Some(session) = self.sessions.get_mut(&conn)
            && let Some(index) = session.batched_from.take()
        {
            let message = self.batch.encode_from(index, session.options);
            self.queue_changes(conn, message);
        }
    }
}
