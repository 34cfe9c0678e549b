//! The audit log: who did what, and when.
//!
//! The node that receives a client's transaction adds one key below [`LOG`] to it, so an entry exists exactly when its change does.
//! What was done follows from the writes and the keys before them (`reading`, `images`, `cluster`). Whatever is not recognised is
//! recorded by the names of its keys. The leader keeps the log within its bound (`trim`).

mod cluster;
mod images;
mod layout;
mod reading;
#[cfg(test)]
mod tests;
mod trim;

pub use trim::{LOG_ENTRIES_MAX, entries_max, trim};

use crate::note::{CUT, TEXT_BYTES, cut};
use crate::restored::text;
use crate::txn::Source;
use placement::Program;
use reading::Reading;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use wire::control::Write;
use wire::{NodeId, Revision};

/// Prefix of [`Entry`] keys. They sort from old to new, and end with a checksum of the actor's name, which `trim` goes by.
pub const LOG: &str = "/log/";
/// Longest entry, in bytes of JSON.
pub const ENTRY_BYTES_MAX: usize = 600;
/// Who has done what no client has asked for.
pub const THE_CLUSTER: &str = "the cluster";

/// Bytes kept of a key's name and of a host's; half as many of a program's.
const ACTOR_BYTES_MAX: usize = 64;
/// A command asks for scrubs one placement group at a time. Those within this time make one entry, in milliseconds.
const SCRUBS_WITHIN_MS: u64 = 60_000;

/// The revision that a node has reached, the node, and a count that it raises with each entry.
pub type Place = (Revision, NodeId, u64);

/// Who has sent a request.
#[derive(Clone, Debug)]
pub struct Actor {
    /// A key's name, or `root on a node`, `no key`, `join token`.
    pub key: String,
    /// From where.
    pub address: SocketAddr,
    /// What it says of itself.
    pub program: Option<Program>,
}

/// One thing that was done. docs/audit.md lists the words; they are text, so that entries of later versions can be read.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Deed {
    /// Like `created` or `rolled_back`.
    pub action: String,
    /// Like `image` or `node`.
    pub kind: String,
    /// What it was called before; empty if there is only one of its kind.
    pub name: String,
    /// The pool that it lies in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// What else there is to say.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub details: BTreeMap<String, Value>,
}

/// The record of one transaction.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Entry {
    /// By the clock of the node that received it, milliseconds since 1970.
    pub at_ms: u64,
    /// See [`Actor::key`], and [`THE_CLUSTER`].
    pub key: String,
    /// From where.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<SocketAddr>,
    /// What the client says of itself.
    #[serde(default, flatten)]
    pub program: Option<Program>,
    /// What it did.
    #[serde(flatten)]
    pub deed: Deed,
    /// What else it did.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub also: Vec<Deed>,
    /// How many further deeds found no room.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub more: usize,
}

fn is_zero(count: &usize) -> bool {
    *count == 0
}

/// The write that records a client's transaction; `None` if that is no administration. `source` has the keys before it.
pub fn entry(
    source: &impl Source,
    actor: &Actor,
    writes: &[Write],
    at_ms: u64,
    place: Place,
) -> Option<Write> {
    let deeds = deeds(source, writes);
    if deeds.is_empty() {
        return None;
    }
    let entry = Entry::by(actor, at_ms).with(&deeds);
    (!entry.continues_scrubs(source)).then(|| entry.write(&actor.key, place))
}

/// The same of a transaction of the cluster itself.
pub fn entry_of_cluster(source: &impl Source, writes: &[Write], at_ms: u64, place: Place) -> Option<Write> {
    let (deeds, entry) =
        (deeds(source, writes), Entry { at_ms, key: THE_CLUSTER.into(), ..Entry::default() });
    (!deeds.is_empty()).then(|| entry.with(&deeds).write(THE_CLUSTER, place))
}

/// The write that records what is no transaction. `action` and `what` make a sentence: `gave`, `the cluster's secret to …`.
pub fn note(actor: &Actor, action: &str, what: &str, at_ms: u64, place: Place) -> Write {
    Entry::by(actor, at_ms).with(&[Deed::new(action, "cluster", what)]).write(&actor.key, place)
}

/// Whether a text of an entry stands for this one. It may have been cut.
pub fn stands_for(recorded: &str, whole: &str) -> bool {
    recorded == whole || recorded.strip_suffix(CUT).is_some_and(|start| whole.starts_with(start))
}

fn deeds(source: &impl Source, writes: &[Write]) -> Vec<Deed> {
    let mut reading = Reading::new(source, writes);
    reading.images();
    reading.cluster();
    reading.finish()
}

impl Deed {
    fn new(action: &str, kind: &str, name: impl ToString) -> Self {
        Self { action: action.into(), kind: kind.into(), name: name.to_string(), ..Self::default() }
    }

    /// Adds a detail, unless it is `None`.
    fn with(mut self, name: &str, value: impl Serialize) -> Self {
        let value = serde_json::to_value(value).ok().filter(|value| !value.is_null());
        self.details.extend(value.map(|value| (name.to_owned(), value)));
        self
    }

    fn cut(&self, bytes_max: usize) -> Self {
        let mut deed = self.clone();
        let details = deed.details.values_mut().filter_map(|value| match value {
            Value::String(text) => Some(text),
            _ => None,
        });
        for text in [&mut deed.action, &mut deed.name].into_iter().chain(&mut deed.pool).chain(details) {
            *text = cut(text, bytes_max);
        }
        deed
    }
}

impl Entry {
    fn by(actor: &Actor, at_ms: u64) -> Self {
        let program = actor.program.as_ref().map(|said| Program {
            host: cut(&said.host, ACTOR_BYTES_MAX),
            pid: said.pid,
            program: cut(&said.program, ACTOR_BYTES_MAX / 2),
        });
        Self {
            at_ms,
            key: cut(&actor.key, ACTOR_BYTES_MAX),
            address: Some(actor.address),
            program,
            ..Self::default()
        }
    }

    /// With as much of the deeds as fits.
    fn with(mut self, deeds: &[Deed]) -> Self {
        let Some((first, others)) = deeds.split_first() else { return self };
        let fits = |entry: &Self| text(entry).len() <= ENTRY_BYTES_MAX;
        self.more = others.len();
        let Some(bytes_max) = TEXT_BYTES.into_iter().find(|bytes_max| {
            self.deed = first.cut(*bytes_max);
            fits(&self)
        }) else {
            self.deed.details.clear();
            return self;
        };
        for deed in others {
            let mut longer = Self { more: self.more - 1, ..self.clone() };
            longer.also.push(deed.cut(bytes_max));
            if !fits(&longer) {
                break;
            }
            self = longer;
        }
        self
    }

    /// Whether the last entry is the same client's request for scrubs in the same pool.
    fn continues_scrubs(&self, source: &impl Source) -> bool {
        let is_same = |last: Self| {
            last.at_ms.abs_diff(self.at_ms) < SCRUBS_WITHIN_MS && Self { at_ms: self.at_ms, ..last } == *self
        };
        let last = || serde_json::from_str(&source.below(LOG).last()?.value).ok();
        self.deed.action == cluster::SCRUB
            && self.also.is_empty()
            && self.more == 0
            && last().is_some_and(is_same)
    }

    fn write(&self, actor: &str, (revision, node, count): Place) -> Write {
        let actor = wire::block_crc(actor.as_bytes());
        let key = format!("{LOG}{:016x}-{:08x}-{count:016x}-{actor:08x}", revision.0, node.0);
        Write::Put { key, value: text(self), lease: None }
    }

    /// Its deeds.
    pub fn deeds(&self) -> impl Iterator<Item = &Deed> {
        std::iter::once(&self.deed).chain(&self.also)
    }
}
