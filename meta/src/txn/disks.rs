//! Transactions that give up disks, or what they have lost.

use super::{AdminError, Keys, put};
use crate::view::View;
use placement::{Disk, DiskRecord, PgRecord, Retired, key};
use std::collections::BTreeSet;
use wire::control::{Compare, MetaRequest, Write};
use wire::{DiskUuid, Epoch, PgId, SliceId};

/// PG records that one transaction compares, those with the fewest other copies first: what the metadata store takes, with room
/// for a node's disks.
const PGS_COMPARED_MAX: usize = 900;

pub use crate::key::LOSSES;

/// The write that raises it.
pub fn count_loss(keys: &Keys) -> Result<Write, AdminError> {
    put(LOSSES.to_owned(), &(keys.get::<u64>(LOSSES)?.unwrap_or(0) + 1))
}

/// What it costs to do without some slices.
pub(super) struct Risk {
    /// PGs that have no other complete copy that is up, or too few other shards.
    pub endangered: Vec<PgId>,
    /// Hold as long as that is so.
    pub compares: Vec<Compare>,
}

impl Risk {
    /// Refuses a loss that was not accepted.
    pub fn of(
        keys: &Keys,
        view: &View,
        slices: &BTreeSet<SliceId>,
        accepted: bool,
    ) -> Result<Self, AdminError> {
        // No PG has a record yet, so any slice may have the last copy of one.
        if view.holdings().unsettled().is_some() && !slices.is_empty() {
            return Err(AdminError::Unheard);
        }
        let is_other = |slice: &&SliceId| view.serves(**slice) && !slices.contains(slice);
        let others = |pg: PgId, record: &PgRecord| match may_have_newest(view, pg, record, slices) {
            true => Some(0),
            false if record.in_sync.iter().any(|slice| slices.contains(slice)) => {
                let scheme = view.scheme(pg.pool);
                let others = scheme.count(record, record.in_sync.iter().filter(is_other).copied());
                Some((others + 1).saturating_sub(scheme.needed()))
            }
            // A copy that is moving there may be the only one by the time of the transaction.
            false => slices.iter().any(|slice| record.names(*slice)).then_some(usize::MAX),
        };
        let mut held: Vec<(usize, PgId)> =
            view.pgs().iter().filter_map(|(pg, entry)| Some((others(*pg, &entry.record)?, *pg))).collect();
        held.sort_unstable();
        let endangered: Vec<PgId> =
            held.iter().filter(|(others, _)| *others == 0).map(|(_, pg)| *pg).collect();
        if !endangered.is_empty() && !accepted {
            return Err(AdminError::LastCopy { images: keys.images_in(view, &endangered)?, pgs: endangered });
        }
        let compares =
            held.iter().take(PGS_COMPARED_MAX).map(|(_, pg)| keys.unchanged(key::pg(*pg))).collect();
        Ok(Self { endangered, compares })
    }
}

/// Whether one of these slices is out of sync and may yet hold the newest that is left of a PG, or a block or shard that it lacks.
fn may_have_newest(view: &View, pg: PgId, record: &PgRecord, slices: &BTreeSet<SliceId>) -> bool {
    let has_failed = |slice: &SliceId| {
        view.is_opening(*slice) || view.live().values().any(|live| live.failed.contains(slice))
    };
    let scheme = view.scheme(pg.pool);
    let lacks_shards = scheme.code().is_some() && view.troubles().lost(pg).is_some();
    record.merging.iter().chain(&record.former).any(|slice| slices.contains(slice))
        || record.lapsed.iter().any(|slice| slices.contains(slice))
            && (lacks_shards || !scheme.suffice(record, |slice| !has_failed(&slice)))
}

/// Lets an older copy of a disk serve when its node next starts, and a damaged slice at once, merged with all other copies
/// (`director::salvage`). Reads `reads_map`; returns the PGs of which no other disk has a complete copy.
pub fn accept_disk(keys: &Keys, disk: DiskUuid) -> Result<(Vec<PgId>, MetaRequest), AdminError> {
    let view = keys.view()?;
    let (record, _) = view.disk(disk).ok_or_else(|| unknown(disk))?;
    // An older version lets the accepted copy win over all others.
    let mut involved =
        view.nodes().values().filter(|node| node.id == record.node || view.live().contains_key(&node.id));
    if let Some(old) = involved.find(|node| !node.is_at_least(0, 4)) {
        return Err(AdminError::CannotMerge(old.id));
    }
    let own: BTreeSet<SliceId> = slices_of(&view, disk).collect();
    let is_alone = |pg: PgId, record| !view.scheme(pg.pool).suffice(record, |slice| !own.contains(&slice));
    let alone =
        view.pgs().iter().filter(|(pg, entry)| is_alone(**pg, &entry.record)).map(|(pg, _)| *pg).collect();
    let writes =
        vec![put(key::disk(disk), &DiskRecord { may_be_old: true, ..record.clone() })?, count_loss(keys)?];
    Ok((alone, MetaRequest::Txn { compares: vec![keys.unchanged(key::disk(disk))], writes }))
}

/// What `accept_pg` needs to know.
pub fn reads_accept_pg(pg: PgId) -> Vec<String> {
    vec![key::GUARD.to_owned(), key::pg(pg), key::pool(pg.pool), LOSSES.to_owned()]
}

/// Gives up what a coded PG cannot decode: such objects continue with their data shards as they are (`PgRecord::accepted_at`).
pub fn accept_pg(keys: &Keys, pg: PgId) -> Result<MetaRequest, AdminError> {
    let missing = || AdminError::not_found("placement group", pg);
    let record: PgRecord = keys.get(&key::pg(pg))?.ok_or_else(missing)?;
    let pool: placement::Pool = keys.get(&key::pool(pg.pool))?.ok_or_else(missing)?;
    if pool.code.is_none() {
        return Err(super::codes::CodeRefusal::NotCoded { pg, pool: pool.name }.into());
    }
    let epoch = Epoch(record.epoch.0 + 2);
    let writes =
        vec![put(key::pg(pg), &PgRecord { epoch, accepted_at: Some(epoch), ..record })?, count_loss(keys)?];
    Ok(keys.guarded(vec![keys.unchanged(key::pg(pg))], writes))
}

fn unknown(disk: DiskUuid) -> AdminError {
    AdminError::not_found("disk", disk)
}

/// Retires a disk: it never serves again. Fine to repeat. `how.loss_accepted` allows it although the disk has the last copy of
/// something. Reads `reads_map`; returns the PGs of which no complete copy is left.
pub fn retire_disk(
    keys: &Keys,
    disk: DiskUuid,
    how: &Retired,
) -> Result<(Vec<PgId>, MetaRequest), AdminError> {
    let view = keys.view()?;
    view.disk(disk).ok_or_else(|| unknown(disk))?;
    let mut risk = Risk::of(keys, &view, &slices_of(&view, disk).collect(), how.loss_accepted)?;
    let (lost, writes) = retire(keys, &view, vec![disk], how, &mut risk)?;
    Ok((lost, keys.guarded(risk.compares, writes)))
}

/// The slices of a disk, on the map or not.
pub fn slices_of(view: &View, disk: DiskUuid) -> impl Iterator<Item = SliceId> + '_ {
    view.disk(disk).into_iter().flat_map(|(record, _)| &record.slices).map(|mark| mark.slice)
}

/// The writes that retire disks, and the PGs that are lost with them. Those would still wait for copies on forgotten nodes, so
/// such disks are retired, too.
pub(super) fn retire(
    keys: &Keys,
    view: &View,
    mut disks: Vec<DiskUuid>,
    how: &Retired,
    risk: &mut Risk,
) -> Result<(Vec<PgId>, Vec<Write>), AdminError> {
    let in_sync = |pg: PgId| view.pgs().get(&pg).into_iter().flat_map(|entry| &entry.record.in_sync).copied();
    let own: BTreeSet<SliceId> = disks.iter().flat_map(|disk| slices_of(view, *disk)).collect();
    let goes = |slice: SliceId| own.contains(&slice) || view.gone().has(slice) || view.home(slice).is_none();
    let is_lost = |pg: &PgId| {
        view.pgs()
            .get(pg)
            .is_none_or(|entry| !view.scheme(pg.pool).suffice(&entry.record, |slice| !goes(slice)))
    };
    let mut lost: Vec<PgId> = risk.endangered.iter().copied().filter(is_lost).collect();
    let awaited: BTreeSet<SliceId> = lost
        .iter()
        .flat_map(|pg| in_sync(*pg))
        .filter(|slice| goes(*slice) && !view.gone().has(*slice))
        .collect();
    let known = keys.items.keys().filter_map(|name| key::parse_disk(name));
    disks.extend(known.filter(|disk| {
        slices_of(view, *disk).any(|slice| awaited.contains(&slice) && !own.contains(&slice))
    }));
    let mut writes = Vec::new();
    for disk in disks {
        let Some((record, _)) = view.disk(disk) else { continue };
        let before = record.retired.clone().unwrap_or_default();
        let retired = Some(Retired {
            at_ms: how.at_ms,
            replaced_by: how.replaced_by.or(before.replaced_by),
            // What is lost now is accepted, and nothing that is lost later.
            loss_accepted: !lost.is_empty() || before.loss_accepted,
        });
        risk.compares.push(keys.unchanged(key::disk(disk)));
        writes.push(put(key::disk(disk), &DiskRecord { retired, ..record.clone() })?);
    }
    let loses =
        |pg: &&PgId| view.pgs().get(pg).is_some_and(|entry| may_have_newest(view, **pg, &entry.record, &own));
    lost.extend(risk.endangered.iter().filter(loses));
    lost.sort_unstable();
    lost.dedup();
    if !lost.is_empty() {
        writes.push(count_loss(keys)?);
    }
    Ok((lost, writes))
}

/// Whether a disk has been retired.
pub fn is_retired(view: &View, disk: DiskUuid) -> bool {
    view.disk(disk).is_some_and(|(record, _)| record.retired.is_some())
}

/// Takes retired disks of one node off the map, once no primary works with them.
pub fn unlist_retired(view: &View) -> Option<MetaRequest> {
    let acts = |slice: SliceId| {
        let mut records = view.pgs_of_slice(slice).filter_map(|pg| Some(&view.pgs().get(&pg)?.record));
        records.any(|record| record.primary_session.is_some() && record.acting.contains(&slice))
    };
    let may_go = |disk: &Disk| is_retired(view, disk.uuid) && !disk.slices.iter().any(|slice| acts(slice.id));
    let mut node = view.nodes().values().find(|node| node.disks.iter().any(may_go))?.clone();
    node.disks.retain(|disk| !may_go(disk));
    Some(MetaRequest::Txn {
        compares: vec![view.node_unchanged(node.id)],
        writes: vec![put(key::node(node.id), &node).ok()?],
    })
}

/// Why a disk does not serve, as far as programs tell the reasons apart. Its node publishes only a sentence, as every release
/// has done: so the words that mark it are written and read here, and must stay.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskFailure {
    /// The cluster has seen a later state of the disk.
    OldCopy,
    /// A slice's log or index is damaged (`store::DamagedPart`).
    Damaged,
    /// It has been retired, and its node has let go of it.
    Retired,
    /// Its node has started without it.
    Missing,
    /// Any other reason.
    Other,
}

impl DiskFailure {
    const OLD_COPY: &str = "is an older copy of itself";
    const DAMAGED: &str = "is damaged, so it may have lost";
    /// The words for `Retired`.
    pub const RETIRED: &str = "has been retired";
    /// The words for `Missing`.
    pub const MISSING: &str = "is not there, or not in node.disks";

    /// How the sentence for `OldCopy` begins.
    pub fn old_copy_text(disk: DiskUuid) -> String {
        format!("disk {disk} {}", Self::OLD_COPY)
    }

    /// Reads a published reason.
    pub fn parse(reason: &str) -> Self {
        let known = [
            (Self::OLD_COPY, Self::OldCopy),
            (Self::DAMAGED, Self::Damaged),
            (Self::RETIRED, Self::Retired),
            (Self::MISSING, Self::Missing),
        ];
        known
            .into_iter()
            .find(|(words, _)| reason.contains(words))
            .map_or(Self::Other, |(_, failure)| failure)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_of_disks_keep_their_words() {
        assert_eq!(DiskFailure::parse(&DiskFailure::old_copy_text(DiskUuid(7))), DiskFailure::OldCopy);
        for (published, failure) in [
            ("disk 07 is an older copy of itself", DiskFailure::OldCopy),
            ("disk 07 has been retired: prepare it again to reuse it", DiskFailure::Retired),
            ("disk 07 (/dev/sdb) is not there, or not in node.disks: it was", DiskFailure::Missing),
            ("read: errno 5", DiskFailure::Other),
        ] {
            assert_eq!(DiskFailure::parse(published), failure);
        }
    }
}
