//! Why the metadata voters could not be changed.

use super::Kind;
use thiserror::Error;

#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum VotersProblem {
    #[error("another change of the voters is in progress")]
    InProgress,

    /// The change can no longer be cancelled.
    #[error("the new voters vote already: it can only be completed, which takes a moment")]
    TooLate,

    #[error("no change is in progress")]
    NothingToCancel,

    #[error("a metadata group has 1, 3, 5 or 7 voters, no other number")]
    Count,

    #[error("too few of the voters that would be left can be reached: the group would stop")]
    Quorum,

    #[error("a node that is to be added votes already")]
    AlreadyVoter,

    #[error("a node that is to be removed is not a voter")]
    NoVoter,

    #[error("the cluster does not know node {0}")]
    UnknownNode(wire::NodeId),

    #[error("node {0} is down")]
    NodeDown(wire::NodeId),

    /// A drained node would give its vote away again.
    #[error("node {0} is drained of everything")]
    NodeDrained(wire::NodeId),

    #[error("the change was cancelled")]
    Cancelled,

    /// The wait has timed out, but the change continues.
    #[error("it is not complete after {seconds} s{}", learner_text(.learner))]
    TimedOut {
        seconds: u64,
        /// A node that has not caught up, how many log entries it is behind, and whether the leader hears it.
        learner: Option<(wire::NodeId, u64, bool)>,
    },

    #[error("{0}")]
    Other(wire::Status),
}

fn learner_text(learner: &Option<(wire::NodeId, u64, bool)>) -> String {
    let Some((node, behind, is_heard)) = *learner else { return String::new() };
    if is_heard {
        format!(": node {node} is {behind} log entries behind")
    } else {
        format!(": the leader does not hear node {node}")
    }
}

impl VotersProblem {
    pub(super) fn kind(&self) -> Kind {
        match self {
            Self::InProgress | Self::TooLate => Kind::Busy,
            Self::UnknownNode(_) => Kind::NotFound,
            Self::TimedOut { .. } => Kind::Unreachable,
            Self::Cancelled | Self::Other(_) => Kind::Failed,
            _ => Kind::Invalid,
        }
    }

    pub(super) fn hint(&self) -> Option<&'static str> {
        Some(match self {
            Self::NodeDrained(_) => "choose another node, or `drystone node undrain` it first",
            Self::InProgress => "`drystone meta voters ls` shows how far it is, `cancel` cancels it",
            Self::TooLate | Self::NothingToCancel | Self::AlreadyVoter | Self::NoVoter | Self::Cancelled => {
                "`drystone meta voters ls` shows who votes"
            }
            Self::Count => "replace a voter, or add and remove two at a time",
            Self::Quorum => "start the voters that are down, or replace them one by one first",
            Self::UnknownNode(_) => "start it (`drystone node`); `drystone node ls` shows what there is",
            Self::NodeDown(_) => "start it first: it must be filled before it can vote",
            Self::TimedOut { .. } => {
                "it continues: repeat the command to keep waiting, or cancel it with `drystone meta voters cancel`"
            }
            Self::Other(_) => return None,
        })
    }
}
