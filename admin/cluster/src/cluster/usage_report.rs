//! Reads a node's report of usage, page by page.

use super::Cluster;
use crate::Error;
use meta::txn::AdminError;
use meta::usage::{KeyScope, UsageQuery, UsageReport};

impl Cluster {
    /// The report on at least the keys of a scope.
    pub fn usage_report(&mut self, scope: KeyScope) -> Result<UsageReport, Error> {
        let mut first = UsageQuery::first(scope);
        if first.prefix().len() > consensus::bounds::KEY_BYTES_MAX {
            // No key has so long a name. A report without keys lets the caller say so.
            first = UsageQuery::first(KeyScope::Named(String::new()));
        }

        let mut report = self.usage_page(&first)?;

        let mut next = first.next(&report);
        while let Some(query) = next {
            let page = self.usage_page(&query)?;
            next = query.next(&page);
            report.add_page(page);
        }
        Ok(report)
    }

    fn usage_page(&mut self, query: &UsageQuery) -> Result<UsageReport, Error> {
        // A node declines only a caller that may not read the metadata.
        let page = self.value(&query.prefix())?;
        page.ok_or_else(|| AdminError::Denied("see the usage".to_owned()).into())
    }
}
