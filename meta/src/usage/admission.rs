//! Whether a change of the metadata fits the quotas of its images' accounts, and the shares of the key that makes it.

use super::{Accounts, Resource, Usage, needs_leader};
use crate::txn::edit::Purpose;
use crate::txn::{AdminError, Source};
use crate::view::View;
use placement::files::WARM_LEADERS;
use placement::layers::{self, ImageOptions};
use placement::quotas::Account;
use placement::trouble::Job;
use placement::{Image, key};
use std::collections::BTreeMap;
use wire::ImageId;
use wire::access::share;
use wire::control::Write;

/// The file systems and stores of a key without a quota of them. Each may take a port, and an entry in the records of losses.
pub const DEFAULT_VOLUMES_MAX: u64 = 1024;
/// What the runs of `image send` of one key may keep in the voters' memory: some 2,000 at once.
const SENDING_BYTES_MAX: u64 = 256 << 10;
/// Upkeep may take this part of the metadata beyond a key's share. It is less than the reserve.
const UPKEEP_PART: u64 = 2 * share::RESERVE_PART;
/// The jobs of one kind that a tenant has running while others wait.
const CONTENDED_JOBS_MAX: usize = 1;
/// About what the records of a snapshot take, in bytes.
const SNAPSHOT_METADATA_BYTES: u64 = 400;

/// What a transaction adds.
#[derive(Debug, Default)]
pub struct Demand {
    by_account: BTreeMap<Account, Usage>,
    pub total: Usage,
}

/// What a transaction does to one image.
#[derive(Default)]
struct ImageChange {
    added: Usage,
    removed: Usage,
    record: Option<Image>,
    options: Option<ImageOptions>,
}

fn changes_of(source: &impl Source, writes: &[Write]) -> BTreeMap<ImageId, ImageChange> {
    let mut changes: BTreeMap<ImageId, ImageChange> = BTreeMap::new();
    for write in writes {
        let replaced: Vec<_> = match write {
            Write::Put { key, .. } | Write::Delete { key } => source.item(key).into_iter().collect(),
            Write::DeletePrefix { prefix } => source.below(prefix).collect(),
        };
        for old in replaced {
            let (Some(image), usage) = Usage::of_key(&old.key, &old.value, old.lease) else { continue };
            let change = changes.entry(image).or_default();
            change.removed = change.removed.plus(usage);
            if old.key.starts_with(layers::OPTIONS) {
                change.options = Some(ImageOptions::default());
            }
        }

        let Write::Put { key: name, value, lease } = write else { continue };
        let (Some(image), usage) = Usage::of_key(name, value, *lease) else { continue };
        let change = changes.entry(image).or_default();
        change.added = change.added.plus(usage);
        if name.starts_with(key::IMAGES) {
            change.record = serde_json::from_str(value).ok();
        } else if name.starts_with(layers::OPTIONS) {
            change.options = serde_json::from_str(value).ok();
        }
    }
    changes
}

impl Accounts {
    /// What these writes would add. `view` is that of `source`.
    pub fn demand(&self, source: &impl Source, view: &View, writes: &[Write]) -> Demand {
        let mut added = Demand::default();
        let mut removed = Demand::default();
        for (image, mut change) in changes_of(source, writes) {
            let old_record = view.image_records().get(&image);
            let old_options = view.layers.options.get(&image);
            let record = change.record.as_ref().or(old_record);
            change.added.leaders = needs_leader(record, change.options.as_ref().or(old_options)).into();
            change.removed.leaders = needs_leader(old_record, old_options).into();

            let new_names = || {
                let record = record?;
                Some((record.pool, view.pools().get(&record.pool)?.name.as_str(), record.name.as_str()))
            };
            let Some((pool, pool_name, name)) = view.names_of(image).or_else(new_names) else { continue };
            let accounts = self.matching(pool, pool_name, name);
            added.add(&accounts, change.added);
            removed.add(&accounts, change.removed);
        }

        added.total = added.total.minus(removed.total);
        for (usage, freed) in added.by_account.values_mut().zip(removed.by_account.into_values()) {
            *usage = usage.minus(freed);
        }
        added
    }

    /// Refuses a key's demand if it does not fit beside `pending`, which that key's uncommitted transactions add.
    pub fn admit(
        &self,
        view: &View,
        key: &str,
        purpose: Purpose,
        demand: &Demand,
        pending: Usage,
    ) -> Result<(), AdminError> {
        if purpose == Purpose::Removal {
            return Ok(());
        }

        for (account, added) in &demand.by_account {
            let Some(resource) = self.exceeded_quota(account, purpose, *added, pending) else { continue };
            let whose = match account {
                Account::Key(name) if name == key => format!("key {name}"),
                Account::Key(_) => "another key that owns the image".to_owned(),
                Account::Pool(pool) => {
                    format!("pool {}", view.pools().get(pool).map_or("?", |pool| &pool.name))
                }
            };
            return Err(AdminError::OverQuota(format!(
                "{whose} has reached its quota of {} ({})",
                resource.noun(),
                resource.flag()
            )));
        }

        match self.exceeded_share(view, &Account::Key(key.to_owned()), purpose, demand.total, pending) {
            Some((what, quota)) => {
                let remedy = quota.map(|quota| {
                    format!(
                        "; an administrator grants more with {} of `drystone key edit {key}`",
                        quota.flag()
                    )
                });
                Err(AdminError::OverQuota(format!(
                    "key {key} has used up its share of {what}{}",
                    remedy.unwrap_or_default()
                )))
            }
            None => Ok(()),
        }
    }

    /// Whether a schedule may take a snapshot, beside `pending` others: if a key that owns the image could.
    pub fn admits_scheduled_snapshot(&self, view: &View, image: ImageId, pending: u64) -> bool {
        let usage_of = |snapshots| Usage {
            snapshots,
            metadata_bytes: snapshots * SNAPSHOT_METADATA_BYTES,
            ..Usage::default()
        };
        let added = usage_of(1);
        let pending = usage_of(pending);

        let fits_quota = |account| self.exceeded_quota(account, Purpose::Growth, added, pending).is_none();
        let fits_share = |key| self.exceeded_share(view, key, Purpose::Growth, added, pending).is_none();
        let owners = self.owners(image);
        self.of_image(image).iter().all(fits_quota) && (owners.is_empty() || owners.iter().any(fits_share))
    }

    fn exceeded_quota(
        &self,
        account: &Account,
        purpose: Purpose,
        added: Usage,
        pending: Usage,
    ) -> Option<Resource> {
        let quota = self.quota(account);
        let after = self.used(account).plus(pending).plus(added);

        Resource::ALL.into_iter().find(|resource| {
            let Some(limit) = resource.limit(&quota) else { return false };
            match resource {
                Resource::Bytes | Resource::MetadataBytes if purpose == Purpose::Upkeep => false,
                // A volume's database may pass the quota, and each snapshot or clone would let it do so again.
                Resource::Bytes => added.images + added.snapshots > 0 && after.bytes >= limit,
                _ => resource.used(&added) > 0 && resource.used(&after) > limit,
            }
        })
    }

    /// What the key would have too much of, and the quota that can take the place of that default share.
    fn exceeded_share(
        &self,
        view: &View,
        key: &Account,
        purpose: Purpose,
        added: Usage,
        pending: Usage,
    ) -> Option<(&'static str, Option<Resource>)> {
        let quota = self.quota(key);
        let own = self.used(key).plus(pending).plus(added);
        let all = self.total.plus(pending).plus(added);

        if let Some(capacity) = self.stored.metadata_capacity.filter(|_| added.metadata_bytes > 0) {
            let grace = if purpose == Purpose::Upkeep { capacity / UPKEEP_PART } else { 0 };
            let is_granted =
                quota.metadata_bytes.is_some_and(|limit| own.metadata_bytes <= limit.saturating_add(grace));
            let held = if is_granted { 0 } else { own.metadata_bytes };
            if !share::admits(capacity, all.metadata_bytes.saturating_sub(grace), held) {
                return Some(("the cluster's metadata", Some(Resource::MetadataBytes)));
            }
        }

        if quota.volumes.is_none() {
            let capacity = (WARM_LEADERS * view.files.services.len().max(1)) as u64;
            if added.leaders > 0 && !share::admits(capacity, all.leaders, own.leaders) {
                return Some((
                    "the file systems and stores that the services can lead",
                    Some(Resource::Volumes),
                ));
            }
            if added.volumes > 0 && own.volumes > DEFAULT_VOLUMES_MAX {
                return Some(("file systems and stores", Some(Resource::Volumes)));
            }
        }

        let sends_too_much = added.sending_bytes > 0 && own.sending_bytes > SENDING_BYTES_MAX;
        sends_too_much.then_some(("the runs of `image send` at one time", None))
    }
}

impl Demand {
    fn add(&mut self, accounts: &[Account], usage: Usage) {
        self.total = self.total.plus(usage);
        for account in accounts {
            let sum = self.by_account.entry(account.clone()).or_default();
            *sum = sum.plus(usage);
        }
    }
}

/// Holds back some jobs of a tenant that would take all workers while another one has a job, too. Stalled jobs give way by themselves.
pub fn share_workers(accounts: &Accounts, jobs: &mut BTreeMap<(ImageId, Job), bool>) {
    for job in [Job::Flatten, Job::Shrink] {
        let mut by_owners: BTreeMap<&[Account], Vec<ImageId>> = BTreeMap::new();
        for ((image, _), _) in jobs.iter().filter(|((_, kind), is_stalled)| *kind == job && !**is_stalled) {
            by_owners.entry(accounts.owners(*image)).or_default().push(*image);
        }

        if by_owners.len() > 1 {
            for image in by_owners.values().flat_map(|images| images.iter().skip(CONTENDED_JOBS_MAX)) {
                jobs.remove(&(*image, job));
            }
        }
    }
}
