//! Quotas of bytes. A node publishes what the PGs that it leads hold, adds up all nodes' parts, and tells its data cores which images
//! get no more space. No node decides for another, so nothing has to be taken over when one fails.

use crate::core::ControlCore;
use crate::drive::{Meta, Requester};
use crate::txn::put;
use consensus::bounds::NEW_KEYS_LEAVE_PART;
use engine::ToData;
use placement::files::VOLUME_BYTES;
use placement::key;
use placement::quotas::{Account, NodeUsage, OVER_QUOTA, USAGE};
use reactor::{Env, Mono};
use std::collections::BTreeSet;
use std::sync::Arc;
use wire::ImageId;
use wire::control::{Compare, MetaRequest, Write};

/// The shortest time between two looks, in milliseconds.
const LOOK_MS: u64 = 20;
/// The time between two looks if nothing changes, and between two writes that no quota waits for.
const IDLE_MS: u64 = 1_000;
/// A node publishes at once when all nodes together might hold back this part of what an account has left.
const UNPUBLISHED_PART: u64 = 4;
/// Volumes in one `OVER_QUOTA` value, within the bound of a value.
const LISTED_VOLUMES_MAX: usize = 8_192;

#[derive(Default)]
pub(crate) struct Quotas {
    /// A count or the metadata has changed since the last look.
    pub is_stale: bool,
    pub in_flight: bool,
    looked_at: Mono,
    published_at: Mono,
    /// The accounts at their quota and the generation of their images, as the data cores know them.
    enforced: Option<(BTreeSet<Account>, u64)>,
    /// The volumes among those images.
    volumes: Vec<ImageId>,
}

impl ControlCore {
    pub(crate) fn plan_quotas(&mut self, env: &mut dyn Env) {
        let now = env.now();
        if now < self.quotas.looked_at.plus_ms(LOOK_MS) {
            return;
        }
        self.mirror.accounts.assign(&self.view);
        if !self.quotas.is_stale && now < self.quotas.looked_at.plus_ms(IDLE_MS) {
            return;
        }
        self.quotas.looked_at = now;
        self.quotas.is_stale = false;

        // A node that has published goes on with it, so that its keys are never out of date.
        let node = self.config.node;
        let accounts = &self.mirror.accounts;
        if !accounts.are_needed() && !accounts.published().contains_key(&node) {
            return self.enforce_quotas();
        }

        let leases = self.server.leases.counts(now);
        let own = NodeUsage { leases, metadata_capacity: self.metadata_capacity(), ..accounts.own_part() };
        self.mirror.accounts.sum_up(&self.view, node, &own, now.0 / 1_000_000);
        self.enforce_quotas();
        self.publish_usage(env, &own);
    }

    fn metadata_capacity(&self) -> Option<u64> {
        let Meta::Voter(voter) = &self.meta else { return None };
        let (_, most) = voter.status().key_bytes;
        (most > 0).then(|| most - most / NEW_KEYS_LEAVE_PART)
    }

    fn enforce_quotas(&mut self) {
        let accounts = &self.mirror.accounts;
        let reached =
            accounts.bytes_left().filter(|(_, left)| *left == 0).map(|(account, _)| account.clone());
        let has_quotas = accounts.bytes_left().next().is_some();
        let enforced = has_quotas.then(|| (reached.collect(), accounts.generation()));
        if enforced == self.quotas.enforced {
            return;
        }

        let images = enforced.as_ref().map(|(reached, _)| Arc::new(accounts.images_of(reached)));
        let all = images.iter().flat_map(|images| images.iter().copied());
        let volumes = all.filter(|image| self.view.image_bytes(*image) == Some(VOLUME_BYTES));
        self.quotas.volumes = volumes.take(LISTED_VOLUMES_MAX).collect();
        self.quotas.enforced = enforced;
        self.feed.replace(|| ToData::OverQuota(images.clone()));
    }

    /// Whether other nodes would misjudge a quota by what this one has published.
    fn is_urgent(&self, own: &NodeUsage) -> bool {
        let accounts = &self.mirror.accounts;
        let Some(published) = accounts.published().get(&self.config.node) else { return true };
        let parts = UNPUBLISHED_PART * self.view.live().len().max(1) as u64;

        let matters = |(account, left): (&Account, u64)| {
            own.bytes_of(account).abs_diff(published.bytes_of(account)) > left / parts
        };
        own.pgs != published.pgs || own.leases != published.leases || accounts.bytes_left().any(matters)
    }

    fn publish_usage(&mut self, env: &mut dyn Env, own: &NodeUsage) {
        if self.quotas.in_flight || !self.registrar.is_registered() {
            self.quotas.is_stale = true;
            return;
        }

        let node = self.config.node;
        let session = self.registrar.session().0;
        let key_below = |prefix: &str| format!("{prefix}{:010}", node.0);
        let is_due = env.now() >= self.quotas.published_at.plus_ms(IDLE_MS) || self.is_urgent(own);
        let usage = is_due.then(|| put(key_below(USAGE), own));

        let mut writes = Vec::new();
        for write in usage.into_iter().chain([put(key_below(OVER_QUOTA), &self.quotas.volumes)]) {
            if let Ok(Write::Put { key, value, .. }) = write
                && self.mirror.get(&key).is_none_or(|old| old.value != value || old.lease != Some(session))
            {
                writes.push(Write::Put { key, value, lease: Some(session) });
            }
        }

        if !writes.is_empty() {
            self.quotas.in_flight = true;
            self.quotas.published_at = env.now();
            let compares = vec![Compare::Bound { key: key::live(node), lease: session }];
            self.ask(env, Requester::Usage, MetaRequest::Txn { compares, writes });
        }
    }
}
