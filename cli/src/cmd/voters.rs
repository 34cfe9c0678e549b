//! `drystone meta voters`: the nodes that keep the metadata, and changing which they are.

use super::Global;
use crate::consent::Consent;
use crate::output::{self, Table};
use admin::Error;
use admin::cluster::{Cluster, Members};
use admin::deadline::Deadline;
use admin::error::VotersProblem;
use admin::plan::Plan;
use admin::survey::Survey;
use clap::Subcommand;
use control::admin::votes::{self, Roster};
use placement::{Node, key};
use serde::Serialize;
use std::collections::BTreeSet;
use std::time::Duration;
use wire::control::{MetaRequest, VoterAddress, VoterInfo, VoterRole, Write};
use wire::{NodeId, Status};

/// How long a change may take when nothing is said: most of it is filling the new voters.
const WAIT_SECS: u64 = 120;

/// How long a refusal for voters that were not heard is tried again: the leader forgets whom it has heard twice a second.
const HEARD_LIMIT: Duration = Duration::from_secs(2);
/// Pause between two looks at a change.
const LOOK_PAUSE: Duration = Duration::from_millis(50);

/// What to do with the voters.
#[derive(Subcommand, Debug)]
pub enum VotersCommand {
    /// List the voters: who leads, where they are, and how far they are behind the leader
    Ls,
    /// Have another node vote in place of a voter, dead or alive
    #[command(after_help = "Example:
  drystone meta voters replace 3 4     node 3 is lost for good; node 4 votes from now on

The new node is filled first and votes when it has caught up. Until then nothing changes, and `cancel`
gives the change up. Clients notice nothing. A removed voter that comes back goes on as an ordinary node.")]
    Replace {
        /// The voter that is to go
        old: NodeId,
        /// The node that is to vote
        new: NodeId,
        /// Fail when it takes longer than this; the change goes on all the same
        #[arg(long, value_name = "SECONDS", default_value_t = WAIT_SECS)]
        wait: u64,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
    /// Have more nodes vote: two at a time, so that 1 voter becomes 3, or 3 become 5
    #[command(after_help = "Example:
  drystone meta voters add 2 3         a cluster that began with one voter")]
    Add {
        /// The nodes
        #[arg(required = true)]
        nodes: Vec<NodeId>,
        /// Fail when it takes longer than this; the change goes on all the same
        #[arg(long, value_name = "SECONDS", default_value_t = WAIT_SECS)]
        wait: u64,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
    /// Have fewer nodes vote: two at a time, so that 5 voters become 3, or 3 become 1
    Rm {
        /// The voters
        #[arg(required = true)]
        nodes: Vec<NodeId>,
        /// Fail when it takes longer than this; the change goes on all the same
        #[arg(long, value_name = "SECONDS", default_value_t = WAIT_SECS)]
        wait: u64,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
    /// Give up a change whose new voters do not vote yet
    Cancel,
}

/// A member, for people and programs.
#[derive(Serialize)]
struct Line {
    node: NodeId,
    role: &'static str,
    address: Option<String>,
    behind: u64,
    heard: bool,
}

impl Line {
    fn of(member: &VoterInfo, nodes: &[Node]) -> Self {
        let registered =
            nodes.iter().find(|node| node.id == member.node).map(|node| node.control.to_string());
        let told = Some(member.address.clone()).filter(|address| !address.is_empty());
        Self {
            node: member.node,
            role: match member.role {
                VoterRole::Leader => "leader",
                VoterRole::Voter => "voter",
                VoterRole::Learner => "learner",
                VoterRole::Leaving => "leaving",
            },
            address: registered.or(told),
            behind: member.behind,
            heard: member.heard,
        }
    }
}

/// Runs the command.
pub fn run(global: &Global, command: VotersCommand) -> Result<(), Error> {
    let mut cluster = global.connect()?;
    match command {
        VotersCommand::Ls => ls(global, &mut cluster),
        VotersCommand::Replace { old, new, wait, consent } => {
            change(global, &mut cluster, &[new], &[old], wait, consent)
        }
        VotersCommand::Add { nodes, wait, consent } => {
            change(global, &mut cluster, &nodes, &[], wait, consent)
        }
        VotersCommand::Rm { nodes, wait, consent } => {
            change(global, &mut cluster, &[], &nodes, wait, consent)
        }
        VotersCommand::Cancel => {
            let done = cluster.change_voters("give up the change", MetaRequest::CancelVoters)?;
            done.map_err(|status| refusal("give up the change", status, true))?;
            global.done("the change is given up; the voters are those they were")
        }
    }
}

fn ls(global: &Global, cluster: &mut Cluster) -> Result<(), Error> {
    let now = cluster.voters()?;
    let nodes: Vec<Node> = cluster.list(key::NODES)?;
    let lines: Vec<Line> = now.members.iter().map(|member| Line::of(member, &nodes)).collect();
    if global.json {
        let change = (!now.target.is_empty()).then_some(&now.target);
        return output::json(
            &serde_json::json!({ "members": lines, "changing_to": change, "settled": now.settled }),
        );
    }
    let mut table = Table::new(&["NODE", "ROLE", "ADDRESS", "BEHIND", "HEARD"]);
    for line in lines {
        let heard = if line.heard { "yes" } else { "no" };
        table.row([
            line.node.to_string(),
            line.role.to_owned(),
            line.address.unwrap_or_else(|| "?".to_owned()),
            line.behind.to_string(),
            heard.to_owned(),
        ]);
    }
    table.print()?;
    if !now.target.is_empty() {
        output::line(&format!("a change is under way: nodes {} are to vote", list(&now.target)))?;
    }
    Ok(())
}

fn list(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
}

fn refusal(what: &str, status: Status, cancels: bool) -> Error {
    let problem = match status {
        Status::ChangeUnderWay if cancels => VotersProblem::TooLate,
        Status::NotFound if cancels => VotersProblem::NothingToCancel,
        Status::ChangeUnderWay => VotersProblem::UnderWay,
        Status::VoterCount => VotersProblem::Count,
        Status::QuorumAtRisk => VotersProblem::Quorum,
        Status::Exists => VotersProblem::AlreadyVoter,
        Status::NotFound => VotersProblem::NoVoter,
        other => VotersProblem::Other(other),
    };
    Error::Voters { what: what.to_owned(), problem }
}

/// Where a node that is to vote is reached; it must be up, and stay.
fn address(survey: &Survey, node: NodeId) -> Result<VoterAddress, VotersProblem> {
    match survey.view.nodes().get(&node) {
        None => Err(VotersProblem::UnknownNode(node)),
        Some(_) if !survey.is_up(node) => Err(VotersProblem::NodeDown(node)),
        Some(_) if votes::is_dismissed(&survey.view, node) => Err(VotersProblem::NodeDrained(node)),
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
/// steward's steps itself, for a leader of an older version has none.
pub(super) fn relieve(cluster: &mut Cluster, node: NodeId, voted: bool) -> Result<String, Error> {
    let deadline = Deadline::after(Duration::from_secs(WAIT_SECS));
    loop {
        let keys = patiently(cluster, deadline, |cluster| cluster.keys(&control::admin::reads_map()))?;
        let now = patiently(cluster, deadline, Cluster::voters)?;
        let survey = Survey::of(keys, Roster::of(&now.members))?;
        match (survey.roster.has(node), votes::next_step(&survey.view, &survey.roster, &BTreeSet::new())) {
            (false, _) if !voted => return Ok(String::new()),
            _ if !now.settled => {}
            (false, _) => {
                return Ok(format!(
                    "\nit has given its vote away: nodes {} keep the metadata",
                    list(&survey.roster.voters)
                ));
            }
            (true, Some(step)) => drop(cluster.attempt(step)),
            (true, None) => {
                let risks: String = survey.needed_for(node).iter().map(|risk| format!("\n{risk}")).collect();
                return Ok(format!(
                    "\nWARNING: it still counts as a metadata voter; {}{risks}",
                    survey.vote_fate(node)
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

fn change(
    global: &Global,
    cluster: &mut Cluster,
    add: &[NodeId],
    remove: &[NodeId],
    wait: u64,
    consent: Consent,
) -> Result<(), Error> {
    let what = match (add, remove) {
        ([new], [old]) => format!("replace voter {old} by node {new}"),
        (_, []) => format!("let nodes {} vote", list(add)),
        _ => format!("remove voters {}", list(remove)),
    };
    let is_done = |now: &Members| {
        let votes =
            |node: &NodeId| now.members.iter().any(|m| m.node == *node && m.role != VoterRole::Learner);
        add.iter().all(votes) && !remove.iter().any(votes)
    };
    let now = cluster.voters()?;
    if now.settled && is_done(&now) {
        return global.done("nothing to do: these are the voters already");
    }
    let has_begun = |now: &Members| is_done(now) || !now.target.is_empty() && same_change(now, add, remove);
    if !now.target.is_empty() && !has_begun(&now) {
        return Err(refusal(&what, Status::ChangeUnderWay, false));
    }
    let failed = |problem| Error::Voters { what: what.clone(), problem };
    let mut survey = Survey::read(cluster)?;
    let new = add.iter().filter(|_| !has_begun(&now)).map(|node| address(&survey, *node));
    let request = MetaRequest::ChangeVoters {
        add: new.collect::<Result<_, _>>().map_err(failed)?,
        remove: remove.to_vec(),
    };
    let voters = &mut survey.roster.voters;
    if !has_begun(&now) && add.iter().any(|node| voters.contains(node)) {
        return Err(failed(VotersProblem::AlreadyVoter));
    }
    if !has_begun(&now) && remove.iter().any(|node| !voters.contains(node)) {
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
        survey.spare_voters()
    );
    if !consent.given(global, &Plan::new(what.clone(), effect))? {
        return Ok(());
    }
    if add.len() != remove.len() && survey.view.voters_wanted().is_some() {
        // The number is the administrator's from now on.
        let forget = Write::Delete { key: key::VOTERS_WANTED.to_owned() };
        patiently(cluster, Deadline::after(Duration::from_secs(wait)), |cluster| {
            cluster.txn(Vec::new(), vec![forget.clone()])
        })?;
    }
    let (deadline, heard) = (Deadline::after(Duration::from_secs(wait)), Deadline::after(HEARD_LIMIT));
    while !has_begun(&now) {
        let answer = cluster.change_voters(&what, request.clone());
        // The request may have been carried out and its answer lost: the members tell.
        if matches!(answer, Ok(Ok(()))) || has_begun(&patiently(cluster, deadline, Cluster::voters)?) {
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
        if now.settled && is_done(&now) {
            let voters: Vec<NodeId> = now.members.iter().map(|member| member.node).collect();
            return global.done(&format!("nodes {} keep the metadata now", list(&voters)));
        }
        if now.target.is_empty() && !is_done(&now) {
            return Err(Error::Voters { what, problem: VotersProblem::GivenUp });
        }
        if deadline.passed() {
            let lags = now.members.iter().find(|member| member.role == VoterRole::Learner);
            let problem = VotersProblem::TakesLong {
                seconds: wait,
                learner: lags.map(|member| (member.node, member.behind, member.heard)),
            };
            return Err(Error::Voters { what, problem });
        }
        cluster.wait_for_change()?;
    }
}

/// Whether the change under way is this very one: the command may be repeated.
fn same_change(now: &Members, add: &[NodeId], remove: &[NodeId]) -> bool {
    let joins = |node: &NodeId| now.target.contains(node);
    add.iter().all(joins) && !remove.iter().any(joins)
}
