//! Transactions that give up disks, or what they have lost.

use super::pool_losses::count_loss_in;
use super::{AdminError, Keys, losses, put};
use crate::view::View;
use placement::losses::VOLUME_LOSSES;
use placement::{Disk, DiskRecord, PgRecord, Retired, key};
use reactor::invariant::OrBug;
use std::collections::BTreeSet;
use wire::control::{Compare, MetaRequest, Write};
use wire::{DiskUuid, Epoch, PgId, SliceId};

/// PG records that one transaction compares, those with the fewest other copies first: what the metadata store takes, with room
/// for a node's disks.
const PGS_COMPARED_MAX: usize = 900;

pub use crate::key::LOSSES;

/// The write that raises the count at [`LOSSES`], for a loss that may have hit any pool.
pub fn count_loss(keys: &Keys) -> Result<Write, AdminError> {
    let losses: u64 = keys.get(LOSSES)?.unwrap_or(0);
    put(LOSSES.to_owned(), &(losses + 1))
}

/// What it costs to do without some slices.
pub(super) struct LossRisk {
    /// PGs that have no other complete copy that is up, or too few other shards.
    pub endangered: Vec<PgId>,
    /// These hold as long as the records that the assessment rests on are unchanged.
    pub compares: Vec<Compare>,
}

impl LossRisk {
    /// Refuses a loss unless `retirement` accepts it.
    pub fn assess(
        keys: &Keys,
        view: &View,
        slices: &BTreeSet<SliceId>,
        retirement: &Retired,
    ) -> Result<Self, AdminError> {
        // No PG has a record yet, so any slice may have the last copy of one.
        if view.holdings().unsettled().is_some() && !slices.is_empty() {
            return Err(AdminError::Unheard);
        }

        let mut by_copies_left = Vec::new();
        for (pg, entry) in view.pgs() {
            if let Some(copies) = copies_left(view, *pg, &entry.record, slices) {
                by_copies_left.push((copies, *pg));
            }
        }
        by_copies_left.sort_unstable();

        let endangered: Vec<PgId> =
            by_copies_left.iter().filter(|(copies, _)| *copies == 0).map(|(_, pg)| *pg).collect();
        if !endangered.is_empty() && !retirement.loss_accepted {
            return Err(AdminError::LastCopy { images: keys.images_in(view, &endangered)?, pgs: endangered });
        }

        let compared = by_copies_left.iter().take(PGS_COMPARED_MAX);
        let compares = compared.map(|(_, pg)| keys.unchanged(key::pg(*pg))).collect();
        Ok(Self { endangered, compares })
    }
}

/// The complete copies that a PG has up without these slices; `None` if it does not use them. In a coded pool N shards count as the
/// first copy, and each further shard as another.
fn copies_left(view: &View, pg: PgId, record: &PgRecord, slices: &BTreeSet<SliceId>) -> Option<usize> {
    if may_have_newest(view, pg, record, slices) {
        return Some(0);
    }

    if record.in_sync.iter().any(|slice| slices.contains(slice)) {
        let scheme = view.scheme(pg.pool);
        let others =
            record.in_sync.iter().copied().filter(|slice| view.serves(*slice) && !slices.contains(slice));
        return Some((scheme.count(record, others) + 1).saturating_sub(scheme.needed()));
    }

    // A copy that is moving there may be the only one by the time of the transaction, so the PG is compared, too.
    let is_moving_there = slices.iter().any(|slice| record.names(*slice));
    is_moving_there.then_some(usize::MAX)
}

/// Whether one of these slices is out of sync and may yet hold the newest that is left of a PG, or a block or shard that it lacks.
fn may_have_newest(view: &View, pg: PgId, record: &PgRecord, slices: &BTreeSet<SliceId>) -> bool {
    if record.merging.iter().chain(&record.former).any(|slice| slices.contains(slice)) {
        return true;
    }
    if slices.iter().any(|slice| view.troubles().keeps_writes(pg, *slice)) {
        return true;
    }
    if !record.lapsed.iter().any(|slice| slices.contains(slice)) {
        return false;
    }

    let has_failed = |slice: &SliceId| {
        view.is_opening(*slice) || view.live().values().any(|live| live.failed.contains(slice))
    };
    let scheme = view.scheme(pg.pool);
    let lacks_shards = scheme.code().is_some() && view.troubles().lost(pg).is_some();
    lacks_shards || !scheme.suffice(record, |slice| !has_failed(&slice))
}

/// Lets an older copy of a disk serve when its node next starts, and a damaged slice at once, merged with all other copies
/// (`director::salvage`). Reads `reads_map`; returns the PGs of which no other disk has a complete copy.
pub fn accept_disk(keys: &Keys, disk: DiskUuid) -> Result<(Vec<PgId>, MetaRequest), AdminError> {
    let view = keys.view()?;
    let (record, _) = view.disk(disk).ok_or_else(|| unknown(disk))?;

    let slices: BTreeSet<SliceId> = slices_of(&view, disk).collect();
    let mut alone = Vec::new();
    let mut pools = BTreeSet::new();
    for (pg, entry) in view.pgs() {
        let is_alone = !view.scheme(pg.pool).suffice(&entry.record, |slice| !slices.contains(&slice));
        if is_alone {
            alone.push(*pg);
        }

        let PgRecord { acting, in_sync, lapsed, merging, .. } = &entry.record;
        let mut members = [acting, in_sync, lapsed, merging].into_iter().flatten();
        if is_alone || members.any(|slice| slices.contains(slice)) {
            pools.insert(pg.pool);
        }
    }

    let mut writes = vec![put(key::disk(disk), &DiskRecord { may_be_old: true, ..record.clone() })?];
    writes.extend(count_loss_in(keys, &pools)?);
    let mut compares = vec![keys.unchanged(key::disk(disk)), keys.unchanged(LOSSES.to_owned())];
    let of_volumes = losses::give_up(keys, &view, &alone)?;
    if !of_volumes.is_empty() {
        compares.push(keys.unchanged(VOLUME_LOSSES.to_owned()));
        writes.extend(of_volumes);
    }
    Ok((alone, MetaRequest::Txn { compares, writes }))
}

/// The prefixes that `accept_pg` reads.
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
    let mut writes = vec![put(key::pg(pg), &PgRecord { epoch, accepted_at: Some(epoch), ..record })?];
    writes.extend(count_loss_in(keys, &[pg.pool].into())?);
    Ok(keys.guarded(vec![keys.unchanged(key::pg(pg)), keys.unchanged(LOSSES.to_owned())], writes))
}

fn unknown(disk: DiskUuid) -> AdminError {
    AdminError::not_found("disk", disk)
}

/// Retires a disk: it never serves again. This is idempotent. `retirement.loss_accepted` allows it although the disk has the last copy of
/// something. Reads `reads_map`; returns the PGs of which no complete copy is left.
pub fn retire_disk(
    keys: &Keys,
    disk: DiskUuid,
    retirement: &Retired,
) -> Result<(Vec<PgId>, MetaRequest), AdminError> {
    let view = keys.view()?;
    if view.disk(disk).is_none() {
        return Err(unknown(disk));
    }

    let slices = slices_of(&view, disk).collect();
    let mut risk = LossRisk::assess(keys, &view, &slices, retirement)?;
    let RetirePlan { lost, writes } = retire(keys, &view, vec![disk], retirement, &mut risk)?;
    Ok((lost, keys.guarded(risk.compares, writes)))
}

/// The slices of a disk, on the map or not.
pub fn slices_of(view: &View, disk: DiskUuid) -> impl Iterator<Item = SliceId> + '_ {
    view.disk(disk).into_iter().flat_map(|(record, _)| &record.slices).map(|mark| mark.slice)
}

/// The placeholder for a replacement that is still to come. The cluster keeps the old disk's class and weight until then.
pub const PENDING_REPLACEMENT: DiskUuid = DiskUuid(0);

pub(super) struct RetirePlan {
    /// The PGs that lose data, in order.
    pub lost: Vec<PgId>,
    pub writes: Vec<Write>,
}

/// Plans to retire disks, and adds the comparisons of their records to `risk`.
pub(super) fn retire(
    keys: &Keys,
    view: &View,
    mut disks: Vec<DiskUuid>,
    retirement: &Retired,
    risk: &mut LossRisk,
) -> Result<RetirePlan, AdminError> {
    let slices: BTreeSet<SliceId> = disks.iter().flat_map(|disk| slices_of(view, *disk)).collect();
    let stays =
        |slice: SliceId| !slices.contains(&slice) && !view.gone().has(slice) && view.home(slice).is_some();

    let mut lost = BTreeSet::new();
    for pg in &risk.endangered {
        let survives =
            view.pgs().get(pg).is_some_and(|entry| view.scheme(pg.pool).suffice(&entry.record, stays));
        if !survives {
            lost.insert(*pg);
        }
    }

    // The lost PGs would still wait for their copies on forgotten nodes, so those disks are retired, too.
    disks.extend(forgotten_disks(keys, view, &lost, &slices));

    let mut writes = Vec::new();
    for disk in disks {
        let Some((record, _)) = view.disk(disk) else { continue };
        let before = record.retired.clone().unwrap_or_default();
        let retired = Some(Retired {
            at_ms: retirement.at_ms,
            replaced_by: retirement.replaced_by.or(before.replaced_by),
            // What is lost now is accepted, and nothing that is lost later.
            loss_accepted: !lost.is_empty() || before.loss_accepted,
        });
        risk.compares.push(keys.unchanged(key::disk(disk)));
        writes.push(put(key::disk(disk), &DiskRecord { retired, ..record.clone() })?);
    }

    for pg in &risk.endangered {
        if view.pgs().get(pg).is_some_and(|entry| may_have_newest(view, *pg, &entry.record, &slices)) {
            lost.insert(*pg);
        }
    }

    let lost: Vec<PgId> = lost.into_iter().collect();
    if !lost.is_empty() {
        risk.compares.push(keys.unchanged(LOSSES.to_owned()));
        writes.extend(count_loss_in(keys, &lost.iter().map(|pg| pg.pool).collect())?);
        let of_volumes = losses::give_up(keys, view, &lost)?;
        if !of_volumes.is_empty() {
            risk.compares.push(keys.unchanged(VOLUME_LOSSES.to_owned()));
            writes.extend(of_volumes);
        }
    }
    Ok(RetirePlan { lost, writes })
}

/// The disks of forgotten nodes that are in sync for these PGs, and are neither retired nor `retiring`.
fn forgotten_disks(
    keys: &Keys,
    view: &View,
    pgs: &BTreeSet<PgId>,
    retiring: &BTreeSet<SliceId>,
) -> Vec<DiskUuid> {
    let in_sync = pgs.iter().filter_map(|pg| view.pgs().get(pg)).flat_map(|entry| &entry.record.in_sync);
    let mut awaited: BTreeSet<SliceId> = in_sync.copied().collect();
    awaited
        .retain(|slice| view.home(*slice).is_none() && !view.gone().has(*slice) && !retiring.contains(slice));

    let disks = keys.items.keys().filter_map(|name| key::parse_disk(name));
    disks.filter(|disk| slices_of(view, *disk).any(|slice| awaited.contains(&slice))).collect()
}

/// Whether a disk has been retired.
pub fn is_retired(view: &View, disk: DiskUuid) -> bool {
    view.disk(disk).is_some_and(|(record, _)| record.retired.is_some())
}

/// Whether some primary works with this slice.
fn is_acting(view: &View, slice: SliceId) -> bool {
    let mut entries = view.pgs_of_slice(slice).filter_map(|pg| view.pgs().get(&pg));
    entries.any(|entry| entry.record.primary_session.is_some() && entry.record.acting.contains(&slice))
}

/// Takes retired disks of one node off the map, once no primary works with them. That the node has missed one is not a problem then.
pub fn unlist_retired(view: &View) -> Option<MetaRequest> {
    let may_go = |disk: &Disk| {
        is_retired(view, disk.uuid) && !disk.slices.iter().any(|slice| is_acting(view, slice.id))
    };
    let mut node = view.nodes().values().find(|node| node.disks.iter().any(may_go))?.clone();
    let problem_of = |disk: &Disk| Some(format!("{}: {}", disk.path, node.problem_of(disk)?));
    let ended: Vec<String> = node.disks.iter().filter(|disk| may_go(disk)).filter_map(problem_of).collect();

    node.problems.retain(|problem| !ended.contains(problem));
    node.disks.retain(|disk| !may_go(disk));

    Some(MetaRequest::Txn {
        compares: vec![view.node_unchanged(node.id)],
        writes: vec![put(key::node(node.id), &node).ok().or_bug()?],
    })
}

/// Says what to do with a disk that was taken out of the host of node `owner`.
pub fn dead_host_advice(owner: wire::NodeId) -> String {
    format!(
        "If it was moved by mistake, put it back. If the host of node {owner} is dead, join a host of the same name and address \
         with its disks to keep their data. To give up its data and reuse the disk here, run `drystone node rm {owner}`, and \
         erase it with `drystone disk prepare --overwrite`"
    )
}
