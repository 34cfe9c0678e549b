//! What a leader records of the clients that it has evicted.

use crate::{ClientId, Error, LEASE_S, Time};
use serde::{Deserialize, Serialize};
use std::fmt;

/// This is also stored. Long labels and paths are shortened.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Eviction {
    pub time: Time,
    pub client: ClientId,
    pub label: String,
    pub lost_locks: u64,
    pub cause: EvictionCause,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum EvictionCause {
    Expired,
    Operator,
    /// `changed_by` is the label of the client that has changed the file last, if that is known.
    Conflict {
        path: String,
        changed_by: Option<String>,
    },
    FailedReplay {
        path: String,
        error: Error,
    },
}

impl fmt::Display for EvictionCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Expired => write!(f, "it was silent for {LEASE_S} s or more"),
            Self::Operator => write!(f, "an operator broke its locks"),
            Self::Conflict { path, changed_by } => {
                write!(f, "its unsynced change of {path:?} conflicts with a later one")?;
                match changed_by {
                    Some(label) => write!(f, "; the last was made by {label:?}"),
                    None => Ok(()),
                }
            }
            Self::FailedReplay { path, error } => {
                write!(f, "its unsynced change of {path:?} cannot be made again: {error}")
            }
        }
    }
}
