//! `explain node`: what a node holds, whether it can be stopped, and what its loss would mean.

use super::{DISK_FAULTS, Explainer};
use admin_cluster::Error;
use admin_cluster::state::ClusterState;
use admin_cluster::units::ByteSize;
use meta::disk_status::DiskStatus;
use meta::drains::{PgCounts, left_on_node};
use meta::problems::{ProblemKind, Scope};
use meta::txn::disks::slices_of;
use meta::txn::forecast::Forecast;
use meta::txn::nodes::pools_that_need;
use meta::txn::{counted, votes};
use meta::what_if::{Fate, StopImpact, StopVerdict, fate_without};
use placement::PgRecord;
use std::collections::BTreeSet;
use wire::{NodeId, PgId, SliceId};

impl Explainer<'_> {
    /// Explains the node with this ID, or all nodes with this host name.
    pub(super) fn explain_nodes(&mut self, name: &str) -> Result<(), Error> {
        for node in self.state.view.nodes().values() {
            if node.id.to_string() == name || node.host == name {
                self.explain_node(node.id);
            }
        }

        if self.findings.is_empty() {
            return Err(Error::not_found("node", name));
        }
        Ok(())
    }

    fn explain_node(&mut self, node: NodeId) {
        let state = self.state;
        let liveness = if state.is_up(node) {
            "up".to_owned()
        } else {
            format!("down; {}", state.recovery_outlook(node))
        };
        self.report(format!("{} is {liveness}", state.node_name(node)));

        let PgCounts { primaries, copies } = state.pg_counts(node);
        self.report(format!(
            "it is a member of {}, and the primary of {primaries}",
            counted(copies, "PG", "PGs")
        ));

        self.report_disks(node);
        self.report_vote(node);

        // What has been said above is left out.
        self.report_problems(|problem| match problem.subject.scope {
            Scope::Node(affected) => {
                affected == node
                    && !matches!(
                        problem.kind,
                        ProblemKind::NodeDown | ProblemKind::VoterDown | ProblemKind::VoterLeaving
                    )
            }
            Scope::Disk(disk) => {
                !DISK_FAULTS.contains(&problem.kind) && state.view.disks_of(node).any(|own| own == disk)
            }
            Scope::Metadata => state.roster.has(node),
            Scope::Client | Scope::Key => problem.may_stem_from(Scope::Node(node)),
            _ => false,
        });

        if let Some(impact) = state.stop_impact(node) {
            self.report_losses(node);
            self.report_stop_safety(node, impact);
        } else if state.view.connectivity.is_excluded(node) {
            self.advise("repair its network first: it may be running, and unable to keep its lease");
        } else {
            self.advise_rescue(state.view.disks_of(node).flat_map(|disk| slices_of(&state.view, disk)));
            let flag = self.data_loss_flag_for_node(node);
            self.advise(format!("start it; if it is lost for good: `drystone node rm {node}{flag}`"));
        }
    }

    fn report_disks(&mut self, node: NodeId) {
        for disk in self.state.disks().iter().filter(|disk| disk.node == node) {
            let disk_state = disk.state();
            let without_details = disk_state.split(':').next().unwrap_or(&disk_state);
            self.report(format!("  {}, {}: {without_details}", disk.path, ByteSize(disk.size_bytes)));
            self.report_disk_problem(disk);
        }
    }

    fn report_vote(&mut self, node: NodeId) {
        let state = self.state;
        if !state.roster.has(node) {
            self.report("it is not a metadata voter");
        } else if state.is_up(node) && !votes::is_dismissed(&state.view, node) {
            self.report("it is a metadata voter");
        } else {
            self.report(format!("it is a metadata voter; {}", state.vote_outlook(node)));
        }
    }

    fn report_stop_safety(&mut self, node: NodeId, impact: StopImpact) {
        self.stop = self.stop.max(Some(impact.verdict));

        let warnings = self.state.stop_warnings(node);
        if warnings.is_empty() {
            self.report(match left_on_node(&self.state.view, node) {
                Some(left) => format!("its drain has {left} to go, but no client would stop if it did"),
                None => "it can be stopped now without stopping any client".to_owned(),
            });
        }
        self.findings.extend(warnings);
        if impact.unprotected > 0 {
            let pgs = counted(impact.unprotected, "PG has", "PGs have");
            self.report(format!("while it is stopped, {pgs} no redundancy"));
        }

        let can_be_drained = pools_that_need(&self.state.view, node).is_empty();
        match impact.verdict {
            StopVerdict::Safe if impact.on_suspects == 0 => {}
            _ if can_be_drained && !impact.loses_majority && !impact.needs_unreliable_node => {
                self.advise("leave it running, or drain it before it is stopped")
            }
            StopVerdict::Unavoidable => self.advise("stop it only at a time when clients may wait"),
            _ => self.advise("leave it running until what `drystone status` names is repaired"),
        }
    }

    /// Says what would be healed if the node or its largest disk were lost for good.
    fn report_losses(&mut self, node: NodeId) {
        let state = self.state;
        let own: Vec<DiskStatus> = state.disks().into_iter().filter(|disk| disk.node == node).collect();
        let sound = own.iter().filter(|disk| disk.slices_failed == 0);
        if let Some(largest) = sound.max_by_key(|disk| disk.size_bytes).filter(|_| own.len() > 1) {
            self.report_loss(&largest.path, slices_of(&state.view, largest.disk).collect());
        }

        if !own.is_empty() {
            self.report_loss(
                "the node",
                own.iter().flat_map(|disk| slices_of(&state.view, disk.disk)).collect(),
            );
        }
    }

    fn report_loss(&mut self, name: &str, slices: BTreeSet<SliceId>) {
        let ClusterState { view, reports, .. } = self.state;
        let is_lost = |slice| slices.contains(&slice);
        let is_unreadable = |(pg, record): &(PgId, &PgRecord)| {
            let pool = view.pools().get(&pg.pool).filter(|_| record.in_sync.iter().copied().any(is_lost));
            pool.is_some_and(|pool| fate_without(view, pool, record, &is_lost) == Fate::Unreadable)
        };
        let unreadable = self.state.pg_records().filter(is_unreadable).count();
        let forecast = Forecast::without(view, reports, &slices);

        let outcome = if unreadable > 0 {
            format!("{} too few complete members up", counted(unreadable, "PG would have", "PGs would have"))
        } else if let Some((pool, _)) = forecast.unplaced.first() {
            format!("pool {pool} would stay degraded until it is replaced, for lack of another place")
        } else if forecast.lacking_room > 0 {
            self.advise("add disks or hosts, or keep a spare disk at hand");
            let pgs = counted(forecast.lacking_room, "PG", "PGs");
            format!("{pgs} would stay degraded until it is replaced, for lack of room")
        } else if let Some((other, _)) = forecast.too_full {
            self.advise("add disks or hosts, or keep a spare disk at hand");
            format!("some PGs would stay degraded, because the copies that node {other} is to get do not fit")
        } else {
            "all copies would be made again".to_owned()
        };
        self.report(format!("if {name} were lost, {outcome}"));
    }
}
