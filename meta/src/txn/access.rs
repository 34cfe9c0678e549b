//! Transactions on the records of `placement::access`: clients' keys, who is let in, and asking for a new secret.

use super::join::Grant;
use super::{AdminError, Keys, NAME_BYTES_MAX, check_name, find_pool, put, some_of};
use placement::access::{
    ACCESS, KEY_PATTERNS_MAX, KEY_SECRETS_MAX, KEYS, KEYS_MAX, KeyRecord, KeySecret, SECRET_CHANGE,
    SECRETS_KEPT, SecretChange, SecretStep, key_of, use_of,
};
use placement::{files, key};
use std::collections::BTreeSet;
use thiserror::Error;
use wire::NodeId;
use wire::access::{Clients, KeyRole, Policy, Rights, SecretId};
use wire::control::{Compare, MetaRequest, Write};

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
    /// It is not repeated, as it may be a key that was pasted in the wrong place.
    #[error(
        "that is no name of a key: a name has 1 to {KEY_NAME_BYTES_MAX} letters, digits, '.', '_' or '-', begins with a \
         letter or digit, and is not the key itself"
    )]
    Name,
    /// It could fit no image.
    #[error(
        "{0:?} is no pattern of images' names: 1 to {NAME_BYTES_MAX} bytes with * and ?, and no '/', '@' or control \
         characters. Pools are named by --pool, and snapshots go with their image. Patterns of file systems begin with fs/, and those of \
         stores with s3/"
    )]
    Pattern(String),
    /// Limits were given with another role.
    #[error("only the role user has pools, images and --read-only: leave those out, or give --role user")]
    OnlyUsers,
    /// See [`KEY_PATTERNS_MAX`].
    #[error("a key has at most {KEY_PATTERNS_MAX} pools and patterns")]
    TooManyPatterns,
    /// See [`KEYS_MAX`].
    #[error("a cluster has at most {KEYS_MAX} keys: `drystone key ls` shows when each was used last")]
    TooManyKeys,
    /// None can make room for a new one.
    #[error(
        "key {0} has {KEY_SECRETS_MAX} secrets, and all may be in use: give its clients the newest, and run \
         `drystone key change {0} --finish`"
    )]
    TooManySecrets(String),
    /// It was made again, or has got a further secret, since it was looked at.
    #[error("key {0} was changed by somebody else meanwhile")]
    Changed(String),
    /// Clients would be locked out.
    #[error("{0}; --force goes on all the same")]
    InUse(String),
    /// They could not get the first secret.
    #[error(
        "every node must be up to get the secret, and these do not answer: {}. Start them; `drystone node rm` forgets one \
         that is gone for good", some_of(.0)
    )]
    Down(Vec<NodeId>),
    /// Their version knows no keys.
    #[error("these nodes run a version without keys: {}. Upgrade and restart them first", some_of(.0))]
    OldNodes(Vec<NodeId>),
    /// See [`RENAMED_KEYS_MAX`].
    #[error("{0} keys name this pool, and at most {RENAMED_KEYS_MAX} can follow it to a new name")]
    TooManyToRename(usize),
    /// The first secret is still being handed out.
    #[error(
        "not all nodes have the secret yet: `drystone cluster secure` waits for that; --force goes on all the same"
    )]
    Unfinished,
}

/// What the transactions on keys need to know.
pub fn reads_keys() -> Vec<String> {
    [ACCESS, KEYS, key::POOLS].map(str::to_owned).to_vec()
}

/// The policy, and how far a change of the secret is.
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
    let is_fine = name.len() <= KEY_NAME_BYTES_MAX
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
        && !["dsk1-", "ds2-"].iter().any(|secret| name.to_lowercase().starts_with(secret));
    if is_fine { Ok(()) } else { Err(AccessRefusal::Name) }
}

fn check_rights(keys: &Keys, rights: &Rights) -> Result<(), AdminError> {
    let Rights { role, pools, images, also_read, .. } = rights;
    if *role != KeyRole::User && *rights != Rights::of(*role) {
        return Err(AccessRefusal::OnlyUsers.into());
    }
    if pools.len() + images.len() + also_read.len() > KEY_PATTERNS_MAX {
        return Err(AccessRefusal::TooManyPatterns.into());
    }
    let further = also_read.iter().map(|text| match text.split_once('/') {
        Some((pool, pattern)) if !files::is_volume(text) => (Some(pool), pattern),
        _ => (None, text.as_str()),
    });
    for (pool, pattern) in images.iter().map(|pattern| (None, pattern.as_str())).chain(further) {
        check_name(super::files::split(pattern).map_or(pattern, |(_, own)| own))
            .map_err(|_| AccessRefusal::Pattern(pattern.to_owned()))?;
        pool.map(|pool| find_pool(keys, pool)).transpose()?;
    }
    pools.iter().try_for_each(|pool| find_pool(keys, pool).map(drop))
}

/// Refuses unless there is a record of this name, be it a damaged one.
fn check_exists(keys: &Keys, name: &str) -> Result<(), AdminError> {
    check_key_name(name)?;
    policy(keys)?;
    match keys.items.contains_key(&key_of(name)) {
        true => Ok(()),
        false => Err(AdminError::not_found(CLIENT_KEY, name)),
    }
}

/// The key of this name.
pub fn find_key(keys: &Keys, name: &str) -> Result<KeyRecord, AdminError> {
    check_exists(keys, name)?;
    keys.get(&key_of(name))?.ok_or_else(|| AdminError::not_found(CLIENT_KEY, name))
}

/// The keys whose records can be read.
fn records(keys: &Keys) -> impl Iterator<Item = KeyRecord> {
    keys.names(KEYS).filter_map(|name| keys.get(name).ok().flatten())
}

/// The name of the key that has this secret.
pub fn owner_of(keys: &Keys, secret: SecretId) -> Option<String> {
    records(keys).find(|key| key.secrets.iter().any(|own| own.verifier.id == secret)).map(|key| key.name)
}

/// The keys whose rights name a pool.
pub fn keys_of_pool(keys: &Keys, pool: &str) -> Vec<KeyRecord> {
    let is_in_it = |text: &String| text.split_once('/').is_some_and(|(named, _)| named == pool);
    let names_it = |rights: &Rights| {
        rights.pools.iter().any(|named| named == pool) || rights.also_read.iter().any(is_in_it)
    };
    records(keys).filter(|key| names_it(&key.rights)).collect()
}

/// What has those keys follow their pool to a new name.
pub(super) fn follow_pool(
    keys: &Keys,
    old: &str,
    new: &str,
) -> Result<(Vec<Compare>, Vec<Write>), AdminError> {
    let records = keys_of_pool(keys, old);
    if records.len() > RENAMED_KEYS_MAX {
        return Err(AccessRefusal::TooManyToRename(records.len()).into());
    }
    let follow = |mut record: KeyRecord| {
        let Rights { pools, also_read, .. } = &mut record.rights;
        pools.iter_mut().filter(|pool| *pool == old).for_each(|pool| *pool = new.to_owned());
        for text in also_read {
            if let Some((_, pattern)) = text.split_once('/').filter(|(pool, _)| *pool == old) {
                *text = format!("{new}/{pattern}");
            }
        }
        Ok((keys.unchanged(key_of(&record.name)), put(key_of(&record.name), &record)?))
    };
    records.into_iter().map(follow).collect()
}

fn store(keys: &Keys, record: KeyRecord) -> Result<(KeyRecord, MetaRequest), AdminError> {
    keys.replacing(key_of(&record.name), &record).map(|request| (record, request))
}

/// Makes a key. Those that are made at the same moment can pass [`KEYS_MAX`] together.
pub fn create_key(
    keys: &Keys,
    name: &str,
    rights: &Rights,
    secret: KeySecret,
) -> Result<(KeyRecord, MetaRequest), AdminError> {
    check_key_name(name)?;
    policy(keys)?;
    check_rights(keys, rights)?;
    if keys.items.contains_key(&key_of(name)) {
        return Err(AdminError::Exists { kind: CLIENT_KEY, name: name.to_owned() });
    }
    if keys.names(KEYS).count() >= KEYS_MAX {
        return Err(AccessRefusal::TooManyKeys.into());
    }
    store(keys, KeyRecord { name: name.to_owned(), rights: rights.clone(), secrets: vec![secret] })
}

/// Gives a key other rights.
pub fn set_rights(keys: &Keys, name: &str, rights: &Rights) -> Result<(KeyRecord, MetaRequest), AdminError> {
    let record = find_key(keys, name)?;
    check_rights(keys, rights)?;
    store(keys, KeyRecord { rights: rights.clone(), ..record })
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
        let oldest = record.secrets.iter().position(|old| unused.contains(&old.verifier.id));
        record.secrets.remove(oldest.ok_or_else(|| AccessRefusal::TooManySecrets(name.to_owned()))?);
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
    let kept = record.secrets.pop().filter(|secret| secret.verifier.id == newest);
    let secrets = vec![kept.ok_or_else(|| AccessRefusal::Changed(name.to_owned()))?];
    store(keys, KeyRecord { secrets, ..record })
}

/// Removes a key, and its last use.
pub fn remove_key(keys: &Keys, name: &str) -> Result<MetaRequest, AdminError> {
    check_exists(keys, name)?;
    let writes = [key_of(name), use_of(name)].map(|key| Write::Delete { key }).to_vec();
    Ok(MetaRequest::Txn { compares: vec![keys.unchanged(key_of(name))], writes })
}

/// Has an open cluster get a secret, and let both kinds of clients in.
pub fn secure(keys: &Keys) -> Result<MetaRequest, AdminError> {
    if keys.items.contains_key(ACCESS) {
        return Err(AdminError::Exists { kind: "key", name: ACCESS.to_owned() });
    }
    let change = SecretChange { step: SecretStep::Asked, secret: None, without_missing: false, again: true };
    Ok(MetaRequest::Txn {
        compares: vec![keys.unchanged(ACCESS.to_owned())],
        writes: vec![put(ACCESS.to_owned(), &Policy::default())?, put(SECRET_CHANGE.to_owned(), &change)?],
    })
}

/// What `change_policy` needs to know.
pub fn reads_policy() -> Vec<String> {
    [ACCESS, key::JOIN_TOKENS].map(str::to_owned).to_vec()
}

/// Changes the policy. A closed cluster keeps no token of the time when everybody could read them.
pub fn change_policy(keys: &Keys, change: impl Fn(&mut Policy)) -> Result<MetaRequest, AdminError> {
    let mut policy = policy(keys)?;
    change(&mut policy);
    let is_old = |name: &&String| {
        name.starts_with(key::JOIN_TOKENS)
            && keys.get::<Grant>(name).ok().flatten().is_none_or(|grant| grant.verifier.is_none())
    };
    let old = keys.items.keys().filter(|_| policy.clients == Clients::Keys).filter(is_old);
    let writes =
        old.map(|name| Write::Delete { key: name.clone() }).chain([put(ACCESS.to_owned(), &policy)?]);
    Ok(MetaRequest::Txn { compares: vec![keys.unchanged(ACCESS.to_owned())], writes: writes.collect() })
}

/// The change of the cluster's secret that is in progress.
pub fn unfinished_change(keys: &Keys) -> Result<Option<SecretChange>, AdminError> {
    let change: Option<SecretChange> = keys.get(SECRET_CHANGE)?;
    Ok(change.filter(|change| change.step != SecretStep::Done))
}

/// Asks for a new secret of the cluster. A change that is in progress goes on instead. Reads `reads_access`.
pub fn ask_for_secret(keys: &Keys, without_missing: bool) -> Result<MetaRequest, AdminError> {
    policy(keys)?;
    let new = SecretChange { step: SecretStep::Asked, secret: None, without_missing: false, again: false };
    let mut change = unfinished_change(keys)?.unwrap_or(new);
    // A node that only hangs may have been sent the first one.
    if without_missing && !change.without_missing {
        (change.without_missing, change.again) = (true, true);
    }
    keys.replacing(SECRET_CHANGE.to_owned(), &change)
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
