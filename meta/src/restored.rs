//! `meta confirm`: what restored metadata still waits for, what a person gives up, and the transaction that does it.

use crate::txn::some_of;
use crate::view::View;
use placement::restored::{HELD, Held, RESTORED, Restored};
use placement::{FailureDomain, Node, Pool, key, layers};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use thiserror::Error;
use wire::control::{Compare, MetaRequest, Write};
use wire::{ImageId, NodeId, PgId, SliceId};

/// Prefix of [`LeftOut`] keys: on disks, and in restored metadata until it is confirmed.
pub const LEFT_OUT: &str = "/left-out/";

/// Records of an image that found no room on the disks.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub struct LeftOut {
    /// The image.
    pub image: ImageId,
    /// The layers of snapshots, each as its distance from the one before: that compresses to almost nothing.
    pub snapshots: Vec<u32>,
    /// Whether its labels and schedule are among them.
    pub options: bool,
}

impl LeftOut {
    /// What a person should know, if anything is missing.
    pub fn warning(all: &[Self]) -> Option<String> {
        let snapshots: usize = all.iter().map(|one| one.snapshots.len()).sum();
        let options = match all.iter().filter(|one| one.options).count() {
            0 => String::new(),
            images => format!(" and the labels and schedules of {images} image(s)"),
        };
        (!all.is_empty()).then(|| format!(
            "WARNING: {snapshots} snapshot(s){options} are not in the disks' copy of the metadata, and are lost with `drystone meta confirm`; \
             `drystone meta restore` with a recent file brings them back"
        ))
    }
}

/// What `Pending::of` and `confirm` need to know.
pub fn reads_confirm() -> Vec<String> {
    let all = [
        RESTORED,
        HELD,
        LEFT_OUT,
        key::NODES,
        key::LIVE,
        key::DISKS,
        key::POOLS,
        key::PGS,
        key::IMAGES,
        layers::LAYERS,
    ];
    all.map(str::to_owned).to_vec()
}

/// Why restored metadata cannot be confirmed yet. The texts name nodes.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum NotYet {
    /// Slices have not been heard.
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
        "nodes {0} came up after the cluster had gone on without them, and have a newer state or the only copy of some data. \
         Their disks are kept as they are and do not serve. To use them, stop all nodes and repeat the rebuild or restore; \
         to give that up, confirm with --without-missing"
    )]
    Late(String),
    /// Shards were found that nothing can put together.
    #[error(
        "the disks hold shards of erasure-coded pool(s) number {0}, of which no record is left: their images cannot be read. To \
         bring them back, stop all nodes and restore a metadata backup that has the pool, or see `drystone disk rescue --help`; to \
         erase them, confirm with --without-missing"
    )]
    NoPool(String),
    /// It is only a matter of time.
    #[error("its placement groups are still being put together: repeat it in a moment")]
    Forming,
}

/// How far restored metadata is.
#[derive(Clone, Debug)]
pub struct Pending {
    /// What keeps a person from confirming it.
    pub obstacle: Option<NotYet>,
    /// The slices that the placement groups wait for.
    pub unheard: BTreeSet<SliceId>,
    /// See `unheld`; of the slices that are awaited, were given up or are held back.
    pub unheld: Vec<PgId>,
}

fn names(view: &View, nodes: impl IntoIterator<Item = NodeId>) -> Option<String> {
    let host = |node: NodeId| view.nodes().get(&node).map_or("?", |node| node.host.as_str());
    let names: Vec<String> =
        BTreeSet::from_iter(nodes).into_iter().map(|node| format!("{node} ({})", host(node))).collect();
    (!names.is_empty()).then(|| some_of(&names))
}

fn pgs_of(pool: &Pool) -> impl Iterator<Item = PgId> {
    (0..pool.pg_count).map(|index| PgId { pool: pool.id, index })
}

/// The placement groups of which the slices that were heard hold nothing or too few shards, while the `missing` ones could hold
/// what is needed.
pub fn unheld(view: &View, restored: &Restored, missing: &BTreeSet<SliceId>) -> Vec<PgId> {
    let is_missing = |disk: &&placement::Disk| disk.slices.iter().any(|slice| missing.contains(&slice.id));
    let disks: Vec<usize> =
        view.nodes().values().map(|node| node.disks.iter().filter(is_missing).count()).collect();
    let is_at_risk = |pool: &&Pool| {
        let domains = match pool.failure_domain {
            FailureDomain::Host => disks.iter().filter(|count| **count > 0).count(),
            FailureDomain::Disk => disks.iter().sum(),
        };
        domains + pool.scheme().needed() > usize::from(pool.copies)
    };
    let is_unheld = |pg: &PgId| {
        let holders = view.holdings().all().filter(|(_, held)| held.has(*pg));
        holders.map(|(_, held)| held.position(*pg)).collect::<BTreeSet<_>>().len()
            < view.scheme(pg.pool).needed()
    };
    restored_pools(view, restored).filter(is_at_risk).flat_map(pgs_of).filter(is_unheld).collect()
}

/// The coded pools of which there are shards and no record.
fn without_record(view: &View) -> Option<String> {
    let pools = view.holdings().all().flat_map(|(_, held)| held.shards.keys());
    let pools =
        Vec::from_iter(pools.filter(|pool| !view.pools().contains_key(pool)).collect::<BTreeSet<_>>());
    (!pools.is_empty()).then(|| some_of(&pools))
}

impl Pending {
    /// `None` when the metadata was not restored, or a person has confirmed it.
    pub fn of(view: &View) -> Option<Self> {
        let (holdings, restored) = (view.holdings(), view.holdings().unconfirmed()?);
        let awaited: Vec<(NodeId, SliceId)> =
            unheard(view, restored).filter(|_| restored.begin_above.is_none()).collect();
        let unheard: BTreeSet<SliceId> = awaited.iter().map(|(_, slice)| *slice).collect();
        let taking = restored.source.iter().flat_map(|source| &source.taking).map(|(node, _)| *node);
        let late = || holdings.all().filter(|(_, held)| held.held_back);
        let missing = restored.without.iter().chain(&unheard).chain(late().map(|(slice, _)| slice));
        let missing: BTreeSet<SliceId> = missing.copied().collect();
        let unheld = unheld(view, restored, &missing);
        // A node that has just come up may be about to say that it knows more.
        let is_silent = |node: &Node| {
            view.live().contains_key(&node.id)
                && node.is_at_least(0, 4)
                && !node.disks.is_empty()
                && node.slices().all(|slice| holdings.of(slice).is_none())
        };
        // With slices missing, an empty placement group may have too few to begin on.
        let is_unmade = |pg: PgId| {
            !view.pgs().contains_key(&pg)
                && (missing.is_empty() || holdings.all().any(|(_, held)| held.has(pg)))
        };
        let is_forming = restored.begin_above.is_none()
            || view.nodes().values().any(is_silent)
            || restored_pools(view, restored).flat_map(pgs_of).any(is_unmade);
        let obstacle = (names(view, taking).map(NotYet::Taking))
            .or_else(|| names(view, awaited.iter().map(|(node, _)| *node)).map(NotYet::Unheard))
            .or(is_forming.then_some(NotYet::Forming))
            .or_else(|| names(view, late().map(|(_, held)| held.node)).map(NotYet::Late))
            .or_else(|| without_record(view).map(NotYet::NoPool));
        Some(Self { obstacle, unheard, unheld })
    }
}

/// The next step of `meta confirm`: while slices are awaited it only gives them up, and afterwards it ends the caution. `None`
/// when there is nothing to confirm.
pub fn confirm(view: &View, without_missing: bool) -> Result<Option<MetaRequest>, NotYet> {
    let (Some(pending), Some((restored, revision))) = (Pending::of(view), &view.holdings().restored) else {
        return Ok(None);
    };
    let writes = match pending.obstacle {
        Some(NotYet::Unheard(_)) if without_missing => {
            let without = restored.without.union(&pending.unheard).copied().collect();
            vec![Write::Put {
                key: RESTORED.into(),
                value: text(&Restored { without, ..restored.clone() }),
                lease: None,
            }]
        }
        Some(obstacle) if !(without_missing && matches!(obstacle, NotYet::Late(_) | NotYet::NoPool(_))) => {
            return Err(obstacle);
        }
        _ => {
            let [held, left_out] =
                [HELD, LEFT_OUT].map(|prefix| Write::DeletePrefix { prefix: prefix.into() });
            vec![Write::Delete { key: RESTORED.into() }, held, left_out]
        }
    };
    let compares = vec![Compare::ModRevision { key: RESTORED.into(), revision: *revision }];
    Ok(Some(MetaRequest::Txn { compares, writes }))
}

/// The pools that were restored: what there is of them is on the disks.
pub fn restored_pools<'a>(view: &'a View, restored: &Restored) -> impl Iterator<Item = &'a Pool> {
    view.pools().range(..restored.new_pools).map(|(_, pool)| pool).filter(|pool| !pool.removing)
}

/// The slices that have not said what they hold, for every pool.
pub fn unheard<'a>(view: &'a View, restored: &'a Restored) -> impl Iterator<Item = (NodeId, SliceId)> + 'a {
    let serves =
        |disk: &placement::Disk| view.disk(disk.uuid).is_none_or(|(known, _)| known.retired.is_none());
    let disks = view.nodes().values().flat_map(|node| node.disks.iter().map(|disk| (node.id, disk)));
    let slices = disks
        .filter(move |(_, disk)| serves(disk))
        .flat_map(|(node, disk)| disk.slices.iter().map(move |slice| (node, slice.id)));
    slices.filter(move |(_, slice)| {
        let covers = |held: &Held| restored_pools(view, restored).all(|pool| held.pgs.contains_key(&pool.id));
        !restored.without.contains(slice) && !view.holdings().of(*slice).is_some_and(covers)
    })
}

/// A record as it is stored.
pub fn text<T: Serialize>(value: &T) -> String {
    // Records of numbers, texts and lists: nothing that could fail.
    serde_json::to_string(value).unwrap_or_default()
}
