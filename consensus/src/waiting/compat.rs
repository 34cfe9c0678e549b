//! How a waiting voter is filled by a leader of release 0.1.0, which grants nothing.

use super::Waiting;
use crate::bounds::{LEADER_SILENT_TICKS, OLD_LEADER_TICKS};
use crate::journal::FillGrant;
use wire::NodeId;

/// The ticks between which a peer has acted as the leader without a break.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaderSpell {
    since: u64,
    until: u64,
}

impl Waiting {
    /// Notes a message of a leader, and does without a grant once that peer has led for long enough.
    pub(super) fn accept_old_leader(&mut self, leader: NodeId) {
        let now = self.ticks;
        let Some(peer) = self.track_peer(leader) else { return };
        let unbroken = peer.spell.filter(|spell| now - spell.until <= LEADER_SILENT_TICKS);
        let since = unbroken.map_or(now, |spell| spell.since);
        peer.spell = Some(LeaderSpell { since, until: now });

        // A leader that never answers is of an older version. It takes this node for a new member, and sends it everything.
        if now - since > OLD_LEADER_TICKS {
            self.grant = Some(FillGrant::default());
        }
    }
}
