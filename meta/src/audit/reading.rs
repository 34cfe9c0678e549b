//! A transaction that is being read for its meaning. Whatever recognises a change *claims* the keys that belong to it. Keys that
//! nobody has claimed are recorded by name, so a write that is not understood is not left out.

use super::{CUT, Deed};
use crate::txn::Source;
use placement::{Pool, key};
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use wire::PoolId;
use wire::control::Write;

pub(super) struct Reading<'a, S> {
    source: &'a S,
    /// The last write of each key that is not claimed.
    left: BTreeMap<&'a str, &'a Write>,
    /// The same of the prefixes that are deleted.
    prefixes: BTreeSet<&'a str>,
    pub deeds: Vec<Deed>,
}

impl<'a, S: Source> Reading<'a, S> {
    pub fn new(source: &'a S, writes: &'a [Write]) -> Self {
        let mut reading =
            Self { source, left: BTreeMap::new(), prefixes: BTreeSet::new(), deeds: Vec::new() };
        for write in writes {
            match write {
                Write::Put { key, .. } | Write::Delete { key } => drop(reading.left.insert(key, write)),
                Write::DeletePrefix { prefix } => drop(reading.prefixes.insert(prefix)),
            }
        }
        reading
    }

    /// Whether a key was there before.
    pub fn existed(&self, key: &str) -> bool {
        self.source.item(key).is_some()
    }

    /// The value that a key had.
    pub fn before<T: DeserializeOwned>(&self, key: &str) -> Option<T> {
        serde_json::from_str(&self.source.item(key)?.value).ok()
    }

    /// The value that an unclaimed key is given.
    pub fn put<T: DeserializeOwned>(&self, key: &str) -> Option<T> {
        let Write::Put { value, .. } = self.left.get(key)? else { return None };
        serde_json::from_str(value).ok()
    }

    /// Whether an unclaimed key is deleted.
    pub fn deletes(&self, key: &str) -> bool {
        matches!(self.left.get(key), Some(Write::Delete { .. }))
    }

    /// The unclaimed keys with a prefix.
    pub fn below(&self, prefix: &str) -> Vec<&'a str> {
        let from = self.left.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        from.map(|(key, _)| *key).take_while(|key| key.starts_with(prefix)).collect()
    }

    /// Says that a key is accounted for; whether it is written at all.
    pub fn claim(&mut self, key: &str) -> bool {
        self.left.remove(key).is_some()
    }

    /// Claims a key that a service keeps under its lease, unless it is written without one.
    pub fn claim_leased(&mut self, key: &str) {
        if !matches!(self.left.get(key), Some(Write::Put { lease: None, .. })) {
            self.claim(key);
        }
    }

    /// The pools whose numbers follow this prefix in a key that is written, or in a prefix that is deleted.
    pub fn pools_named_below(&self, prefix: &str) -> Vec<Pool> {
        let names = self.below(prefix).into_iter().chain(self.prefixes.iter().copied());
        names.filter_map(|name| self.before(&key::pool(name.strip_prefix(prefix)?.parse().ok()?))).collect()
    }

    /// Claims the deletion of a prefix; whether there is one.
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
        self.before::<Pool>(&key::pool(pool)).map_or_else(|| format!("number {pool}"), |pool| pool.name)
    }

    /// All deeds. Other keys with a lease are no administration, and their names are to be on no disk.
    pub fn finish(mut self) -> Vec<Deed> {
        let deed = |action, key: &str| Deed::new(action, "metadata", without_token(key));
        self.deeds.extend(self.prefixes.iter().map(|prefix| deed("deleted_below", prefix)));
        self.deeds.extend(self.left.iter().filter_map(|(key, write)| match write {
            Write::Put { lease, .. } => lease.is_none().then(|| deed("wrote", key)),
            _ => Some(deed("deleted", key)),
        }));
        self.deeds
    }
}

/// A token's secret may be in the name of its key, and of its countdown.
fn without_token(name: &str) -> String {
    match name.split_once(key::JOIN_TOKENS) {
        Some((start, secret)) if !secret.is_empty() => format!("{start}{}{CUT}", key::JOIN_TOKENS),
        _ => name.to_owned(),
    }
}
