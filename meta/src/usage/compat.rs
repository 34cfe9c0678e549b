//! What nodes before 0.12.0 read: the bytes of all keys by name, in [`NodeUsage::keys`]. They ignore shards.
//!
//! Later releases add up names and shards, so a node publishes one or the other, and changes between them in one transaction.
//!
//! Programs before 0.12.0 also know no pages, and get one answer with as many keys as fit.
//!
//! [`NodeUsage::keys`]: placement::quotas::NodeUsage::keys

use super::{Accounts, KeyScope, UsageQuery, UsageReport};
use crate::view::View;
use placement::Feature;
use wire::access::NamedRights;

impl Accounts {
    /// Whether a node has to publish names in the place of shards. An older node that joins a cluster with more keys than fit into
    /// one record gets none, and must not cost the others their quotas.
    pub(super) fn must_publish_names(&self, view: &View) -> bool {
        !view.supports(Feature::ManyKeys) && self.tenant_count() <= self.bounds.named_keys_max
    }

    /// The answer to `Query::Usage` itself. An older program asks for no further page, and has to know that keys are missing.
    pub(super) fn only_page(&self, view: &View, caller: Option<&NamedRights>) -> UsageReport {
        let keys_max = self.bounds.page_keys_max;
        let mut report = self.page(view, caller, &UsageQuery::first(KeyScope::All), keys_max + 1);
        report.complete &= report.keys.len() <= keys_max;
        report.keys.truncate(keys_max);
        report
    }
}
