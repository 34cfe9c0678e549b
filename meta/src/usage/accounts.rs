//! The sums of each account. They follow every change, so that no check has to go over all images.

use super::stored::Stored;
use super::{Bounds, Usage, needs_leader};
use crate::owners::OwnerIndex;
use crate::view::{View, parse};
use placement::access::{KEYS, KeyRecord};
use placement::key;
use placement::quotas::{Account, Quota, QuotaRecord, USAGE, UsageShard};
use std::collections::{BTreeMap, BTreeSet};
use wire::control::KeyValue;
use wire::{ImageId, PoolId};

/// The work of one step of `Accounts::assign`, a few milliseconds.
const STEP_WORK: usize = 65_536;
/// What an image counts.
const IMAGE_WORK: usize = 128;
/// What each key counts that is tried for it.
const KEY_WORK: usize = 8;

#[derive(Debug, Default)]
struct ImageEntry {
    usage: Usage,
    accounts: Vec<Account>,
}

/// Invariant: each of `sums` is the sum over the images that list its account. Their `bytes` are only this node's part.
#[derive(Debug, Default)]
pub struct Accounts {
    images: BTreeMap<ImageId, ImageEntry>,
    pub(super) sums: BTreeMap<Account, Usage>,
    /// Of the whole cluster, with the metadata that belongs to no image.
    pub(super) total: Usage,
    pub(super) keys: OwnerIndex,
    pub(super) records: BTreeMap<Account, QuotaRecord>,
    /// The images whose own records have changed since they were assigned to accounts. They go before `stale`.
    changed: BTreeSet<ImageId>,
    /// The images that were assigned before a key or a pool changed.
    stale: BTreeSet<ImageId>,
    are_all_stale: bool,
    /// Rises whenever an image gets other accounts.
    generation: u64,
    pub(super) stored: Stored,
    pub(super) bounds: Bounds,
}

impl Accounts {
    /// Follows the change of one key of the metadata.
    pub fn replace(&mut self, name: &str, old: Option<&KeyValue>, new: Option<&KeyValue>) {
        let usage_of = |item: &KeyValue| Usage::of_key(name, &item.value, item.lease);
        if let Some((image, usage)) = new.map(usage_of) {
            self.update(image, |sum| sum.plus(usage));
            self.changed.extend(image);
        }
        if let Some((image, usage)) = old.map(usage_of) {
            self.update(image, |sum| sum.minus(usage));
            self.changed.extend(image);
        }

        self.are_all_stale |= self.keys.apply_tenant_record(name, new.is_some());
        if let Some(account) = Account::parse(name) {
            self.records.remove(&account);
            self.records.extend(new.and_then(parse).map(|record| (account, record)));
        } else if let Some(key) = name.strip_prefix(KEYS) {
            let rights = new.and_then(parse::<KeyRecord>).map(|record| record.rights);
            self.are_all_stale |= self.keys.set(key, rights.as_ref());
            self.stored.set_member(key, self.keys.contains(key));
        } else if name.starts_with(key::POOL_NAMES) {
            self.are_all_stale = true;
        } else if let Some((node, index)) = UsageShard::parse_key(name) {
            self.stored.published_shard(node, index, new.and_then(parse));
        } else if name.starts_with(USAGE)
            && let Some(node) = key::parse_node(name)
        {
            self.stored.published(node, new.and_then(parse));
        }
    }

    /// Applies the same addition or subtraction to an image and to all sums that include it.
    pub(super) fn update(&mut self, image: Option<ImageId>, change: impl Fn(Usage) -> Usage) {
        self.total = change(self.total);
        let Some(image) = image else { return };

        let entry = self.images.entry(image).or_default();
        entry.usage = change(entry.usage);
        for account in &entry.accounts {
            if let Some(sum) = self.sums.get_mut(account) {
                *sum = change(*sum);
            } else {
                self.sums.insert(account.clone(), change(Usage::default()));
            }
        }

        if entry.usage == Usage::default() && entry.accounts.is_empty() {
            self.images.remove(&image);
        }
    }

    /// Finds the accounts of the images that may have others now, a bounded number at a time. The view is of a whole revision.
    pub fn assign(&mut self, view: &View) {
        if std::mem::take(&mut self.are_all_stale) {
            self.stale = self.images.keys().copied().collect();
        }

        let mut work = 0;
        while work < STEP_WORK {
            work += IMAGE_WORK;
            let Some(image) = self.changed.pop_last().or_else(|| self.stale.pop_last()) else { return };
            let Some(old) = self.images.get(&image).map(|entry| entry.usage) else { continue };
            self.update(Some(image), |sum| sum.minus(old));

            let names = view.names_of(image);
            work += names.map_or(0, |(_, pool, name)| KEY_WORK * self.keys.candidates(pool, name).len());
            let is_standby = view.image_records().get(&image).is_some_and(|record| record.standby);
            let accounts = match names {
                // A tenant pays for its image where that is writable, and its quota here must not stop the backups.
                Some((id, ..)) if is_standby => vec![Account::Pool(id)],
                Some((id, pool, name)) => self.matching(id, pool, name),
                None => Vec::new(),
            };
            let entry = self.images.entry(image).or_default();
            self.generation += u64::from(entry.accounts != accounts);
            for former in std::mem::replace(&mut entry.accounts, accounts) {
                if self.sums.get(&former) == Some(&Usage::default()) {
                    self.sums.remove(&former);
                }
            }

            let leaders = needs_leader(view.image_records().get(&image), view.layers.options.get(&image));
            self.update(Some(image), |sum| sum.plus(Usage { leaders: leaders.into(), ..old }));
        }
    }

    /// The accounts of an image with these names. Its pool comes last.
    pub(super) fn matching(&self, pool: PoolId, pool_name: &str, name: &str) -> Vec<Account> {
        let owners = self.keys.owners(pool_name, name);
        owners.map(|key| Account::Key(key.clone())).chain([Account::Pool(pool)]).collect()
    }

    pub(super) fn of_image(&self, image: ImageId) -> &[Account] {
        self.images.get(&image).map_or(&[], |entry| &entry.accounts)
    }

    /// The keys that own an image.
    pub fn owners(&self, image: ImageId) -> &[Account] {
        self.of_image(image).split_last().map_or(&[], |(_, owners)| owners)
    }

    /// Whether the cluster has a user's or a client's key, a removed tenant or a quota. Only then do nodes publish their usage.
    pub fn are_needed(&self) -> bool {
        self.keys.names().len() > 0 || !self.records.is_empty()
    }

    /// The number of tenants' keys.
    pub fn tenant_count(&self) -> usize {
        self.keys.key_count()
    }

    /// Whether every image counts for the accounts that own it now.
    pub(super) fn are_assigned(&self) -> bool {
        self.changed.is_empty() && self.stale.is_empty()
    }

    pub fn generation(&self) -> u64 {
        self.generation
    }

    pub(super) fn quota(&self, account: &Account) -> Quota {
        self.records.get(account).map(|record| record.quota).unwrap_or_default()
    }

    /// What an account takes in the whole cluster.
    pub fn used(&self, account: &Account) -> Usage {
        Usage { bytes: self.stored.bytes(account), ..self.sums.get(account).copied().unwrap_or_default() }
    }

    /// The bytes that are left to each account with a quota of bytes.
    pub fn bytes_left(&self) -> impl Iterator<Item = (&Account, u64)> {
        self.records.iter().filter_map(|(account, record)| {
            Some((account, record.quota.bytes?.saturating_sub(self.stored.bytes(account))))
        })
    }

    /// The images that count for any of these accounts.
    pub fn images_of(&self, accounts: &BTreeSet<Account>) -> BTreeSet<ImageId> {
        if accounts.is_empty() {
            return BTreeSet::new();
        }

        let counts = |entry: &ImageEntry| entry.accounts.iter().any(|account| accounts.contains(account));
        self.images.iter().filter(|(_, entry)| counts(entry)).map(|(image, _)| *image).collect()
    }
}
