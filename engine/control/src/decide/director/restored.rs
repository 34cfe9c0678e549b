//! The first records of placement groups, which after a restore follow from what slices hold (`crate::restored`, step 4).

use super::pg_record::PgSituation;
use crate::restored::HOLDERS_MAX;
use crate::view::Holdings;
use placement::PgRecord;
use placement::absentee::{ABSENTEES_MAX, Absence};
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
    let record = with_late_copies_merging(situation, pg, record);
    Some(PgRecord { epoch, ..with_absentees(situation, pg, record) })
}

/// Copies that were away do not count as in sync, so that the primary judges them as late ones. They are merged, since they may
/// have returned and taken writes after the catalogue was written.
fn with_absentees(situation: &PgSituation<'_>, pg: PgId, mut record: PgRecord) -> PgRecord {
    for (absent, absence) in situation.view.troubles().absences(pg) {
        if record.in_sync.contains(&absent) && has_witnesses(situation, absence) {
            let mut merged = record.clone();
            merged.in_sync.retain(|slice| *slice != absent);
            merged.merging.push(absent);

            // The others may have forgotten all that they had.
            fill_up(situation, &mut merged);
            if situation.pool.scheme().suffice(&merged, |_| true) {
                record = merged;
            }
        }

        let has_room = record.absentees.len() < ABSENTEES_MAX;
        if record.merging.contains(&absent) || has_room && !record.in_sync.contains(&absent) {
            record.recall_absentee(absent, absence);
        }
    }
    record
}

/// Whether enough is left of the members that continued without a copy. Otherwise it is as good as any other.
fn has_witnesses(situation: &PgSituation<'_>, absence: &Absence) -> bool {
    let witnesses = absence.in_sync.iter().filter(|slice| situation.view.holdings().of(**slice).is_some());
    witnesses.count() >= situation.pool.scheme().needed()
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
    let stays = |slice: &SliceId| aim.positions.get(slice) == found.positions.get(slice);
    let in_sync = found.in_sync.iter().copied().filter(stays).collect();
    let mut record =
        PgRecord { target: aim.target.clone(), positions: aim.positions.clone(), in_sync, ..found };

    fill_up(situation, &mut record);
    PgRecord { acting: record.in_sync.clone(), ..record }
}

/// Counts empty targets as in sync, until there are enough members to serve.
fn fill_up(situation: &PgSituation<'_>, record: &mut PgRecord) {
    let scheme = situation.pool.scheme();
    let mut spares = situation.aim.target.clone();
    spares.retain(|slice| !record.merging.contains(slice) && record.absentee(*slice).is_none());
    spares.sort_by_key(|slice| situation.view.up(*slice).is_none());

    for slice in spares {
        let before = scheme.count(record, record.in_sync.iter().copied());
        if before < scheme.needed()
            && scheme.count(record, record.in_sync.iter().copied().chain([slice])) > before
        {
            record.in_sync.push(slice);
        }
    }
}
