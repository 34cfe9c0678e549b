//! What the watch has shown of services, holds and the service address. It may be out of date at any moment.

use crate::Record;
use placement::files::{self, Leader, Network};
use placement::key;
use placement::stalls::{CLIENT_STALLS, ClientMiss, MissTarget, NodeStalls};
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use wire::control::KeyValue;
use wire::{ImageId, Revision, SessionId};

pub(crate) struct Peers {
    pub session: SessionId,
    /// This service's own record.
    pub published: Option<Record>,
    /// The records of the other services, by key.
    pub others: BTreeMap<String, Record>,
    pub leader_hosts: BTreeMap<ImageId, String>,
    pub address: Option<Network>,
    /// The key that names the holder of the address.
    pub claim: Option<KeyValue>,
    hold_keys: BTreeSet<String>,
    /// What the clients of each node miss, by the key of its record.
    misses: BTreeMap<String, Vec<ClientMiss>>,
}

/// A record that this release cannot read counts as absent.
fn parse<T: DeserializeOwned>(item: Option<&KeyValue>) -> Option<T> {
    serde_json::from_str(&item?.value).ok()
}

fn insert_or_remove<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}

impl Peers {
    pub(crate) fn new(session: SessionId) -> Self {
        Self {
            session,
            published: None,
            others: BTreeMap::new(),
            leader_hosts: BTreeMap::new(),
            address: None,
            claim: None,
            hold_keys: BTreeSet::new(),
            misses: BTreeMap::new(),
        }
    }

    pub(crate) fn apply(&mut self, name: &str, item: Option<&KeyValue>) {
        if let Some(image) = files::parse_leader_key(name) {
            let leader = parse::<Leader>(item);
            insert_or_remove(&mut self.leader_hosts, image, leader.map(|leader| leader.host));
        } else if name.starts_with(key::HOLDS) {
            match item {
                Some(_) => self.hold_keys.insert(name.to_owned()),
                None => self.hold_keys.remove(name),
            };
        } else if name.starts_with(CLIENT_STALLS) {
            self.apply_reports(name, parse(item));
        } else if name == files::ADDRESS {
            self.address = parse(item);
        } else if name == files::ADDRESS_HOLDER {
            self.claim = item.cloned();
        } else if name == files::service_key(self.session) {
            self.published = parse(item);
        } else if name.starts_with(files::SERVICES) {
            insert_or_remove(&mut self.others, name.to_owned(), parse(item));
        }
    }

    fn apply_reports(&mut self, name: &str, record: Option<NodeStalls>) {
        let misses = record.map(|record| record.misses).filter(|misses| !misses.is_empty());
        insert_or_remove(&mut self.misses, name.to_owned(), misses);
    }

    /// The reports of the clients that miss a volume's leader on this host.
    pub(crate) fn misses_of(&self, volume: ImageId, host: &str) -> impl Iterator<Item = &ClientMiss> {
        let target = MissTarget::Leader { volume, host: host.to_owned() };
        self.misses.values().flatten().filter(move |entry| entry.miss.target == target)
    }

    pub(crate) fn volumes_led(&self, host: &str) -> usize {
        self.leader_hosts.values().filter(|other| *other == host).count()
    }

    pub(crate) fn is_held(&self, volume: ImageId) -> bool {
        self.hold_keys.contains(&key::holder_alive(volume))
    }

    pub(crate) fn was_ever_held(&self, volume: ImageId) -> bool {
        self.hold_keys.contains(&key::hold(volume))
    }

    /// The revision of the claim on the address, if it is this service's.
    pub(crate) fn own_claim(&self) -> Option<Revision> {
        let claim = self.claim.as_ref()?;
        let holder: SessionId = parse(Some(claim))?;
        if holder == self.session { Some(claim.mod_revision) } else { None }
    }
}
