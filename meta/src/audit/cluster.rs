//! What a transaction does to pools, nodes, disks, settings and keys. Nothing is taken from the value of a key or of a token.

use super::Deed;
use super::reading::Reading;
use crate::rates::CAPACITY_HISTORY;
use crate::restored::LEFT_OUT;
use crate::txn::Source;
use crate::txn::disks::LOSSES;
use crate::txn::join::{Grant, Identity};
use placement::access::{self, KeyRecord, SecretChange, SecretStep};
use placement::files::{self, Network};
use placement::layout;
use placement::restored::{HELD, RESTORED, Restored};
use placement::{DiskRecord, Drain, NewDisk, Node, PgRecord, Pool, ScrubRecord, Settings, key};
use serde::Serialize;
use serde_json::Value;
use wire::NodeId;
use wire::access::Policy;

pub(super) const SCRUB: &str = "asked_scrub";

/// Reads the change of one key, and claims what else belongs to it. `None` if it is no known change.
type Reader<'a, S> = fn(&mut Reading<'a, S>, &str) -> Option<Deed>;

impl Deed {
    /// Adds the fields of `new` that are not as in `old`.
    pub(super) fn with_changes(self, old: &impl Serialize, new: &impl Serialize) -> Self {
        let (Ok(old), Ok(Value::Object(new))) = (serde_json::to_value(old), serde_json::to_value(new)) else {
            return self;
        };
        let changed = new.into_iter().filter(|(name, value)| old.get(name) != Some(value));
        changed.fold(self, |deed, (name, value)| deed.with(&name, value))
    }
}

impl<'a, S: Source> Reading<'a, S> {
    pub(super) fn cluster(&mut self) {
        // What includes other changes comes before them.
        let readers: [(&str, Reader<'a, S>); 18] = [
            (key::POOLS, Self::pool),
            (key::NODES, Self::node),
            (key::JOINED, Self::join),
            (key::DRAINS, Self::drain),
            (key::DISKS, Self::disk),
            (layout::NODES, Self::location),
            (layout::DISKS, Self::traits),
            (layout::POOLS, Self::spread),
            (key::NEW_DISKS, Self::new_disk),
            (key::PGS, Self::pg),
            (key::SCRUBS, Self::scrub),
            (key::SETTINGS, Self::settings),
            (RESTORED, Self::confirmation),
            (access::KEYS, Self::key),
            (key::JOIN_TOKENS, Self::token),
            (access::SECRET_CHANGE, Self::secret),
            (access::ACCESS, Self::policy),
            (files::ADDRESS, Self::service_address),
        ];
        for name in self.below(files::SERVICES).into_iter().chain([files::ADDRESS_HOLDER]) {
            self.claim_leased(name);
        }
        // A service writes it every hour.
        if !self.deletes(CAPACITY_HISTORY) {
            self.claim(CAPACITY_HISTORY);
        }
        self.split();
        let first = self.deeds.len();
        for (prefix, reader) in readers {
            for name in self.below(prefix).into_iter().filter(|name| prefix.ends_with('/') || *name == prefix)
            {
                if let Some(deed) = reader(self, name) {
                    self.deeds.push(deed);
                    self.claim(name);
                }
            }
        }
        if self.deeds.len() > first {
            self.claim(key::GUARD);
            if self.claim(LOSSES) {
                self.deeds[first].details.insert("loss_accepted".into(), true.into());
            }
        }
    }

    fn pool(&mut self, name: &str) -> Option<Deed> {
        let new: Pool = self.put(name)?;
        let Some(old) = self.before::<Pool>(name) else {
            self.claim(key::NEXT_ID);
            self.claim(&key::pool_name(&new.name));
            let deed = Deed::new("created", "pool", &new.name).with("pg_count", new.pg_count);
            let copies = new.code.is_none().then_some(new.copies);
            let deed = deed.with("copies", copies).with("code", new.code.map(|code| code.to_string()));
            return Some(self.with_spread(deed, &new));
        };
        let other_name = (old.name != new.name).then_some(&new.name);
        if other_name.is_some() {
            self.claim(&key::pool_name(&old.name));
            self.claim(&key::pool_name(&new.name));
        }
        let action = match other_name {
            _ if new.removing => "removed",
            Some(_) => "renamed",
            None => "changed",
        };
        let rest = Pool { name: old.name.clone(), removing: old.removing, scrub: old.scrub, ..new.clone() };
        let changed = |old: u64, new: u64| (old != new).then_some(new);
        let deed = Deed::new(action, "pool", &old.name).with("to", other_name).with_changes(&old, &rest);
        let deed = self.with_spread(deed, &new);
        let deed = deed.with("light_scrub_s", changed(old.scrub.light_secs, new.scrub.light_secs));
        Some(deed.with("deep_scrub_s", changed(old.scrub.deep_secs, new.scrub.deep_secs)))
    }

    fn split(&mut self) {
        for pool in self.pools_named_below(placement::split::SPLITS) {
            let own = placement::split::split_key(pool.id);
            if let Some(split) = self.put::<placement::split::Split>(&own) {
                self.deeds.push(Deed::new("asked_split", "pool", &pool.name).with("pg_count", split.to));
                self.claim(&own);
            } else if self.claim_prefix(&own) {
                self.deeds.push(Deed::new("cancelled_split", "pool", &pool.name));
            }
        }
    }

    pub(super) fn of_node(&self, action: &str, node: NodeId) -> Deed {
        let host = self.before::<Node>(&key::node(node)).map(|node| node.host);
        Deed::new(action, "node", node).with("host", host)
    }

    fn node(&mut self, name: &str) -> Option<Deed> {
        let node = key::parse_node(name).filter(|_| self.deletes(name))?;
        for key in [key::drain(node), key::joined(node), key::out(node), key::LAST_NODE.to_owned()] {
            self.claim(&key);
        }
        self.claim(&layout::node_key(node));
        self.claim_below(&key::new_disks_of(node));
        Some(self.of_node("removed", node))
    }

    fn join(&mut self, name: &str) -> Option<Deed> {
        let (node, Identity { host, control }) = (key::parse_node(name)?, self.put(name)?);
        self.claim(key::LAST_NODE);
        if let Some(token) = self.below(key::JOIN_TOKENS).into_iter().find(|token| self.existed(token)) {
            self.claim(token);
        }
        Some(Deed::new("joined", "node", node).with("host", host).with("address", control))
    }

    fn drain(&mut self, name: &str) -> Option<Deed> {
        let node = key::parse_node(name)?;
        if self.deletes(name) {
            return Some(self.of_node("undrained", node));
        }
        let drain: Drain = self.put(name)?;
        Some(self.of_node("drained", node).with("scope", drain.scope).with("downtime_s", drain.downtime_s))
    }

    fn disk(&mut self, name: &str) -> Option<Deed> {
        let (disk, new) = (key::parse_disk(name)?, self.put::<DiskRecord>(name)?);
        let was_retired = self.before::<DiskRecord>(name).and_then(|old| old.retired);
        let action = match &new.retired {
            Some(_) if new.retired != was_retired => "retired",
            _ if new.may_be_old => "accepted",
            _ => return None,
        };
        let disks = self.before::<Node>(&key::node(new.node)).into_iter().flat_map(|node| node.disks);
        let path = disks.filter(|own| own.uuid == disk).map(|own| own.path).next();
        let deed = Deed::new(action, "disk", disk).with("node", new.node).with("path", path);
        Some(deed.with("replaced_by", new.retired.and_then(|retired| retired.replaced_by)))
    }

    fn new_disk(&mut self, name: &str) -> Option<Deed> {
        let (node, disk) = name.strip_prefix(key::NEW_DISKS)?.split_once('/')?;
        let (action, new): (_, NewDisk) =
            if self.deletes(name) { ("withdrew", self.before(name)?) } else { ("added", self.put(name)?) };
        let deed = Deed::new(action, "disk", disk).with("node", node.parse::<NodeId>().ok()?);
        Some(deed.with("path", new.path).with("refused", new.refused))
    }

    fn pg(&mut self, name: &str) -> Option<Deed> {
        let (pg, new) = (key::parse_pg(name)?, self.put::<PgRecord>(name)?);
        let deed = Deed { pool: Some(self.pool_name(pg.pool)), ..Deed::new("accepted", "pg", pg) };
        (new.accepted_at == Some(new.epoch)).then_some(deed)
    }

    fn scrub(&mut self, name: &str) -> Option<Deed> {
        let (pg, depth) = (key::parse_scrub(name)?, self.put::<ScrubRecord>(name)?.wanted?);
        Some(Deed::new(SCRUB, "pool", self.pool_name(pg.pool)).with("depth", depth))
    }

    fn settings(&mut self, name: &str) -> Option<Deed> {
        let (old, new): (Settings, Settings) = (self.before(name).unwrap_or_default(), self.put(name)?);
        Some(Deed::new("changed", "settings", "").with_changes(&old, &new))
    }

    fn service_address(&mut self, name: &str) -> Option<Deed> {
        match self.deletes(name) {
            true => Some(Deed::new("removed", "service_address", "")),
            false => Some(Deed::new("changed", "service_address", "").with("to", self.put::<Network>(name)?)),
        }
    }

    fn confirmation(&mut self, name: &str) -> Option<Deed> {
        if self.deletes(name) {
            self.claim_below(HELD);
            self.claim_below(LEFT_OUT);
            return Some(Deed::new("confirmed", "restore", ""));
        }
        let (old, new): (Restored, Restored) = (self.before(name)?, self.put(name)?);
        let slices = new.without.difference(&old.without).count();
        (slices > 0).then(|| Deed::new("gave_up_missing", "restore", "").with("slices", slices))
    }

    fn key(&mut self, name: &str) -> Option<Deed> {
        let own = name.strip_prefix(access::KEYS)?;
        let deed = |action| Deed::new(action, "key", own);
        self.claim(&access::use_of(own));
        if self.deletes(name) {
            return Some(deed("removed"));
        }
        let new: KeyRecord = self.put(name)?;
        let Some(old) = self.before::<KeyRecord>(name) else { return Some(deed("created")) };
        if old.secrets == new.secrets {
            return Some(deed("set_rights"));
        }
        if old.rights != new.rights {
            self.deeds.push(deed("set_rights"));
        }
        let has_new = new.secrets.iter().any(|secret| !old.secrets.contains(secret));
        Some(deed(if has_new { "changed" } else { "finished_change" }))
    }

    fn token(&mut self, name: &str) -> Option<Deed> {
        let action = match self.put::<Grant>(name) {
            Some(_) if self.existed(name) => "changed",
            Some(_) => "created",
            None if self.deletes(name) => "removed",
            None => return None,
        };
        Some(Deed::new(action, "token", ""))
    }

    fn secret(&mut self, name: &str) -> Option<Deed> {
        let change = self
            .put::<SecretChange>(name)
            .filter(|change| change.step == SecretStep::Asked || change.without_missing)?;
        Some(
            Deed::new("asked_secret", "access", "")
                .with("without_missing", change.without_missing.then_some(true)),
        )
    }

    fn policy(&mut self, name: &str) -> Option<Deed> {
        let (old, new) = (self.before::<Policy>(name), self.put::<Policy>(name)?);
        Some(Deed::new("changed", "access", "").with_changes(&old, &new))
    }
}
