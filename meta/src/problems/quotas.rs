//! The quotas of pools and keys that are nearly or wholly used. Those of volumes are in `files`.

use super::{Problem, ProblemKind, Scope, Subject};
use crate::txn::last_word;
use crate::usage::{AccountUsage, Resource, UsageReport, critical_percent, used_of_limit};
use crate::view::View;

/// `view` only supplies the numbers of the pools, and tells which keys are tenants'.
pub fn of_quotas(view: &View, usage: &UsageReport) -> Vec<Problem> {
    let mut problems = Vec::new();
    for account in &usage.keys {
        let is_tenant = view.access.tenants.contains(&account.name);
        let found = Resource::ALL.into_iter().filter_map(|resource| check(Scope::Key, account, resource));
        problems.extend(found.map(|problem| problem.of_tenant_if(is_tenant)));
    }
    for account in &usage.pools {
        let pool = view.pools().values().find(|pool| pool.name == account.name);
        let scope = pool.map_or(Scope::Cluster, |pool| Scope::Pool(pool.id));
        problems.extend(Resource::ALL.into_iter().filter_map(|resource| check(scope, account, resource)));
    }
    problems
}

/// A limit of 0 forbids something, and is not a problem.
fn check(scope: Scope, account: &AccountUsage, resource: Resource) -> Option<Problem> {
    let percent = critical_percent(resource.used(&account.used), resource.limit(&account.quota))?;
    let is_reached = account.reached.contains(&resource);
    let kind = match (resource, scope) {
        (Resource::Bytes, Scope::Key) if is_reached => ProblemKind::KeyAtQuota,
        (Resource::Bytes, Scope::Key) => ProblemKind::KeyNearQuota,
        (Resource::Bytes, _) if is_reached => ProblemKind::PoolAtQuota,
        (Resource::Bytes, _) => ProblemKind::PoolNearQuota,
        _ => ProblemKind::CountNearQuota,
    };

    let name = &account.name;
    let (noun, verb) = if scope == Scope::Key { ("key", "edit") } else { ("pool", "set") };
    let share = if is_reached { String::new() } else { format!("{percent} % of ") };
    let sentence = format!(
        "{noun} {name} has reached {share}its quota of {}: {}",
        resource.noun(),
        used_of_limit(account, resource)
    );
    let remedy = format!(
        "remove something, or raise the quota: `drystone {noun} {verb} {} LIMIT {}`",
        resource.flag(),
        last_word(name)
    );
    Some(Problem::new(kind, Subject::new(scope, name), sentence, remedy))
}
