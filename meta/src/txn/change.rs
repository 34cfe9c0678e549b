//! Transactions that change what exists: pools, and the settings of the whole cluster.

use super::codes::CodeRefusal;
use super::spread::{self, Domain, SpreadChange};
use super::{AdminError, Keys, check_copies, check_name, find_pool, layout, put, reads_map};
use placement::access::KEYS;
use placement::{Pool, Settings, key};
use wire::Revision;
use wire::control::{Compare, MetaRequest, Write};

/// What is to be different about a pool; `None` leaves a thing as it is.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PoolChange {
    /// Another name.
    pub name: Option<String>,
    /// Copies of each object. The director adds or removes them PG by PG; no acknowledged write is ever on fewer
    /// copies than before until all of the new ones hold it.
    pub copies: Option<u8>,
    /// Below this many live copies nothing is served. A majority when only the number of copies changes.
    pub min_copies: Option<u8>,
    /// Its classes and its failure domain.
    pub spread: SpreadChange,
    /// Seconds between light scrubs; 0: none.
    pub light_scrub_secs: Option<u64>,
    /// Seconds between deep scrubs; 0: none.
    pub deep_scrub_secs: Option<u64>,
}

/// What `change_pool` needs to know.
pub fn reads_change_pool() -> Vec<String> {
    [reads_map(), vec![KEYS.to_owned()]].concat()
}

/// Changes a pool. Refused when it could not be placed afterwards.
pub fn change_pool(keys: &Keys, name: &str, change: &PoolChange) -> Result<(Pool, MetaRequest), AdminError> {
    let before = find_pool(keys, name)?;
    if before.removing {
        return Err(AdminError::Removing { kind: "pool", name: before.name });
    }
    if before.code.is_some() && change.copies.is_some() {
        return Err(CodeRefusal::Fixed { kept: before.kept(), pool: before.name }.into());
    }
    let mut pool = before.clone();
    pool.copies = change.copies.unwrap_or(pool.copies);
    let view = keys.view()?;
    let had = view.layout.pools.get(&pool.id).cloned().unwrap_or_default();
    let spread = change.spread.apply(&view, &mut pool, &had)?;
    // A minimum that somebody has chosen stays as long as the number of copies does.
    let follows_domain = Domain::of(&pool, &spread) != Domain::of(&before, &had)
        && before.min_copies == spread::usual_minimum(&before, &had);
    if pool.copies != before.copies || follows_domain {
        pool.min_copies = spread::usual_minimum(&pool, &spread);
    }
    pool.min_copies = change.min_copies.unwrap_or(pool.min_copies);
    pool.scrub.light_secs = change.light_scrub_secs.unwrap_or(pool.scrub.light_secs);
    pool.scrub.deep_secs = change.deep_scrub_secs.unwrap_or(pool.scrub.deep_secs);
    check_copies(&pool)?;
    if (pool.copies, pool.failure_domain) != (before.copies, before.failure_domain) || spread != had {
        spread::check_room(&keys.topology()?, &pool, &spread)?;
    }
    let mut compares = vec![keys.unchanged(key::pool(pool.id))];
    let mut writes = Vec::new();
    if let Some((unchanged, write)) = spread::store(keys, &view, &pool, &spread)? {
        compares.push(unchanged);
        writes.push(write);
    }
    if let Some(name) = change.name.as_ref().filter(|name| **name != before.name) {
        check_name(name)?;
        let taken: Vec<Pool> = keys.all(key::POOLS)?;
        if taken.iter().any(|other| other.name == *name) {
            return Err(AdminError::Exists { kind: "pool", name: name.clone() });
        }
        pool.name.clone_from(name);
        compares.push(Compare::ModRevision { key: key::pool_name(name), revision: Revision(0) });
        writes.push(Write::Delete { key: key::pool_name(&before.name) });
        writes.push(put(key::pool_name(name), &pool.id)?);
        let (unchanged, followed) = super::access::follow_pool(keys, &before.name, name)?;
        compares.extend(unchanged);
        writes.extend(followed);
    }
    writes.push(put(key::pool(pool.id), &pool)?);
    let request = keys.guarded(compares, writes);
    if spread != had {
        layout::check_space(keys, &view, &keys.after(&request).view()?)?;
    }
    Ok((pool, request))
}

/// What `change_settings` needs to know.
pub fn reads_settings() -> Vec<String> {
    vec![key::SETTINGS.to_owned()]
}

/// Changes the settings.
pub fn change_settings(
    keys: &Keys,
    change: impl Fn(&mut Settings),
) -> Result<(Settings, MetaRequest), AdminError> {
    let mut settings: Settings = keys.get(key::SETTINGS)?.unwrap_or_default();
    change(&mut settings);
    let Settings { nearfull_percent, backfillfull_percent, full_percent, .. } = settings;
    let in_order = nearfull_percent <= backfillfull_percent && backfillfull_percent <= full_percent;
    if !in_order || nearfull_percent == 0 || full_percent > 100 {
        return Err(AdminError::Thresholds { nearfull_percent, backfillfull_percent, full_percent });
    }
    Ok((settings, keys.replacing(key::SETTINGS.to_owned(), &settings)?))
}
