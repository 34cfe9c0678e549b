//! Quotas of bytes. A node publishes what the PGs that it leads hold, adds up all nodes' parts, and tells its data cores which images
//! get no more space. No node decides for another, so nothing has to be taken over when one fails.

use crate::core::ControlCore;
use crate::drive::{MetaRoute, Requester};
use crate::records::{put_leased, while_live};
use crate::units::NS_PER_MS;

use collections::SortedSet;
use consensus::bounds::NEW_KEYS_LEAVE_PART;
use engine::ToData;
use placement::access::FEW_KEYS_MAX;
use placement::files::VOLUME_BYTES;
use placement::quotas::{Account, NodeUsage, OVER_QUOTA, USAGE, USAGE_SHARDS, UsageShard};
use reactor::{Env, Mono, Retry};
use std::sync::Arc;
use wire::ImageId;
use wire::control::{MetaRequest, Write};

/// The shortest time between two checks, in milliseconds.
const POLL_MS: u64 = 20;
/// The time between two checks if nothing changes, and between two writes that no quota waits for.
const IDLE_MS: u64 = 1_000;
/// A check goes over all keys. Both times grow by their length for each so many of those beyond `FEW_KEYS_MAX`.
const KEYS_PER_PACE: usize = 500;
/// A node publishes at once when all nodes together might hold back this part of what an account has left.
const UNPUBLISHED_PART: u64 = 4;
/// Volumes in one `OVER_QUOTA` value, within the bound of a value.
const LISTED_VOLUMES_MAX: usize = 8_192;

/// What the data cores' list of images over quota was computed from.
#[derive(PartialEq)]
struct EnforcedQuotas {
    /// The accounts that are at their quota.
    reached: SortedSet<Account>,
    /// The generation of the assignment of images to accounts.
    generation: u64,
}

#[derive(Default)]
pub(crate) struct Quotas {
    is_stale: bool,
    retry: Retry,
    polled_at: Mono,
    published_at: Mono,
    /// `None` while there are no quotas.
    enforced: Option<EnforcedQuotas>,
    /// The volumes among the images over quota.
    volumes: Vec<ImageId>,
}

impl Quotas {
    /// To be called when a count or the metadata has changed.
    pub(crate) fn invalidate(&mut self) {
        self.is_stale = true;
    }

    /// The mirror shows whether the write has succeeded.
    pub(crate) fn on_reply(&mut self) {
        self.retry.ended();
    }
}

impl ControlCore {
    pub(crate) fn plan_quotas(&mut self, env: &mut dyn Env) {
        let now = env.now();
        if now < self.quotas.polled_at.plus_ms(POLL_MS) {
            return;
        }

        self.mirror.accounts.assign(&self.view);
        let pause_ms = if self.quotas.is_stale { POLL_MS * self.quota_pace() } else { IDLE_MS };
        if now < self.quotas.polled_at.plus_ms(pause_ms) {
            return;
        }
        self.quotas.polled_at = now;
        self.quotas.is_stale = false;

        // A node that has published goes on with it, so that its keys are never out of date.
        let node = self.config.node;
        let accounts = &self.mirror.accounts;
        if !accounts.are_needed() && !accounts.published().contains_key(&node) {
            return self.enforce_quotas();
        }

        let leases = self.server.leases.counts(now);
        let own = NodeUsage { leases, metadata_capacity: self.metadata_capacity(), ..accounts.own_part() };
        self.mirror.accounts.sum_up(&self.view, node, &own, now.0 / NS_PER_MS);
        self.enforce_quotas();
        self.publish_usage(env, own);
    }

    fn quota_pace(&self) -> u64 {
        1 + (self.mirror.accounts.tenant_count().saturating_sub(FEW_KEYS_MAX) / KEYS_PER_PACE) as u64
    }

    fn metadata_capacity(&self) -> Option<u64> {
        let MetaRoute::Voter(voter) = &self.meta else { return None };
        let most = voter.status().key_bytes.capacity;
        (most > 0).then(|| most - most / NEW_KEYS_LEAVE_PART)
    }

    fn enforce_quotas(&mut self) {
        let accounts = &self.mirror.accounts;
        let reached =
            accounts.bytes_left().filter(|(_, left)| *left == 0).map(|(account, _)| account.clone());
        let has_quotas = accounts.bytes_left().next().is_some();
        let enforced = has_quotas
            .then(|| EnforcedQuotas { reached: reached.collect(), generation: accounts.generation() });
        if enforced == self.quotas.enforced {
            return;
        }

        let images = enforced.as_ref().map(|enforced| Arc::new(accounts.images_of(&enforced.reached)));
        let all = images.iter().flat_map(|images| images.iter().copied());
        let volumes = all.filter(|image| self.view.image_bytes(*image) == Some(VOLUME_BYTES));
        self.quotas.volumes = volumes.take(LISTED_VOLUMES_MAX).collect();
        self.quotas.enforced = enforced;
        self.feed.replace(|| ToData::OverQuota(images.clone()));
    }

    /// The accounts whose quotas other nodes would misjudge by what this one has published.
    fn urgent_accounts(&self, own: &NodeUsage) -> Vec<&Account> {
        let published = self.mirror.accounts.published_by(self.config.node);
        let parts = UNPUBLISHED_PART * self.view.live().len().max(1) as u64;

        let matters = |(account, left): &(&Account, u64)| {
            own.bytes_of(account).abs_diff(published.get(*account).copied().unwrap_or(0)) > left / parts
        };
        self.mirror.accounts.bytes_left().filter(matters).map(|(account, _)| account).collect()
    }

    /// The writes of this node's part that are due, and whether those are all. A shard is written alone if its keys have changed, or
    /// if one of them is near its quota.
    fn usage_writes(&self, mut own: NodeUsage, now: Mono) -> (Vec<Write>, bool) {
        let node = self.config.node;
        let session = self.registrar.session();
        let accounts = &self.mirror.accounts;
        let urgent = self.urgent_accounts(&own);
        let shards = accounts.take_shards(&mut own);

        let published = accounts.published().get(&node);
        let is_due = now >= self.quotas.published_at.plus_ms(IDLE_MS * self.quota_pace());
        // The count of PGs vouches for all shards, and so does a record without keys.
        let is_whole = is_due
            || published.is_none_or(|it| it.pgs != own.pgs || it.keys.is_empty() != own.keys.is_empty());
        let has_other_leases = published.is_some_and(|it| it.leases != own.leases);
        if !is_whole && !has_other_leases && urgent.is_empty() && shards.is_empty() {
            return (Vec::new(), false);
        }

        let urgent_shards = SortedSet::from_iter(urgent.iter().filter_map(|account| match account {
            Account::Key(name) => Some(UsageShard::index_of(name)),
            Account::Pool(_) => None,
        }));
        let mut writes = Vec::new();
        for index in 0..USAGE_SHARDS {
            let key = UsageShard::key(node, index);
            let is_urgent = urgent_shards.contains(&index) || !accounts.has_current_shard(node, index);
            match shards.get(index) {
                Some(shard) if is_whole || is_urgent => writes.push(put_leased(key, shard, session)),
                None if self.mirror.get(&key).is_some() => writes.push(Write::Delete { key }),
                _ => {}
            }
        }

        if is_whole || has_other_leases || !urgent.is_empty() {
            writes.push(put_leased(format!("{USAGE}{:010}", node.0), &own, session));
        }
        (writes, is_whole)
    }

    fn publish_usage(&mut self, env: &mut dyn Env, own: NodeUsage) {
        if self.quotas.retry.is_in_flight() || !self.registrar.is_registered() {
            self.quotas.is_stale = true;
            return;
        }

        let node = self.config.node;
        let session = self.registrar.session();
        let (mut writes, is_whole) = self.usage_writes(own, env.now());
        writes.push(put_leased(format!("{OVER_QUOTA}{:010}", node.0), &self.quotas.volumes, session));
        writes.retain(|write| !self.mirror.reflects(write));

        if !writes.is_empty() {
            self.quotas.retry.started();
            if is_whole {
                self.quotas.published_at = env.now();
            }
            let compares = vec![while_live(node, session)];
            self.submit(env, Requester::Usage, MetaRequest::Txn { compares, writes });
        }
    }
}
