//! The record of a leap: a leader has continued from a log that may lack committed entries (`running::leaps`).

use crate::bounds::LEAP_ENTRIES;
use crate::position::LogPosition;
use serde::Deserialize;
use wire::Revision;
use wire::control::Write;

/// The prefix of the keys that hold a [`Leap`], in the order of their terms.
pub const LEAPS: &str = "/meta/leaps/";

#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize)]
pub struct Leap {
    pub(crate) term: u64,
    /// The last entry before it.
    pub(crate) base: LogPosition,
}

impl Leap {
    /// Returns `None` for other keys, and for a record that was copied from a backup or written by hand.
    pub fn parse(key: &str, value: &str, written_at: Revision) -> Option<Self> {
        if !key.starts_with(LEAPS) {
            return None;
        }
        serde_json::from_str(value).ok().filter(|leap: &Self| leap.revision() == written_at)
    }

    /// The revision of its record, which is the first change after the base.
    pub fn revision(self) -> Revision {
        Revision(self.base.index.saturating_add(LEAP_ENTRIES))
    }

    pub fn term(self) -> u64 {
        self.term
    }

    /// The last revision that is surely not lost.
    pub fn base_revision(self) -> Revision {
        Revision(self.base.index)
    }

    /// Whether a revision is void, if it was seen without this record.
    pub fn voids(self, seen: Revision) -> bool {
        seen.0 > self.base.index
    }

    /// Whether the group has continued without this entry.
    pub(crate) fn skips(self, entry: LogPosition) -> bool {
        entry > self.base && entry.term < self.term
    }

    pub(crate) fn write(self) -> Write {
        let value = serde_json::json!({ "term": self.term, "base": self.base }).to_string();
        Write::Put { key: format!("{LEAPS}{:020}", self.term), value, lease: None }
    }
}
