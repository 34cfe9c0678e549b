//! Splitting a pool's placement groups: who may ask for it, what it waits for, and the records that it makes.
//! `control::director::split` takes the steps.

mod estimate;
mod progress;

pub use estimate::{capacity, keys_after_split};
pub use progress::{SplitBlocker, describe, wait_of};

use super::pg_count::PGS_PER_CORE_MAX;
use super::{AdminError, Keys, find_pool, last_word, put};
use crate::view::View;
use placement::late::late_key;
use placement::split::{FACTOR_MAX, Split, Stage, split_key};
use placement::trouble::{LostBlocks, LostObject, lost_key};
use placement::{PG_COUNT_MAX, PgRecord, Pool, key, pg_of};
use reactor::invariant::OrBug;
use std::collections::BTreeMap;
use thiserror::Error;
use wire::control::{MetaRequest, Write};
use wire::{Epoch, NodeId, ObjectId, PgId, Revision};

/// Why a pool cannot have this number of placement groups.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum SplitRefusal {
    #[error(
        "pool {pool:?} has {has} placement groups, and their number can only rise. For fewer, create another pool, and move each \
         image there with `drystone image move IMAGE --pool POOL`"
    )]
    Fewer { pool: String, has: u32 },
    #[error(
        "pool {pool:?} has {has} placement groups, and {asked} is not a whole multiple of that: choose {nearest}"
    )]
    NoMultiple { pool: String, has: u32, asked: u32, nearest: String },
    #[error("pool {pool:?} has {has} placement groups, and can get at most {limit} now: {why}")]
    TooMany { pool: String, has: u32, limit: u32, why: String },
    #[error("pool {pool:?} is being split into {to} placement groups: {way}")]
    Busy { pool: String, to: u32, way: String },
    #[error("the metadata was restored and is not confirmed yet: see `drystone meta confirm --help`")]
    Restored,
}

/// What a request for a number of placement groups comes to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SplitOutcome {
    /// A split begins.
    Begins(Split),
    /// That very split is in progress.
    Continues,
    /// The pool has that number, and the split to another is called off.
    Cancels(Split),
    /// The pool has that number.
    Nothing,
}

/// Has a pool get this many placement groups; the director does the rest. Reads `reads_map`.
pub fn ask(keys: &Keys, name: &str, to: u32) -> Result<((Pool, SplitOutcome), MetaRequest), AdminError> {
    let pool = find_pool(keys, name)?;
    let view = keys.view()?;
    if pool.removing {
        return Err(AdminError::Removing { kind: "pool", name: pool.name });
    }

    let from = pool.pg_count;
    let mut writes = Vec::new();
    let outcome = match view.splits.of(pool.id) {
        Some(split) if split.to == to => SplitOutcome::Continues,
        Some(split) if to == from => {
            writes.push(Write::DeletePrefix { prefix: split_key(pool.id) });
            SplitOutcome::Cancels(split)
        }
        Some(split) => {
            let way = match split.stage {
                Stage::Dividing => "wait until `drystone tasks` shows it no more".to_owned(),
                _ => format!("wait for that, or call it off with {}", cancel_command(&pool)),
            };
            return Err(SplitRefusal::Busy { pool: pool.name, to: split.to, way }.into());
        }
        None if to == from => SplitOutcome::Nothing,
        None => {
            check(&view, &pool, to)?;
            let split = Split { from, to, stage: Stage::Waiting, attempts: 0 };
            writes.push(put(split_key(pool.id), &split)?);
            SplitOutcome::Begins(split)
        }
    };

    let compares = vec![keys.unchanged(split_key(pool.id)), keys.unchanged(key::pool(pool.id))];
    Ok(((pool, outcome), MetaRequest::Txn { compares, writes }))
}

/// The command that calls a split off.
pub fn cancel_command(pool: &Pool) -> String {
    format!("`drystone pool set --pgs {} {}`", pool.pg_count, last_word(&pool.name))
}

/// The most that a pool's PGs can be multiplied by now, and the reason.
struct FactorLimit {
    factor: u32,
    why: String,
}

fn factor_limit(view: &View, pool: &Pool) -> FactorLimit {
    // Children begin on their parents' cores.
    let mut pgs_on_core: BTreeMap<(NodeId, u16), usize> = BTreeMap::new();
    for slice in view.pgs_of_pool(pool.id).flat_map(|(_, entry)| entry.record.slices()) {
        if let Some(home) = view.home(slice) {
            *pgs_on_core.entry((home.node, home.core)).or_default() += 1;
        }
    }

    let by_cores = (PGS_PER_CORE_MAX / pgs_on_core.into_values().max().unwrap_or(1)) as u32;
    let by_pool = PG_COUNT_MAX / pool.pg_count.max(1);
    let factor = by_pool.min(FACTOR_MAX).min(by_cores);

    let why = if factor == by_pool {
        format!("a pool has at most {PG_COUNT_MAX}")
    } else if factor == FACTOR_MAX {
        format!("one split multiplies them by at most {FACTOR_MAX}. Split again afterwards")
    } else {
        format!("a core takes at most {PGS_PER_CORE_MAX}. Split again when they have spread")
    };
    FactorLimit { factor: factor.max(1), why }
}

fn check(view: &View, pool: &Pool, asked: u32) -> Result<(), SplitRefusal> {
    let has = pool.pg_count.max(1);
    let name = pool.name.clone();
    if asked < has {
        return Err(SplitRefusal::Fewer { pool: name, has });
    }

    let FactorLimit { factor, why } = factor_limit(view, pool);
    let limit = has * factor;
    if asked > limit {
        return Err(SplitRefusal::TooMany { pool: name, has, limit, why });
    }

    if !asked.is_multiple_of(has) {
        let below = asked / has * has;
        let above = asked.next_multiple_of(has);
        let nearest = if below > has { format!("{below} or {above}") } else { above.to_string() };
        return Err(SplitRefusal::NoMultiple { pool: name, has, asked, nearest });
    }

    if view.holdings().are_hints() {
        return Err(SplitRefusal::Restored);
    }
    Ok(())
}

/// The record of a PG whose primary has stopped, or has lost its lease: nobody may act under it.
pub fn stopped(record: &PgRecord) -> PgRecord {
    PgRecord { epoch: Epoch(record.epoch.0 + 1), primary: None, primary_session: None, ..record.clone() }
}

/// What goes with the records of a parent's children: they were scrubbed when it was, and each gets its late copies and lost blocks.
pub fn inheritance(view: &View, split: Split, parent: PgId) -> Vec<Write> {
    // These records consist of numbers and lists, so `put` cannot fail.
    let mut writes = Vec::new();

    let (scrub, scrub_revision) = view.scrub(parent);
    if scrub_revision != Revision(0) {
        for child in split.children(parent) {
            writes.extend(put(key::scrub(child), &scrub).ok().or_bug());
        }
    }

    if let Some(copies) = view.troubles().late().get(&parent) {
        for pg in split.children(parent).chain([parent]) {
            let mut copies = copies.clone();
            for list in copies.values_mut().flat_map(|copy| [&mut copy.restored, &mut copy.kept]) {
                list.objects.retain(|object| pg_of(object.in_pool(pg.pool), split.to) == pg);
            }
            writes.extend(put(late_key(pg), &copies).ok().or_bug());
        }
    }

    let Some(lost) = view.troubles().lost(parent) else { return writes };
    for pg in split.children(parent).chain([parent]) {
        let is_own = |lost: &&LostObject| {
            pg_of(ObjectId { pool: pg.pool, image: lost.image, index: lost.index }, split.to) == pg
        };
        let objects: Vec<LostObject> = lost.objects.iter().filter(is_own).cloned().collect();
        if lost.more || !objects.is_empty() {
            writes.extend(put(lost_key(pg), &LostBlocks { objects, ..*lost }).ok().or_bug());
        } else if pg == parent {
            writes.push(Write::Delete { key: lost_key(pg) });
        }
    }
    writes
}
