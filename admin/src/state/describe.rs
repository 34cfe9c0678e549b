//! Names and messages about the cluster's state that `status`, `explain`, `tasks` and plans share.

use super::ClusterState;
use crate::units::{ByteSize, Seconds};
use meta::pg::may_serve;
use meta::placing::fits;
use meta::txn::forecast::{FILL_BYTES_PER_SECOND, Forecast};
use meta::txn::nodes::{MarkOutBlocker, mark_out_blocker};
use meta::txn::{counted, some_of, votes};
use placement::{Node, PgRecord};
use std::collections::BTreeSet;
use wire::{NodeId, PgId, SliceId};

impl ClusterState {
    /// A node's name in messages, such as `node 2 (host2)`.
    pub fn node_name(&self, node: NodeId) -> String {
        let host = self.view.nodes().get(&node).map_or("not in the cluster", |node| &node.host);
        format!("node {node} ({host})")
    }

    /// A slice's name in messages, such as `host2:nvme0n1/3`.
    pub fn slice_name(&self, slice: SliceId) -> String {
        if let Some(name) = self.registered_slice_name(slice) {
            return name;
        }

        match self.disk_record_of(slice) {
            Some(disk) => format!("a former disk of {}", self.node_name(disk.node)),
            None => format!("slice {slice}"),
        }
    }

    fn registered_slice_name(&self, slice: SliceId) -> Option<String> {
        let node = self.view.nodes().get(&self.view.home(slice)?.node)?;

        for disk in &node.disks {
            let Some(index) = disk.slices.iter().position(|candidate| candidate.id == slice) else {
                continue;
            };

            let short_name = basename(&disk.path);
            let is_unique =
                node.disks.iter().filter(|other| basename(&other.path) == short_name).count() == 1;
            let disk_name = if is_unique { short_name } else { &disk.path };
            return Some(format!("{}:{disk_name}/{index}", node.host));
        }
        None
    }

    /// Says whether and when the data of a node that is down is re-replicated.
    pub fn recovery_outlook(&self, node: NodeId) -> String {
        if let Some(obstacle) = self.recovery_obstacle(node) {
            return obstacle;
        }
        if self.view.out().contains(&node) {
            return format!(
                "it is out, and others have taken its place: start it, or `drystone node rm {node}`"
            );
        }
        if self.view.pgs_of_node(node).is_empty() {
            return "it holds nothing".to_owned();
        }
        let Some(grace_s) = self.view.grace_s(node) else {
            return "its data is not re-replicated while noout is set".to_owned();
        };

        let condition = match mark_out_blocker(&self.view) {
            Some(MarkOutBlocker::ManyDown) => {
                return "its data is not re-replicated while half of the hosts are down".to_owned();
            }
            Some(_) => ", and the recovery in progress has ended",
            None => "",
        };
        format!("its data is re-replicated once it has been down for {}{condition}", Seconds(grace_s))
    }

    /// Says why the data of a node that is down cannot be re-replicated, however long one waits.
    fn recovery_obstacle(&self, node: NodeId) -> Option<String> {
        let view = &self.view;
        if view.holdings().unsettled().is_some() {
            return Some("the metadata was restored, and does not know yet what it holds".to_owned());
        }

        let mut waiting = Vec::new();
        for (pg, record) in self.pg_records() {
            let has_copy = record.in_sync.iter().any(|slice| self.is_slice_on(*slice, node));
            if has_copy && !self.has_enough_sources(pg, record) {
                waiting.push(pg);
            }
        }
        if !waiting.is_empty() {
            let shards = if self.any_erasure_coded(&waiting) { ", or too few other shards" } else { "" };
            return Some(format!(
                "{} no other complete copy that is up{shards}, and must wait for it",
                counted(waiting.len(), "PG has", "PGs have")
            ));
        }

        let node_pgs = view.pgs_of_node(node);
        let remaining = view.room().without(&[node].into());
        for pool in view.pools().values() {
            let uses_node = node_pgs.iter().any(|pg| pg.pool == pool.id);
            if uses_node && fits(&remaining, pool).is_err() {
                let copies = pool.scheme().worded("copies");
                return Some(format!(
                    "pool {} has no other place for its {copies}: start it, or add a host",
                    pool.name
                ));
            }
        }

        let down_domain =
            meta::domains::down_domains(view).into_iter().find(|domain| domain.nodes.contains(&node))?;
        Some(format!(
            "its data is not re-replicated while all of {} {} is down",
            down_domain.level, down_domain.label
        ))
    }

    /// Says what becomes of the vote of a node that is down, emptied or forgotten.
    pub fn vote_outlook(&self, node: NodeId) -> String {
        if self.roster.is_changing() {
            return "the voters are being changed".to_owned();
        }
        let Some((added, removed)) = votes::next_change(&self.view, &self.roster, &BTreeSet::from([node]))
        else {
            return "no node can take its vote: add one (it needs no disk), or see `drystone meta voters rm`"
                .to_owned();
        };

        let when = if votes::is_dismissed(&self.view, node) {
            String::new()
        } else if let Some(grace_s) = self.view.grace_s(node) {
            format!(" once it has been down for {}", Seconds(grace_s))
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

    /// Warns of what would stop serving if a node were stopped now. The list is empty if that is safe.
    pub fn stop_warnings(&self, node: NodeId) -> Vec<String> {
        let mut warnings = Vec::new();
        if !self.is_up(node) {
            return warnings;
        }

        let stopping = self.pg_records().filter(|(pg, record)| self.pg_depends_on(*pg, record, node)).count();
        if stopping > 0 {
            warnings.push(format!(
                "WARNING: while node {node} is stopped, {} minimum and cannot \
                 serve",
                counted(stopping, "PG is below its", "PGs are below their")
            ));
        }

        let is_voting = self.roster.voters.contains(&node) && self.cannot_vote(node).is_none();
        if is_voting && self.spare_voters() == 0 {
            warnings.push(format!(
                "WARNING: while node {node} is stopped, the metadata has no majority and nothing serves"
            ));
        }
        warnings
    }

    /// Whether a placement group has an acting member on `node`, and could not serve without it.
    fn pg_depends_on(&self, pg: PgId, record: &PgRecord, node: NodeId) -> bool {
        if !record.acting.iter().any(|slice| self.is_slice_on(*slice, node)) {
            return false;
        }

        let acting = record.acting.iter().copied();
        let remaining: Vec<SliceId> =
            acting.filter(|slice| self.view.serves(*slice) && !self.is_slice_on(*slice, node)).collect();
        self.view.pools().get(&pg.pool).is_some_and(|pool| !may_serve(&remaining, record, pool))
    }

    /// Warns if nodes with disks have the same host name, and so count as one failure domain.
    pub fn shared_host_warning(&self) -> Option<String> {
        let storage_nodes: Vec<&Node> =
            self.view.nodes().values().filter(|node| !node.disks.is_empty()).collect();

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
}

fn basename(path: &str) -> &str {
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}

/// Says how much data is to be moved, and how long that takes.
pub fn describe_forecast(forecast: &Forecast) -> String {
    if forecast.copies == 0 {
        return "no data moves".to_owned();
    }

    let size = ByteSize(forecast.bytes);
    let time = Seconds(forecast.seconds.max(1));
    let rate = ByteSize(FILL_BYTES_PER_SECOND);
    format!(
        "{} to be made, about {size}: roughly {time} at {rate}/s per disk",
        counted(forecast.copies, "copy of a PG is", "copies of PGs are")
    )
}
