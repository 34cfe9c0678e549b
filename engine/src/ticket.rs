//! Classes of store tickets. A ticket is a class in the top byte and a `Key` below it, and `core::route` finds its owner by both.

/// Nobody waits.
pub(crate) const NONE: u8 = 0;
/// A client operation or purge (`Op`).
pub(crate) const OP: u8 = 1;
/// A sub-operation as a member (`SubOp`).
pub(crate) const SUB: u8 = 2;
/// A recovery reads its object.
pub(crate) const RECOVERY_READ: u8 = 3;
/// A scrub reads an object.
pub(crate) const SCRUB: u8 = 4;
/// Something left behind is being erased.
pub(crate) const ERASE: u8 = 5;
/// An object is put together (`fetch::Fetch`).
pub(crate) const FETCH: u8 = 6;
/// Compaction reads an object (`compaction::CompactionJob`).
pub(crate) const COMPACT: u8 = 7;
/// The own shard is read (`coded::RowRead`).
pub(crate) const ROWS: u8 = 8;
/// The other blocks of the rows that an `Op` changes.
pub(crate) const UNTOUCHED: u8 = 9;
/// The same for the next step of a `compaction::CompactionJob`.
pub(crate) const COMPACT_UNTOUCHED: u8 = 10;
/// The own store takes the winner of a divergence. The key is the PG's.
pub(crate) const COMPLETE: u8 = 11;
/// All runs of a `gather::Gather`.
pub(crate) const STACK: u8 = 12;
/// A run of a `gather::Gather`. Its first block is added to the class.
pub(crate) const GATHER: u8 = 0x20;
