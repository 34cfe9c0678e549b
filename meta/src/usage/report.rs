//! Reports of usage, in pages. A query names the keys that it is about, so that no reply grows with the number of all keys.

use super::critical_percent;
use super::{AccountUsage, Accounts, Bounds, Resource, UsageReport};
use crate::view::View;
use placement::quotas::{Account, QuotaRecord};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use wire::access::NamedRights;
use wire::query::Query;

/// The keys that a report is about. It always has all pools.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyScope {
    All,
    /// The key of this name, if there is one.
    Named(String),
    /// Those with a quota that is nearly or wholly used.
    Tight,
    /// Those with a quota of bytes that own a file system or a store.
    OwnersOfVolumes,
    /// The removed tenants that have data.
    RemovedTenants,
}

/// Asks a node for one page.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UsageQuery {
    scope: KeyScope,
    /// The page has the keys whose names sort after this.
    after: String,
}

impl UsageQuery {
    pub fn first(scope: KeyScope) -> Self {
        Self { scope, after: String::new() }
    }

    /// The query that follows this one, if its page is full.
    pub fn next(&self, page: &UsageReport) -> Option<Self> {
        self.next_within(page, Bounds::default())
    }

    pub(super) fn next_within(&self, page: &UsageReport, bounds: Bounds) -> Option<Self> {
        let last = page.keys.get(bounds.page_keys_max - 1)?;
        Some(Self { scope: self.scope.clone(), after: last.name.clone() })
    }

    /// The prefix of its range.
    pub fn prefix(&self) -> String {
        // Strings always have a JSON form.
        Query::Usage.with(format_args!("/{}", serde_json::to_string(self).unwrap_or_default()))
    }
}

impl UsageReport {
    /// Appends the next page.
    pub fn add_page(&mut self, page: Self) {
        self.complete &= page.complete;
        self.keys.extend(page.keys);
    }
}

impl Accounts {
    /// The answer to a range, if that is a [`UsageQuery`]. `Query::Usage` without an argument asks for the first page of all keys.
    pub fn answer(&self, view: &View, caller: Option<&NamedRights>, prefix: &str) -> Option<UsageReport> {
        let query = match Query::Usage.argument_in(prefix)? {
            "" => UsageQuery::first(KeyScope::All),
            text => serde_json::from_str(text.strip_prefix('/')?).ok()?,
        };
        Some(self.page(view, caller, &query, self.bounds.page_keys_max))
    }

    /// All keys of a scope, for the node's own use.
    pub fn report(&self, view: &View, scope: KeyScope) -> UsageReport {
        self.page(view, None, &UsageQuery::first(scope), usize::MAX)
    }

    /// A tenant learns of its own key, and of the pools whose images are all its own.
    fn page(
        &self,
        view: &View,
        caller: Option<&NamedRights>,
        query: &UsageQuery,
        limit: usize,
    ) -> UsageReport {
        let tenant = caller.filter(|caller| caller.rights.role.is_tenant());
        let sees_key = |name: &str| tenant.is_none_or(|tenant| tenant.name == name);
        let sees_pool = |name: &str| tenant.is_none_or(|tenant| tenant.rights.sees_all_of(name));

        let keys = self.keys_in(view, &query.scope).filter(|name| **name > query.after && sees_key(name));
        let pools = view.pools().values().filter(|pool| sees_pool(&pool.name));
        UsageReport {
            complete: self.stored.is_complete && self.are_assigned(),
            keys: keys.take(limit).map(|name| self.row(name, &Account::Key(name.clone()))).collect(),
            pools: pools.map(|pool| self.row(&pool.name, &Account::Pool(pool.id))).collect(),
        }
    }

    /// Their names, sorted.
    fn keys_in<'a>(&'a self, view: &View, scope: &'a KeyScope) -> Box<dyn Iterator<Item = &'a String> + 'a> {
        let name_of = |account: &'a Account| match account {
            Account::Key(name) if self.keys.contains(name) => Some(name),
            _ => None,
        };

        match scope {
            KeyScope::All => Box::new(self.keys.names().filter(|name| self.is_listed(name))),
            KeyScope::Named(name) => Box::new(self.is_listed(name).then_some(name).into_iter()),
            KeyScope::RemovedTenants => Box::new(self.keys.names().filter(|name| self.has_left_data(name))),
            KeyScope::Tight => {
                let tight = self.records.iter().filter(|(account, record)| {
                    let used = self.used(account);
                    Resource::ALL
                        .iter()
                        .any(|it| critical_percent(it.used(&used), it.limit(&record.quota)).is_some())
                });
                Box::new(tight.filter_map(move |(account, _)| name_of(account)))
            }
            KeyScope::OwnersOfVolumes => {
                let owners = view.volume_images().iter().flat_map(|volume| self.owners(*volume));
                let limited = owners.filter(|owner| self.quota(owner).bytes.is_some());
                Box::new(BTreeSet::from_iter(limited.filter_map(name_of)).into_iter())
            }
        }
    }

    fn is_listed(&self, name: &str) -> bool {
        self.keys.contains(name) || self.has_left_data(name)
    }

    /// Whether this is a removed tenant with data. All data has records, and every node counts those alike.
    fn has_left_data(&self, name: &str) -> bool {
        self.keys.is_removed_tenant(name) && self.used(&Account::Key(name.to_owned())).metadata_bytes > 0
    }

    fn row(&self, name: &str, account: &Account) -> AccountUsage {
        let QuotaRecord { quota, limits } = self.records.get(account).copied().unwrap_or_default();
        let used = self.used(account);

        let mut reached = Resource::ALL.to_vec();
        reached.retain(|resource| resource.limit(&quota).is_some_and(|limit| resource.used(&used) >= limit));

        let removed = matches!(account, Account::Key(_)) && self.keys.is_removed_tenant(name);
        AccountUsage { name: name.to_owned(), used, quota, reached, limits, removed }
    }
}
