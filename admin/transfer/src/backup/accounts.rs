//! Follows a source's keys, tenants, suspensions and quotas, and activates them. `meta::backup::txn::accounts` has the rules.

use super::commit::commit_each;
use super::site::Entry;
use super::source::JobSource;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use meta::backup::txn::accounts::{self, AccountState, Activation, DormantAccount};
use meta::txn::{AdminError, Keys, some_of};
use placement::tenants::tenant_in;
use std::collections::BTreeMap;
use wire::access::Right;
use wire::control::MetaRequest;

/// Brings the dormant accounts up to date. Returns whether the source has any whose usage is limited or billed.
pub(crate) fn fetch(cluster: &mut Cluster, source: &mut Cluster, job: &JobSource) -> Result<bool, Error> {
    let name = &job.job.name;
    let theirs = source.keys(&accounts::reads_own())?;
    job.check(source)?;

    let own = cluster.keys(&accounts::reads(name))?;
    let mut names = accounts::own_names(&theirs);
    names.extend(accounts::dormant_names(&own, name));
    names.extend(accounts::shared_names(&own, name));

    let mut changed = Vec::new();
    let mut is_metered = false;
    for account in names {
        let state = AccountState::read(&theirs, &account);
        is_metered |= state.is_tenant || state.quota.is_some();
        if has_writes(&accounts::follow(&own, name, &account, &state)?) {
            changed.push((account, state));
        }
    }

    let reads = |_: &[(String, AccountState)]| accounts::reads(name);
    let results = commit_each(cluster, &changed, reads, |keys, (account, state)| {
        Ok(((), accounts::follow(keys, name, account, state)?))
    })?;
    results.into_iter().collect::<Result<(), AdminError>>()?;
    Ok(is_metered)
}

fn has_writes(request: &MetaRequest) -> bool {
    matches!(request, MetaRequest::Txn { writes, .. } if !writes.is_empty())
}

/// A job's dormant accounts, by name.
pub(crate) fn dormant(keys: &Keys, job: &str) -> BTreeMap<String, DormantAccount> {
    let names = accounts::dormant_names(keys, job).into_iter();
    names.filter_map(|name| accounts::dormant(keys, job, &name).map(|account| (name, account))).collect()
}

/// Whether an account owns or reaches one of these images, by its rights at the source or by those that it has here.
pub(crate) fn concerns(name: &str, states: [&AccountState; 2], images: &[(&str, &Entry)]) -> bool {
    images.iter().any(|(pool, entry)| {
        let mut keys = states.iter().filter_map(|state| state.key.as_ref());
        tenant_in(entry.name()) == Some(name)
            || keys.any(|key| key.rights.to_image(pool, entry.name()) >= Right::Read)
    })
}

/// The names of accounts, by what their activation does.
#[derive(Default)]
pub(crate) struct Activations {
    pub applied: Vec<String>,
    conflicts: Vec<String>,
    without_keys: Vec<String>,
}

impl Activations {
    pub fn add(&mut self, name: &str, activation: Activation) {
        match activation {
            Activation::Unneeded => {}
            Activation::Applied => self.applied.push(name.to_owned()),
            Activation::Conflict => self.conflicts.push(name.to_owned()),
            Activation::Open => self.without_keys.push(name.to_owned()),
        }
    }

    /// Commits the activation of each account.
    pub fn commit(
        cluster: &mut Cluster,
        names: &[String],
        reads: &[String],
        plan: impl Fn(&Keys, &String) -> Result<(Activation, MetaRequest), AdminError>,
    ) -> Result<Self, Error> {
        let mut activations = Self::default();
        for (name, result) in names.iter().zip(commit_each(cluster, names, |_| reads.to_vec(), plan)?) {
            activations.add(name, result?);
        }
        Ok(activations)
    }

    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if !self.conflicts.is_empty() {
            warnings.push(format!(
                "other keys have these names already, and stay as they are: {}",
                some_of(&self.conflicts)
            ));
        }
        if !self.without_keys.is_empty() {
            warnings.push(format!(
                "the cluster is open, so it admits everybody, and these keys and their quotas are left out: {}",
                some_of(&self.without_keys)
            ));
        }
        warnings
    }
}
