//! What a split would gain, for its dry run.

use crate::placing::assigner_of;
use crate::txn::forecast::NodeReports;
use crate::txn::{AdminError, Keys, put, unconditional};
use placement::split::{SPLITS, Split};
use placement::{Pool, key};
use std::collections::BTreeMap;
use wire::control::Write;
use wire::{OBJECT_BLOCKS, PoolId, SliceId};

/// The keys right after a split, before anything has moved. Each parent's bytes are shared evenly.
pub fn keys_after_split(keys: &Keys, pool: &Pool, split: Split) -> Result<Keys, AdminError> {
    let view = keys.view()?;
    let factor = u64::from(split.to / split.from);

    let mut writes = vec![put(key::pool(pool.id), &Pool { pg_count: split.to, ..pool.clone() })?];
    writes.extend([SPLITS, key::STATS].map(|prefix| Write::DeletePrefix { prefix: prefix.to_owned() }));

    let mut reports = NodeReports::of(keys)?;
    for (parent, entry) in view.pgs_of_pool(pool.id) {
        for child in split.children(*parent) {
            writes.push(put(key::pg(child), &entry.record)?);
        }

        for stats in reports.0.values_mut() {
            let Some(mut stat) = stats.pgs.remove(&parent.to_string()) else { continue };
            stat.objects /= factor;
            stat.bytes = stat.bytes.map(|bytes| bytes / factor);
            for pg in split.children(*parent).chain([*parent]) {
                stats.pgs.insert(pg.to_string(), stat.clone());
            }
        }
    }

    for (node, stats) in &reports.0 {
        writes.push(put(key::stats(*node), stats)?);
    }
    Ok(keys.after(&unconditional(writes)))
}

/// A pool's share of one slice.
#[derive(Default)]
struct SliceShare {
    /// The pool's bytes that lie there now.
    present_bytes: u64,
    /// The blocks of one object from each PG that is to lie there.
    target_blocks: u64,
}

/// The bytes of images that a pool can hold once its copies are where placement wants them.
pub fn capacity(keys: &Keys, pool: PoolId) -> Result<Option<u64>, AdminError> {
    let view = keys.view()?;
    let reports = NodeReports::of(keys)?;
    let Some(pool) = view.pools().get(&pool) else { return Ok(None) };

    // A pool that cannot be placed has no capacity to tell.
    let Ok(mut assigner) = assigner_of(&view, pool, view.room().into()) else { return Ok(None) };
    let targets = assigner.finish();
    let positions = assigner.positions();

    let mut shares: BTreeMap<SliceId, SliceShare> = BTreeMap::new();
    for (pg, entry) in view.pgs_of_pool(pool.id) {
        let pg_bytes = reports.latest(*pg).and_then(|stat| stat.bytes).unwrap_or(0);
        for slice in &entry.record.in_sync {
            let blocks = pool.scheme().blocks(entry.record.positions.get(slice).copied());
            shares.entry(*slice).or_default().present_bytes += pg_bytes / OBJECT_BLOCKS as u64 * blocks;
        }

        let index = pg.index as usize;
        for slice in targets.get(index).into_iter().flatten() {
            let position = positions.get(index).and_then(|of_pg| of_pg.get(slice));
            shares.entry(*slice).or_default().target_blocks += pool.scheme().blocks(position.copied());
        }
    }

    let until_full = |(slice, share): (SliceId, SliceShare)| {
        let stat = reports.slice(view.home(slice)?.node, slice)?;
        let limit = stat.size_bytes / 100 * u64::from(view.settings().full_percent);
        let used_by_others = stat.used_bytes.saturating_sub(share.present_bytes);
        let room = limit.saturating_sub(used_by_others);
        let bytes_per_pg = room.saturating_mul(OBJECT_BLOCKS as u64).checked_div(share.target_blocks)?;
        Some(bytes_per_pg.saturating_mul(pool.pg_count.into()))
    };
    Ok(shares.into_iter().filter_map(until_full).min())
}
