//! The nodes that keep the metadata change.

use super::{Applied, Next, Operation, Planned, done, require};
use crate::Error;
use crate::cluster::{Cluster, Members};
use crate::context::Context;
use crate::error::VotersProblem;
use crate::plan::Plan;
use crate::state::ClusterState;
use meta::txn::votes::{self, Roster};
use placement::key;
use std::collections::BTreeSet;
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::control::{MetaRequest, VoterAddress, VoterRole, Write};
use wire::{NodeId, Status};

/// How long a change may take when nothing is said: most of it is filling the new voters.
pub const WAIT_SECS: u64 = 120;
/// How long a refusal for voters that were not heard is tried again: the leader forgets whom it has heard twice a second.
const HEARD_LIMIT: Duration = Duration::from_secs(2);
/// Pause between two polls of a change.
const LOOK_PAUSE: Duration = Duration::from_millis(50);

/// Adds and removes voters in one step. The request may be repeated while that continues.
#[derive(Debug)]
pub struct Change {
    /// Nodes that are to vote.
    pub add: Vec<NodeId>,
    /// Voters that are to go.
    pub remove: Vec<NodeId>,
    /// It fails after this many seconds; the change goes on all the same.
    pub wait_s: u64,
}

impl Change {
    fn what(&self) -> String {
        let (add, remove) = (&self.add[..], &self.remove[..]);
        match (add, remove) {
            ([new], [old]) => format!("replace voter {old} by node {new}"),
            (_, []) => format!("let nodes {} vote", list(add)),
            _ => format!("remove voters {}", list(remove)),
        }
    }

    fn is_done(&self, now: &Members) -> bool {
        let votes =
            |node: &NodeId| now.members.iter().any(|m| m.node == *node && m.role != VoterRole::Learner);
        self.add.iter().all(votes) && !self.remove.iter().any(votes)
    }

    /// Whether this very change is done or in progress.
    fn has_begun(&self, now: &Members) -> bool {
        let joins = |node: &NodeId| now.target.contains(node);
        self.is_done(now)
            || !now.target.is_empty() && self.add.iter().all(joins) && !self.remove.iter().any(joins)
    }
}

impl Operation for Change {
    type Subject = (Members, MetaRequest, bool);

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        require(self.add.len() + self.remove.len() > 0, "change the voters", "name a node")?;
        let (what, add, remove) = (self.what(), &self.add, &self.remove);
        let now = cluster.voters()?;
        if now.settled && self.is_done(&now) {
            return done("nothing to do: these are the voters already".into()).map(Next::Nothing);
        }
        if !now.target.is_empty() && !self.has_begun(&now) {
            return Err(refusal(&what, Status::ChangeUnderWay, false));
        }
        let failed = |problem| Error::Voters { what: what.clone(), problem };
        let mut current = ClusterState::read(cluster)?;
        let new = add.iter().filter(|_| !self.has_begun(&now)).map(|node| address(&current, *node));
        let request = MetaRequest::ChangeVoters {
            add: new.collect::<Result<_, _>>().map_err(failed)?,
            remove: remove.to_vec(),
        };
        let voters = &mut current.roster.voters;
        if !self.has_begun(&now) && add.iter().any(|node| voters.contains(node)) {
            return Err(failed(VotersProblem::AlreadyVoter));
        }
        if !self.has_begun(&now) && remove.iter().any(|node| !voters.contains(node)) {
            return Err(failed(VotersProblem::NoVoter));
        }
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
            current.spare_voters()
        );
        // The number is the administrator's from now on.
        let forgets_number = add.len() != remove.len() && current.view.voters_wanted().is_some();
        Ok(Next::Ask((now, request, forgets_number), Plan::new(what, effect)))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, subject: Self::Subject) -> Applied<Self> {
        let ((now, request, forgets_number), what, wait) =
            (subject, self.what(), Duration::from_secs(self.wait_s));
        if forgets_number {
            let forget = Write::Delete { key: key::VOTERS_WANTED.to_owned() };
            patiently(cluster, Deadline::after(wait), |cluster| {
                cluster.txn(Vec::new(), vec![forget.clone()])
            })?;
        }
        let (deadline, heard) = (Deadline::after(wait), Deadline::after(HEARD_LIMIT));
        while !self.has_begun(&now) {
            let answer = cluster.change_voters(&what, request.clone());
            // The request may have been carried out and its answer lost: the members tell.
            if matches!(answer, Ok(Ok(()))) || self.has_begun(&patiently(cluster, deadline, Cluster::voters)?)
            {
                break;
            }
            match answer {
                Err(error) if deadline.passed() => return Err(error),
                Ok(Err(status)) if status != Status::QuorumAtRisk || heard.passed() => {
                    return Err(refusal(&what, status, false));
                }
                _ => cluster.pause(LOOK_PAUSE)?,
            }
        }
        loop {
            let now = patiently(cluster, deadline, Cluster::voters)?;
            if now.settled && self.is_done(&now) {
                let voters: Vec<NodeId> = now.members.iter().map(|member| member.node).collect();
                return done(format!("nodes {} keep the metadata now", list(&voters)));
            }
            if now.target.is_empty() && !self.is_done(&now) {
                return Err(Error::Voters { what, problem: VotersProblem::Cancelled });
            }
            if deadline.passed() {
                let lags = now.members.iter().find(|member| member.role == VoterRole::Learner);
                let problem = VotersProblem::TakesLong {
                    seconds: self.wait_s,
                    learner: lags.map(|member| (member.node, member.behind, member.heard)),
                };
                return Err(Error::Voters { what, problem });
            }
            cluster.wait_for_change()?;
        }
    }
}

/// Gives up a change whose new voters do not vote yet.
#[derive(Debug)]
pub struct Cancel;

impl Operation for Cancel {
    type Subject = ();

    fn plan(&self, _: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        Ok(Next::Apply(()))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (): ()) -> Applied<Self> {
        let answer = cluster.change_voters("give up the change", MetaRequest::CancelVoters)?;
        answer.map_err(|status| refusal("give up the change", status, true))?;
        done("the change is given up; the voters are those they were".into())
    }
}

/// Nodes in a sentence.
pub fn list(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
}

fn refusal(what: &str, status: Status, cancels: bool) -> Error {
    let problem = match status {
        Status::ChangeUnderWay if cancels => VotersProblem::TooLate,
        Status::NotFound if cancels => VotersProblem::NothingToCancel,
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
fn address(current: &ClusterState, node: NodeId) -> Result<VoterAddress, VotersProblem> {
    match current.view.nodes().get(&node) {
        None => Err(VotersProblem::UnknownNode(node)),
        Some(_) if !current.is_up(node) => Err(VotersProblem::NodeDown(node)),
        Some(_) if votes::is_dismissed(&current.view, node) => Err(VotersProblem::NodeDrained(node)),
        Some(record) => Ok(VoterAddress { node, address: record.control.to_string() }),
    }
}

/// Asks again while there is no answer: a change of the voters may change the leader, and the node that is asked.
fn patiently<T>(
    cluster: &mut Cluster,
    deadline: Deadline,
    ask: impl Fn(&mut Cluster) -> Result<T, Error>,
) -> Result<T, Error> {
    loop {
        match ask(cluster) {
            Err(Error::Admin { .. }) if !deadline.passed() => cluster.pause(LOOK_PAUSE)?,
            result => return result,
        }
    }
}

/// Waits until a node that was emptied or forgotten has given its vote away, or cannot; what is to be said of that. It takes the
/// reconciler's steps itself, for a leader that runs 0.1.0 has no reconciler.
pub(super) fn transfer_vote(cluster: &mut Cluster, node: NodeId, voted: bool) -> Result<String, Error> {
    let deadline = Deadline::after(Duration::from_secs(WAIT_SECS));
    loop {
        let keys = patiently(cluster, deadline, |cluster| cluster.keys(&meta::txn::reads_map()))?;
        let now = patiently(cluster, deadline, Cluster::voters)?;
        let current = ClusterState::of(keys, Roster::of(&now.members))?;
        match (current.roster.has(node), votes::next_step(&current.view, &current.roster, &BTreeSet::new())) {
            (false, _) if !voted => return Ok(String::new()),
            _ if !now.settled => {}
            (false, _) => {
                return Ok(format!(
                    "\nit has given its vote away: nodes {} keep the metadata",
                    list(&current.roster.voters)
                ));
            }
            (true, Some(step)) => drop(cluster.attempt(step)),
            (true, None) => {
                let risks: String = current.needed_for(node).iter().map(|risk| format!("\n{risk}")).collect();
                return Ok(format!(
                    "\nWARNING: it still counts as a metadata voter; {}{risks}",
                    current.vote_fate(node)
                ));
            }
        }
        if deadline.passed() {
            return Err(Error::TimedOut {
                what: format!("the vote of node {node} to move"),
                seconds: WAIT_SECS,
            });
        }
        cluster.pause(LOOK_PAUSE)?;
    }
}
