//! Messages about placement groups that have no complete copy left, and merge what remains (see `meta::salvage`).

use admin_cluster::plan::{Effect, warning};
use admin_cluster::state::ClusterState;
use meta::problems::merge_sources;
use meta::salvage::salvage;
use meta::txn::counted;
use std::collections::BTreeSet;
use wire::{PgId, SliceId};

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
    for source in merge_sources(view, &state.disks(), &salvaged, accepted) {
        if source.is_up {
            lines.push(Effect::Plain(format!(
                "what {} has of {} is compared: the newest state of each object wins",
                source.disk.name(),
                counted(source.pg_count, "PG", "PGs")
            )));
        } else {
            lines.push(warning(source.as_problem().to_string()));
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
