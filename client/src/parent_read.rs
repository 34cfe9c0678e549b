//! Parts that have to ask a snapshot: reads of one, and whatever touches blocks that a clone inherits.
//!
//! The client keeps no chain of parents. A clone's primary answers with a referral, and the part follows it from ancestor to
//! ancestor. Reads end there. A discard returns to the clone if an ancestor has data, a write of less than a block with the whole
//! block, flattening with all that it has found. An ancestor that is gone means that a clone was flattened: the part starts over.
//!
//! Snapshots are read from the copy on the client's host, else from any copy in sync, chosen by the session (`near`). In a coded
//! pool they are read from the data members (`spread`).

use placement::layers::ANCESTORS_MAX;
use reactor::IoBuf;
use wire::ObjectId;
use wire::layers::{Referral, runs};

/// Where a part is being sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Leg {
    /// To its own image, as it is now.
    Start,
    /// To a snapshot, which is this object's layer.
    Snapshot(ObjectId),
    /// To its own image again, as a change.
    Return,
}

/// How far a part has come on its way through the layers.
pub(crate) struct ParentRead {
    leg: Leg,
    /// Blocks yet to be found; on the return, to be written.
    left: u32,
    /// Blocks found with data.
    found: u32,
    hops: u8,
    /// The part's blocks, where they are not the caller's.
    buf: Option<IoBuf>,
}

impl ParentRead {
    pub(crate) fn new(leg: Leg, blocks: u32) -> Self {
        Self { leg, left: blocks, found: 0, hops: 0, buf: None }
    }

    pub(crate) fn leg(&self) -> Leg {
        self.leg
    }

    pub(crate) fn left(&self) -> u32 {
        self.left
    }

    pub(crate) fn found(&self) -> u32 {
        self.found
    }

    pub(crate) fn buf(&self) -> Option<&IoBuf> {
        self.buf.as_ref()
    }

    pub(crate) fn buf_mut(&mut self) -> Option<&mut IoBuf> {
        self.buf.as_mut()
    }

    /// The buffer for inherited blocks, which is allocated for the first of them. `None` if there is no memory.
    pub(crate) fn ensure_buf(&mut self, bytes: usize) -> Option<&mut IoBuf> {
        if self.buf.is_none() {
            self.buf = IoBuf::heap(bytes).ok();
        }
        self.buf.as_mut()
    }

    pub(crate) fn mark_found(&mut self, blocks: u32) {
        self.found |= blocks;
    }

    /// Continues to the parent with the blocks that an answer has referred to it, if any.
    pub(crate) fn follow(&mut self, referral: &Referral) {
        self.left &= referral.blocks;
        if self.left != 0 {
            self.go_to(referral.parent);
        }
    }

    /// Continues to an ancestor's snapshot, which is this object's layer.
    pub(crate) fn go_to(&mut self, parent: ObjectId) {
        self.leg = Leg::Snapshot(parent);
        self.hops += 1;
    }

    /// Whether the referrals continue for longer than any chain of clones is.
    pub(crate) fn is_too_deep(&self) -> bool {
        usize::from(self.hops) > ANCESTORS_MAX
    }

    /// Turns back to the part's own image with what was found.
    pub(crate) fn start_return(&mut self) {
        self.leg = Leg::Return;
        self.left = self.found;
    }

    /// On the return, the first run of blocks that was left has been written.
    pub(crate) fn complete_run(&mut self) {
        if let Some((_, run)) = runs(self.left).next() {
            self.left &= !run;
        }
    }

    /// The same leg of a read, for some of its blocks.
    pub(crate) fn within(&self, blocks: u32) -> Self {
        Self { left: self.left & blocks, buf: None, ..*self }
    }

    /// Takes over the blocks of another, if both lead to the same snapshot.
    pub(crate) fn join(&mut self, other: &Self) -> bool {
        self.left |= other.left;
        self.leg == other.leg
    }
}
