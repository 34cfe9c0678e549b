//! Transactions on nodes: drains, marking dead ones out, and forgetting one that is gone.

use super::disks::{self, LossRisk, RetirePlan};
use super::forecast::Forecast;
use super::votes::Roster;
use super::{AdminError, KNOWN_LISTED_MAX, Keys, absent, put, reads_map};
use crate::placing::fits;
use crate::view::View;
use placement::{Drain, DrainScope, Node, PgRecord, Retired, Topology, key};
use std::collections::BTreeSet;
use wire::control::{Compare, MetaRequest, Write};
use wire::{DiskUuid, NodeId, PgId, PoolId, SliceId};

impl Keys {
    /// Where a new copy may go, now or when absent nodes are back.
    pub(super) fn topology(&self) -> Result<Topology, AdminError> {
        let view = self.view()?;
        Ok(view.topology().without(&view.emptied()))
    }

    /// Refuses an unknown node. Returns the comparison that holds while the node is registered.
    fn require_node(&self, node: NodeId) -> Result<Compare, AdminError> {
        if self.get::<Node>(&key::node(node))?.is_some() {
            return Ok(Compare::Exists { key: key::node(node) });
        }

        let nodes: Vec<Node> = self.all(key::NODES)?;
        let known = nodes.iter().map(|other| other.id.to_string()).take(KNOWN_LISTED_MAX).collect();
        Err(AdminError::NotFound { kind: "node", name: node.to_string(), known })
    }
}

fn is_down(node: NodeId) -> Compare {
    absent(key::live(node))
}

/// The prefixes that `drain_node` and `undrain_node` read.
pub fn reads_drain() -> Vec<String> {
    reads_map()
}

/// `drain` without planned downtime. `now_ms` is the wall clock, for people.
pub fn drain_node(
    keys: &Keys,
    node: NodeId,
    scope: DrainScope,
    now_ms: u64,
) -> Result<MetaRequest, AdminError> {
    drain(keys, node, &Drain { scope, since_ms: now_ms, downtime_s: None })
}

/// Has a node give its primaries, or everything, to others. Refused where they lack the failure domains or the space.
pub fn drain(keys: &Keys, node: NodeId, wanted: &Drain) -> Result<MetaRequest, AdminError> {
    let view = keys.view()?;
    let request = drain_what_fits(keys, node, wanted)?;

    let has_slices = view.nodes().get(&node).is_some_and(|node| node.slices().next().is_some());
    if wanted.scope == DrainScope::Everything && !view.emptied().contains(&node) && has_slices {
        if let Some((_, refusal)) = pools_that_need(&view, node).into_iter().next() {
            return Err(refusal);
        }
        if let Some((other, percent)) = Forecast::of(keys, &request)?.too_full {
            return Err(AdminError::TooFull { node, other, percent });
        }
    }
    Ok(request)
}

/// The pools that cannot be placed without a node, and why.
pub fn pools_that_need(view: &View, node: NodeId) -> Vec<(PoolId, AdminError)> {
    let rest = view.room().without(&[node].into());

    let mut refusals = Vec::new();
    for pool in view.pools().values().filter(|pool| !pool.removing) {
        if let Err(why) = fits(&rest, pool) {
            refusals.push((pool.id, AdminError::NoRoom { node, pool: pool.name.clone(), why }));
        }
    }
    refusals
}

/// `drain` without the refusal: pools that need the node keep their copies there. A drain in progress keeps its date, and only an
/// undrain lets copies back to an emptied node.
pub fn drain_what_fits(keys: &Keys, node: NodeId, wanted: &Drain) -> Result<MetaRequest, AdminError> {
    let view = keys.view()?;
    let before = view.drains().get(&node).unwrap_or(wanted);
    let was_emptied = view.emptied().contains(&node);
    let drain = Drain {
        scope: if was_emptied { DrainScope::Everything } else { wanted.scope },
        since_ms: before.since_ms,
        downtime_s: wanted.downtime_s.or(before.downtime_s),
    };

    let compares = vec![keys.require_node(node)?, keys.unchanged(key::drain(node))];
    Ok(keys.guarded(compares, vec![put(key::drain(node), &drain)?]))
}

/// Ends a drain. It is not an error if there is none.
pub fn undrain_node(keys: &Keys, node: NodeId) -> Result<MetaRequest, AdminError> {
    let writes = vec![Write::Delete { key: key::drain(node) }];
    Ok(MetaRequest::Txn { compares: vec![keys.require_node(node)?], writes })
}

/// `forget_node` where nothing may be lost.
pub fn remove_node(keys: &Keys, node: NodeId) -> Result<MetaRequest, AdminError> {
    let (_, request) = forget_node(keys, node, &Retired::default())?;
    Ok(request)
}

/// Forgets a node that will not come back; its copies and its vote go to others. Refused while it is up. If it has the last copy of
/// something, `retirement.loss_accepted` is needed, and its disks are retired. Returns the PGs of which no complete copy is left.
pub fn forget_node(
    keys: &Keys,
    node: NodeId,
    retirement: &Retired,
) -> Result<(Vec<PgId>, MetaRequest), AdminError> {
    let view = keys.view()?;
    let node_disks: Vec<DiskUuid> = view.disks_of(node).collect();

    // A node that was forgotten before may have left a vote or a loss behind, and one that has joined may never have run.
    if node_disks.is_empty() && !view.out().contains(&node) && !keys.contains(&key::joined(node)) {
        keys.require_node(node)?;
    }
    if view.live().contains_key(&node) {
        return Err(AdminError::StillUp(node));
    }

    let slices = node_disks.iter().flat_map(|disk| disks::slices_of(&view, *disk)).collect();
    let mut risk = LossRisk::assess(keys, &view, &slices, retirement)?;
    let to_retire = if risk.endangered.is_empty() { Vec::new() } else { node_disks };
    let RetirePlan { lost, mut writes } = disks::retire(keys, &view, to_retire, retirement, &mut risk)?;

    risk.compares.extend([keys.unchanged(key::node(node)), is_down(node)]);
    writes.extend([key::node(node), key::drain(node), key::joined(node)].map(|key| Write::Delete { key }));
    if view.layout.nodes.contains_key(&node) {
        writes.push(Write::Delete { key: placement::layout::node_key(node) });
    }
    writes.push(super::join::spend_number(keys, node)?);
    writes.push(Write::DeletePrefix { prefix: key::new_disks_of(node) });
    writes.push(put(key::out(node), &true)?);

    // A node that has only died may yet bring back copies that are needed. One that was emptied has nothing to bring.
    if view.emptied().contains(&node) && view.pgs_of_node(node).is_empty() {
        writes.push(put(key::removed(node), &true)?);
    }
    Ok((lost, keys.guarded(risk.compares, writes)))
}

/// Why no dead node is marked out now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MarkOutBlocker {
    /// Half of the hosts or more are down: more likely a switch than so many deaths.
    ManyDown,
    /// The copies of the host that went out before are being made.
    Recovery,
}

/// What keeps dead nodes from being marked out, if anything.
pub fn mark_out_blocker(view: &View) -> Option<MarkOutBlocker> {
    if are_many_hosts_down(view) {
        Some(MarkOutBlocker::ManyDown)
    } else if is_recovering(view) {
        Some(MarkOutBlocker::Recovery)
    } else {
        None
    }
}

/// Whether half of the hosts or more are down. Those that are out or emptied are not missed.
fn are_many_hosts_down(view: &View) -> bool {
    let emptied = view.emptied();
    let mut up = BTreeSet::new();
    let mut expected = BTreeSet::new();

    for node in view.nodes().values() {
        if view.live().contains_key(&node.id) {
            up.insert(node.host.as_str());
            expected.insert(node.host.as_str());
        } else if !view.out().contains(&node.id) && !emptied.contains(&node.id) {
            expected.insert(node.host.as_str());
        }
    }
    2 * up.len() <= expected.len()
}

/// Whether some node is out, and copies are being made. Those that wait for space hold up nothing.
fn is_recovering(view: &View) -> bool {
    let is_backfilling = |record: &PgRecord| {
        record.primary.is_some() && record.acting.iter().any(|slice| !record.in_sync.contains(slice))
    };
    !view.out().is_empty() && view.pgs().values().any(|entry| is_backfilling(&entry.record))
}

/// Whether copies are still wanted on a node that is out, although their pool has other places.
pub fn has_copies_on_out_nodes(view: &View) -> bool {
    let is_out = |slice: &SliceId| view.home(*slice).is_some_and(|home| view.out().contains(&home.node));
    let room = view.room();
    let mut pools = view.pools().values().filter(|pool| !pool.removing && fits(&room, pool).is_ok());
    pools.any(|pool| view.pgs_of_pool(pool.id).any(|(_, entry)| entry.record.target.iter().any(is_out)))
}

/// Marks the dead nodes of one host out, if that may be done now.
pub fn mark_out(view: &View, dead: &BTreeSet<NodeId>) -> Option<MetaRequest> {
    let unmarked = dead.difference(view.out()).filter_map(|node| view.nodes().get(node));
    let host = &unmarked.clone().next()?.host;
    if mark_out_blocker(view).is_some() {
        return None;
    }
    tracing::warn!(host, "a host has been down for too long: its data is re-replicated");

    let mut compares = Vec::new();
    let mut writes = Vec::new();
    for node in unmarked.filter(|node| node.host == *host) {
        let is_excluded = view.connectivity.is_excluded(node.id);
        compares.push(if is_excluded { view.connectivity.verdict_unchanged() } else { is_down(node.id) });
        writes.push(Write::Put { key: key::out(node.id), value: true.to_string(), lease: None });
    }
    Some(MetaRequest::Txn { compares, writes })
}

/// Clears the mark of a node that is back, or that is forgotten and has no vote.
pub fn mark_in(view: &View, roster: &Roster) -> Option<MetaRequest> {
    let is_over = |node: &&NodeId| {
        let is_forgotten = !view.nodes().contains_key(node) && !roster.has(**node);
        view.takes_part(**node) || is_forgotten
    };

    let node = *view.out().iter().find(is_over)?;
    Some(MetaRequest::Txn {
        compares: vec![view.node_unchanged(node)],
        writes: vec![Write::Delete { key: key::out(node) }],
    })
}
