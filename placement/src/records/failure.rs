//! Why a slice does not serve: a code for programs, and a sentence for people.

use serde::{Deserialize, Serialize};
use std::fmt;

/// Why a slice has failed or is failing, as far as programs tell the reasons apart.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskFailure {
    /// The cluster has seen a later state of the disk.
    OldCopy,
    /// The slice's log or index is damaged.
    Damaged,
    /// The disk has been retired, and its node has let go of it.
    Retired,
    /// The node has started without the disk.
    Missing,
    /// The node has started without the disk, because the SSD in front of it is not there.
    MissingSsd,
    /// The SSD in front of the disk has failed.
    Ssd,
    /// The disk is suspect: many of its reads have failed.
    Worn,
    /// The disk is suspect: it is slow beside its peers, or stutters.
    Slow,
    /// The file system or thin device that holds the disk is full. The slice comes back by itself when there is room.
    NoSpace,
    /// Any other reason, also one of a later release.
    #[serde(other)]
    Other,
}

impl DiskFailure {
    /// Whether the SSD in front of the disk is at fault.
    pub fn is_of_ssd(self) -> bool {
        matches!(self, Self::MissingSsd | Self::Ssd)
    }

    /// Whether the disk is only suspect: it stays open, and is tried again.
    pub fn is_suspicion(self) -> bool {
        matches!(self, Self::Worn | Self::Slow)
    }

    /// Whether the node has started without the disk.
    pub fn is_missing(self) -> bool {
        matches!(self, Self::Missing | Self::MissingSsd)
    }

    pub fn with_text(self, text: impl Into<String>) -> FailureReason {
        FailureReason { code: self, text: text.into() }
    }
}

/// A failure with its sentence. A bare sentence converts to [`DiskFailure::Other`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FailureReason {
    pub code: DiskFailure,
    pub text: String,
}

impl From<String> for FailureReason {
    fn from(text: String) -> Self {
        DiskFailure::Other.with_text(text)
    }
}

impl From<&str> for FailureReason {
    fn from(text: &str) -> Self {
        DiskFailure::Other.with_text(text)
    }
}

impl fmt::Display for FailureReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
