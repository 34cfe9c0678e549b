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
//! Whoever is dropped leaves the in-sync set, and a coded PG may then depend on every member that stays. One of those may
//! have died too recently to be out of reach. So all peers are pinged at each tick while one is out of reach, and the request
//! is made when enough members have been heard since that tick. For the same reason a primary tries new connections before
//! it gives a PG away.
//!
//! The director takes such a member back after 5 s, then twice as long each time up to a minute; what one primary held
//! against a member does not bind the next one. *Limits:* each trial that fails stops the PG for half a second, and a
//! member may stay out for up to a minute after its link is repaired; which of two nodes goes is the primary's view alone.

use crate::shared::Shared;

/// Why a primary gives its placement group away.
pub(crate) const CUT_OFF: &str = "it is cut off from the other members";
pub(crate) const SLICE_FAILED: &str = "its slice has failed";

impl Shared {
    /// Whether some PG needs a peer.
    pub(crate) fn watches_peers(&self) -> bool {
        self.peers.iter().any(|peer| peer.needed)
    }

    /// Whether a peer is within reach.
    pub(crate) fn reaches(&self, peer: usize) -> bool {
        !self.peers.get(peer).is_some_and(|peer| peer.out_of_reach)
    }

    /// Whether a PG needs a peer that is out of reach.
    pub(crate) fn misses_a_peer(&self) -> bool {
        self.peers.iter().any(|peer| peer.needed && peer.out_of_reach)
    }

    /// Whether a peer within reach has been heard since the last reach tick.
    pub(crate) fn has_just_heard(&self, peer: usize) -> bool {
        let Some(peer) = self.peers.get(peer) else { return false };
        !peer.out_of_reach && peer.quiet_ticks == 0 && peer.link.ready().is_some()
    }
}
