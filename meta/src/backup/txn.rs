//! The transactions of backup jobs and of `image send`, on the records of `crate::backup`.
//!
//! | | |
//! |---|---|
//! | `jobs` | creating, changing and removing a job |
//! | `pull` | all that a job may change at its source |
//! | `standby` | what a job does to its copies |
//! | `user_snapshots` | the copies of the snapshots that users have taken |
//! | `roles` | demotion and promotion |
//! | `accounts` | the dormant copies of keys, tenants and quotas |
//! | `copies` | recognising, verifying and pruning the snapshots that were received |
//! | `send_history` | how the last runs of `image send` have ended |

pub mod accounts;
pub mod copies;
pub mod jobs;
pub mod pull;
pub mod roles;
pub mod send_history;
pub mod standby;
pub mod user_snapshots;

use crate::backup::{JOBS_MAX, SCHEDULES_MAX};
use std::collections::{BTreeMap, BTreeSet};
use thiserror::Error;
use wire::control::{Compare, MetaRequest, Write};

/// Comparisons, and writes, that a [`Batch`] takes. The store admits 1,024 of each, and nodes add a few.
const BATCH_ITEMS_MAX: usize = 1000;
/// Bytes of the keys and values of a [`Batch`]. The store admits 256 KiB.
const BATCH_BYTES_MAX: usize = 200 << 10;

/// Why a backup job or a standby does not allow something.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum BackupRefusal {
    #[error(
        "{0:?} is not a name of a backup job or schedule: it has 1 to {max} letters, digits, '_' or '-', and begins with a letter or digit",
        max = jobs::NAME_BYTES_MAX
    )]
    Name(String),
    #[error("a cluster has at most {JOBS_MAX} backup jobs")]
    TooManyJobs,
    #[error("a backup job has at most {SCHEDULES_MAX} schedules besides its own")]
    TooManySchedules,
    #[error("a promotion is in progress")]
    Promoting,
    #[error("image {0:?} is not a standby")]
    NotStandby(String),
    #[error("image {0:?} is the standby of another image")]
    OtherIdentity(String),
    #[error(
        "image {name:?} has the term {term} here and only {source_term} at the source, so it was promoted here last and is not overwritten"
    )]
    LowerTerm { name: String, term: u64, source_term: u64 },
    /// A stream has begun since the step was decided.
    #[error("standby {0:?} is not equal to the snapshot that it should be")]
    Unsettled(String),
}

/// Several transactions as one. They must have been planned from the same keys, and must not depend on each other.
#[derive(Clone, Default)]
pub struct Batch {
    compared: BTreeSet<String>,
    compares: Vec<Compare>,
    /// The last write of each key.
    writes: BTreeMap<String, Write>,
    bytes: usize,
}

impl Batch {
    pub fn of(requests: impl IntoIterator<Item = MetaRequest>) -> Self {
        let mut batch = Self::default();
        for request in requests {
            batch.add(request);
        }
        batch
    }

    /// Whether the store would still take the batch with this transaction in it. An empty batch takes any.
    pub fn has_room_for(&self, request: &MetaRequest) -> bool {
        let other = Self::of([request.clone()]);
        self.is_empty()
            || (self.compares.len() + other.compares.len() <= BATCH_ITEMS_MAX
                && self.writes.len() + other.writes.len() <= BATCH_ITEMS_MAX
                && self.bytes + other.bytes <= BATCH_BYTES_MAX)
    }

    /// Adds a transaction. Of two comparisons of one key the first stays, and of two writes the last.
    pub fn add(&mut self, request: MetaRequest) {
        let MetaRequest::Txn { compares, writes } = request else { return };
        if writes.is_empty() {
            return;
        }

        for compare in compares {
            let (Compare::ModRevision { key, .. } | Compare::Exists { key } | Compare::Bound { key, .. }) =
                &compare;
            if self.compared.insert(key.clone()) {
                self.bytes += key.len();
                self.compares.push(compare);
            }
        }

        for write in writes {
            let (key, value_bytes) = match &write {
                Write::Put { key, value, .. } => (key.clone(), value.len()),
                Write::Delete { key } | Write::DeletePrefix { prefix: key } => (key.clone(), 0),
            };
            self.bytes += key.len() + value_bytes;
            self.writes.insert(key, write);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    pub fn finish(self) -> MetaRequest {
        MetaRequest::Txn { compares: self.compares, writes: self.writes.into_values().collect() }
    }
}
