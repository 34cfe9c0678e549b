//! The identity of a log entry.

use serde::{Deserialize, Serialize};

/// An entry's place in the log. The term stands first, so positions are ordered as Raft compares logs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct LogPosition {
    pub term: u64,
    pub index: u64,
}

impl LogPosition {
    /// Whether no log can have both entries, since terms never fall within one.
    pub fn contradicts(self, other: Self) -> bool {
        let earlier = self.min(other);
        let later = self.max(other);
        earlier.term < later.term && earlier.index >= later.index
    }
}
