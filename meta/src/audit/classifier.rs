//! Turns a transaction's writes into events. The rule that recognises a change *claims* the keys that belong to it. Keys that
//! nobody has claimed are recorded by name, so a write that is not understood is not left out.

use super::{AuditEvent, ELLIPSIS};
use crate::txn::Source;
use placement::{Pool, key};
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use wire::PoolId;
use wire::control::Write;

pub(crate) struct Classifier<'a, S> {
    source: &'a S,
    /// The last write of each key that is not claimed.
    unclaimed: BTreeMap<&'a str, &'a Write>,
    /// The deleted prefixes that are not claimed.
    prefixes: BTreeSet<&'a str>,
    pub events: Vec<AuditEvent>,
}

impl<'a, S: Source> Classifier<'a, S> {
    pub fn new(source: &'a S, writes: &'a [Write]) -> Self {
        let mut unclaimed = BTreeMap::new();
        let mut prefixes = BTreeSet::new();
        for write in writes {
            match write {
                Write::Put { key, .. } | Write::Delete { key } => {
                    unclaimed.insert(key.as_str(), write);
                }
                Write::DeletePrefix { prefix } => {
                    prefixes.insert(prefix.as_str());
                }
            }
        }
        Self { source, unclaimed, prefixes, events: Vec::new() }
    }

    /// Whether a key was there before.
    pub fn existed(&self, key: &str) -> bool {
        self.source.item(key).is_some()
    }

    /// The value that a key had. A damaged one counts as absent, as it must not keep the transaction from being recorded.
    pub fn old_value<T: DeserializeOwned>(&self, key: &str) -> Option<T> {
        serde_json::from_str(&self.source.item(key)?.value).ok()
    }

    /// The value that an unclaimed key is given. One that cannot be parsed matches no rule, and is recorded by its key.
    pub fn new_value<T: DeserializeOwned>(&self, key: &str) -> Option<T> {
        let Write::Put { value, .. } = self.unclaimed.get(key)? else { return None };
        serde_json::from_str(value).ok()
    }

    /// Whether an unclaimed key is deleted.
    pub fn deletes(&self, key: &str) -> bool {
        matches!(self.unclaimed.get(key), Some(Write::Delete { .. }))
    }

    /// The unclaimed keys with a prefix.
    pub fn below(&self, prefix: &str) -> Vec<&'a str> {
        let from = self.unclaimed.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        from.map(|(key, _)| *key).take_while(|key| key.starts_with(prefix)).collect()
    }

    /// Marks a key as accounted for. Returns whether it had an unclaimed write.
    pub fn claim(&mut self, key: &str) -> bool {
        self.unclaimed.remove(key).is_some()
    }

    /// Claims a key that a service keeps under its lease, unless it is written without one.
    pub fn claim_leased(&mut self, key: &str) {
        if !matches!(self.unclaimed.get(key), Some(Write::Put { lease: None, .. })) {
            self.claim(key);
        }
    }

    /// The pools whose numbers follow this prefix in a key that is written, or in a prefix that is deleted.
    pub fn pools_named_below(&self, prefix: &str) -> Vec<Pool> {
        let names = self.below(prefix).into_iter().chain(self.prefixes.iter().copied());
        let ids = names.filter_map(|name| name.strip_prefix(prefix)?.parse().ok());
        ids.filter_map(|id| self.old_value(&key::pool(id))).collect()
    }

    /// Claims the deletion of a prefix. Returns whether there is one.
    pub fn claim_prefix(&mut self, prefix: &str) -> bool {
        self.prefixes.remove(prefix)
    }

    /// Claims all keys with a prefix, and its deletion.
    pub fn claim_below(&mut self, prefix: &str) {
        self.prefixes.remove(prefix);
        for key in self.below(prefix) {
            self.claim(key);
        }
    }

    pub fn pool_name(&self, pool: PoolId) -> String {
        self.old_value::<Pool>(&key::pool(pool)).map_or_else(|| format!("number {pool}"), |pool| pool.name)
    }

    /// Returns all events, with one for each write that is still unclaimed.
    pub fn finish(mut self) -> Vec<AuditEvent> {
        for prefix in self.prefixes {
            self.events.push(AuditEvent::new("deleted_below", "metadata", redact_token(prefix)));
        }

        for (key, write) in self.unclaimed {
            let action = match write {
                // Keys with a lease are not administration, and their names must reach no disk.
                Write::Put { lease: Some(_), .. } => continue,
                Write::Put { lease: None, .. } => "wrote",
                Write::Delete { .. } | Write::DeletePrefix { .. } => "deleted",
            };
            self.events.push(AuditEvent::new(action, "metadata", redact_token(key)));
        }
        self.events
    }
}

/// A token's secret may be in the name of its key, and of its countdown.
fn redact_token(name: &str) -> String {
    match name.split_once(key::JOIN_TOKENS) {
        Some((start, secret)) if !secret.is_empty() => format!("{start}{}{ELLIPSIS}", key::JOIN_TOKENS),
        _ => name.to_owned(),
    }
}
