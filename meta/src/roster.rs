//! Who votes on the metadata now.

use crate::view::View;
use wire::NodeId;
use wire::control::{VoterInfo, VoterRole};

/// The members of the metadata group.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Roster {
    pub voters: Vec<NodeId>,
    /// The learners, which are catching up.
    pub joining: Vec<NodeId>,
    /// The members that vote until the change in progress is complete.
    pub leaving: Vec<NodeId>,
}

impl Roster {
    /// Sorts the members in the leader's answer by their roles.
    pub fn of(members: &[VoterInfo]) -> Self {
        let with = |roles: &[VoterRole]| {
            members.iter().filter(|member| roles.contains(&member.role)).map(|member| member.node).collect()
        };
        Self {
            voters: with(&[VoterRole::Leader, VoterRole::Voter]),
            joining: with(&[VoterRole::Learner]),
            leaving: with(&[VoterRole::Leaving]),
        }
    }

    pub fn members(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.voters.iter().chain(&self.joining).chain(&self.leaving).copied()
    }

    /// Whether a node is a member in any role.
    pub fn has(&self, node: NodeId) -> bool {
        self.members().any(|member| member == node)
    }

    /// How many more voters may fail without the loss of the quorum. An excluded one cannot be relied on.
    pub fn spare_voters(&self, view: &View) -> usize {
        let reliable = self.voters.iter().filter(|node| !view.connectivity.is_excluded(**node));
        let live = reliable.filter_map(|node| view.live().get(node));
        let voting = live.filter(|live| live.cannot_vote.is_none()).count();
        voting.saturating_sub(self.voters.len() / 2 + 1)
    }

    /// Whether somebody joins or leaves.
    pub fn is_changing(&self) -> bool {
        !self.joining.is_empty() || !self.leaving.is_empty()
    }
}
