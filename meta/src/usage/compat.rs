//! What nodes before 0.12.0 read: the bytes of all keys by name, in [`NodeUsage::keys`]. They ignore shards.
//!
//! Later releases add up names and shards, so a node publishes one or the other, and changes between them in one transaction.
//!
//! [`NodeUsage::keys`]: placement::quotas::NodeUsage::keys

use super::Accounts;
use crate::view::View;
use placement::Feature;

impl Accounts {
    /// Whether a node has to publish names in the place of shards. An older node that joins a cluster with more keys than fit into
    /// one record gets none, and must not cost the others their quotas.
    pub(super) fn must_publish_names(&self, view: &View) -> bool {
        !view.supports(Feature::ManyKeys) && self.tenant_count() <= self.bounds.named_keys_max
    }
}
