//! A snapshot of a file system is preceded by a *flush*: its leader recalls the buffers of all mounts, and commits.
//!
//! | key | value | written by |
//! |---|---|---|
//! | `/holds/IMAGE/writer/flush` | the date in milliseconds | a command |
//! | `/holds/IMAGE/writer/scheduled-flush` | the cluster's running time in milliseconds | the schedule |
//!
//! A request is known by its revision, and the leader's record names the last one that it has served. Requests are bound to the
//! leader's lease, so none is left behind.

use placement::files::{self, Leader};
use serde::{Deserialize, Serialize};
use wire::control::{Compare, KeyValue, MetaRequest, Write};
use wire::{ImageId, Revision};

/// How long a snapshot waits for a flush. A sound leader needs at most its grace period and one recall.
pub const FLUSH_WAIT_MS: u64 = 20_000;
/// How long a snapshot waits for a file system to get a leader.
pub const TAKEOVER_WAIT_MS: u64 = 5_000;

/// The whole value of [`files::leader_key`].
#[derive(Debug, Serialize, Deserialize)]
pub struct LeaderRecord {
    #[serde(flatten)]
    pub leader: Leader,
    /// The revision of the last request that is served. Stores take no requests, and leave this out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flushed: Option<u64>,
    /// The revision of the last request that a mount has not answered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partly_flushed: Option<u64>,
    /// The date of a store's next work of its own, in milliseconds, or 0 while it has some.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub work_due_ms: Option<u64>,
}

/// Why mounts may still have writes in their buffers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FlushError {
    #[error("the file system has no leader")]
    NoLeader,
    #[error("the file system is stopped, and still mounted")]
    Stopped,
    #[error("the file system's leader does not answer")]
    LeaderTimedOut,
    #[error("a mount or NFS server does not answer")]
    MountTimedOut,
    #[error("the file system's leader cannot be asked to recall them")]
    Unsupported,
}

impl FlushError {
    /// What is said of a snapshot that is taken all the same.
    pub fn consequence(self) -> String {
        format!("may lack writes that were not synced, because {self}")
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FlushRequester {
    Command,
    Schedule,
}

impl FlushRequester {
    pub const ALL: [Self; 2] = [Self::Command, Self::Schedule];

    fn suffix(self) -> &'static str {
        match self {
            Self::Command => "/flush",
            Self::Schedule => "/scheduled-flush",
        }
    }

    pub fn key(self, image: ImageId) -> String {
        files::leader_key(image) + self.suffix()
    }

    /// The inverse of [`FlushRequester::key`].
    pub fn parse_key(name: &str) -> Option<(ImageId, Self)> {
        Self::ALL.into_iter().find_map(|requester| {
            let image = files::parse_leader_key(name.strip_suffix(requester.suffix())?)?;
            Some((image, requester))
        })
    }
}

/// A leader that takes requests.
#[derive(Clone, Copy, Debug)]
pub struct FlushProgress {
    pub lease: u64,
    pub flushed: Revision,
    partly_flushed: Option<Revision>,
}

impl FlushProgress {
    /// Reads a leader's record.
    pub fn of(item: &KeyValue) -> Option<Self> {
        let record: LeaderRecord = serde_json::from_str(&item.value).ok()?;
        Some(Self {
            lease: item.lease?,
            flushed: Revision(record.flushed?),
            partly_flushed: record.partly_flushed.map(Revision),
        })
    }

    /// How a request has ended, once it is served.
    pub fn outcome(self, request: Revision) -> Option<Result<(), FlushError>> {
        if self.partly_flushed >= Some(request) {
            return Some(Err(FlushError::MountTimedOut));
        }
        (self.flushed >= request).then_some(Ok(()))
    }

    /// The transaction that asks this leader for a flush.
    pub fn request(self, image: ImageId, requester: FlushRequester, now_ms: u64) -> MetaRequest {
        MetaRequest::Txn {
            compares: vec![Compare::Bound { key: files::leader_key(image), lease: self.lease }],
            writes: vec![Write::Put {
                key: requester.key(image),
                value: now_ms.to_string(),
                lease: Some(self.lease),
            }],
        }
    }
}
