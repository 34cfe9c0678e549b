//! A pool's placement rule, applied to the map.

use crate::view::View;
use placement::layout::Spread;
use placement::{Assigner, PgRecord, PlacementError, Pool, Rule, Topology};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;
use wire::{PgId, SliceId};

/// Places a pool on some slices, beginning with its records. The lists of a coded pool are shorter where there are too few
/// failure domains.
pub fn assigner_of(view: &View, pool: &Pool, mut room: Arc<Topology>) -> Result<Assigner, PlacementError> {
    let rule = rule_of(pool, &room.spread(pool.id));
    let all = view.topology();

    // A pool that has not been given classes yet keeps to those that it lies on.
    if rule.spread.classes.is_empty() {
        let in_use = classes_under(view, &all, pool);
        if !in_use.is_empty() {
            room =
                Arc::new(room.only(|spot| room.class(spot).is_none() || in_use.contains(&room.class(spot))));
        }
    }

    let Some(code) = pool.code else { return Assigner::new(room, rule, targets_of(view, pool)) };

    let copies = room.places(pool.failure_domain, &rule.spread).clamp(1, pool.copies.max(1).into()) as u8;
    let record = |index| view.record_or_found(pool, PgId { pool: pool.id, index });
    let records: Vec<Cow<'_, PgRecord>> = (0..pool.pg_count).map(record).collect();
    let previous = records.iter().map(|record| record.target.clone()).collect();

    let assigner = Assigner::new(room, Rule { copies, ..rule }, previous)?;
    Ok(assigner.coded(code, &all, records.iter().map(|record| &**record)))
}

/// The classes of the disks on which the records want a pool; `None` stands for disks without one. Empty while it lacks PGs.
pub fn classes_under<'a>(view: &View, all: &'a Topology, pool: &Pool) -> BTreeSet<Option<&'a str>> {
    if view.pgs_of_pool(pool.id).count() < pool.pg_count as usize {
        return BTreeSet::new();
    }

    let slices: BTreeSet<&SliceId> =
        view.pgs_of_pool(pool.id).flat_map(|(_, pg)| &pg.record.target).collect();
    slices.into_iter().filter_map(|slice| Some(all.class(all.spot(*slice)?))).collect()
}

/// Where the records want a pool's copies, by PG.
pub fn targets_of(view: &View, pool: &Pool) -> Vec<Vec<SliceId>> {
    let entry = |index| view.pgs().get(&PgId { pool: pool.id, index });
    (0..pool.pg_count)
        .map(|index| entry(index).map(|entry| entry.record.target.clone()).unwrap_or_default())
        .collect()
}

/// Whether these slices have enough failure domains for a pool, among those that it takes.
pub fn fits(room: &Topology, pool: &Pool) -> Result<(), PlacementError> {
    fits_with(room, pool, &room.spread(pool.id))
}

/// Like [`fits`], with a spread that is not stored yet.
pub fn fits_with(room: &Topology, pool: &Pool, spread: &Spread) -> Result<(), PlacementError> {
    match (rule_of(pool, spread).room(room), pool.code) {
        (Err(PlacementError::NotEnoughDomains { kind, have, .. }), Some(code)) => {
            Err(PlacementError::TooFewForCode {
                code,
                kind,
                have,
                hint: room.hint_of_ssds(pool.failure_domain),
            })
        }
        (Err(error), _) => Err(error),
        (Ok(_), _) => Ok(()),
    }
}

/// A pool's rule, for those who want to know beforehand whether it can be placed.
pub fn rule_of(pool: &Pool, spread: &Spread) -> Rule {
    Rule {
        copies: pool.copies,
        pg_count: pool.pg_count,
        failure_domain: pool.failure_domain,
        seed: u64::from(pool.id.0),
        spread: spread.clone(),
    }
}
