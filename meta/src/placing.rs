//! A pool's placement rule, applied to the map.

use crate::view::View;
use placement::{Assigner, PgRecord, PlacementError, Pool, Rule, Topology};
use std::borrow::Cow;
use std::sync::Arc;
use wire::{PgId, SliceId};

/// Places a pool on some slices, beginning with its records. The lists of a coded pool are shorter where there are too few
/// failure domains.
pub fn assigner_of(view: &View, pool: &Pool, room: Arc<Topology>) -> Result<Assigner, PlacementError> {
    let Some(code) = pool.code else { return Assigner::new(room, rule_of(pool), targets_of(view, pool)) };
    let copies = room.domains(pool.failure_domain).clamp(1, pool.copies.max(1).into()) as u8;
    let record = |index| view.record_or_found(pool, PgId { pool: pool.id, index });
    let records: Vec<Cow<'_, PgRecord>> = (0..pool.pg_count).map(record).collect();
    let previous = records.iter().map(|record| record.target.clone()).collect();
    let assigner = Assigner::new(room, Rule { copies, ..rule_of(pool) }, previous)?;
    Ok(assigner.coded(code, &view.topology(), records.iter().map(|record| &**record)))
}

/// Where the records want a pool's copies, by PG.
pub fn targets_of(view: &View, pool: &Pool) -> Vec<Vec<SliceId>> {
    let entry = |index| view.pgs().get(&PgId { pool: pool.id, index });
    (0..pool.pg_count)
        .map(|index| entry(index).map(|entry| entry.record.target.clone()).unwrap_or_default())
        .collect()
}

/// Whether these slices have enough failure domains for a pool.
pub fn fits(room: &Topology, pool: &Pool) -> Result<(), PlacementError> {
    match (
        Assigner::new(Arc::new(room.clone()), Rule { pg_count: 1, ..rule_of(pool) }, Vec::new()),
        pool.code,
    ) {
        (Err(PlacementError::NotEnoughDomains { kind, have, .. }), Some(code)) => {
            Err(PlacementError::TooFewForCode { code, kind, have })
        }
        (placed, _) => placed.map(drop),
    }
}

/// A pool's rule, for those who want to know beforehand whether it can be placed.
pub fn rule_of(pool: &Pool) -> Rule {
    Rule {
        copies: pool.copies,
        pg_count: pool.pg_count,
        failure_domain: pool.failure_domain,
        seed: u64::from(pool.id.0),
    }
}
