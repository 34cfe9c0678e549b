//! Quotas of bytes. A node publishes what the PGs that it leads hold, adds up all nodes' parts, and tells its data cores which images
//! get no more space. No node decides for another, so nothing has to be taken over when one fails.

use super::{Answer, NodeState, Part, Turn};
use crate::periods::{PROMPT_POLL_MS, USAGE_IDLE_MS};
use crate::records::{put_leased, while_live};
use crate::route::MetaRoute;
use crate::units::NS_PER_MS;

use consensus::bounds::NEW_KEYS_LEAVE_PART;
use engine::ToData;
use placement::access::FEW_KEYS_MAX;
use placement::files::VOLUME_BYTES;
use placement::quotas::{Account, NodeUsage, OVER_QUOTA, USAGE, UsageShard};
use reactor::{Mono, Retry};
use std::collections::BTreeSet;
use std::sync::Arc;
use wire::ImageId;
use wire::control::{MetaRequest, Write};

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
    reached: BTreeSet<Account>,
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

    fn enforce(&mut self, node: &mut NodeState) {
        let accounts = &node.mirror.accounts;
        let reached =
            accounts.bytes_left().filter(|(_, left)| *left == 0).map(|(account, _)| account.clone());
        let has_quotas = accounts.bytes_left().next().is_some();
        let enforced = has_quotas
            .then(|| EnforcedQuotas { reached: reached.collect(), generation: accounts.generation() });
        if enforced == self.enforced {
            return;
        }

        let images = enforced.as_ref().map(|enforced| Arc::new(accounts.images_of(&enforced.reached)));
        let all = images.iter().flat_map(|images| images.iter().copied());
        let volumes = all.filter(|image| node.view.image_bytes(*image) == Some(VOLUME_BYTES));
        self.volumes = volumes.take(LISTED_VOLUMES_MAX).collect();
        self.enforced = enforced;
        node.feed.replace(|| ToData::OverQuota(images.clone()));
    }

    /// The writes of this node's part that are due, and whether those are all. A shard is written alone if its keys have changed, or
    /// if one of them is near its quota.
    fn usage_writes(&self, node: &NodeState, mut own: NodeUsage, now: Mono) -> (Vec<Write>, bool) {
        let id = node.config.node;
        let session = node.registrar.session();
        let accounts = &node.mirror.accounts;
        let urgent = urgent_accounts(node, &own);
        let shards = accounts.take_shards(&mut own);

        let published = accounts.published().get(&id);
        let is_due = now >= self.published_at.plus_ms(USAGE_IDLE_MS * quota_pace(node));
        // The count of PGs vouches for all shards.
        // A tenant's bytes move between its shard and the record when its key is removed or created again.
        let is_whole = is_due
            || published.is_some_and(|it| !it.removed_tenants.keys().eq(own.removed_tenants.keys()))
            || published.is_none_or(|it| it.pgs != own.pgs);
        let has_other_leases = published.is_some_and(|it| it.leases != own.leases);

        let urgent_shards = BTreeSet::from_iter(urgent.iter().filter_map(|account| match account {
            Account::Key(name) => Some(UsageShard::index_of(name)),
            Account::Pool(_) => None,
        }));
        let mut writes = Vec::new();
        for (index, shard) in shards.iter().enumerate() {
            let is_urgent = urgent_shards.contains(&index) || !accounts.has_current_shard(id, index);
            if is_whole || is_urgent {
                writes.push(put_leased(UsageShard::key(id, index), shard, session));
            }
        }

        if is_whole || has_other_leases || !urgent.is_empty() {
            writes.push(put_leased(format!("{USAGE}{:010}", id.0), &own, session));
        }
        (writes, is_whole)
    }

    fn publish_usage(&mut self, node: &NodeState, turn: &mut Turn<'_>, own: NodeUsage) {
        if self.retry.is_in_flight() || !node.registrar.is_registered() {
            self.is_stale = true;
            return;
        }

        let id = node.config.node;
        let session = node.registrar.session();
        let (mut writes, is_whole) = self.usage_writes(node, own, turn.now);
        writes.push(put_leased(format!("{OVER_QUOTA}{:010}", id.0), &self.volumes, session));
        writes.retain(|write| !node.mirror.reflects(write));

        if !writes.is_empty() {
            self.retry.started();
            if is_whole {
                self.published_at = turn.now;
            }
            let compares = vec![while_live(id, session)];
            turn.submit(MetaRequest::Txn { compares, writes });
        }
    }
}

impl Part for Quotas {
    fn plan(&mut self, node: &mut NodeState, turn: &mut Turn<'_>) {
        let now = turn.now;
        if now < self.polled_at.plus_ms(PROMPT_POLL_MS) {
            return;
        }

        node.mirror.accounts.assign(&node.view);
        let pause_ms = if self.is_stale { PROMPT_POLL_MS * quota_pace(node) } else { USAGE_IDLE_MS };
        if now < self.polled_at.plus_ms(pause_ms) {
            return;
        }
        self.polled_at = now;
        self.is_stale = false;

        // A node that has published continues with it, so that its keys are never out of date.
        let id = node.config.node;
        let accounts = &node.mirror.accounts;
        if !accounts.are_needed() && !accounts.published().contains_key(&id) {
            return self.enforce(node);
        }

        let leases = node.server.leases.counts(now);
        let own =
            NodeUsage { leases, metadata_capacity: metadata_capacity(turn.route), ..accounts.own_part() };
        node.mirror.accounts.sum_up(&node.view, id, &own, now.0 / NS_PER_MS);
        self.enforce(node);
        self.publish_usage(node, turn, own);
    }

    /// The mirror shows whether the write has succeeded.
    fn on_reply(&mut self, _: &mut NodeState, _: &Answer) {
        self.retry.ended();
    }
}

fn quota_pace(node: &NodeState) -> u64 {
    1 + (node.mirror.accounts.tenant_count().saturating_sub(FEW_KEYS_MAX) / KEYS_PER_PACE) as u64
}

fn metadata_capacity(route: &MetaRoute) -> Option<u64> {
    let most = route.voter()?.status().key_bytes.capacity;
    (most > 0).then(|| most - most / NEW_KEYS_LEAVE_PART)
}

/// The accounts whose quotas other nodes would misjudge by what this one has published.
fn urgent_accounts<'a>(node: &'a NodeState, own: &NodeUsage) -> Vec<&'a Account> {
    let published = node.mirror.accounts.published_by(node.config.node);
    let parts = UNPUBLISHED_PART * node.view.live().len().max(1) as u64;

    let matters = |(account, left): &(&Account, u64)| {
        own.bytes_of(account).abs_diff(published.get(*account).copied().unwrap_or(0)) > left / parts
    };
    node.mirror.accounts.bytes_left().filter(matters).map(|(account, _)| account).collect()
}
