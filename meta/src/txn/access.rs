//! Transactions on the records of `placement::access`: clients' keys, who is let in, and asking for a new secret.

use super::join::Grant;
use super::{AdminError, Keys, NAME_BYTES_MAX, TxnBuilder, check_name, find_pool, put, some_of, tenants};
use placement::access::{
    ACCESS, KEY_PATTERNS_MAX, KEY_SECRETS_MAX, KEYS, KEYS_MAX, KeyRecord, KeySecret, SECRET_CHANGE,
    SECRETS_KEPT, SecretChange, SecretStep, key_of, use_of,
};
use placement::quotas::Account;
use placement::tenants::{SEPARATOR, mark_of, suspension_of};
use placement::{files, key};
use std::collections::BTreeSet;
use thiserror::Error;
use wire::NodeId;
use wire::access::{Clients, Policy, Rights, SecretId};
use wire::control::{MetaRequest, Write};
use wire::query::Query;

/// What errors call a key: `key` alone is one of the metadata.
pub const CLIENT_KEY: &str = "client key";
/// Longest name of a key.
pub const KEY_NAME_BYTES_MAX: usize = 128;

/// Keys that one transaction has room for, when their pool is renamed.
pub const RENAMED_KEYS_MAX: usize = 200;

/// Why keys, or who is let in, cannot be changed as asked.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum AccessRefusal {
    /// There is no secret yet.
    #[error("the cluster is open, and has no keys: run `drystone cluster secure` first")]
    Open,
    /// The name is not repeated, as it may be a secret that was pasted in the wrong place.
    #[error(
        "that is not a name of a key: a name has 1 to {KEY_NAME_BYTES_MAX} letters, digits, '.', '_' or '-', begins with a \
         letter or digit, and is not the key itself"
    )]
    Name,
    #[error(
        "{0:?} is not a pattern of images' names: 1 to {NAME_BYTES_MAX} bytes with * and ?, and no '/', '@' or control \
         characters. Pools are named by --pool, and snapshots go with their image. Patterns of file systems begin with fs/, and those of \
         stores with s3/"
    )]
    Pattern(String),
    #[error("a tenant's name has no '{}', which ends that name in the names of its images", SEPARATOR)]
    TenantName,
    #[error(
        "{} tenants are suspended or removed: `drystone key edit NAME --resume` opens the names of one that has no images left",
        tenants::SUSPENDED_MAX
    )]
    TooManySuspended,
    #[error(
        "key {0} is a tenant's: its role is user or client, and its patterns are those that --tenant gives it"
    )]
    TenantPatterns(String),
    #[error(
        "tenant {0} still has its key: `drystone key rm {0} --revoke-access` removes that, with its exports and access keys"
    )]
    TenantHasKey(String),
    /// Limits were given with another role.
    #[error(
        "only the roles user and client have pools, images and --read-only: leave those out, or give --role user"
    )]
    OnlyUsers,
    #[error("a key has at most {KEY_PATTERNS_MAX} pools and patterns")]
    TooManyPatterns,
    #[error("a cluster has at most {KEYS_MAX} keys: `drystone key ls` shows when each was used last")]
    TooManyKeys,
    #[error(
        "key {0} has {KEY_SECRETS_MAX} secrets, and all may be in use: give its clients the newest, and run \
         `drystone key rotate {0} --finish`"
    )]
    TooManySecrets(String),
    /// The key was created again, or has got a further secret, since it was read.
    #[error("key {0} was changed by somebody else meanwhile")]
    Changed(String),
    /// Clients would be locked out.
    #[error("{0}; --force continues anyway")]
    InUse(String),
    #[error(
        "every node must be up to get the secret, and these do not answer: {}. Start them; `drystone node rm` forgets one \
         that is gone for good", some_of(.0)
    )]
    Down(Vec<NodeId>),
    #[error("{0} keys name this pool, and at most {RENAMED_KEYS_MAX} can follow it to a new name")]
    TooManyToRename(usize),
    /// The first secret is still being handed out.
    #[error(
        "not all nodes have the secret yet: `drystone cluster secure` waits for that; --force continues anyway"
    )]
    Unfinished,
}

/// What the transactions on one key need to know.
pub fn reads_key(name: &str) -> Vec<String> {
    let own = [ACCESS.to_owned(), key_of(name), mark_of(name), suspension_of(name), key::POOLS.to_owned()];
    own.into_iter().chain(super::quotas::reads_of(&Account::Key(name.to_owned()))).collect()
}

/// The prefixes that hold the policy and the progress of a change of the secret.
pub fn reads_access() -> Vec<String> {
    [ACCESS, SECRET_CHANGE, SECRETS_KEPT].map(str::to_owned).to_vec()
}

/// The policy of a cluster with a secret.
pub fn policy(keys: &Keys) -> Result<Policy, AdminError> {
    Ok(keys.get(ACCESS)?.ok_or(AccessRefusal::Open)?)
}

/// The policy that allows only what both do.
pub fn strictest(one: Policy, other: Policy) -> Policy {
    Policy { clients: one.clients.max(other.clients), encrypt: one.encrypt || other.encrypt }
}

fn check_key_name(name: &str) -> Result<(), AccessRefusal> {
    let is_valid = name.len() <= KEY_NAME_BYTES_MAX
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
        && !["dsk1-", "ds2-"].iter().any(|secret| name.to_lowercase().starts_with(secret));
    if is_valid { Ok(()) } else { Err(AccessRefusal::Name) }
}

/// What the `former` rights have is not checked again, so a key can be changed after one of its pools was removed.
fn check_rights(keys: &Keys, rights: &Rights, former: &Rights) -> Result<(), AdminError> {
    let Rights { role, pools, images, also_read, .. } = rights;
    let unconfined = Rights { suspended: rights.suspended, ..Rights::of(*role) };
    if !role.is_tenant() && *rights != unconfined {
        return Err(AccessRefusal::OnlyUsers.into());
    }
    if pools.len() + images.len() + also_read.len() > KEY_PATTERNS_MAX {
        return Err(AccessRefusal::TooManyPatterns.into());
    }

    for pattern in images {
        check_pattern(pattern)?;
    }
    for text in also_read.iter().filter(|text| !former.also_read.contains(text)) {
        match text.split_once('/') {
            Some((pool, pattern)) if !files::is_volume(text) => {
                check_pattern(pattern)?;
                find_pool(keys, pool)?;
            }
            _ => check_pattern(text)?,
        }
    }
    for pool in pools.iter().filter(|pool| !former.pools.contains(pool)) {
        find_pool(keys, pool)?;
    }
    Ok(())
}

pub(crate) fn check_pattern(pattern: &str) -> Result<(), AccessRefusal> {
    let without_prefix = super::files::split_volume_name(pattern).map_or(pattern, |(_, name)| name);
    check_name(without_prefix).map_err(|_| AccessRefusal::Pattern(pattern.to_owned()))
}

/// Refuses unless there is a record of this name, be it a damaged one.
fn check_exists(keys: &Keys, name: &str) -> Result<(), AdminError> {
    check_key_name(name)?;
    policy(keys)?;
    if !keys.contains(&key_of(name)) {
        return Err(AdminError::not_found(CLIENT_KEY, name));
    }
    Ok(())
}

/// The key of this name.
pub fn find_key(keys: &Keys, name: &str) -> Result<KeyRecord, AdminError> {
    check_exists(keys, name)?;
    keys.get(&key_of(name))?.ok_or_else(|| AdminError::not_found(CLIENT_KEY, name))
}

/// The keys whose records can be read. A damaged record admits nobody, and must not block work on the others.
pub fn records(keys: &Keys) -> impl Iterator<Item = KeyRecord> {
    keys.names(KEYS).filter_map(|name| keys.get(name).ok().flatten())
}

/// The name of the key that has this secret.
pub fn owner_of(keys: &Keys, secret: SecretId) -> Option<String> {
    records(keys).find(|key| key.secrets.iter().any(|own| own.verifier.id == secret)).map(|key| key.name)
}

/// The keys whose rights name a pool.
pub fn keys_of_pool(keys: &Keys, pool: &str) -> Vec<KeyRecord> {
    records(keys).filter(|key| names_pool(&key.rights, pool)).collect()
}

fn names_pool(rights: &Rights, pool: &str) -> bool {
    let mut also_read = rights.also_read.iter().filter_map(|text| text.split_once('/'));
    rights.pools.iter().any(|named| named == pool) || also_read.any(|(named, _)| named == pool)
}

/// Renames a pool in the rights of all keys.
pub(super) fn rename_pool_in_keys(txn: &mut TxnBuilder<'_>, old: &str, new: &str) -> Result<(), AdminError> {
    let records = keys_of_pool(txn.keys, old);
    if records.len() > RENAMED_KEYS_MAX {
        return Err(AccessRefusal::TooManyToRename(records.len()).into());
    }

    for mut record in records {
        for pool in &mut record.rights.pools {
            if pool == old {
                *pool = new.to_owned();
            }
        }
        for text in &mut record.rights.also_read {
            if let Some((pool, pattern)) = text.split_once('/')
                && pool == old
            {
                *text = format!("{new}/{pattern}");
            }
        }
        txn.put(key_of(&record.name), &record)?;
    }
    Ok(())
}

fn store(keys: &Keys, record: KeyRecord) -> Result<(KeyRecord, MetaRequest), AdminError> {
    let request = keys.compare_and_put(key_of(&record.name), &record)?;
    Ok((record, request))
}

/// Creates a key. It also reads `Query::KeyCount`, or else all keys. Keys that are created at the same moment can exceed [`KEYS_MAX`] together.
pub fn create_key(
    keys: &Keys,
    name: &str,
    rights: &Rights,
    secret: KeySecret,
) -> Result<(KeyRecord, MetaRequest), AdminError> {
    check_key_name(name)?;
    policy(keys)?;
    check_rights(keys, rights, &Rights::default())?;
    if keys.contains(&key_of(name)) {
        return Err(AdminError::Exists { kind: CLIENT_KEY, name: name.to_owned() });
    }

    let count = keys.get(Query::KeyCount.key())?.unwrap_or_else(|| keys.names(KEYS).count());
    if count >= KEYS_MAX {
        return Err(AccessRefusal::TooManyKeys.into());
    }

    store(keys, KeyRecord { name: name.to_owned(), rights: rights.clone(), secrets: vec![secret] })
}

/// Gives a key other rights. A tenant's names are closed exactly while its key is suspended.
pub fn set_rights(keys: &Keys, name: &str, rights: &Rights) -> Result<(KeyRecord, MetaRequest), AdminError> {
    let record = find_key(keys, name)?;
    let is_tenant = tenants::is_tenant(keys, &record);
    if is_tenant && rights.images != record.rights.images {
        return Err(AccessRefusal::TenantPatterns(name.to_owned()).into());
    }

    check_rights(keys, rights, &record.rights)?;
    let (record, change) = store(keys, KeyRecord { rights: rights.clone(), ..record })?;
    if !is_tenant {
        return Ok((record, change));
    }

    let names = if rights.suspended { tenants::suspend(keys, name)? } else { tenants::resume(keys, name) };
    Ok((record, super::quotas::join(change, names)))
}

/// Gives a key a further secret. At the bound, the oldest of those that are `unused` makes room.
pub fn add_secret(
    keys: &Keys,
    name: &str,
    secret: KeySecret,
    unused: &BTreeSet<SecretId>,
) -> Result<(KeyRecord, MetaRequest), AdminError> {
    let mut record = find_key(keys, name)?;
    while record.secrets.len() >= KEY_SECRETS_MAX {
        let Some(oldest) = record.secrets.iter().position(|old| unused.contains(&old.verifier.id)) else {
            return Err(AccessRefusal::TooManySecrets(name.to_owned()).into());
        };
        record.secrets.remove(oldest);
    }

    record.secrets.push(secret);
    store(keys, record)
}

/// Drops all secrets of a key but the newest, which has to be this one.
pub fn keep_newest(
    keys: &Keys,
    name: &str,
    newest: SecretId,
) -> Result<(KeyRecord, MetaRequest), AdminError> {
    let mut record = find_key(keys, name)?;
    match record.secrets.pop() {
        Some(secret) if secret.verifier.id == newest => {
            store(keys, KeyRecord { secrets: vec![secret], ..record })
        }
        _ => Err(AccessRefusal::Changed(name.to_owned()).into()),
    }
}

/// Removes a key with its last use, its quotas and the mark of a tenant, whose names it closes.
pub fn remove_key(keys: &Keys, name: &str) -> Result<MetaRequest, AdminError> {
    check_exists(keys, name)?;
    let writes = [key_of(name), use_of(name), Account::Key(name.to_owned()).key()]
        .map(|key| Write::Delete { key })
        .to_vec();
    let removal = MetaRequest::Txn { compares: vec![keys.unchanged(key_of(name))], writes };

    let mut txn = TxnBuilder::new(keys);
    txn.include(removal);
    txn.include(tenants::unmark(keys, name));
    if find_key(keys, name).is_ok_and(|record| tenants::is_tenant(keys, &record)) {
        txn.include(tenants::suspend(keys, name)?);
    }
    Ok(txn.finish())
}

/// Asks for an open cluster's first secret. Clients are then admitted with or without a key.
pub fn secure(keys: &Keys) -> Result<MetaRequest, AdminError> {
    if keys.contains(ACCESS) {
        return Err(AdminError::Exists { kind: "key", name: ACCESS.to_owned() });
    }

    let change = SecretChange { step: SecretStep::Asked, secret: None, without_missing: false, again: true };
    Ok(MetaRequest::Txn {
        compares: vec![keys.unchanged(ACCESS.to_owned())],
        writes: vec![put(ACCESS.to_owned(), &Policy::default())?, put(SECRET_CHANGE.to_owned(), &change)?],
    })
}

/// The prefixes that `change_policy` reads.
pub fn reads_policy() -> Vec<String> {
    [ACCESS, key::JOIN_TOKENS].map(str::to_owned).to_vec()
}

/// Changes the policy. A closed cluster keeps no token of the time when everybody could read them.
pub fn change_policy(keys: &Keys, change: impl Fn(&mut Policy)) -> Result<MetaRequest, AdminError> {
    let mut policy = policy(keys)?;
    change(&mut policy);

    let mut txn = TxnBuilder::new(keys);
    if policy.clients == Clients::Keys {
        for name in keys.names(key::JOIN_TOKENS) {
            // A damaged token is deleted too.
            let has_verifier = matches!(keys.get(name), Ok(Some(Grant { verifier: Some(_), .. })));
            if !has_verifier {
                txn.delete(name.clone());
            }
        }
    }
    txn.put(ACCESS.to_owned(), &policy)?;
    Ok(txn.finish())
}

/// The change of the cluster's secret that is in progress.
pub fn unfinished_change(keys: &Keys) -> Result<Option<SecretChange>, AdminError> {
    let change: Option<SecretChange> = keys.get(SECRET_CHANGE)?;
    Ok(change.filter(|change| change.step != SecretStep::Done))
}

/// Asks for a new secret of the cluster. A change that is in progress continues instead. Reads `reads_access`.
pub fn ask_for_secret(keys: &Keys, without_missing: bool) -> Result<MetaRequest, AdminError> {
    policy(keys)?;
    let new = SecretChange { step: SecretStep::Asked, secret: None, without_missing: false, again: false };
    let mut change = unfinished_change(keys)?.unwrap_or(new);

    // A node that only hangs may have been sent the new secret, so a second change has to follow.
    if without_missing && !change.without_missing {
        change.without_missing = true;
        change.again = true;
    }
    keys.compare_and_put(SECRET_CHANGE.to_owned(), &change)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;
    use wire::access::Secret;

    fn secret(number: u8) -> KeySecret {
        KeySecret { verifier: Secret::new([number; 32]).verifier(), created_ms: number.into() }
    }

    #[test]
    fn keys_are_bounded() {
        let secured = Keys::default().after(&secure(&Keys::default()).unwrap());
        let create = |count: usize| {
            let writes = vec![put(Query::KeyCount.key().to_owned(), &count).unwrap()];
            let keys = secured.after(&MetaRequest::Txn { compares: Vec::new(), writes });
            create_key(&keys, "k", &Rights::default(), secret(1)).err().map(|error| error.to_string())
        };

        assert_eq!(create(KEYS_MAX - 1), None);
        assert_eq!(create(KEYS_MAX), Some(AccessRefusal::TooManyKeys.to_string()));
    }

    #[test]
    fn a_secret_that_may_be_in_use_never_makes_room() {
        let mut keys = Keys::default().after(&secure(&Keys::default()).unwrap());
        keys = keys.after(&create_key(&keys, "k", &Rights::default(), secret(1)).unwrap().1);
        for number in 2..=4 {
            keys = keys.after(&add_secret(&keys, "k", secret(number), &BTreeSet::new()).unwrap().1);
        }

        let refused = add_secret(&keys, "k", secret(5), &BTreeSet::new()).unwrap_err();
        assert_eq!(refused, AccessRefusal::TooManySecrets("k".into()).into());
        let unused = [3, 2].map(|number| secret(number).verifier.id).into();
        assert_eq!(add_secret(&keys, "k", secret(5), &unused).unwrap().0.secrets, [1, 3, 4, 5].map(secret));

        let overtaken = keep_newest(&keys, "k", secret(3).verifier.id).unwrap_err();
        assert_eq!(overtaken, AccessRefusal::Changed("k".into()).into());
        assert_eq!(keep_newest(&keys, "k", secret(4).verifier.id).unwrap().0.secrets, [secret(4)]);
    }
}
