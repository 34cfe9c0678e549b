//! Which nodes should vote: none that is emptied, forgotten or dead, as long as another one can.

use super::unconditional;
use crate::domains::{VoterSwap, better_voter, crowding};
pub use crate::roster::Roster;
use crate::view::View;
use placement::{Node, key};
use std::collections::BTreeSet;
use wire::NodeId;
use wire::control::{MetaRequest, VoterAddress, Write};

/// Whether an administrator has emptied or forgotten a node.
pub fn is_dismissed(view: &View, node: NodeId) -> bool {
    let is_forgotten = view.out().contains(&node) && !view.nodes().contains_key(&node);
    view.emptied().contains(&node) || is_forgotten
}

/// The nodes that could take a vote, the best first: on a host where no voter stays, far from them, and without problems.
pub fn candidates(view: &View, roster: &Roster) -> Vec<VoterAddress> {
    let is_up =
        |node: &NodeId| view.live().get(node).is_some_and(|live| !live.leaving && live.cannot_vote.is_none());
    let staying = roster.voters.iter().filter(|node| is_up(node) && !is_dismissed(view, **node));
    let staying: Vec<NodeId> = staying.copied().collect();
    let hosts: Vec<&str> =
        staying.iter().filter_map(|node| Some(view.nodes().get(node)?.host.as_str())).collect();

    let is_free =
        |node: &&Node| is_up(&node.id) && !roster.has(node.id) && !view.drains().contains_key(&node.id);
    let mut nodes: Vec<&Node> = view.nodes().values().filter(is_free).collect();
    nodes.sort_by_key(|node| {
        (hosts.contains(&node.host.as_str()), crowding(view, node.id, &staying), !node.problems.is_empty())
    });

    nodes.iter().map(|node| VoterAddress { node: node.id, address: node.control.to_string() }).collect()
}

/// Who is to join and who is to leave next.
///
/// Votes move one at a time. Without a node to take one, a dismissed voter leaves together with a second, as their number is
/// odd; but three become one only when two are dismissed, so that the metadata is on two hosts while there are two.
pub fn next_change(
    view: &View,
    roster: &Roster,
    dead: &BTreeSet<NodeId>,
) -> Option<(Vec<VoterAddress>, Vec<NodeId>)> {
    // Voters that are down or drained come first, and so are the first to leave.
    let mut voters = roster.voters.clone();
    voters.sort_by_key(|node| (view.live().contains_key(node), !view.drains().contains_key(node)));
    let candidates = candidates(view, roster);

    let unfit = voters.iter().find(|node| dead.contains(node) || is_dismissed(view, **node));
    if let (Some(old), Some(new)) = (unfit, candidates.first()) {
        return Some((vec![new.clone()], vec![*old]));
    }

    if view.voters_wanted().is_some_and(|wanted| voters.len() < wanted)
        && let Some(two) = candidates.get(..2)
    {
        return Some((two.to_vec(), Vec::new()));
    }

    let free: Vec<NodeId> = candidates.iter().map(|candidate| candidate.node).collect();
    if let Some(VoterSwap { old, new }) = better_voter(view, &voters, &free) {
        return Some((candidates.into_iter().filter(|candidate| candidate.node == new).collect(), vec![old]));
    }

    Some((Vec::new(), pair_to_remove(view, &voters)?))
}

/// Two voters that can leave without successors, the dismissed ones first. A majority of the rest has to be up.
fn pair_to_remove(view: &View, voters: &[NodeId]) -> Option<Vec<NodeId>> {
    let (dismissed, others): (Vec<NodeId>, Vec<NodeId>) =
        voters.iter().partition(|node| is_dismissed(view, **node));
    let dismissed_min = if voters.len() > 3 { 1 } else { 2 };
    if dismissed.len() < dismissed_min {
        return None;
    }

    let pair: Vec<NodeId> = dismissed.into_iter().chain(others).take(2).collect();
    let left_up = voters.iter().filter(|node| !pair.contains(node) && view.live().contains_key(node)).count();
    let keeps_quorum = 2 * left_up > voters.len() - pair.len();
    keeps_quorum.then_some(pair)
}

/// The request that brings the group nearer to the voters it should have, if there is one.
pub fn next_step(view: &View, roster: &Roster, dead: &BTreeSet<NodeId>) -> Option<MetaRequest> {
    if roster.is_changing() {
        return None;
    }

    let key = key::VOTERS_WANTED.to_owned();
    let count = roster.voters.len();
    let write = match (next_change(view, roster, dead), view.voters_wanted()) {
        // Before the group shrinks its size is recorded, so that it grows back when there are nodes again.
        (Some((add, _)), None) if add.is_empty() => Write::Put { key, value: count.to_string(), lease: None },
        (Some((add, remove)), _) => return Some(MetaRequest::ChangeVoters { add, remove }),
        (None, Some(wanted)) if count >= wanted => Write::Delete { key },
        (None, _) => return None,
    };
    Some(unconditional(vec![write]))
}

/// The next request towards cancelling a change that waits for a node which is down.
///
/// A group begins on one voter after a restore, and must not stay there because one of the others was late. So the number that it
/// was to have is recorded first, and `next_change` takes it up when there are nodes for it.
pub fn next_step_to_cancel(view: &View, roster: &Roster) -> MetaRequest {
    let wanted = roster.voters.len() + roster.joining.len();
    let grows_from_one = roster.voters.len() == 1 && roster.joining.len().is_multiple_of(2);
    if !grows_from_one || view.voters_wanted() >= Some(wanted) {
        return MetaRequest::CancelVoters;
    }

    let write = Write::Put { key: key::VOTERS_WANTED.to_owned(), value: wanted.to_string(), lease: None };
    unconditional(vec![write])
}
