//! The nodes that keep the metadata change.

use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, Members};
use admin_cluster::context::Context;
use admin_cluster::error::VotersProblem;
use admin_cluster::operation::{
    ApplyResult, Definition, Done, Operation, Outcome, PlanResult, Planned, RequiredRole, done, require,
};
use admin_cluster::plan::Plan;
use admin_cluster::state::ClusterState;
use admin_cluster::units::Wait;
use clap::Args;
use meta::txn::votes::{self, Roster};
use placement::key;
use schemars::JsonSchema;
use serde::Deserialize;
use std::collections::BTreeSet;
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::control::{MetaRequest, VoterAddress, VoterRole, Write};
use wire::{NodeId, Status};

pub(crate) const OPERATIONS: &[Definition] = &[
    Definition::of::<Add>("meta/voters-add"),
    Definition::of::<Remove>("meta/voters-rm"),
    Definition::of::<Replace>("meta/voters-replace"),
    Definition::of::<Cancel>("meta/voters-cancel"),
];

/// How long a change may take when nothing is said: most of it is filling the new voters.
pub const WAIT_SECS: u64 = 120;
/// How long a refusal for voters that were not heard is tried again: the leader forgets whom it has heard twice a second.
const QUORUM_RETRY_LIMIT: Duration = Duration::from_secs(2);
/// Pause between two polls of a change.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Has more nodes vote.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Add {
    /// The nodes, two at a time.
    #[arg(required = true)]
    pub nodes: Vec<NodeId>,
    #[command(flatten)]
    #[serde(flatten)]
    pub timeout: Timeout,
}

impl Operation for Add {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = PlannedVoters;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        VoterChange { add: self.nodes.clone(), remove: Vec::new() }.plan(cluster)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, planned: PlannedVoters) -> ApplyResult<Self> {
        planned.apply(cluster, self.timeout.duration())
    }
}

/// Has fewer nodes vote.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Remove {
    /// The voters, two at a time.
    #[arg(required = true)]
    pub nodes: Vec<NodeId>,
    #[command(flatten)]
    #[serde(flatten)]
    pub timeout: Timeout,
}

impl Operation for Remove {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = PlannedVoters;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        VoterChange { add: Vec::new(), remove: self.nodes.clone() }.plan(cluster)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, planned: PlannedVoters) -> ApplyResult<Self> {
        planned.apply(cluster, self.timeout.duration())
    }
}

/// Has another node vote in place of a voter.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Replace {
    /// The voter that is to go.
    pub old: NodeId,
    /// The node that is to vote.
    pub new: NodeId,
    #[command(flatten)]
    #[serde(flatten)]
    pub timeout: Timeout,
}

impl Operation for Replace {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = PlannedVoters;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        VoterChange { add: vec![self.new], remove: vec![self.old] }.plan(cluster)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, planned: PlannedVoters) -> ApplyResult<Self> {
        planned.apply(cluster, self.timeout.duration())
    }
}

#[derive(Debug, Args, Deserialize, JsonSchema)]
pub struct Timeout {
    /// Fail when it takes longer than this; the change itself continues [default: 2m].
    #[arg(long, value_name = "TIME")]
    pub wait: Option<Wait>,
}

impl Timeout {
    fn duration(&self) -> Duration {
        Duration::from_secs(self.wait.map_or(WAIT_SECS, |wait| wait.0))
    }
}

/// Voters that come and go in one step. The request may be repeated while that is in progress.
struct VoterChange {
    add: Vec<NodeId>,
    remove: Vec<NodeId>,
}

impl VoterChange {
    fn what(&self) -> String {
        let add = &self.add[..];
        let remove = &self.remove[..];
        match (add, remove) {
            ([new], [old]) => format!("replace voter {old} by node {new}"),
            (_, []) => format!("let nodes {} vote", list(add)),
            _ => format!("remove voters {}", list(remove)),
        }
    }

    fn is_done(&self, membership: &Members) -> bool {
        let votes = |node: &NodeId| {
            membership.members.iter().any(|member| member.node == *node && member.role != VoterRole::Learner)
        };
        self.add.iter().all(votes) && !self.remove.iter().any(votes)
    }

    /// Whether this very change is done or in progress.
    fn has_begun(&self, membership: &Members) -> bool {
        let in_target = |node: &NodeId| membership.target.contains(node);
        let is_in_progress = !membership.target.is_empty()
            && self.add.iter().all(in_target)
            && !self.remove.iter().any(in_target);
        self.is_done(membership) || is_in_progress
    }

    /// Checks a change that has not begun, and returns the addresses of the new voters.
    fn validate(&self, state: &ClusterState) -> Result<Vec<VoterAddress>, VotersProblem> {
        let mut addresses = Vec::new();
        for node in &self.add {
            addresses.push(address(state, *node)?);
        }

        let voters = &state.roster.voters;
        if self.add.iter().any(|node| voters.contains(node)) {
            return Err(VotersProblem::AlreadyVoter);
        }
        if self.remove.iter().any(|node| !voters.contains(node)) {
            return Err(VotersProblem::NoVoter);
        }
        Ok(addresses)
    }

    fn plan(self, cluster: &mut Cluster) -> Result<Planned<PlannedVoters, Done>, Error> {
        require(self.add.len() + self.remove.len() > 0, "change the voters", "name a node")?;
        let what = self.what();
        let add = &self.add;
        let remove = &self.remove;

        let membership = cluster.voters()?;
        if membership.settled && self.is_done(&membership) {
            return done("nothing to do: these are the voters already".into()).map(Planned::unchanged);
        }

        if !membership.target.is_empty() && !self.has_begun(&membership) {
            return Err(refusal(&what, Status::ChangeUnderWay));
        }

        let failed = |problem| Error::Voters { what: what.clone(), problem };
        let mut state = ClusterState::read(cluster)?;
        let addresses =
            if self.has_begun(&membership) { Vec::new() } else { self.validate(&state).map_err(failed)? };
        let request = MetaRequest::ChangeVoters { add: addresses, remove: remove.to_vec() };

        let voters = &mut state.roster.voters;
        voters.retain(|node| !remove.contains(node) && !add.contains(node));
        voters.extend(add);
        voters.sort_unstable();
        voters.dedup();
        if voters.len().is_multiple_of(2) {
            return Err(failed(VotersProblem::Count));
        }

        let effect = format!(
            "within seconds nodes {} keep the metadata; {} of them may fail then",
            list(voters),
            state.spare_voters()
        );

        // The number is the administrator's from now on.
        let forgets_number = add.len() != remove.len() && state.view.voters_wanted().is_some();
        let planned = PlannedVoters { change: self, before: membership, request, forgets_number };
        Ok(Planned::Confirm(planned, Plan::new(what, effect)))
    }
}

pub struct PlannedVoters {
    change: VoterChange,
    before: Members,
    request: MetaRequest,
    /// The cluster stops aiming for the number of voters that it was founded with.
    forgets_number: bool,
}

impl PlannedVoters {
    fn apply(self, cluster: &mut Cluster, wait: Duration) -> Result<Outcome<Done>, Error> {
        if self.forgets_number {
            let forget = Write::Delete { key: key::VOTERS_WANTED.to_owned() };
            retry_until(cluster, Deadline::after(wait), |cluster| {
                cluster.txn(Vec::new(), vec![forget.clone()])
            })?;
        }

        let deadline = Deadline::after(wait);
        if !self.change.has_begun(&self.before) {
            self.submit(cluster, deadline)?;
        }
        self.wait_until_settled(cluster, deadline, wait)
    }

    fn submit(&self, cluster: &mut Cluster, deadline: Deadline) -> Result<(), Error> {
        let what = self.change.what();
        let quorum_deadline = Deadline::after(QUORUM_RETRY_LIMIT);
        loop {
            let answer = cluster.change_voters(&what, self.request.clone());
            if matches!(answer, Ok(Ok(()))) {
                return Ok(());
            }

            // The request may have been carried out and its answer lost, which the membership shows.
            let membership = retry_until(cluster, deadline, Cluster::voters)?;
            if self.change.has_begun(&membership) {
                return Ok(());
            }

            match answer {
                Err(error) if deadline.passed() => return Err(error),
                Ok(Err(status)) if status != Status::QuorumAtRisk || quorum_deadline.passed() => {
                    return Err(refusal(&what, status));
                }
                _ => cluster.pause(POLL_INTERVAL)?,
            }
        }
    }

    fn wait_until_settled(
        &self,
        cluster: &mut Cluster,
        deadline: Deadline,
        wait: Duration,
    ) -> Result<Outcome<Done>, Error> {
        let what = self.change.what();
        loop {
            let membership = retry_until(cluster, deadline, Cluster::voters)?;
            if membership.settled && self.change.is_done(&membership) {
                let voters: Vec<NodeId> = membership.members.iter().map(|member| member.node).collect();
                return done(format!("nodes {} keep the metadata now", list(&voters)));
            }

            if membership.target.is_empty() && !self.change.is_done(&membership) {
                return Err(Error::Voters { what, problem: VotersProblem::Cancelled });
            }
            if deadline.passed() {
                let learner = membership.members.iter().find(|member| member.role == VoterRole::Learner);
                let problem = VotersProblem::TimedOut {
                    seconds: wait.as_secs(),
                    learner: learner.map(|member| (member.node, member.behind, member.heard)),
                };
                return Err(Error::Voters { what, problem });
            }
            cluster.wait_for_change()?;
        }
    }
}

/// Gives up a change whose new voters do not vote yet.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Cancel {}

impl Operation for Cancel {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = ();
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        // In a real run the leader decides.
        if context.is_dry_run() && cluster.voters()?.target.is_empty() {
            return Err(cancel_refusal(Status::NotFound));
        }

        let plan = Plan::with("give up the change of the voters".into(), ["they stay those that they were"]);
        Ok(Planned::Proceed((), plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (): ()) -> ApplyResult<Self> {
        let answer = cluster.change_voters("give up the change", MetaRequest::CancelVoters)?;
        answer.map_err(cancel_refusal)?;
        done("the change is given up; the voters are those they were".into())
    }
}

/// Nodes in a sentence.
pub fn list(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
}

fn cancel_refusal(status: Status) -> Error {
    let what = "give up the change";
    let problem = match status {
        Status::ChangeUnderWay => VotersProblem::TooLate,
        Status::NotFound => VotersProblem::NothingToCancel,
        other => return refusal(what, other),
    };
    Error::Voters { what: what.to_owned(), problem }
}

fn refusal(what: &str, status: Status) -> Error {
    let problem = match status {
        Status::ChangeUnderWay => VotersProblem::InProgress,
        Status::VoterCount => VotersProblem::Count,
        Status::QuorumAtRisk => VotersProblem::Quorum,
        Status::Exists => VotersProblem::AlreadyVoter,
        Status::NotFound => VotersProblem::NoVoter,
        other => VotersProblem::Other(other),
    };
    Error::Voters { what: what.to_owned(), problem }
}

/// Where a node that is to vote is reached; it must be up, and stay.
fn address(state: &ClusterState, node: NodeId) -> Result<VoterAddress, VotersProblem> {
    match state.view.nodes().get(&node) {
        None => Err(VotersProblem::UnknownNode(node)),
        Some(_) if !state.is_up(node) => Err(VotersProblem::NodeDown(node)),
        Some(_) if votes::is_dismissed(&state.view, node) => Err(VotersProblem::NodeDrained(node)),
        Some(record) => Ok(VoterAddress { node, address: record.control.to_string() }),
    }
}

/// Asks again while there is no answer: a change of the voters may change the leader, and the node that is asked.
fn retry_until<T>(
    cluster: &mut Cluster,
    deadline: Deadline,
    ask: impl Fn(&mut Cluster) -> Result<T, Error>,
) -> Result<T, Error> {
    loop {
        match ask(cluster) {
            Err(Error::Admin { .. }) if !deadline.passed() => cluster.pause(POLL_INTERVAL)?,
            result => return result,
        }
    }
}

/// Waits until a node that was emptied or forgotten has given its vote away, or cannot, and returns a note that says which. It takes the
/// reconciler's steps itself, so that it need not wait for the reconciler's next round.
pub(crate) fn transfer_vote(cluster: &mut Cluster, node: NodeId, was_voter: bool) -> Result<String, Error> {
    let deadline = Deadline::after(Duration::from_secs(WAIT_SECS));
    loop {
        let keys = retry_until(cluster, deadline, |cluster| cluster.keys(&meta::txn::reads_map()))?;
        let membership = retry_until(cluster, deadline, Cluster::voters)?;
        let state = ClusterState::from_keys(keys, Roster::of(&membership.members))?;

        let is_voter = state.roster.has(node);
        if !is_voter && !was_voter {
            return Ok(String::new());
        }

        if membership.settled {
            if !is_voter {
                let voters = list(&state.roster.voters);
                return Ok(format!("\nit has given its vote away: nodes {voters} keep the metadata"));
            }

            let Some(step) = votes::next_step(&state.view, &state.roster, &BTreeSet::new()) else {
                return Ok(still_voter_warning(&state, node));
            };
            // A step that fails is planned again in the next round.
            drop(cluster.attempt(step));
        }

        if deadline.passed() {
            return Err(Error::TimedOut {
                what: format!("the vote of node {node} to move"),
                seconds: WAIT_SECS,
            });
        }
        cluster.pause(POLL_INTERVAL)?;
    }
}

fn still_voter_warning(state: &ClusterState, node: NodeId) -> String {
    let mut text = format!("\nWARNING: it still counts as a metadata voter; {}", state.vote_outlook(node));
    for risk in state.stop_warnings(node) {
        text += &format!("\n{risk}");
    }
    text
}
