//! Answers.

use crate::{Account, Attr, ClientId, IdempotencyKey, Inode, Lock, Share, Stamp};
use serde::{Deserialize, Serialize};
use wire::HoldNumber;

/// The answer to a request that has succeeded.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reply {
    /// The file of the call, afterwards.
    pub attr: Attr,
    /// The same right before a change. `None` if there was none, or it was made earlier.
    pub before: Option<Stamp>,
    /// The file that a name leads to.
    pub child: Option<Attr>,
    /// The directory that a file was renamed into, before and afterwards.
    pub target: Option<(Option<Stamp>, Attr)>,
    /// What else the operation brings.
    pub body: Body,
}

impl Reply {
    /// With these attributes, and this body.
    pub fn new(attr: Attr, body: Body) -> Self {
        Self { attr, before: None, child: None, target: None, body }
    }
}

/// See [`Op`](crate::Op).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Body {
    /// Nothing.
    None,
    /// What the caller may do: 4 read, 2 write, 1 run or search.
    Access(u8),
    /// A link's target, or extended attributes.
    Bytes(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Part of a directory.
    Entries { entries: Vec<Entry>, is_end: bool },
    /// Whether the file is new, or the change has been made.
    Made(bool),
    /// A place in a file.
    Offset(u64),
    /// What `df` shows.
    Space(Space),
    /// The lock is not taken.
    Conflict(HeldLock),
    /// Whether the client still has what it held before.
    Joined { kept: bool },
    /// Some locks; none at the end.
    Locks(Vec<HeldLock>),
    /// Some accounts; none at the end.
    Quotas(Vec<Quota>),
    /// The written parts of the first `len` bytes of the range, in order. The rest of these bytes are zeroes.
    Map { len: u32, pieces: Vec<Piece> },
    /// Writes there go under this number.
    Reserved { address: u64, len: u64, hold: HoldNumber },
    /// The format of the volume.
    Format(u32),
    /// Changes that were made, the newest first.
    Recalled(Vec<Recalled>),
    /// The share reservation is not granted.
    ShareConflict,
    /// Some share reservations, in the order of their files; none at the end.
    Shares(Vec<(Inode, Share)>),
}

/// A change whose reply the leader has stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Recalled {
    /// Its name.
    pub once: IdempotencyKey,
    /// The leader has run for less than [`RETRANSMISSION_S`](crate::RETRANSMISSION_S) since.
    pub is_recent: bool,
}

/// A name in a directory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// Where a listing goes on after it, also when it is gone. 3 or more.
    pub cookie: u64,
    /// The name.
    #[serde(with = "serde_bytes")]
    pub name: Vec<u8>,
    /// Its file.
    pub attr: Attr,
}

/// Bytes of a file that lie together in the volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Piece {
    /// In the file.
    pub offset: u64,
    /// How many.
    pub len: u64,
    /// In the volume.
    pub address: u64,
}

/// What a file system, or a tree with a quota, holds and can take.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Space {
    /// Bytes of file data.
    pub used_bytes: u64,
    /// What the quota and the pool allow besides.
    pub free_bytes: u64,
    /// Files and directories.
    pub files: u64,
    /// How many more there can be.
    pub free_files: u64,
}

/// A lock that somebody holds.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HeldLock {
    /// Its place in a listing.
    pub number: u64,
    /// Its file.
    pub inode: Inode,
    /// One of that file's paths; only in a listing.
    #[serde(with = "serde_bytes")]
    pub path: Vec<u8>,
    /// Its client.
    pub client: ClientId,
    /// What that has joined as.
    pub label: String,
    /// The lock.
    pub lock: Lock,
}

/// What an account has, and may have.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Quota {
    /// Whose.
    pub account: Account,
    /// Of a tree.
    #[serde(with = "serde_bytes")]
    pub path: Vec<u8>,
    /// Bytes of file data.
    pub used_bytes: u64,
    /// Files and directories.
    pub used_files: u64,
    /// The limit on the first.
    pub bytes: Option<u64>,
    /// The limit on the second.
    pub files: Option<u64>,
}
