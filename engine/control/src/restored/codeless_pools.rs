//! Repairs a restore by a program before 0.4.0, which drops the erasure code from a pool's record.

use crate::view::View;
use placement::Pool;
use std::collections::BTreeMap;
use wire::PoolId;
use wire::shard::Code;

/// The corrected records of the pools that have no code, although the slices hold shards of them.
pub(super) fn pools_with_lost_codes(view: &View) -> Vec<Pool> {
    let shards = view.holdings().all().flat_map(|(_, held)| &held.shards);
    let codes: BTreeMap<PoolId, Code> = shards.map(|(pool, shards)| (*pool, shards.code)).collect();

    let mut corrected = Vec::new();
    for pool in view.pools().values().filter(|pool| pool.code.is_none()) {
        if let Some(code) = codes.get(&pool.id).filter(|code| code.width() == pool.copies) {
            let min_copies = pool.min_copies.max(code.data());
            corrected.push(Pool { code: Some(*code), min_copies, ..pool.clone() });
        }
    }
    corrected
}
