//! The audit log: who did what, and when.
//!
//! The node that receives a client's transaction adds one key below [`LOG`] to it, so an entry exists exactly when its change does.
//! What was done follows from the writes and the keys before them (`classifier`, `images`, `cluster`). Whatever is not recognised is
//! recorded by the names of its keys. The leader keeps the log within its bound (`trim`).

pub(crate) mod classifier;
mod cluster;
mod images;
mod layout;
#[cfg(test)]
mod tests;
mod trim;

pub use trim::{LOG_ENTRIES_MAX, entries_max, trim};

use crate::note::{ELLIPSIS, TEXT_BYTES, insert_detail, truncate};
use crate::restored::record_json;
use crate::txn::Source;
use classifier::Classifier;
use placement::Program;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use wire::control::Write;
use wire::{NodeId, Revision};

/// Prefix of [`Entry`] keys. They sort from old to new, and end with a checksum of the actor's name, which `trim` goes by.
pub const LOG: &str = "/log/";
/// Longest entry, in bytes of JSON.
pub const ENTRY_BYTES_MAX: usize = 600;
/// The actor of changes that no client has asked for.
pub const THE_CLUSTER: &str = "the cluster";

/// Bytes kept of a key's name and of a host's; half as many of a program's.
const ACTOR_BYTES_MAX: usize = 64;
/// A command asks for scrubs one placement group at a time. Those within this time make one entry, in milliseconds.
const SCRUBS_WITHIN_MS: u64 = 60_000;

/// What makes an entry's key unique: the revision that a node has reached, the node, and a count that it raises with each entry.
pub type LogPosition = (Revision, NodeId, u64);

/// The sender of a request.
#[derive(Clone, Debug)]
pub struct Actor {
    /// A key's name, or `root on a node`, `no key`, `join token`.
    pub key: String,
    pub address: SocketAddr,
    /// The host and process, as the client itself reports them.
    pub program: Option<Program>,
    /// On whose behalf the client says it acts.
    pub caller: Option<IpAddr>,
}

/// One recorded action. docs/operate/audit.md lists the actions and kinds; they are text, so that entries of later versions can be read.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Deed")]
pub struct AuditEvent {
    /// What was done, such as `created` or `rolled_back`.
    pub action: String,
    /// The kind of the subject, such as `image` or `node`.
    pub kind: String,
    /// The subject's name before the action; empty if there is only one of its kind.
    pub name: String,
    /// The pool that the subject is in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// Further facts, which depend on the action.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub details: BTreeMap<String, Value>,
}

/// The record of one transaction.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Entry {
    /// When the request arrived, in milliseconds since 1970 by the clock of the node that received it.
    pub at_ms: u64,
    /// The name of the client's key, or `root on a node`, `no key`, `join token` or `the cluster`.
    pub key: String,
    /// The address that the request came from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<SocketAddr>,
    /// The address of the API's caller, as the service at `address` reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub caller: Option<IpAddr>,
    /// The host and process, as the client itself reports them.
    #[serde(default, flatten)]
    pub program: Option<Program>,
    /// The transaction's first action.
    #[serde(flatten)]
    pub event: AuditEvent,
    /// Further actions of the same transaction.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub also: Vec<AuditEvent>,
    /// The number of further actions that did not fit into the entry.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub more: usize,
}

fn is_zero(count: &usize) -> bool {
    *count == 0
}

/// The write that records a client's transaction; `None` if that is not administration. `source` has the keys before it.
pub fn entry(
    source: &impl Source,
    actor: &Actor,
    writes: &[Write],
    at_ms: u64,
    position: LogPosition,
) -> Option<Write> {
    let events = classify(source, writes);
    if events.is_empty() {
        return None;
    }

    let entry = Entry::new(actor, at_ms).with_events(&events);
    if entry.continues_scrubs(source) {
        return None;
    }
    Some(entry.to_write(&actor.key, position))
}

/// Like [`entry`], for a transaction that the cluster makes by itself.
pub fn entry_of_cluster(
    source: &impl Source,
    writes: &[Write],
    at_ms: u64,
    position: LogPosition,
) -> Option<Write> {
    let events = classify(source, writes);
    if events.is_empty() {
        return None;
    }

    let entry = Entry { at_ms, key: THE_CLUSTER.into(), ..Entry::default() };
    Some(entry.with_events(&events).to_write(THE_CLUSTER, position))
}

/// The write that records an action without a transaction. `action` and `what` make a sentence: `gave`, `the cluster's secret to …`.
pub fn note(actor: &Actor, action: &str, what: &str, at_ms: u64, position: LogPosition) -> Write {
    let event = AuditEvent::new(action, "cluster", what);
    Entry::new(actor, at_ms).with_events(&[event]).to_write(&actor.key, position)
}

/// Whether `recorded`, a text of an entry, is `whole` or its truncated form.
pub fn matches_recorded(recorded: &str, whole: &str) -> bool {
    recorded == whole || recorded.strip_suffix(ELLIPSIS).is_some_and(|start| whole.starts_with(start))
}

fn classify(source: &impl Source, writes: &[Write]) -> Vec<AuditEvent> {
    let mut classifier = Classifier::new(source, writes);
    classifier.classify_images();
    classifier.classify_cluster();
    classifier.classify_backups();
    classifier.claim_each_below(crate::key::API_REQUESTS);
    classifier.finish()
}

impl AuditEvent {
    pub(crate) fn new(action: &str, kind: &str, name: impl ToString) -> Self {
        Self {
            action: action.into(),
            kind: kind.into(),
            name: name.to_string(),
            pool: None,
            details: BTreeMap::new(),
        }
    }

    /// Adds a detail, unless it is `None`.
    pub(crate) fn with(mut self, name: &str, value: impl Serialize) -> Self {
        insert_detail(&mut self.details, name, value);
        self
    }

    /// A copy in which each text is truncated to `bytes_max`.
    fn truncated(&self, bytes_max: usize) -> Self {
        let mut details = self.details.clone();
        for value in details.values_mut() {
            if let Value::String(text) = value {
                *text = truncate(text, bytes_max);
            }
        }

        Self {
            action: truncate(&self.action, bytes_max),
            kind: self.kind.clone(),
            name: truncate(&self.name, bytes_max),
            pool: self.pool.as_ref().map(|pool| truncate(pool, bytes_max)),
            details,
        }
    }
}

impl Entry {
    /// An entry that has no events yet.
    fn new(actor: &Actor, at_ms: u64) -> Self {
        let program = actor.program.as_ref().map(|reported| Program {
            host: truncate(&reported.host, ACTOR_BYTES_MAX),
            pid: reported.pid,
            program: truncate(&reported.program, ACTOR_BYTES_MAX / 2),
        });
        Self {
            at_ms,
            key: truncate(&actor.key, ACTOR_BYTES_MAX),
            address: Some(actor.address),
            caller: actor.caller,
            program,
            ..Self::default()
        }
    }

    fn fits(&self) -> bool {
        record_json(self).len() <= ENTRY_BYTES_MAX
    }

    /// Adds as many of the events as fit, and counts the rest.
    fn with_events(mut self, events: &[AuditEvent]) -> Self {
        let Some((first, others)) = events.split_first() else { return self };
        self.more = others.len();

        let Some(bytes_max) = self.set_first_event(first) else {
            self.event.details.clear();
            return self;
        };

        for event in others {
            let mut longer = Self { more: self.more - 1, ..self.clone() };
            longer.also.push(event.truncated(bytes_max));
            if !longer.fits() {
                break;
            }
            self = longer;
        }
        self
    }

    /// Truncates the event's texts until the entry fits, and returns their limit. `None` if even the shortest are too long.
    fn set_first_event(&mut self, event: &AuditEvent) -> Option<usize> {
        for bytes_max in TEXT_BYTES {
            self.event = event.truncated(bytes_max);
            if self.fits() {
                return Some(bytes_max);
            }
        }
        None
    }

    /// Whether the last entry is the same client's request for scrubs in the same pool.
    fn continues_scrubs(&self, source: &impl Source) -> bool {
        let is_single_scrub = self.event.action == cluster::SCRUB && self.also.is_empty() && self.more == 0;
        if !is_single_scrub {
            return false;
        }

        let Some(item) = source.below(LOG).last() else { return false };
        let Ok(last) = serde_json::from_str::<Self>(&item.value) else { return false };
        let is_recent = last.at_ms.abs_diff(self.at_ms) < SCRUBS_WITHIN_MS;
        is_recent && Self { at_ms: self.at_ms, ..last } == *self
    }

    fn to_write(&self, actor: &str, (revision, node, count): LogPosition) -> Write {
        let actor_crc = wire::block_crc(actor.as_bytes());
        let key = format!("{LOG}{:016x}-{:08x}-{count:016x}-{actor_crc:08x}", revision.0, node.0);
        Write::Put { key, value: record_json(self), lease: None }
    }

    pub fn events(&self) -> impl Iterator<Item = &AuditEvent> {
        std::iter::once(&self.event).chain(&self.also)
    }
}
