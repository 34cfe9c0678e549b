//! The metadata store and its voters.

use super::{Facts, Problem, ProblemKind, Scope, Subject};
use crate::names::node_name;
use crate::outlook::vote_outlook;
use crate::txn::forecast::NodeReports;
use crate::txn::votes::{Roster, is_dismissed};
use crate::txn::{counted, some_of};
use crate::view::View;
use wire::NodeId;

/// From this use on a voter publishes how full its metadata store is. The alert has the same threshold.
pub const METADATA_WARNING_PERCENT: u8 = 75;

/// The problem of a node that cannot renew its lease. No check finds it, because the metadata cannot record it.
pub fn no_quorum() -> Problem {
    let sentence = "no majority of the metadata's voters answers, and nothing serves without one";
    let remedy = "start the voters that are down, or repair the network between them";
    Problem::new(ProblemKind::NoQuorum, Subject::metadata(), sentence, remedy)
}

pub(super) fn check(&Facts { view, roster, reports, .. }: &Facts) -> Vec<Problem> {
    let mut problems = Vec::from_iter(full_metadata(view));
    problems.extend(missing_voters(view, roster).or_else(|| single_voter(view, roster)));
    problems.extend(roster.voters.iter().filter_map(|voter| unfit_voter(view, roster, *voter)));
    problems.extend(roster.joining.iter().map(|node| joining_voter(view, *node)));
    problems.extend(view.live().keys().filter_map(|node| rolled_back(view, *node)));
    problems.extend(forgotten_images(view));
    problems.extend(incomplete_copy(reports));
    problems
}

/// All nodes pack nearly the same, so the worst stands for all.
fn incomplete_copy(reports: &NodeReports) -> Option<Problem> {
    let gaps = reports
        .0
        .values()
        .filter_map(|report| report.copy_gaps)
        .max_by_key(|gaps| (gaps.images, gaps.records))?;

    let images = (gaps.images > 0).then(|| counted(gaps.images as usize, "image", "images"));
    let records = (gaps.records > 0)
        .then(|| counted(gaps.records as usize, "snapshot or schedule", "snapshots or schedules"));
    let missing = Vec::from_iter(images.into_iter().chain(records)).join(" and ");

    let sentence = format!("the copy of the metadata on the disks has no room for {missing}");
    let remedy =
        "run `drystone meta backup` regularly: if all voters are lost, only a file brings these back";
    Some(Problem::new(ProblemKind::DiskCopyIncomplete, Subject::metadata(), sentence, remedy))
}

fn unfit_voter(view: &View, roster: &Roster, voter: NodeId) -> Option<Problem> {
    let name = node_name(view, voter);
    let subject = Subject::node(view, voter);
    let spare = roster.spare_voters(view);

    let Some(live) = view.live().get(&voter) else {
        let risk = match spare {
            0 => "the next voter that fails stops the cluster".to_owned(),
            _ => format!("{spare} more may fail"),
        };
        let sentence = format!("a metadata voter is missing, {name}: {risk}");
        let problem =
            Problem::new(ProblemKind::VoterDown, subject, sentence, vote_outlook(view, roster, voter));
        return Some(problem.caused_by(ProblemKind::NodeDown, Scope::Node(voter)));
    };

    if let Some(reason) = &live.cannot_vote {
        let spare = counted(spare, "more voter", "more voters");
        let sentence = format!("{name} serves its disks but cannot vote, {reason}; {spare} may fail");
        let remedy = "free space in the file system of its data_dir, or repair that";
        return Some(Problem::new(ProblemKind::CannotVote, subject, sentence, remedy));
    }

    is_dismissed(view, voter).then(|| {
        let sentence = format!("{name} is still a metadata voter");
        Problem::new(ProblemKind::VoterLeaving, subject, sentence, vote_outlook(view, roster, voter))
    })
}

fn rolled_back(view: &View, node: NodeId) -> Option<Problem> {
    let file = view.live().get(&node)?.diverged_metadata.as_ref()?;
    let name = node_name(view, node);
    let sentence = format!(
        "the metadata has lost changes while {name} was away, because another voter's drive forgot them"
    );
    let remedy = format!(
        "that node keeps them in {file}: compare it with a new backup as docs/operate/forgotten-metadata.md says, then move it away"
    );
    Some(Problem::new(ProblemKind::MetadataRolledBack, Subject::node(view, node), sentence, remedy))
}

fn forgotten_images(view: &View) -> Option<Problem> {
    let warnings = crate::forgotten::warnings(view);
    if warnings.is_empty() {
        return None;
    }

    let remedy = "check or restore these images as docs/operate/forgotten-metadata.md says, then run `drystone meta confirm`";
    Some(Problem::new(ProblemKind::MetadataRolledBack, Subject::metadata(), warnings.join("; "), remedy))
}

fn joining_voter(view: &View, node: NodeId) -> Problem {
    let name = node_name(view, node);
    let sentence = format!("{name} is becoming a metadata voter, and has not received the metadata yet");
    Problem::new(
        ProblemKind::VoterJoining,
        Subject::node(view, node),
        sentence,
        "if that lasts, its log says why",
    )
    .caused_by(ProblemKind::NodeDown, Scope::Node(node))
}

/// The voter with the smallest region decides.
fn full_metadata(view: &View) -> Option<Problem> {
    let percent = view.live().values().filter_map(|live| live.metadata_percent).max()?;
    let sentence =
        format!("the metadata is {percent}% full, and at 87% no image, snapshot, pool or disk can be added");
    let advice = "remove images, snapshots or pools that are not needed, or enlarge node.meta_bytes as docs/operate/growing.md says";
    Some(Problem::new(ProblemKind::MetadataFull, Subject::metadata(), sentence, advice))
}

fn missing_voters(view: &View, roster: &Roster) -> Option<Problem> {
    let count = roster.voters.len();
    let wanted = view.voters_wanted()?;
    if count == 0 || count >= wanted {
        return None;
    }

    let is_spare = |node: &NodeId| !roster.voters.contains(node) && !is_dismissed(view, *node);
    let spare: Vec<NodeId> = view.nodes().keys().copied().filter(is_spare).collect();

    // Voters join in pairs. A cluster that lacks the nodes for that is still being built, or was made smaller.
    if spare.len() < 2 {
        return None;
    }

    let sentence = format!("the metadata has {count} of the {wanted} voters that it is meant to have");
    let advice = format!(
        "two of the nodes {} join as soon as they are up, undrained and able to vote",
        some_of(&spare)
    );
    Some(Problem::new(ProblemKind::VotersMissing, Subject::metadata(), sentence, advice))
}

fn single_voter(view: &View, roster: &Roster) -> Option<Problem> {
    let [only] = roster.voters.as_slice() else { return None };
    if view.nodes().len() < 2 {
        return None;
    }

    let host = &view.nodes().get(only)?.host;
    let sentence = format!("only node {only} ({host}) keeps the metadata, and nothing serves without it");
    let advice = match view.voters_wanted() {
        Some(_) => "add a third host, which needs no disk, and three will vote",
        None => "`drystone meta voters add` has two more nodes vote",
    };
    Some(Problem::new(ProblemKind::SingleVoter, Subject::metadata(), sentence, advice))
}
