//! The identity of a log entry.

/// An entry's place in the log. The term stands first, so positions are ordered as Raft compares logs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct LogPosition {
    pub term: u64,
    pub index: u64,
}
