//! What people are told of placement groups that have no complete copy left (`meta::salvage`).

use crate::disk_status::DiskStatus;
use crate::plan::{Effect, warning};
use crate::state::ClusterState;
use meta::salvage::salvage;
use meta::txn::disks::slices_of;
use placement::PgRecord;
use std::collections::BTreeSet;
use wire::{PgId, SliceId};

/// The disks with copies that these records merge, other than `own`, each with the number of placement groups and whether
/// all those copies are up.
fn sources(
    current: &ClusterState,
    records: &[PgRecord],
    own: &BTreeSet<SliceId>,
) -> Vec<(DiskStatus, usize, bool)> {
    let of = |disk: DiskStatus| {
        let slices: BTreeSet<SliceId> =
            slices_of(&current.view, disk.disk).filter(|slice| !own.contains(slice)).collect();
        let merged = records.iter().flat_map(|record| record.in_sync.iter().chain(&record.merging));
        let copies: Vec<&SliceId> = merged.filter(|slice| slices.contains(slice)).collect();
        let is_up = copies.iter().all(|slice| current.view.serves(**slice));
        (!copies.is_empty()).then_some((disk, copies.len(), is_up))
    };
    current.disks().into_iter().filter_map(of).collect()
}

fn waits(disk: &DiskStatus, count: usize) -> String {
    if disk.is_damaged() {
        return format!(
            "{count} PG(s) wait for {}, which is damaged and may have newer data: see `drystone disk accept {} --dry-run`",
            disk.name(),
            disk.disk
        );
    }

    format!(
        "{count} PG(s) wait for {}, which is out of reach and may have newer data: start it. If it is gone for good, see \
         `drystone disk retire {} --dry-run`",
        disk.name(),
        disk.disk
    )
}

/// Lines of a plan: what these placement groups continue with. `put_back` are the slices of an older copy that is accepted.
pub fn plan(current: &ClusterState, pgs: &[PgId], put_back: &BTreeSet<SliceId>) -> Vec<Effect> {
    let old =
        pgs.iter().filter_map(|pg| Some((current.view.scheme(pg.pool), &current.view.pgs().get(pg)?.record)));
    let new: Vec<PgRecord> =
        old.filter_map(|(scheme, record)| salvage(&current.view, scheme, record, put_back, true)).collect();
    let line = |(disk, count, is_up): (DiskStatus, usize, bool)| match is_up {
        true => Effect::Plain(format!(
            "what {} has of {count} PG(s) is compared: the newest state of each object wins",
            disk.name()
        )),
        false => warning(waits(&disk, count)),
    };
    let mut lines: Vec<Effect> = sources(current, &new, put_back).into_iter().map(line).collect();
    if lines.is_empty() && !pgs.is_empty() {
        lines.push("no other disk has anything of them".into());
    }
    if pgs.iter().any(|pg| current.view.scheme(pg.pool).code().is_some()) {
        lines.push(stale_blocks(current));
    }
    lines
}

/// The line of a plan on the blocks of a coded pool of which only an older state is left.
pub fn stale_blocks(current: &ClusterState) -> Effect {
    if current.view.settings().accept_stale {
        return warning(
            "accept_stale is set: blocks that cannot be decoded may read as an older state, and are not listed",
        );
    }
    "blocks that cannot be decoded will fail, and their older states are erased. To read those instead, first run `drystone set accept_stale`".into()
}

/// Problems for `status`: the disks that merges wait for.
pub fn awaited(current: &ClusterState) -> Vec<String> {
    let stopped =
        current.records().filter(|(_, record)| record.primary.is_none() && !record.merging.is_empty());
    let stopped: Vec<PgRecord> = stopped.map(|(_, record)| record.clone()).collect();
    let sources = sources(current, &stopped, &BTreeSet::new());
    sources.iter().filter(|(.., is_up)| !is_up).map(|(disk, count, _)| waits(disk, *count)).collect()
}
