//! What the stages of the data path tell each other about a part.

use crate::error::IoError;
use crate::index::PeerIndex;

/// Where a part's try goes, if not to its primary.
#[derive(Clone, Copy)]
pub(super) enum Detour {
    /// To another member of its PG, at this peer.
    Member(PeerIndex),
    /// To several members, by helpers that have been sent already.
    Spread,
    /// Nowhere, until the map follows its pool.
    UnknownPool,
}

/// What becomes of a part after an answer.
#[derive(Clone, Copy)]
pub(super) enum NextStep {
    Done,
    Fail(IoError),
    /// It continues with another request: for the next page, or to the next ancestor.
    Continue,
    /// The node could not take it now, or is not the right one.
    Retry,
    /// It has met damage. It is tried a few times, and then fails with this error.
    Fault(IoError),
    /// The pool is full, and the caller wants to wait.
    AwaitSpace,
}

/// What a cancellation does about the parts that are in flight.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cancellation {
    /// They end with their answers.
    AwaitReplies,
    /// They end with their connections, after which the transport no longer touches the caller's memory.
    Disconnect,
}
