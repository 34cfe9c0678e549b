//! `explain node`: what a node holds, and whether it can be stopped.

use super::{DISK_FAULTS, Explainer};
use crate::Error;
use crate::state::PgCounts;
use crate::units::ByteSize;
use meta::problems::{ProblemKind, Scope};
use meta::txn::disks::slices_of;
use meta::txn::{counted, votes};
use wire::NodeId;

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

        if state.is_up(node) {
            self.report_stop_safety(node);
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
            self.report("it is no metadata voter");
        } else if state.is_up(node) && !votes::is_dismissed(&state.view, node) {
            self.report("it is a metadata voter");
        } else {
            self.report(format!("it is a metadata voter; {}", state.vote_outlook(node)));
        }
    }

    fn report_stop_safety(&mut self, node: NodeId) {
        let warnings = self.state.stop_warnings(node);
        if warnings.is_empty() {
            self.report("it can be stopped now without stopping any client");
        } else {
            self.findings.extend(warnings);
            self.advise("leave it running, or drain it before it is stopped");
        }
    }
}
