//! Quotas of bytes. A node publishes what the PGs that it leads hold, adds up all nodes' parts, and tells its data cores which images
//! get no more space. No node decides for another, so nothing has to be taken over when one fails.

use crate::core::ControlCore;
use crate::drive::{MetaRoute, Requester};
use crate::records::{put_leased, while_live};
use crate::units::NS_PER_MS;

use consensus::bounds::NEW_KEYS_LEAVE_PART;
use engine::ToData;
use placement::files::VOLUME_BYTES;
use placement::quotas::{Account, NodeUsage, OVER_QUOTA, USAGE};
use reactor::{Env, Mono, Retry};
use std::collections::BTreeSet;
use std::sync::Arc;
use wire::ImageId;
use wire::control::MetaRequest;

/// The shortest time between two checks, in milliseconds.
const POLL_MS: u64 = 20;
/// The time between two checks if nothing changes, and between two writes that no quota waits for.
const IDLE_MS: u64 = 1_000;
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
        if !self.quotas.is_stale && now < self.quotas.polled_at.plus_ms(IDLE_MS) {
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
        self.publish_usage(env, &own);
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
        if self.quotas.retry.is_in_flight() || !self.registrar.is_registered() {
            self.quotas.is_stale = true;
            return;
        }

        let node = self.config.node;
        let session = self.registrar.session();
        let key_below = |prefix: &str| format!("{prefix}{:010}", node.0);
        let is_due = env.now() >= self.quotas.published_at.plus_ms(IDLE_MS) || self.is_urgent(own);

        let mut writes = Vec::new();
        if is_due {
            writes.push(put_leased(key_below(USAGE), own, session));
        }
        writes.push(put_leased(key_below(OVER_QUOTA), &self.quotas.volumes, session));
        writes.retain(|write| !self.mirror.reflects(write));

        if !writes.is_empty() {
            self.quotas.retry.started();
            self.quotas.published_at = env.now();
            let compares = vec![while_live(node, session)];
            self.submit(env, Requester::Usage, MetaRequest::Txn { compares, writes });
        }
    }
}
