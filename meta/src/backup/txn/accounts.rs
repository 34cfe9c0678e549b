//! The dormant copies of a source's keys, tenants, suspensions and quotas. They admit nobody until a promotion activates them.
//!
//! Both sites may have a key of one name, and either may have changed it. So a promotion applies only what the *source* has changed
//! since the two last agreed: a stale copy at the other site never undoes a revocation here. Administrators' keys are never copied,
//! since the source could otherwise let itself into the cluster that keeps its backups.
//!
//! A key that the source lacks is either this site's own, or was revoked there. So each site remembers the keys that both have had, also
//! beyond the removal of its job.

use crate::backup::{Job, SHARED_KEYS, accounts_of, job_key};
use crate::txn::{AdminError, Keys, TxnBuilder};
use placement::access::{ACCESS, KEYS, KeyRecord, key_of};
use placement::quotas::{Account, KEY_QUOTAS, QuotaRecord};
use placement::tenants::{SUSPENDED, TENANTS, mark_of, suspension_of};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use wire::control::MetaRequest;

/// The tables in whose keys an account's name follows the prefix.
const TABLES: [&str; 4] = [KEYS, TENANTS, SUSPENDED, KEY_QUOTAS];

/// All that a cluster has under one key's name.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccountState {
    pub key: Option<KeyRecord>,
    pub is_tenant: bool,
    /// The tenant's names are closed. That outlasts its key.
    pub is_suspended: bool,
    pub quota: Option<QuotaRecord>,
}

impl AccountState {
    /// A key whose record or quota cannot be read may be restricted in an unknown way, and counts as absent.
    pub fn read(keys: &Keys, name: &str) -> Self {
        let quota = keys.get(&Account::Key(name.to_owned()).key());
        let key = keys.get::<KeyRecord>(&key_of(name)).ok().flatten();
        Self {
            key: key.filter(|key| key.name == name && key.rights.role.is_copied() && quota.is_ok()),
            is_tenant: keys.contains(&mark_of(name)),
            is_suspended: keys.contains(&suspension_of(name)),
            quota: quota.ok().flatten(),
        }
    }

    fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    fn shares_secret_with(&self, other: &Self) -> bool {
        let (Some(own), Some(other)) = (&self.key, &other.key) else { return false };
        own.secrets.iter().any(|secret| other.secrets.iter().any(|it| it.verifier == secret.verifier))
    }
}

/// A source's account, as its job has last seen it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DormantAccount {
    pub state: AccountState,
    /// The source has changed it since it was last the same here.
    pub is_pending: bool,
    /// The account of this name here is known to be the same one.
    pub is_shared: bool,
}

impl DormantAccount {
    /// The record that follows `former` once the source is seen to have `source`. `None` if there is nothing to remember.
    /// `shared` is the key that both sites were last known to have.
    fn next(
        former: Option<&Self>,
        shared: Option<KeyRecord>,
        source: &AccountState,
        local: &AccountState,
    ) -> Option<Self> {
        let shared = AccountState { key: shared, ..AccountState::default() };
        let is_shared = former.is_some_and(|former| former.is_shared)
            || shared.shares_secret_with(local)
            || source == local
            || source.shares_secret_with(local);
        if source.is_empty() && (!is_shared || local.is_empty()) {
            return None;
        }

        let has_news = former.is_none_or(|former| former.is_pending || former.state != *source);
        Some(Self { state: source.clone(), is_pending: has_news && source != local, is_shared })
    }

    /// The record of an account that no job follows in the cluster with these keys.
    pub fn unfollowed(keys: &Keys, name: &str, state: &AccountState) -> Option<Self> {
        let local = AccountState::read(keys, name);
        Self::next(None, None, state, &local).map(|account| Self { is_shared: false, ..account })
    }
}

/// The prefixes that hold a cluster's own accounts.
pub fn reads_own() -> Vec<String> {
    TABLES.into_iter().chain([ACCESS]).map(str::to_owned).collect()
}

/// The prefixes that [`follow`] and [`activate`] read.
pub fn reads(job: &str) -> Vec<String> {
    [reads_own(), vec![job_key(job), accounts_of(job), SHARED_KEYS.to_owned()]].concat()
}

/// The names of a cluster's own accounts.
pub fn own_names(keys: &Keys) -> BTreeSet<String> {
    TABLES.into_iter().flat_map(|table| names_below(keys, table)).collect()
}

/// The names of a job's dormant accounts.
pub fn dormant_names(keys: &Keys, job: &str) -> BTreeSet<String> {
    names_below(keys, &accounts_of(job))
}

/// The names of the keys that this cluster has in common with a job's source.
pub fn shared_names(keys: &Keys, job: &str) -> BTreeSet<String> {
    shared_with_source(keys, job).map(|prefix| names_below(keys, &prefix)).unwrap_or_default()
}

/// The prefix of those keys, unless the job is gone or cannot be read.
fn shared_with_source(keys: &Keys, job: &str) -> Option<String> {
    let job: Job = keys.get(&job_key(job)).ok()??;
    Some(format!("{SHARED_KEYS}{}/", job.source))
}

fn shared_key(keys: &Keys, job: &str, name: &str) -> Option<KeyRecord> {
    keys.get(&(shared_with_source(keys, job)? + name)).ok()?
}

/// Records which key of this name the two sites have in common. Writes nothing if that is known.
fn share(txn: &mut TxnBuilder<'_>, job: &str, name: &str, key: Option<&KeyRecord>) -> Result<(), AdminError> {
    match shared_with_source(txn.keys, job) {
        Some(prefix) if shared_key(txn.keys, job, name).as_ref() != key => store(txn, prefix + name, key),
        _ => Ok(()),
    }
}

fn names_below(keys: &Keys, prefix: &str) -> BTreeSet<String> {
    keys.names(prefix).filter_map(|key| key.strip_prefix(prefix)).map(str::to_owned).collect()
}

fn dormant_key(job: &str, name: &str) -> String {
    format!("{}{name}", accounts_of(job))
}

/// A record that cannot be read admits nobody.
pub fn dormant(keys: &Keys, job: &str, name: &str) -> Option<DormantAccount> {
    keys.get(&dormant_key(job, name)).ok().flatten()
}

/// Records what the source has under one name. Writes nothing if that is known.
pub fn follow(keys: &Keys, job: &str, name: &str, source: &AccountState) -> Result<MetaRequest, AdminError> {
    let key = dormant_key(job, name);
    let former = dormant(keys, job, name);
    let local = AccountState::read(keys, name);
    let next = DormantAccount::next(former.as_ref(), shared_key(keys, job, name), source, &local);

    let mut txn = TxnBuilder::new(keys);
    txn.require_unchanged(job_key(job));
    txn.require_unchanged(key.clone());

    let is_shared = next.as_ref().is_some_and(|next| next.is_shared);
    share(&mut txn, job, name, local.key.as_ref().filter(|_| is_shared))?;
    match next {
        _ if !keys.contains(&job_key(job)) => {}
        Some(next) if former.as_ref() != Some(&next) => txn.put(key, &next)?,
        None if keys.contains(&key) => txn.delete(key),
        _ => {}
    }
    Ok(txn.finish())
}

/// What the activation of an account does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Activation {
    /// The source has changed nothing.
    Unneeded,
    Applied,
    /// This cluster has another key of that name, which stays.
    Conflict,
    /// This cluster has no keys. Only a suspension takes effect.
    Open,
}

/// Makes the account of this name what `account` says. Reads [`reads_own`].
pub fn apply(
    keys: &Keys,
    name: &str,
    account: &DormantAccount,
) -> Result<(Activation, MetaRequest), AdminError> {
    let mut txn = TxnBuilder::new(keys);
    if !account.is_pending {
        return Ok((Activation::Unneeded, txn.finish()));
    }

    let local = AccountState::read(keys, name);
    let wanted = &account.state;
    let is_replaceable = local.key.is_some() && account.is_shared;
    let is_allowed = wanted.key.as_ref().is_none_or(|key| key.rights.role.is_copied());
    if !is_allowed || (keys.contains(&key_of(name)) && !is_replaceable) {
        return Ok((Activation::Conflict, txn.finish()));
    }

    txn.require_unchanged(key_of(name));
    store(&mut txn, suspension_of(name), wanted.is_suspended.then_some(&true))?;
    if !keys.contains(ACCESS) {
        return Ok((Activation::Open, txn.finish()));
    }

    store(&mut txn, key_of(name), wanted.key.as_ref())?;
    store(&mut txn, mark_of(name), wanted.is_tenant.then_some(&true))?;
    store(&mut txn, Account::Key(name.to_owned()).key(), wanted.quota.as_ref())?;
    Ok((Activation::Applied, txn.finish()))
}

/// Gives a key this value, or deletes it.
fn store(txn: &mut TxnBuilder<'_>, key: String, value: Option<&impl Serialize>) -> Result<(), AdminError> {
    match value {
        Some(value) => txn.put(key, value)?,
        None if txn.keys.contains(&key) => txn.delete(key),
        None => {}
    }
    Ok(())
}

/// Applies a job's dormant account, and records that both sites agree on it.
pub fn activate(keys: &Keys, job: &str, name: &str) -> Result<(Activation, MetaRequest), AdminError> {
    let account = dormant(keys, job, name).unwrap_or_default();
    let (activation, request) = apply(keys, name, &account)?;

    let mut txn = TxnBuilder::new(keys);
    txn.include(request);
    if activation == Activation::Applied {
        share(&mut txn, job, name, account.state.key.as_ref())?;
        txn.put(dormant_key(job, name), &DormantAccount { is_pending: false, is_shared: true, ..account })?;
    }
    Ok((activation, txn.finish()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;
    use crate::txn::{put, unconditional};
    use placement::access::KeySecret;
    use wire::access::{KeyRole, Policy, Rights, Secret};
    use wire::control::Write;

    fn site() -> Keys {
        let keys =
            Keys::default().after(&unconditional(vec![put(ACCESS.to_owned(), &Policy::default()).unwrap()]));
        with_new_job(&keys, 1)
    }

    /// The job `j` is removed, and created for the cluster with this number.
    fn with_new_job(keys: &Keys, source: u8) -> Keys {
        let job = serde_json::json!({
            "name": "j", "from": "", "source": format!("{source:032x}"), "images": [], "pool": null, "every_s": 60, "at_s": 0,
            "keep_last": 1, "keep": {}, "bandwidth": null, "created_ms": 0,
        });
        let forget = Write::Delete { key: dormant_key("j", "k") };
        keys.after(&unconditional(vec![forget, put(job_key("j"), &job).unwrap()]))
    }

    fn with_key(keys: &Keys, role: KeyRole, secret: u8) -> Keys {
        let secrets = vec![KeySecret { verifier: Secret::new([secret; 32]).verifier(), created_ms: 0 }];
        let record = KeyRecord { name: "k".into(), rights: Rights::of(role), secrets };
        keys.after(&unconditional(vec![put(key_of("k"), &record).unwrap()]))
    }

    fn without_key(keys: &Keys) -> Keys {
        keys.after(&unconditional(vec![Write::Delete { key: key_of("k") }]))
    }

    fn fetched(keys: &Keys, source: &Keys) -> Keys {
        keys.after(&follow(keys, "j", "k", &AccountState::read(source, "k")).unwrap())
    }

    fn promoted(keys: &Keys) -> (Activation, Keys) {
        let (activation, request) = activate(keys, "j", "k").unwrap();
        (activation, keys.after(&request))
    }

    #[test]
    fn a_revocation_at_either_site_survives_a_promotion_at_both() {
        let first = with_key(&site(), KeyRole::User, 1);
        let (_, second) = promoted(&fetched(&site(), &first));
        assert_eq!(AccountState::read(&second, "k"), AccountState::read(&first, "k"));

        let first = without_key(&fetched(&first, &second));
        let (activation, first) = promoted(&fetched(&first, &second));
        assert!(activation == Activation::Unneeded && !first.contains(&key_of("k")));

        let (activation, second) = promoted(&fetched(&second, &first));
        assert!(activation == Activation::Applied && !second.contains(&key_of("k")));
        assert!(dormant_names(&fetched(&second, &first), "j").is_empty());
    }

    #[test]
    fn a_revocation_reaches_a_new_job_of_the_same_source_and_of_no_other() {
        let first = with_key(&site(), KeyRole::User, 1);
        let (_, second) = promoted(&fetched(&site(), &first));
        let first = without_key(&first);

        for (source, is_revoked) in [(1, true), (2, false)] {
            let (_, second) = promoted(&fetched(&with_new_job(&second, source), &first));
            assert_eq!(second.contains(&key_of("k")), !is_revoked);
            assert_eq!(second.names(SHARED_KEYS).count(), usize::from(!is_revoked));
        }

        // A key that this site has made since is its own.
        let second = with_key(&with_new_job(&second, 1), KeyRole::User, 2);
        assert!(promoted(&fetched(&second, &first)).1.contains(&key_of("k")));
    }

    #[test]
    fn no_administrator_is_copied_and_no_other_key_is_replaced() {
        let (_, target) = promoted(&fetched(&site(), &with_key(&site(), KeyRole::Admin, 1)));
        assert!(!target.contains(&key_of("k")));

        for role in [KeyRole::User, KeyRole::Admin] {
            let before = with_key(&site(), role, 2);
            let (activation, after) = promoted(&fetched(&before, &with_key(&site(), KeyRole::User, 1)));
            assert_eq!(activation, Activation::Conflict);
            assert_eq!(after.get::<KeyRecord>(&key_of("k")), before.get(&key_of("k")));
        }
    }
}
