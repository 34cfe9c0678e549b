//! Messages about placement groups that have no complete copy left, and merge what remains (see `meta::salvage`).

use crate::disk_status::DiskStatus;
use crate::plan::{Effect, warning};
use crate::state::ClusterState;
use meta::salvage::salvage;
use meta::txn::counted;
use meta::txn::disks::slices_of;
use placement::PgRecord;
use std::collections::BTreeSet;
use wire::{PgId, SliceId};

/// A disk with copies that take part in a merge.
struct MergeSource {
    disk: DiskStatus,
    pg_count: usize,
    /// Whether all of these copies are up.
    is_up: bool,
}

impl MergeSource {
    fn describe_wait(&self) -> String {
        let count = self.pg_count;
        let name = self.disk.name();
        let uuid = self.disk.disk;

        if self.disk.is_damaged() {
            format!(
                "{} for {name}, which is damaged and may have newer data: see \
                 `drystone disk accept {uuid} --dry-run`",
                counted(count, "PG waits", "PGs wait")
            )
        } else {
            format!(
                "{} for {name}, which is out of reach and may have newer data: start it. If \
                 it is gone for good, see `drystone disk retire {uuid} --dry-run`",
                counted(count, "PG waits", "PGs wait")
            )
        }
    }
}

/// The disks with copies that these records merge, apart from the `excluded` slices.
fn merge_sources(
    state: &ClusterState,
    records: &[PgRecord],
    excluded: &BTreeSet<SliceId>,
) -> Vec<MergeSource> {
    let mut sources = Vec::new();
    for disk in state.disks() {
        let slices: BTreeSet<SliceId> =
            slices_of(&state.view, disk.disk).filter(|slice| !excluded.contains(slice)).collect();
        let merged = records.iter().flat_map(|record| record.in_sync.iter().chain(&record.merging));
        let copies: Vec<SliceId> = merged.copied().filter(|slice| slices.contains(slice)).collect();

        if !copies.is_empty() {
            let is_up = copies.iter().all(|slice| state.view.serves(*slice));
            sources.push(MergeSource { disk, pg_count: copies.len(), is_up });
        }
    }
    sources
}

/// The lines of a plan that say from which disks these placement groups are salvaged. `accepted` are the slices of an outdated
/// disk that the administrator accepts.
pub fn plan(state: &ClusterState, pgs: &[PgId], accepted: &BTreeSet<SliceId>) -> Vec<Effect> {
    let view = &state.view;
    let mut salvaged = Vec::new();
    for pg in pgs {
        if let Some(entry) = view.pgs().get(pg) {
            salvaged.extend(salvage(view, view.scheme(pg.pool), &entry.record, accepted, true));
        }
    }

    let mut lines = Vec::new();
    for source in merge_sources(state, &salvaged, accepted) {
        if source.is_up {
            lines.push(Effect::Plain(format!(
                "what {} has of {} is compared: the newest state of each object wins",
                source.disk.name(),
                counted(source.pg_count, "PG", "PGs")
            )));
        } else {
            lines.push(warning(source.describe_wait()));
        }
    }

    if lines.is_empty() && !pgs.is_empty() {
        lines.push("no other disk has anything of them".into());
    }
    if state.any_erasure_coded(pgs) {
        lines.push(stale_blocks(state));
    }
    lines
}

/// The line of a plan about the blocks of an erasure-coded pool of which only an older state is left.
pub fn stale_blocks(state: &ClusterState) -> Effect {
    if state.view.settings().accept_stale {
        return warning(
            "accept_stale is set: blocks that cannot be decoded may read as an older state, \
             and are not listed",
        );
    }

    Effect::from(
        "blocks that cannot be decoded will fail, and their older states are erased. To read those instead, \
         first run `drystone set accept_stale`",
    )
}

/// A warning for each disk that a merge waits for.
pub(crate) fn blocked_merges(state: &ClusterState) -> Vec<String> {
    let waiting: Vec<PgRecord> = state
        .pg_records()
        .filter(|(_, record)| record.primary.is_none() && !record.merging.is_empty())
        .map(|(_, record)| record.clone())
        .collect();

    let sources = merge_sources(state, &waiting, &BTreeSet::new());
    sources.iter().filter(|source| !source.is_up).map(MergeSource::describe_wait).collect()
}
