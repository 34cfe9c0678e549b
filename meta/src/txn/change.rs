//! Transactions that change what exists: pools, and the settings of the whole cluster.

use super::codes::CodeRefusal;
use super::spread::{self, Domain, SpreadChange};
use super::{
    AdminError, Keys, TxnBuilder, absent, check_copies, check_name, find_pool, layout, put, reads_map,
};
use crate::view::View;
use placement::access::KEYS;
use placement::layout::Spread;
use placement::{Pool, Settings, key};
use wire::control::MetaRequest;

/// What is to be different about a pool; `None` leaves a thing as it is.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PoolChange {
    pub name: Option<String>,
    /// Copies of each object. The director adds or removes them PG by PG; no acknowledged write is ever on fewer
    /// copies than before until all of the new ones hold it.
    pub copies: Option<u8>,
    /// Below this many live copies nothing is served. A majority when only the number of copies changes.
    pub min_copies: Option<u8>,
    /// Its classes, its failure domain and its rails.
    pub spread: SpreadChange,
    /// Its single copy may lie on all nodes, also on those that join.
    pub spreads_single_copy: bool,
    /// Whether it gets further copies as hosts join. A change of `copies` alone ends that.
    pub gains_copies: Option<bool>,
    /// Seconds between light scrubs; 0: none.
    pub light_scrub_secs: Option<u64>,
    /// Seconds between deep scrubs; 0: none.
    pub deep_scrub_secs: Option<u64>,
}

impl PoolChange {
    /// Changes all but the pool's name, and returns its new spread.
    fn apply(&self, view: &View, pool: &mut Pool, old_spread: &Spread) -> Result<Spread, AdminError> {
        let old = pool.clone();
        pool.copies = self.copies.unwrap_or(old.copies);
        pool.scrub.light_secs = self.light_scrub_secs.unwrap_or(old.scrub.light_secs);
        pool.scrub.deep_secs = self.deep_scrub_secs.unwrap_or(old.scrub.deep_secs);
        let mut spread = self.spread.apply(view, pool, old_spread)?;
        self.spread.apply_rails(pool, &mut spread)?;

        spread.gains_copies = self.gains_copies.unwrap_or(spread.gains_copies && self.copies.is_none());
        spread.spreads_single_copy |= self.spreads_single_copy;
        if pool.copies > 1 || spread.spreads_single_copy {
            spread.nodes.clear();
        }

        // A minimum that somebody has chosen stays as long as the number of copies does.
        let follows_domain = Domain::of(pool, &spread) != Domain::of(&old, old_spread)
            && old.min_copies == spread::default_min_copies(&old, old_spread);
        if let Some(min_copies) = self.min_copies {
            pool.min_copies = min_copies;
        } else if pool.copies != old.copies || follows_domain {
            pool.min_copies = spread::default_min_copies(pool, &spread);
        }
        Ok(spread)
    }
}

/// The prefixes that `change_pool` reads.
pub fn reads_change_pool() -> Vec<String> {
    [reads_map(), vec![KEYS.to_owned()]].concat()
}

/// Changes a pool. Refused when it could not be placed afterwards.
pub fn change_pool(keys: &Keys, name: &str, change: &PoolChange) -> Result<(Pool, MetaRequest), AdminError> {
    let before = find_pool(keys, name)?;
    if before.removing {
        return Err(AdminError::Removing { kind: "pool", name: before.name });
    }
    if before.code.is_some() && (change.copies.is_some() || change.gains_copies == Some(true)) {
        return Err(CodeRefusal::Fixed { kept: before.kept(), pool: before.name }.into());
    }

    let view = keys.view()?;
    let old_spread = view.layout.pools.get(&before.id).cloned().unwrap_or_default();
    let mut pool = before.clone();
    let spread = change.apply(&view, &mut pool, &old_spread)?;

    check_copies(&pool)?;
    if pool.copies != before.copies || pool.failure_domain != before.failure_domain || spread != old_spread {
        spread::check_room(&keys.topology()?, &pool, &spread)?;
    }

    let mut txn = TxnBuilder::new(keys);
    txn.require_unchanged(key::pool(pool.id));
    if let Some(write) = spread::write_if_changed(&view, &pool, &spread)? {
        txn.require_unchanged(placement::layout::pool_key(pool.id));
        txn.writes.push(write);
    }
    if let Some(new_name) = &change.name
        && *new_name != before.name
    {
        rename_pool(&mut txn, &mut pool, new_name)?;
    }
    txn.writes.push(put(key::pool(pool.id), &pool)?);
    let request = keys.guarded(txn.compares, txn.writes);

    if spread != old_spread {
        layout::check_space(keys, &view, &keys.after(&request).view()?)?;
    }
    Ok((pool, request))
}

/// Renames a pool in the index of names and in clients' keys. The caller writes the pool's own record.
fn rename_pool(txn: &mut TxnBuilder<'_>, pool: &mut Pool, new_name: &str) -> Result<(), AdminError> {
    check_name(new_name)?;
    let pools: Vec<Pool> = txn.keys.all(key::POOLS)?;
    if pools.iter().any(|other| other.name == new_name) {
        return Err(AdminError::Exists { kind: "pool", name: new_name.to_owned() });
    }

    let old_name = std::mem::replace(&mut pool.name, new_name.to_owned());
    txn.compares.push(absent(key::pool_name(new_name)));
    txn.delete(key::pool_name(&old_name));
    txn.writes.push(put(key::pool_name(new_name), &pool.id)?);
    super::access::rename_pool_in_keys(txn, &old_name, new_name)
}

/// The prefixes that `change_settings` reads.
pub fn reads_settings() -> Vec<String> {
    vec![key::SETTINGS.to_owned()]
}

/// Changes the settings. Refused if the thresholds would be out of order.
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

    Ok((settings, keys.compare_and_put(key::SETTINGS.to_owned(), &settings)?))
}
