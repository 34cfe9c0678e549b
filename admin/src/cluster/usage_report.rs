//! Reads a node's report of usage, page by page.

use super::Cluster;
use crate::Error;
use meta::usage::{KeyScope, UsageQuery, UsageReport};
use wire::query::Query;

impl Cluster {
    /// The report on at least the keys of a scope. `None` from a node that knows no quotas.
    pub(crate) fn usage_report(&mut self, scope: KeyScope) -> Result<Option<UsageReport>, Error> {
        let first = UsageQuery::first(scope);
        let Some(mut report) = self.value::<UsageReport>(&first.prefix())? else {
            return self.value(Query::Usage.key());
        };

        let mut next = first.next(&report);
        while let Some(query) = next {
            // A page that no node gives leaves the report incomplete.
            let page: UsageReport = self.value(&query.prefix())?.unwrap_or_default();
            next = query.next(&page);
            report.add_page(page);
        }
        Ok(Some(report))
    }
}
