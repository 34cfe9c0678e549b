//! Transactions on nodes: drains, marking dead ones out, and forgetting one that is gone.

use super::disks::{self, Risk};
use super::forecast::Forecast;
use super::votes::Roster;
use super::{AdminError, Keys, put, reads_map};
use crate::placing::fits;
use crate::view::View;
use placement::{Drain, DrainScope, Node, Retired, Topology, key};
use std::collections::BTreeSet;
use wire::control::{Compare, MetaRequest, Write};
use wire::{DiskUuid, NodeId, PgId, PoolId, Revision, SliceId};

impl Keys {
    /// Where a new copy may go, now or when absent nodes are back.
    pub(super) fn topology(&self) -> Result<Topology, AdminError> {
        let view = self.view()?;
        Ok(view.topology().without(&view.emptied()))
    }

    fn known(&self, node: NodeId) -> Result<Compare, AdminError> {
        let known = || -> Result<Vec<String>, AdminError> {
            Ok(self.all::<Node>(key::NODES)?.iter().map(|node| node.id.to_string()).take(10).collect())
        };
        match self.get::<Node>(&key::node(node))? {
            Some(_) => Ok(Compare::Exists { key: key::node(node) }),
            None => Err(AdminError::NotFound { kind: "node", name: node.to_string(), known: known()? }),
        }
    }
}

fn is_down(node: NodeId) -> Compare {
    Compare::ModRevision { key: key::live(node), revision: Revision(0) }
}

/// What `drain_node` and `undrain_node` need to know.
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
    let (view, request) = (keys.view()?, drain_what_fits(keys, node, wanted)?);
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
    let pools = view.pools().values().filter(|pool| !pool.removing);
    pools
        .filter_map(|pool| {
            Some((
                pool.id,
                AdminError::NoRoom { node, pool: pool.name.clone(), why: fits(&rest, pool).err()? },
            ))
        })
        .collect()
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
    let compares = vec![keys.known(node)?, keys.unchanged(key::drain(node))];
    Ok(keys.guarded(compares, vec![put(key::drain(node), &drain)?]))
}

/// Ends a drain. Fine when there is none.
pub fn undrain_node(keys: &Keys, node: NodeId) -> Result<MetaRequest, AdminError> {
    let writes = vec![Write::Delete { key: key::drain(node) }];
    Ok(MetaRequest::Txn { compares: vec![keys.known(node)?], writes })
}

/// `forget_node` where nothing may be lost.
pub fn remove_node(keys: &Keys, node: NodeId) -> Result<MetaRequest, AdminError> {
    forget_node(keys, node, &Retired::default()).map(|(_, request)| request)
}

/// Forgets a node that will not come back; its copies and its vote go to others. Refused while it is up. If it has the last copy of
/// something, `how.loss_accepted` is needed, and its disks are retired. Returns the PGs of which no complete copy is left.
pub fn forget_node(keys: &Keys, node: NodeId, how: &Retired) -> Result<(Vec<PgId>, MetaRequest), AdminError> {
    let view = keys.view()?;
    let own: Vec<DiskUuid> = view.disks_of(node).collect();
    // One that was forgotten before may have left a vote or a loss behind; one that has joined may never have run.
    if own.is_empty() && !view.out().contains(&node) && !keys.items.contains_key(&key::joined(node)) {
        keys.known(node)?;
    }
    if view.live().contains_key(&node) {
        return Err(AdminError::StillUp(node));
    }
    let slices = own.iter().flat_map(|disk| disks::slices_of(&view, *disk)).collect();
    let mut risk = Risk::of(keys, &view, &slices, how.loss_accepted)?;
    let retired = if risk.endangered.is_empty() { Vec::new() } else { own };
    let (lost, mut writes) = disks::retire(keys, &view, retired, how, &mut risk)?;
    risk.compares.extend([keys.unchanged(key::node(node)), is_down(node)]);
    writes.extend([key::node(node), key::drain(node), key::joined(node)].map(|key| Write::Delete { key }));
    writes.extend(
        view.layout.nodes.get(&node).map(|_| Write::Delete { key: placement::layout::node_key(node) }),
    );
    writes.push(super::join::spend_number(keys, node)?);
    writes.extend([Write::DeletePrefix { prefix: key::new_disks_of(node) }, put(key::out(node), &true)?]);
    Ok((lost, keys.guarded(risk.compares, writes)))
}

/// Why no dead node is marked out now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OutWaits {
    /// Half of the hosts or more are down: more likely a switch than so many deaths.
    ManyDown,
    /// The copies of the host that went out before are being made.
    Recovery,
}

/// See `OutWaits`.
pub fn out_waits(view: &View) -> Option<OutWaits> {
    let emptied = view.emptied();
    let hosts = |counts: &dyn Fn(&NodeId) -> bool| {
        let nodes = view.nodes().values().filter(|node| counts(&node.id));
        nodes.map(|node| node.host.as_str()).collect::<BTreeSet<_>>().len()
    };
    let is_up = |node: &NodeId| view.live().contains_key(node);
    if 2 * hosts(&is_up)
        <= hosts(&|node| is_up(node) || !view.out().contains(node) && !emptied.contains(node))
    {
        return Some(OutWaits::ManyDown);
    }
    let is_out = |slice: &SliceId| view.home(*slice).is_some_and(|home| view.out().contains(&home.node));
    let room = view.room();
    let recovers = !view.out().is_empty()
        && view.pools().values().filter(|pool| !pool.removing).any(|pool| {
            let moves = fits(&room, pool).is_ok();
            view.pgs_of_pool(pool.id).map(|(_, entry)| &entry.record).any(|record| {
                let fills = record.primary.is_some()
                    && record.acting.iter().any(|slice| !record.in_sync.contains(slice));
                fills || moves && record.target.iter().any(is_out)
            })
        });
    recovers.then_some(OutWaits::Recovery)
}

/// Marks the dead nodes of one host out, if that may be done now.
pub fn mark_out(view: &View, dead: &BTreeSet<NodeId>) -> Option<MetaRequest> {
    let nodes = || dead.difference(view.out()).filter_map(|node| view.nodes().get(node));
    let host = &nodes().next().filter(|_| out_waits(view).is_none())?.host;
    tracing::warn!(host, "a host has been down for too long: its data is re-replicated");
    let marks = nodes()
        .filter(|node| node.host == *host)
        .filter_map(|node| Some((is_down(node.id), put(key::out(node.id), &true).ok()?)));
    let (compares, writes) = marks.unzip();
    Some(MetaRequest::Txn { compares, writes })
}

/// Clears the mark of a node that is back, or that is forgotten and has no vote.
pub fn mark_in(view: &View, roster: &Roster) -> Option<MetaRequest> {
    let is_over = |node: &&NodeId| {
        view.live().contains_key(node) || !view.nodes().contains_key(node) && !roster.has(**node)
    };
    let node = *view.out().iter().find(is_over)?;
    Some(MetaRequest::Txn {
        compares: vec![view.node_unchanged(node)],
        writes: vec![Write::Delete { key: key::out(node) }],
    })
}
