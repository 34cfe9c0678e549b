//! What a transaction does to pools, nodes, disks, settings and keys. No secret or verifier is ever recorded.

use super::AuditEvent;
use super::classifier::Classifier;
use crate::key::CLUSTER_NAME;
use crate::rates::CAPACITY_HISTORY;
use crate::restored::LEFT_OUT;
use crate::s3_endpoint::{EndpointSettings, S3_ENDPOINT};
use crate::s3_traffic::S3_TRAFFIC;
use crate::txn::Source;
use crate::txn::disks::LOSSES;
use crate::txn::join::{Grant, HostIdentity};
use crate::txn::store_addresses::RELEASED_PORTS;
use crate::usage::Resource;
use placement::access::{self, KeyRecord, SecretChange, SecretStep};
use placement::files::{self, Network};
use placement::layout;
use placement::quotas::{Account, QUOTAS, QuotaRecord};
use placement::restored::{HELD, RESTORED, Restored};
use placement::skips::{SKIPS, Skips};
use placement::tenants;
use placement::{DiskRecord, Drain, NewDisk, Node, PgRecord, Pool, ScrubRecord, Settings, key};
use serde::Serialize;
use serde_json::Value;
use wire::NodeId;
use wire::access::{Policy, Rights};

pub(super) const SCRUB: &str = "asked_scrub";

/// Recognises the change of one key, and claims what else belongs to it. `None` if it is not a known change.
type Rule<'a, S> = fn(&mut Classifier<'a, S>, &str) -> Option<AuditEvent>;

impl AuditEvent {
    /// Adds the fields of `new` that differ from those of `old`.
    pub(crate) fn with_changes(mut self, old: &impl Serialize, new: &impl Serialize) -> Self {
        let Ok(old) = serde_json::to_value(old) else { return self };
        let Ok(Value::Object(new)) = serde_json::to_value(new) else { return self };

        for (name, value) in new {
            if old.get(&name) != Some(&value) {
                self = self.with(&name, value);
            }
        }
        self
    }

    /// Adds `new` as a detail if it differs from `old`.
    pub(super) fn with_changed<T: PartialEq + Serialize>(self, name: &str, old: T, new: T) -> Self {
        if old == new { self } else { self.with(name, new) }
    }
}

impl<'a, S: Source> Classifier<'a, S> {
    /// The rule for each prefix or single key. A change that includes others comes before them.
    const RULES: [(&'static str, Rule<'a, S>); 23] = [
        (key::POOLS, Self::classify_pool),
        (key::NODES, Self::classify_node),
        (key::JOINED, Self::classify_join),
        (key::DRAINS, Self::classify_drain),
        (key::DISKS, Self::classify_disk),
        (layout::NODES, Self::classify_location),
        (layout::DISKS, Self::classify_traits),
        (layout::POOLS, Self::classify_spread),
        (key::NEW_DISKS, Self::classify_new_disk),
        (key::PGS, Self::classify_pg),
        (key::SCRUBS, Self::classify_scrub),
        (key::SETTINGS, Self::classify_settings),
        (CLUSTER_NAME, Self::classify_name),
        (RESTORED, Self::classify_confirmation),
        (SKIPS, Self::classify_skips),
        (access::KEYS, Self::classify_key),
        (tenants::SUSPENDED, Self::classify_resumption),
        (QUOTAS, Self::classify_quota),
        (key::JOIN_TOKENS, Self::classify_token),
        (access::SECRET_CHANGE, Self::classify_secret),
        (access::ACCESS, Self::classify_policy),
        (files::ADDRESS, Self::classify_service_address),
        (S3_ENDPOINT, Self::classify_s3_endpoint),
    ];

    pub(super) fn classify_cluster(&mut self) {
        self.claim_service_keys();
        self.classify_splits();

        let first = self.events.len();
        for (prefix, rule) in Self::RULES {
            for name in self.below(prefix) {
                let applies = prefix.ends_with('/') || name == prefix;
                if applies && let Some(event) = rule(self, name) {
                    self.events.push(event);
                    self.claim(name);
                }
            }
        }

        if self.events.len() > first {
            self.claim(key::GUARD);
            if self.claim(LOSSES) {
                self.claim(crate::key::POOL_LOSSES);
                self.events[first].details.insert("loss_accepted".into(), true.into());
            }
        }
    }

    fn classify_quota(&mut self, name: &str) -> Option<AuditEvent> {
        let old: QuotaRecord = self.old_value(name).unwrap_or_default();
        let new = if self.deletes(name) { QuotaRecord::default() } else { self.new_value(name)? };
        if new == old {
            self.claim(name);
            return None;
        }

        let mut event = match Account::parse(name)? {
            Account::Key(key) => AuditEvent::new("changed_quota", "key", key),
            Account::Pool(pool) => AuditEvent::new("changed_quota", "pool", self.pool_name(pool)),
        };
        for resource in Resource::ALL {
            let limit = resource.limit(&new.quota);
            if limit != resource.limit(&old.quota) {
                event = event.with(resource.name(), limit.map_or(Value::from("none"), Value::from));
            }
        }
        Some(event.with_changes(&old.limits, &new.limits))
    }

    /// What services write in normal operation is not administration.
    fn claim_service_keys(&mut self) {
        for name in self.below(files::SERVICES) {
            self.claim_leased(name);
        }
        self.claim_leased(files::ADDRESS_HOLDER);

        // Checks, clones and streams write both records of losses. A write of just one is made by hand.
        let loss_keys = placement::losses::KnownLosses::KEYS;
        if loss_keys.iter().all(|key| self.new_value::<serde_json::Value>(key).is_some()) {
            for key in loss_keys {
                self.claim(key);
            }
        }

        self.claim_below(S3_TRAFFIC);
        if !self.deletes(RELEASED_PORTS) {
            self.claim(RELEASED_PORTS);
        }

        // A service writes the history every hour.
        if !self.deletes(CAPACITY_HISTORY) {
            self.claim(CAPACITY_HISTORY);
        }
    }

    fn classify_pool(&mut self, name: &str) -> Option<AuditEvent> {
        let new: Pool = self.new_value(name)?;
        match self.old_value::<Pool>(name) {
            Some(old) => Some(self.classify_pool_change(&old, &new)),
            None => Some(self.classify_pool_creation(&new)),
        }
    }

    fn classify_pool_creation(&mut self, pool: &Pool) -> AuditEvent {
        self.claim(key::NEXT_ID);
        self.claim(&key::pool_name(&pool.name));

        let event = AuditEvent::new("created", "pool", &pool.name).with("pg_count", pool.pg_count);
        let event = match pool.code {
            Some(code) => event.with("code", code.to_string()),
            None => event.with("copies", pool.copies),
        };
        self.add_spread(event, pool)
    }

    fn classify_pool_change(&mut self, old: &Pool, new: &Pool) -> AuditEvent {
        let is_renamed = old.name != new.name;
        if is_renamed {
            self.claim(&key::pool_name(&old.name));
            self.claim(&key::pool_name(&new.name));
        }

        let action = if new.removing {
            "removed"
        } else if is_renamed {
            "renamed"
        } else {
            "changed"
        };

        // The name, the removal and the scrub plan are recorded in words of their own.
        let other_fields =
            Pool { name: old.name.clone(), removing: old.removing, scrub: old.scrub, ..new.clone() };
        let event = AuditEvent::new(action, "pool", &old.name)
            .with_changed("to", &old.name, &new.name)
            .with_changes(old, &other_fields);
        self.add_spread(event, new)
            .with_changed("light_scrub_s", old.scrub.light_secs, new.scrub.light_secs)
            .with_changed("deep_scrub_s", old.scrub.deep_secs, new.scrub.deep_secs)
    }

    fn classify_splits(&mut self) {
        for pool in self.pools_named_below(placement::split::SPLITS) {
            let split_key = placement::split::split_key(pool.id);
            if let Some(split) = self.new_value::<placement::split::Split>(&split_key) {
                self.events
                    .push(AuditEvent::new("asked_split", "pool", &pool.name).with("pg_count", split.to));
                self.claim(&split_key);
            } else if self.claim_prefix(&split_key) {
                self.events.push(AuditEvent::new("cancelled_split", "pool", &pool.name));
            }
        }
    }

    pub(super) fn node_event(&self, action: &str, node: NodeId) -> AuditEvent {
        let host = self.old_value::<Node>(&key::node(node)).map(|node| node.host);
        AuditEvent::new(action, "node", node).with("host", host)
    }

    fn classify_node(&mut self, name: &str) -> Option<AuditEvent> {
        let node = key::parse_node(name)?;
        if !self.deletes(name) {
            return None;
        }

        for key in [key::drain(node), key::joined(node), key::out(node), key::removed(node)] {
            self.claim(&key);
        }
        self.claim(key::LAST_NODE);
        self.claim(&layout::node_key(node));
        self.claim_below(&key::new_disks_of(node));
        Some(self.node_event("removed", node))
    }

    fn classify_join(&mut self, name: &str) -> Option<AuditEvent> {
        let node = key::parse_node(name)?;
        let HostIdentity { host, control } = self.new_value(name)?;

        self.claim(key::LAST_NODE);
        self.claim(&key::removed(node));
        if let Some(token) = self.below(key::JOIN_TOKENS).into_iter().find(|token| self.existed(token)) {
            self.claim(token);
        }
        Some(AuditEvent::new("joined", "node", node).with("host", host).with("address", control))
    }

    fn classify_drain(&mut self, name: &str) -> Option<AuditEvent> {
        let node = key::parse_node(name)?;
        if self.deletes(name) {
            return Some(self.node_event("undrained", node));
        }

        let drain: Drain = self.new_value(name)?;
        Some(self.node_event("drained", node).with("scope", drain.scope).with("downtime_s", drain.downtime_s))
    }

    fn classify_disk(&mut self, name: &str) -> Option<AuditEvent> {
        let disk = key::parse_disk(name)?;
        let new: DiskRecord = self.new_value(name)?;
        let old_retirement = self.old_value::<DiskRecord>(name).and_then(|old| old.retired);

        let action = if new.retired.is_some() && new.retired != old_retirement {
            "retired"
        } else if new.may_be_old {
            "accepted"
        } else {
            return None;
        };

        let node = self.old_value::<Node>(&key::node(new.node));
        let listed = node.and_then(|node| node.disks.into_iter().find(|listed| listed.uuid == disk));
        let event = AuditEvent::new(action, "disk", disk)
            .with("node", new.node)
            .with("path", listed.map(|listed| listed.path))
            .with("replaced_by", new.retired.and_then(|retired| retired.replaced_by));
        Some(event)
    }

    fn classify_new_disk(&mut self, name: &str) -> Option<AuditEvent> {
        let (node, disk) = name.strip_prefix(key::NEW_DISKS)?.split_once('/')?;
        let node: NodeId = node.parse().ok()?;

        let is_withdrawn = self.deletes(name);
        let action = if is_withdrawn { "withdrew" } else { "added" };
        let record: NewDisk = if is_withdrawn { self.old_value(name)? } else { self.new_value(name)? };
        let event = AuditEvent::new(action, "disk", disk).with("node", node);
        Some(event.with("path", record.path).with("refused", record.refused))
    }

    fn classify_pg(&mut self, name: &str) -> Option<AuditEvent> {
        let pg = key::parse_pg(name)?;
        let new: PgRecord = self.new_value(name)?;
        if new.accepted_at != Some(new.epoch) {
            return None;
        }
        Some(AuditEvent { pool: Some(self.pool_name(pg.pool)), ..AuditEvent::new("accepted", "pg", pg) })
    }

    fn classify_scrub(&mut self, name: &str) -> Option<AuditEvent> {
        let pg = key::parse_scrub(name)?;
        let depth = self.new_value::<ScrubRecord>(name)?.wanted?;
        Some(AuditEvent::new(SCRUB, "pool", self.pool_name(pg.pool)).with("depth", depth))
    }

    fn classify_settings(&mut self, name: &str) -> Option<AuditEvent> {
        let old: Settings = self.old_value(name).unwrap_or_default();
        let new: Settings = self.new_value(name)?;
        Some(AuditEvent::new("changed", "settings", "").with_changes(&old, &new))
    }

    fn classify_name(&mut self, name: &str) -> Option<AuditEvent> {
        if self.deletes(name) {
            return Some(AuditEvent::new("removed", "cluster", "the cluster's name"));
        }

        let new: String = self.new_value(name)?;
        Some(AuditEvent::new("renamed", "cluster", "the cluster").with("to", new))
    }

    fn classify_service_address(&mut self, name: &str) -> Option<AuditEvent> {
        if self.deletes(name) {
            return Some(AuditEvent::new("removed", "service_address", ""));
        }

        let address: Network = self.new_value(name)?;
        Some(AuditEvent::new("changed", "service_address", "").with("to", address))
    }

    fn classify_s3_endpoint(&mut self, name: &str) -> Option<AuditEvent> {
        let old: EndpointSettings = self.old_value(name).unwrap_or_default();
        let new: EndpointSettings = self.new_value(name)?;

        self.claim(key::NEXT_ID);
        Some(AuditEvent::new("changed", "cluster", "the S3 endpoint").with_changes(&old, &new))
    }

    fn classify_confirmation(&mut self, name: &str) -> Option<AuditEvent> {
        if self.deletes(name) {
            self.claim_below(HELD);
            self.claim_below(LEFT_OUT);
            self.claim(SKIPS);
            return Some(AuditEvent::new("confirmed", "restore", ""));
        }

        let old: Restored = self.old_value(name)?;
        let new: Restored = self.new_value(name)?;
        match new.without.difference(&old.without).count() {
            0 => None,
            slices => Some(AuditEvent::new("gave_up_missing", "restore", "").with("slices", slices)),
        }
    }

    fn classify_skips(&mut self, name: &str) -> Option<AuditEvent> {
        let old: Skips = self.old_value(name)?;
        let new: Skips = self.new_value(name)?;
        (new == old.ended())
            .then(|| AuditEvent::new("confirmed", "restore", "").with("forgotten", old.findings.len()))
    }

    /// Only a removed tenant is resumed without a change of its key.
    fn classify_resumption(&mut self, name: &str) -> Option<AuditEvent> {
        let tenant = name.strip_prefix(tenants::SUSPENDED)?;
        self.deletes(name).then(|| AuditEvent::new("resumed", "key", tenant))
    }

    fn classify_key(&mut self, name: &str) -> Option<AuditEvent> {
        let key_name = name.strip_prefix(access::KEYS)?;
        let event = |action| AuditEvent::new(action, "key", key_name);
        self.claim(&access::use_of(key_name));
        self.claim(&tenants::mark_of(key_name));
        self.claim(&tenants::suspension_of(key_name));
        let old = self.old_value::<KeyRecord>(name);
        if self.deletes(name) {
            return Some(event("removed").with("old_rights", old.map(|old| old.rights.to_string())));
        }

        let new: KeyRecord = self.new_value(name)?;
        let Some(old) = old else { return Some(event("created").with("rights", new.rights.to_string())) };

        let toggled = Rights { suspended: !old.rights.suspended, ..old.rights.clone() };
        let rights_event = if new.rights == toggled {
            event(if new.rights.suspended { "suspended" } else { "resumed" })
        } else {
            event("set_rights")
                .with("old_rights", old.rights.to_string())
                .with("rights", new.rights.to_string())
        };
        if old.secrets == new.secrets {
            return Some(rights_event);
        }

        if old.rights != new.rights {
            self.events.push(rights_event);
        }
        let has_new_secret = new.secrets.iter().any(|secret| !old.secrets.contains(secret));
        Some(event(if has_new_secret { "changed" } else { "finished_change" }))
    }

    fn classify_token(&mut self, name: &str) -> Option<AuditEvent> {
        let action = match self.new_value::<Grant>(name) {
            Some(_) if self.existed(name) => "changed",
            Some(_) => "created",
            None if self.deletes(name) => "removed",
            None => return None,
        };
        Some(AuditEvent::new(action, "token", ""))
    }

    fn classify_secret(&mut self, name: &str) -> Option<AuditEvent> {
        let change: SecretChange = self.new_value(name)?;
        let event = AuditEvent::new("asked_secret", "access", "");
        if change.without_missing {
            Some(event.with("without_missing", true))
        } else if change.step == SecretStep::Asked {
            Some(event)
        } else {
            None
        }
    }

    fn classify_policy(&mut self, name: &str) -> Option<AuditEvent> {
        let old: Option<Policy> = self.old_value(name);
        let new: Policy = self.new_value(name)?;
        Some(AuditEvent::new("changed", "access", "").with_changes(&old, &new))
    }
}
