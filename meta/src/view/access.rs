//! The records of `placement::access`, parsed: a part of the `View`.

use super::{View, ViewChange, parse, parse_with_revision, set};
use crate::owners::OwnerIndex;
use placement::access::{self, KeyRecord, SecretChange, SecretStep};
use placement::quotas::Ownership;
use placement::tenants::{SUSPENDED, TENANTS, TenantSet};
use placement::{Image, key};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use wire::access::{Caller, KeyRole, NamedRights, Policy, Right, Rights, SecretId, Verifier};
use wire::control::KeyValue;
use wire::{ImageId, Layer, NodeId, PoolId, Revision};

/// What is needed here of a token's record.
#[derive(serde::Deserialize)]
struct Grant {
    verifier: Option<Verifier>,
}

/// A client's key or a join token: what checks its secrets, and whom they stand for.
#[derive(Debug)]
struct Principal {
    verifiers: Vec<Verifier>,
    caller: Caller,
}

#[derive(Debug, Default)]
pub struct AccessMap {
    /// The policy and its revision; `None` in an open cluster.
    pub policy: Option<(Policy, Revision)>,
    /// The latest change of the cluster's secret, with its revision.
    pub change: Option<(SecretChange, Revision)>,
    /// The revision of that change which each node has stored.
    pub kept: BTreeMap<NodeId, Revision>,
    pub owners: OwnerIndex,
    /// The tenants that have a key.
    pub tenants: TenantSet,
    /// The tenants whose names are closed.
    pub suspended: TenantSet,
    /// Keys and tokens, by the names of their records.
    principals: BTreeMap<String, Principal>,
}

impl AccessMap {
    /// Applies the change of a key; `None` if it belongs elsewhere.
    pub(crate) fn apply(&mut self, name: &str, item: Option<&KeyValue>) -> Option<ViewChange> {
        self.owners.apply_tenant_record(name, item.is_some());

        if name == access::ACCESS {
            self.policy = parse_with_revision(item);
        } else if name == access::SECRET_CHANGE {
            self.change = parse_with_revision(item);
        } else if name.starts_with(access::SECRETS_KEPT) {
            set(&mut self.kept, key::parse_node(name)?, item.and_then(parse));
            return Some(ViewChange::Other);
        } else if let Some(key_name) = name.strip_prefix(access::KEYS) {
            let record: Option<KeyRecord> = item.and_then(parse);
            self.owners.set(key_name, record.as_ref().map(|record| &record.rights));

            let key = record.map(|KeyRecord { name, rights, secrets }| {
                let valid = if rights.suspended { Vec::new() } else { secrets };
                let verifiers = valid.iter().map(|secret| secret.verifier).collect();
                Principal { verifiers, caller: Caller::Key(Arc::new(NamedRights { name, rights })) }
            });
            set(&mut self.principals, name.to_owned(), key);
        } else if name.starts_with(key::JOIN_TOKENS) {
            let verifier = item.and_then(parse::<Grant>).and_then(|grant| grant.verifier);
            let token =
                verifier.map(|verifier| Principal { verifiers: vec![verifier], caller: Caller::Token });
            set(&mut self.principals, name.to_owned(), token);
        } else if self.tenants.apply(TENANTS, name, item.is_some()) {
            return Some(ViewChange::Other);
        } else if !self.suspended.apply(SUSPENDED, name, item.is_some()) {
            return None;
        }
        Some(ViewChange::Access)
    }

    /// Whether some key is less than an administrator's.
    pub fn has_restricted_key(&self) -> bool {
        self.principals
            .values()
            .any(|Principal { caller, .. }| matches!(caller, Caller::Key(_)) && caller.is_restricted())
    }

    /// The rights of the key with this name.
    pub fn rights_of(&self, name: &str) -> Option<&wire::access::Rights> {
        match &self.principals.get(&access::key_of(name))?.caller {
            Caller::Key(key) => Some(&key.rights),
            _ => None,
        }
    }

    /// All keys, with their rights.
    pub fn keys(&self) -> impl Iterator<Item = &NamedRights> {
        self.principals.values().filter_map(|principal| match &principal.caller {
            Caller::Key(key) => Some(&**key),
            _ => None,
        })
    }

    /// All secrets of keys and tokens.
    pub fn secrets(&self) -> impl Iterator<Item = (SecretId, (Verifier, Caller))> {
        self.principals.values().flat_map(|Principal { verifiers, caller }| {
            verifiers.iter().map(move |verifier| (verifier.id, (*verifier, caller.clone())))
        })
    }
}

impl View {
    /// The nodes that a change of the cluster's secret waits for.
    pub fn awaited_by_secret_change(&self) -> Vec<NodeId> {
        let Some((change, revision)) = self.access.change else { return Vec::new() };
        let counts = |node: &NodeId| !change.without_missing || self.live.contains_key(node);
        self.nodes_behind(revision).filter(counts).collect()
    }

    /// The nodes that the last change of the secret has left out, and that have not come back.
    pub fn left_out_by_secret_change(&self) -> Vec<NodeId> {
        let Some((change, revision)) = self.access.change else { return Vec::new() };
        if change.step != SecretStep::Done || !change.without_missing {
            return Vec::new();
        }

        self.nodes_behind(revision).filter(|node| !self.live.contains_key(node)).collect()
    }

    fn nodes_behind(&self, revision: Revision) -> impl Iterator<Item = NodeId> {
        self.nodes.keys().copied().filter(move |node| self.access.kept.get(node) < Some(&revision))
    }

    /// The pool, its name and the image's name that rights go by. An image in the trash keeps the name that it had, and so does
    /// a removed one while clones need its snapshots.
    pub fn names_of(&self, image: ImageId) -> Option<(PoolId, &str, &str)> {
        let trashed = self.layers.options.get(&image).and_then(|options| options.trashed.as_ref());
        let (pool, name) = match self.image_records.get(&image) {
            Some(record) => (record.pool, trashed.map_or(&record.name, |trashed| &trashed.name)),
            None => {
                let layers = self.layers.of(image)?;
                (layers.pool, layers.former_name.as_ref()?)
            }
        };
        Some((pool, &self.pools.get(&pool)?.name, name))
    }

    /// The images that a key or a tenant owns, also those in the trash.
    pub fn images_owned_by<'a>(&'a self, owner: &'a Ownership) -> impl Iterator<Item = &'a Image> {
        let is_owned =
            |image: ImageId| self.names_of(image).is_some_and(|(_, pool, name)| owner.includes(pool, name));
        self.image_records.values().filter(move |image| is_owned(image.id))
    }

    /// Whether an image has a name of a tenant, also of a removed one.
    pub fn is_tenants(&self, image: ImageId) -> bool {
        self.is_suspended(image)
            || self.names_of(image).is_some_and(|(_, _, name)| self.access.tenants.owns(name))
    }

    /// Whether an image has a name of a tenant that is suspended or removed.
    pub fn is_suspended(&self, image: ImageId) -> bool {
        self.names_of(image).is_some_and(|(_, _, name)| self.access.suspended.owns(name))
    }

    /// The snapshots of a suspended tenant's image from which others' images inherit. The suspension leaves them readable.
    pub fn snapshots_that_others_need(&self, image: ImageId) -> BTreeSet<Layer> {
        if !self.is_suspended(image) {
            return BTreeSet::new();
        }

        let is_open = |heir: ImageId| self.image_records.contains_key(&heir) && !self.is_suspended(heir);
        let is_needed =
            |clone: ImageId| is_open(clone) || self.layers.descendants(clone).into_iter().any(is_open);
        self.layers.clones_of(image).filter(|(_, clone)| is_needed(*clone)).map(|(layer, _)| layer).collect()
    }

    /// What a key may do with an image. Of a suspended tenant's, only an administrator or a backup job may do more than see it.
    pub fn right(&self, rights: &Rights, image: ImageId) -> Right {
        let granted = self.granted_right(rights, image);
        let is_closed =
            granted > Right::See && !rights.role.ignores_suspensions() && self.is_suspended(image);
        if is_closed { Right::See } else { granted }
    }

    /// What a key may do with an image whose tenant is not suspended. A standby is not its owner's to change.
    pub(crate) fn granted_right(&self, rights: &Rights, image: ImageId) -> Right {
        let granted = self.names_of(image).map_or(Right::None, |(_, pool, name)| rights.to_image(pool, name));
        let is_standby = self.image_records.get(&image).is_some_and(|record| record.standby);
        if is_standby && rights.role != KeyRole::Admin { granted.min(Right::Read) } else { granted }
    }
}
