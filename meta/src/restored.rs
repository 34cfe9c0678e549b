//! `meta confirm`: what restored metadata still waits for, what a person gives up, and the transaction that does it.

use crate::txn::disks::{LOSSES, count_loss, is_retired};
use crate::txn::{AdminError, Keys, counted, losses, some_of};
use crate::view::View;
use placement::losses::VOLUME_LOSSES;
use placement::restored::{HELD, RESTORED, Restored};
use placement::{FailureDomain, Node, Pool, key, layers};
use reactor::invariant::OrBug;
use serde::Serialize;
use std::collections::BTreeSet;
use thiserror::Error;
use wire::control::{Compare, MetaRequest, Write};
use wire::{NodeId, PgId, SliceId};

pub use crate::key::LEFT_OUT;
pub use crate::view::OmittedRecords;

impl OmittedRecords {
    /// What a person should know, if anything is missing.
    pub fn warning(all: &[Self]) -> Option<String> {
        if all.is_empty() {
            return None;
        }

        let snapshots: usize = all.iter().map(|omitted| omitted.snapshots.len()).sum();
        let options = match all.iter().filter(|omitted| omitted.options).count() {
            0 => String::new(),
            images => format!(" and the labels and schedules of {}", counted(images, "image", "images")),
        };
        Some(format!(
            "WARNING: the disks' copy of the metadata lacks {}{options}, which will be lost with `drystone meta confirm`; \
             `drystone meta restore` with a recent file prevents that",
            counted(snapshots, "snapshot", "snapshots")
        ))
    }
}

/// The prefixes that `PendingRestore::of`, `confirm` and `record_loss` read.
pub fn reads_confirm() -> Vec<String> {
    let all = [
        RESTORED,
        HELD,
        LEFT_OUT,
        LOSSES,
        key::NODES,
        key::LIVE,
        key::DISKS,
        key::POOLS,
        key::PGS,
        key::IMAGES,
        layers::LAYERS,
        placement::skips::SKIPS,
    ];
    all.map(str::to_owned).to_vec()
}

/// Why restored metadata cannot be confirmed yet. The texts name nodes.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum ConfirmBlocker {
    /// Some slices have not reported what they hold.
    #[error(
        "nodes {0} have not said yet what their disks hold. Start them; if they are lost, --without-missing continues \
         without them, and what only they have is lost"
    )]
    Unheard(String),
    /// A node has written a part of its catalogue.
    #[error(
        "node {0} has written only a part of what its disks know. If it is down, start it; if it is lost, stop all nodes and \
         repeat the rebuild or restore"
    )]
    Taking(String),
    /// Nodes are held back.
    #[error(
        "nodes {0} came up after the cluster had continued without them, and have a newer state or the only copy of some data. \
         Their disks are kept as they are and do not serve. To use them, stop all nodes and repeat the rebuild or restore; \
         to give that up, confirm with --without-missing"
    )]
    Late(String),
    /// Shards were found that nothing can put together.
    #[error(
        "the disks hold shards of erasure-coded pools of which no record is left (number {0}): their images cannot be read. To \
         bring them back, stop all nodes and restore a metadata backup that has the pool, or see `drystone disk rescue --help`; to \
         erase them, confirm with --without-missing"
    )]
    NoPool(String),
    /// The placement groups are being formed, which needs nobody's help.
    #[error("its placement groups are still being put together: repeat it in a moment")]
    Forming,
}

/// What restored metadata still waits for.
#[derive(Clone, Debug)]
pub struct PendingRestore {
    /// What keeps a person from confirming it.
    pub obstacle: Option<ConfirmBlocker>,
    /// The slices that the placement groups wait for.
    pub unheard: BTreeSet<SliceId>,
    /// The result of [`unheld`] for the slices that are awaited, were given up or are held back.
    pub unheld: Vec<PgId>,
    /// The placement groups that may lose data by doing without the slices that have not been given up yet.
    pub endangered: Vec<PgId>,
}

/// Lists nodes with their hosts; `None` if there are none.
fn node_names(view: &View, nodes: impl IntoIterator<Item = NodeId>) -> Option<String> {
    let host = |node: NodeId| view.nodes().get(&node).map_or("?", |node| node.host.as_str());
    let names: Vec<String> =
        BTreeSet::from_iter(nodes).into_iter().map(|node| format!("{node} ({})", host(node))).collect();
    if names.is_empty() { None } else { Some(some_of(&names)) }
}

fn pgs_of(pool: &Pool) -> impl Iterator<Item = PgId> {
    (0..pool.pg_count).map(|index| PgId { pool: pool.id, index })
}

/// How many of a pool's failure domains have one of these slices.
fn missing_domains(view: &View, pool: &Pool, missing: &BTreeSet<SliceId>) -> usize {
    let mut missing_hosts = 0;
    let mut missing_disks = 0;
    for node in view.nodes().values() {
        let disks = node
            .disks
            .iter()
            .filter(|disk| disk.slices.iter().any(|slice| missing.contains(&slice.id)))
            .count();
        missing_hosts += usize::from(disks > 0);
        missing_disks += disks;
    }

    match pool.failure_domain {
        FailureDomain::Host => missing_hosts,
        FailureDomain::Disk => missing_disks,
    }
}

/// The placement groups of which the slices that were heard hold nothing or too few shards, while the `missing` ones could hold
/// what is needed.
pub fn unheld(view: &View, restored: &Restored, missing: &BTreeSet<SliceId>) -> Vec<PgId> {
    let mut unheld = Vec::new();
    for pool in restored_pools(view, restored) {
        let is_at_risk =
            missing_domains(view, pool, missing) + pool.scheme().needed() > usize::from(pool.copies);
        if is_at_risk {
            unheld.extend(pgs_of(pool).filter(|pg| lacks_holders(view, *pg)));
        }
    }
    unheld
}

/// Adds to [`unheld`] the placement groups whose holders may be out of date, since the missing slices sufficed to take writes.
fn endangered(view: &View, restored: &Restored, missing: &BTreeSet<SliceId>) -> Vec<PgId> {
    if *missing == restored.without {
        return Vec::new();
    }

    let holders = |pg: PgId| view.holdings().all().filter(|(_, held)| held.has(pg)).count();
    let mut all = BTreeSet::from_iter(unheld(view, restored, missing));
    for pool in restored_pools(view, restored) {
        if missing_domains(view, pool, missing) >= usize::from(pool.min_copies) {
            all.extend(pgs_of(pool).filter(|pg| holders(*pg) < usize::from(pool.copies)));
        }
    }
    all.into_iter().collect()
}

fn lacks_holders(view: &View, pg: PgId) -> bool {
    let holders = view.holdings().all().filter(|(_, held)| held.has(pg));
    let positions: BTreeSet<_> = holders.map(|(_, held)| held.position(pg)).collect();
    positions.len() < view.scheme(pg.pool).needed()
}

/// The coded pools of which there are shards and no record.
fn without_record(view: &View) -> Option<String> {
    let pools = view.holdings().all().flat_map(|(_, held)| held.shards.keys());
    let unknown: BTreeSet<_> = pools.filter(|pool| !view.pools().contains_key(pool)).collect();
    if unknown.is_empty() { None } else { Some(some_of(&Vec::from_iter(unknown))) }
}

/// Whether a node has just come up, and may be about to say that it knows more.
fn is_about_to_report(view: &View, node: &Node) -> bool {
    view.live().contains_key(&node.id)
        && !node.disks.is_empty()
        && node.slices().all(|slice| view.holdings().of(slice).is_none())
}

/// Whether the placement groups are still being put together.
fn is_forming(view: &View, restored: &Restored, missing: &BTreeSet<SliceId>) -> bool {
    if restored.begin_above.is_none() || view.nodes().values().any(|node| is_about_to_report(view, node)) {
        return true;
    }

    // With slices missing, an empty placement group may have too few to begin on, and is not waited for.
    let mut without_record =
        restored_pools(view, restored).flat_map(pgs_of).filter(|pg| !view.pgs().contains_key(pg));
    without_record.any(|pg| missing.is_empty() || view.holdings().all().any(|(_, held)| held.has(pg)))
}

impl PendingRestore {
    /// `None` when the metadata was not restored, or a person has confirmed it.
    pub fn of(view: &View) -> Option<Self> {
        let restored = view.holdings().unconfirmed()?;

        let mut awaited_nodes = Vec::new();
        let mut awaited_slices = BTreeSet::new();
        if restored.begin_above.is_none() {
            for (node, slice) in unheard(view, restored) {
                awaited_nodes.push(node);
                awaited_slices.insert(slice);
            }
        }

        let mut late_nodes = Vec::new();
        let mut missing: BTreeSet<SliceId> = restored.without.union(&awaited_slices).copied().collect();
        for (slice, held) in view.holdings().all().filter(|(_, held)| held.held_back) {
            late_nodes.push(held.node);
            missing.insert(*slice);
        }

        let taking_nodes = restored.source.iter().flat_map(|source| &source.taking).map(|(node, _)| *node);
        let obstacle = if let Some(names) = node_names(view, taking_nodes) {
            Some(ConfirmBlocker::Taking(names))
        } else if let Some(names) = node_names(view, awaited_nodes) {
            Some(ConfirmBlocker::Unheard(names))
        } else if is_forming(view, restored, &missing) {
            Some(ConfirmBlocker::Forming)
        } else if let Some(names) = node_names(view, late_nodes) {
            Some(ConfirmBlocker::Late(names))
        } else {
            without_record(view).map(ConfirmBlocker::NoPool)
        };
        Some(Self {
            obstacle,
            unheard: awaited_slices,
            unheld: unheld(view, restored, &missing),
            endangered: endangered(view, restored, &missing),
        })
    }
}

/// The next step of `meta confirm`: while slices are awaited it only gives them up, and afterwards it ends the restore. `None`
/// when there is nothing to confirm.
pub fn confirm(view: &View, without_missing: bool) -> Result<Option<MetaRequest>, ConfirmBlocker> {
    let Some(pending) = PendingRestore::of(view) else { return Ok(None) };
    let Some((restored, revision)) = &view.holdings().restored else { return Ok(None) };
    let compares = vec![Compare::ModRevision { key: RESTORED.into(), revision: *revision }];

    match pending.obstacle {
        Some(ConfirmBlocker::Unheard(_)) if without_missing => {
            let without = restored.without.union(&pending.unheard).copied().collect();
            let value = record_json(&Restored { without, ..restored.clone() });
            let writes = vec![Write::Put { key: RESTORED.into(), value, lease: None }];
            return Ok(Some(MetaRequest::Txn { compares, writes }));
        }
        Some(ConfirmBlocker::Late(_) | ConfirmBlocker::NoPool(_)) if without_missing => {}
        Some(obstacle) => return Err(obstacle),
        None => {}
    }

    let mut writes = vec![
        Write::Delete { key: RESTORED.into() },
        Write::DeletePrefix { prefix: HELD.into() },
        Write::DeletePrefix { prefix: LEFT_OUT.into() },
    ];
    writes.extend(crate::forgotten::end_skips(view));
    Ok(Some(MetaRequest::Txn { compares, writes }))
}

/// What a confirmation without missing slices adds to its transaction, so that backups and volumes learn of the loss.
pub fn record_loss(keys: &Keys, view: &View) -> Result<(Compare, Vec<Write>), AdminError> {
    let endangered = PendingRestore::of(view).map(|pending| pending.endangered).unwrap_or_default();

    let mut writes = vec![count_loss(keys)?];
    writes.extend(losses::give_up(keys, view, &endangered)?);
    Ok((keys.unchanged(VOLUME_LOSSES.to_owned()), writes))
}

/// The pools that were restored: what there is of them is on the disks.
pub fn restored_pools<'a>(view: &'a View, restored: &Restored) -> impl Iterator<Item = &'a Pool> {
    view.pools().range(..restored.new_pools).map(|(_, pool)| pool).filter(|pool| !pool.removing)
}

/// The slices that have not said what they hold, for every pool.
pub fn unheard<'a>(view: &'a View, restored: &'a Restored) -> impl Iterator<Item = (NodeId, SliceId)> + 'a {
    let disks = view.nodes().values().flat_map(|node| node.disks.iter().map(|disk| (node.id, disk)));
    disks
        .filter(move |(_, disk)| !is_retired(view, disk.uuid))
        .flat_map(|(node, disk)| disk.slices.iter().map(move |slice| (node, slice.id)))
        .filter(move |(_, slice)| !restored.without.contains(slice) && !has_reported(view, restored, *slice))
}

fn has_reported(view: &View, restored: &Restored, slice: SliceId) -> bool {
    let Some(held) = view.holdings().of(slice) else { return false };
    restored_pools(view, restored).all(|pool| held.pgs.contains_key(&pool.id))
}

/// A record as it is stored.
pub fn record_json<T: Serialize>(value: &T) -> String {
    // Records consist of numbers, texts and lists, so serialising them cannot fail.
    serde_json::to_string(value).ok().or_bug().unwrap_or_default()
}
