//! Large reads from a node on the client's own host are verified once, by the client.
//!
//! The node sends what its drive returns, with the checksums that were stored, so the client's comparison covers the whole way. After a
//! mismatch the client asks the same node again, without the flag. The node then finds the bad block, and deals with it as after any read.
//!
//! A bad block may hold the data of another image. So it never lands in memory that somebody else can watch, such as a guest's, and it
//! does not stay in the caller's buffer.

use super::referrals::ZEROES;
use super::step::NextStep;
use super::{ForeignBuffers, Io};
use crate::error::IoError;
use crate::index::PartIndex;
use crate::part::{IoKind, Part};
use crate::peer::Peers;
use reactor::invariant::OrBug;
use reactor::{Frame, IoBuf, Mono};
use wire::BLOCK_BYTES;

/// Smaller reads would gain little. They stay verified by the node, which thereby keeps watch over its drives.
const UNVERIFIED_BLOCKS_MIN: u8 = 8;
/// For how long a node verifies all reads after a mismatch. Otherwise it would never count a drive that errs only now and then.
const NODE_VERIFIES_MS: u64 = 600_000;

/// Whether a part's next try, which reads `into` this memory, leaves it to the client alone to verify its blocks.
#[inline(always)]
pub(super) fn may_go_unverified(
    part: &Part,
    into: Option<&IoBuf>,
    foreign: ForeignBuffers,
    peers: &Peers,
    now: Mono,
) -> bool {
    part.blocks >= UNVERIFIED_BLOCKS_MIN
        && part.kind == IoKind::Read
        && into.is_some_and(|into| !into.is_foreign() || foreign == ForeignBuffers::Private)
        && peers.get(part.peer).is_some_and(|peer| peer.is_local() && now >= peer.verifies_until)
}

impl Io {
    pub(crate) fn declare_private_buffers(&mut self) {
        self.foreign_buffers = ForeignBuffers::Private;
    }

    /// Whether a reply has brought blocks that the node may not have verified, and they were bad.
    #[inline(always)]
    pub(super) fn is_unverified_mismatch(&self, index: PartIndex, frame: &Frame, step: NextStep) -> bool {
        matches!(step, NextStep::Fault(IoError::Corrupt))
            && frame.payload.is_some()
            && self.parts.get(index).is_some_and(|part| part.is_unverified)
    }

    /// Erases such blocks, and has the part's next try ask the same node to verify them.
    #[cold]
    pub(super) fn discard_unverified(&mut self, index: PartIndex, frame: &Frame) {
        // Only a payload that was received in place is foreign.
        if let Some(payload) = frame.payload.as_ref().filter(|payload| payload.is_foreign()) {
            let mut received = payload.clone();
            for at in (0..received.len()).step_by(BLOCK_BYTES) {
                received.write_at(at, &ZEROES);
            }
        }

        let Some(part) = self.parts.get_mut(index).or_bug() else { return };
        part.may_ask_copy = part.copy.is_some();
        if let Some(peer) = self.peers.get_mut(part.peer).or_bug() {
            peer.verifies_until = self.now.plus_ms(NODE_VERIFIES_MS);
        }
    }
}
