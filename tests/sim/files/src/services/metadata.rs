//! The metadata: keys, leases, transactions, and the log that watches follow.

use meta::view::View;
use placement::{Hold, Program, key};
use reactor::Mono;
use std::collections::BTreeMap;
use wire::control::{Change, Compare, KeyValue, MetaReply, MetaRequest, Write};
use wire::{HoldNumber, ImageId, Revision, SessionId};

#[derive(Default)]
pub struct Metadata {
    pub items: BTreeMap<String, KeyValue>,
    /// Every change, in order; `None` is a deletion.
    pub log: Vec<(String, Option<KeyValue>)>,
    /// The items as a node or `status` parses them, without any delay.
    pub view: View,
    leases: BTreeMap<u64, Mono>,
}

/// Applies an entry of the log to a view.
pub fn apply(view: &mut View, key: &str, item: Option<&KeyValue>) {
    let change = match item {
        Some(item) => Change::Put(item.clone()),
        None => Change::Delete { key: key.to_owned() },
    };
    view.apply(&change);
}

impl Metadata {
    pub fn put(&mut self, key: String, value: String, lease: Option<u64>) {
        let mod_revision = Revision(self.log.len() as u64 + 1);
        let item = KeyValue { key: key.clone(), value, mod_revision, lease };
        apply(&mut self.view, &key, Some(&item));
        self.log.push((key.clone(), Some(item.clone())));
        self.items.insert(key, item);
    }

    pub fn delete(&mut self, key: &str) {
        if self.items.remove(key).is_some() {
            apply(&mut self.view, key, None);
            self.log.push((key.to_owned(), None));
        }
    }

    /// Writes a volume's hold as taken by a session, or as given back. One whose lease expires is never given back.
    pub fn set_holder(&mut self, volume: ImageId, holder: Option<SessionId>) {
        let hold = Hold {
            number: HoldNumber(1),
            free: holder.is_none(),
            since_ms: 0,
            session: holder.unwrap_or_default(),
            program: Program { host: String::new(), pid: 0, program: String::new() },
        };
        self.put(key::hold(volume), serde_json::json!(hold).to_string(), None);

        match holder {
            Some(session) => self.put(key::holder_alive(volume), String::new(), Some(session.0)),
            None => self.delete(&key::holder_alive(volume)),
        }
    }

    pub fn lease_of(&self, key: &str) -> Option<u64> {
        self.items.get(key)?.lease
    }

    pub fn has_lease(&self, lease: u64) -> bool {
        self.leases.contains_key(&lease)
    }

    pub fn expire_leases(&mut self, now: Mono) {
        self.leases.retain(|_, until| now < *until);

        let orphans =
            self.items.values().filter(|item| item.lease.is_some_and(|lease| !self.has_lease(lease)));
        for key in Vec::from_iter(orphans.map(|item| item.key.clone())) {
            self.delete(&key);
        }
    }

    fn holds(&self, compare: &Compare) -> bool {
        match compare {
            Compare::ModRevision { key, revision } => {
                self.items.get(key).map_or(Revision(0), |item| item.mod_revision) == *revision
            }
            Compare::Exists { key } => self.items.contains_key(key),
            Compare::Bound { key, lease } => self.lease_of(key) == Some(*lease),
        }
    }

    /// `None` is a refusal.
    pub fn execute(&mut self, now: Mono, request: MetaRequest) -> Option<MetaReply> {
        match request {
            MetaRequest::LeaseKeep { lease, ttl_ms } => {
                self.leases.insert(lease, now.plus_ms(ttl_ms));
                Some(MetaReply::Lease { ttl_ms })
            }
            MetaRequest::Txn { compares, writes } => {
                if let Some(index) = compares.iter().position(|compare| !self.holds(compare)) {
                    return Some(MetaReply::CompareFailed { index: index as u32 });
                }
                for write in writes {
                    match write {
                        Write::Put { lease: Some(lease), .. } if !self.has_lease(lease) => return None,
                        Write::Put { key, value, lease } => self.put(key, value, lease),
                        Write::Delete { key } => self.delete(&key),
                        other => unreachable!("no service writes {other:?}"),
                    }
                }
                Some(MetaReply::Applied { revision: Revision(self.log.len() as u64) })
            }
            other => unreachable!("no service sends {other:?}"),
        }
    }
}
