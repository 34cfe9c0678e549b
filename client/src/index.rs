//! The client's tables refer to each other by index, so that nothing on the data path allocates.

/// An entry of the table of open images.
pub(crate) type ImageIndex = u32;
/// An operation that was accepted and has not completed.
pub(crate) type OpIndex = u32;
/// A part of an operation.
pub(crate) type PartIndex = u32;
/// A data core that the client knows.
pub(crate) type PeerIndex = u32;
/// A read that is spread over shards.
pub(crate) type SpreadIndex = u32;

/// The index that no table has an entry for.
pub(crate) const NIL: u32 = u32::MAX;
