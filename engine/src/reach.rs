//! Members that this core cannot reach although the metadata group still counts them as alive: the link between just
//! these two is cut, in one direction or both, or their host hangs.
//!
//! A change needs every acting member, so such a member stops its PGs. What counts is how long nothing has come from
//! its core while somebody here needs it; an idle connection is pinged, so that silence means something. It is counted
//! in ticks of this loop, and a loop that was stopped itself counts one tick for all of it: whoever was paused does
//! not blame its peers. A member that answers pings and not its requests has a disk that hangs, which it finds out
//! itself (`disk_health`).
//!
//! Where enough members for the pool's minimum remain, the primary requests an epoch without the others. Where not,
//! but enough of the others are up and could serve without it, it is itself the one cut off: it stops and gives the PG
//! away. It keeps the PG while a member is joining: handing over would gain nothing and exclude this node for a while.
//!
//! The director takes such a member back after 5 s, then twice as long each time up to a minute; what one primary held
//! against a member does not bind the next one. *Limits:* each trial that fails stops the PG for half a second, and a
//! member may stay out for up to a minute after its link is repaired; which of two nodes goes is the primary's view alone.

use crate::config::*;
use crate::peer::Peer;
use crate::shared::Shared;

/// Why a primary gives its placement group away.
pub(crate) const CUT_OFF: &str = "it is cut off from the other members";
pub(crate) const SLICE_FAILED: &str = "its slice has failed";

impl Peer {
    pub(crate) fn out_of_reach(&self) -> bool {
        self.quiet_ticks >= UNREACHABLE_TICKS
    }
}

impl Shared {
    /// Whether there is a peer to look after.
    pub(crate) fn watches_peers(&self) -> bool {
        self.peers.iter().any(|peer| peer.needed)
    }

    pub(crate) fn reaches(&self, peer: usize) -> bool {
        !self.peers.get(peer).is_some_and(Peer::out_of_reach)
    }
}
