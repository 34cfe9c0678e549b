//! What becomes of the data and the vote of a node that is gone. Problems, tasks and plans share these messages.

use crate::placing::fits;
use crate::txn::nodes::{MarkOutBlocker, mark_out_blocker};
use crate::txn::spread::Domain;
use crate::txn::votes::{self, Roster};
use crate::txn::{counted, format_seconds, some_of};
use crate::view::{PgEntry, View};
use placement::Node;
use std::collections::BTreeSet;
use wire::{NodeId, PgId, SliceId};

/// Says whether and when the data of a node that is down is re-replicated.
pub fn recovery_outlook(view: &View, node: NodeId) -> String {
    if let Some(obstacle) = recovery_obstacle(view, node) {
        return obstacle;
    }
    if view.out().contains(&node) {
        let is_own = |slice: &SliceId| view.home(*slice).is_some_and(|home| home.node == node);
        let is_kept =
            |pg: &PgId| view.pgs().get(pg).is_some_and(|entry| entry.record.target.iter().any(is_own));
        let condition =
            if view.pgs_of_node(node).iter().any(is_kept) { " as far as they have room" } else { "" };
        return format!("it is out, and others have taken its place{condition}");
    }
    if view.pgs_of_node(node).is_empty() {
        return "it holds nothing".to_owned();
    }
    let Some(grace_s) = view.grace_s(node) else {
        return "its data is not re-replicated while noout is set".to_owned();
    };

    let condition = match mark_out_blocker(view) {
        Some(MarkOutBlocker::ManyDown) => {
            return "its data is not re-replicated while half of the hosts are down".to_owned();
        }
        Some(_) => ", and the recovery in progress has ended",
        None => "",
    };
    format!("its data is re-replicated once it has been down for {}{condition}", format_seconds(grace_s))
}

/// Says why the data of a node that is down cannot be re-replicated, however long one waits.
fn recovery_obstacle(view: &View, node: NodeId) -> Option<String> {
    if view.holdings().unsettled().is_some() {
        return Some("the metadata was restored, and does not know yet what it holds".to_owned());
    }

    let node_pgs = view.pgs_of_node(node);
    let mut waiting = Vec::new();
    for &pg in &node_pgs {
        let Some(PgEntry { record, .. }) = view.pgs().get(&pg) else { continue };
        let has_copy =
            record.in_sync.iter().any(|slice| view.home(*slice).is_some_and(|home| home.node == node));
        if has_copy && !view.scheme(pg.pool).suffice(record, |slice| view.serves(slice)) {
            waiting.push(pg);
        }
    }
    if !waiting.is_empty() {
        let is_coded = waiting.iter().any(|pg| view.scheme(pg.pool).code().is_some());
        let shards = if is_coded { ", or too few other shards" } else { "" };
        return Some(format!(
            "{} no other complete copy that is up{shards}, and must wait for it",
            counted(waiting.len(), "PG has", "PGs have")
        ));
    }

    let remaining = view.room().without(&[node].into());
    for pool in view.pools().values() {
        let uses_node = node_pgs.iter().any(|pg| pg.pool == pool.id);
        if uses_node && fits(&remaining, pool).is_err() {
            let copies = pool.scheme().worded("copies");
            let domain = Domain::of(pool, &remaining.spread(pool.id)).0.word();
            return Some(format!(
                "pool {} has no other place for its {copies} until a {domain} is added",
                pool.name
            ));
        }
    }

    let down_domain =
        crate::domains::down_domains(view).into_iter().find(|domain| domain.nodes.contains(&node))?;
    Some(format!(
        "its data is not re-replicated while all of {} {} is down",
        down_domain.level, down_domain.label
    ))
}

/// Says what becomes of the vote of a node that is down, emptied or forgotten.
pub fn vote_outlook(view: &View, roster: &Roster, node: NodeId) -> String {
    if roster.is_changing() {
        return "the voters are being changed".to_owned();
    }
    let Some((added, removed)) = votes::next_change(view, roster, &BTreeSet::from([node])) else {
        return "no node can take its vote: add one (it needs no disk), or see `drystone meta voters rm`"
            .to_owned();
    };

    let when = if votes::is_dismissed(view, node) {
        String::new()
    } else if let Some(grace_s) = view.grace_s(node) {
        format!(" once it has been down for {}", format_seconds(grace_s))
    } else {
        " once noout is unset".to_owned()
    };

    if !removed.contains(&node) {
        return format!("its vote moves after that of another node{when}");
    }
    match added.first() {
        Some(successor) => format!("its vote goes to node {}{when}", successor.node),
        None => format!(
            "no node can take its vote: nodes {} stop voting, until there are nodes for both votes",
            some_of(&removed)
        ),
    }
}

/// Warns if nodes with disks have the same host name, and so count as one failure domain.
pub fn shared_host_warning(view: &View) -> Option<String> {
    let storage_nodes: Vec<&Node> = view.nodes().values().filter(|node| !node.disks.is_empty()).collect();

    for Node { host, .. } in &storage_nodes {
        let on_host: Vec<NodeId> =
            storage_nodes.iter().filter(|node| node.host == *host).map(|node| node.id).collect();
        if on_host.len() > 1 {
            return Some(format!(
                "nodes {} have the same host name, {host}, and count as one host: if they are different \
                 machines, set node.host on each and restart it",
                some_of(&on_host)
            ));
        }
    }
    None
}
