//! The first records of placement groups, which after a restore follow from what slices hold (`crate::restored`, step 4).

use super::decide::PgSituation;
use crate::restored::HOLDERS_MAX;
use crate::view::Holdings;
use placement::PgRecord;
use wire::{Epoch, PgId, SliceId};

/// The record of a placement group that does not exist yet; `None` while it has to wait.
pub(super) fn first(holdings: &Holdings, situation: &PgSituation<'_>, pg: PgId) -> Option<PgRecord> {
    let Some(restored) = holdings.unconfirmed().filter(|restored| pg.pool < restored.new_pools) else {
        return situation.first();
    };
    let epoch = Epoch(restored.begin_above?.0 + 1);
    let holders = holdings.holders(pg, &situation.aim.target, HOLDERS_MAX);
    if holders.is_empty() {
        return situation.first().map(|record| PgRecord { epoch, ..record });
    }

    let record = match situation.pool.code {
        Some(code) => coded_first(situation, holdings.found(code, pg)),
        None => PgRecord {
            target: situation.aim.target.clone(),
            acting: holders.clone(),
            in_sync: holders,
            ..PgRecord::default()
        },
    };
    Some(PgRecord { epoch, ..with_late_copies_merging(situation, pg, record) })
}

/// A late copy that counted as in sync would lose the objects that it keeps. It is merged, since its finding may be outdated.
fn with_late_copies_merging(situation: &PgSituation<'_>, pg: PgId, mut record: PgRecord) -> PgRecord {
    for (late, copy) in situation.view.troubles().late().get(&pg).into_iter().flatten() {
        let can_be_spared = situation.pool.scheme().suffice(&record, |slice| slice != *late);
        if copy.epochs.is_some() && record.in_sync.contains(late) && can_be_spared {
            record.in_sync.retain(|slice| slice != late);
            record.merging.push(*late);
        }
    }
    record
}

/// The first record of a coded placement group. Where too few positions were found, empty slices fill them up: the primary then
/// reports what it cannot decode.
fn coded_first(situation: &PgSituation<'_>, found: PgRecord) -> PgRecord {
    let aim = situation.aim;
    let scheme = situation.pool.scheme();
    let stays = |slice: &SliceId| aim.positions.get(slice) == found.positions.get(slice);
    let in_sync = found.in_sync.iter().copied().filter(stays).collect();
    let mut record =
        PgRecord { target: aim.target.clone(), positions: aim.positions.clone(), in_sync, ..found };
    let mut spares = aim.target.clone();
    spares.sort_by_key(|slice| situation.view.up(*slice).is_none());

    for slice in spares {
        let before = scheme.count(&record, record.in_sync.iter().copied());
        if before < scheme.needed()
            && scheme.count(&record, record.in_sync.iter().copied().chain([slice])) > before
        {
            record.in_sync.push(slice);
        }
    }
    PgRecord { acting: record.in_sync.clone(), ..record }
}
