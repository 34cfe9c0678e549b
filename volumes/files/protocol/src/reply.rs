//! Answers.

use crate::{Account, Attr, Change, ChangeStamp, ClientId, Eviction, IdempotencyKey, Inode, Lock, Share};
use serde::{Deserialize, Serialize};
use wire::HoldNumber;

/// The answer to a request that has succeeded.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reply {
    /// The attributes of the call's file after the operation.
    pub attr: Attr,
    /// The file's stamp right before the change. It is `None` if nothing has changed, or if the reply is a stored one.
    pub before: Option<ChangeStamp>,
    /// The file that was looked up, created or linked.
    pub child: Option<Attr>,
    /// The directory that a file was renamed into, before and afterwards.
    pub target: Option<(Option<ChangeStamp>, Attr)>,
    pub body: Body,
}

impl Reply {
    pub fn new(attr: Attr, body: Body) -> Self {
        Self { attr, before: None, child: None, target: None, body }
    }

    /// The files that have lost their last name, as far as `Body::Changed` tells.
    pub fn removed_files(&self) -> impl Iterator<Item = Inode> {
        let others = if let Body::Changed(change) = &self.body { change.others.as_slice() } else { &[] };
        others.iter().filter(|attr| attr.links == 0).map(|attr| attr.handle.inode)
    }

    /// The attributes that can have a [`Grant`](crate::Grant): all but those of a listed directory's parent.
    pub fn attrs_mut(&mut self) -> impl Iterator<Item = &mut Attr> {
        let (child, entries, others): (_, &mut [Entry], &mut [Attr]) = match &mut self.body {
            Body::Entries { entries, .. } => (None, entries, &mut []),
            Body::Changed(change) => (self.child.as_mut(), &mut [], &mut change.others),
            _ => (self.child.as_mut(), &mut [], &mut []),
        };

        let target = self.target.as_mut().map(|(_, attr)| attr);
        let listed = entries.iter_mut().map(|entry| &mut entry.attr);
        [&mut self.attr].into_iter().chain(child).chain(target).chain(listed).chain(others)
    }
}

/// The part of a reply that depends on the [`Op`](crate::Op).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Body {
    None,
    /// The caller's permissions, as in `access(2)`: 4 to read, 2 to write, and 1 to execute or search.
    Access(u8),
    /// A link's target, or extended attributes.
    Bytes(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Part of a directory.
    Entries {
        entries: Vec<Entry>,
        is_end: bool,
    },
    /// Whether the file is new, or the change has been made.
    Applied(bool),
    /// An offset in the file.
    Offset(u64),
    /// What `df` shows.
    Space(SpaceUsage),
    /// The lock that prevents the requested one.
    Conflict(HeldLock),
    /// Whether the client still has what it held before.
    Joined {
        kept: bool,
    },
    /// A page of locks, which is empty at the end.
    Locks(Vec<HeldLock>),
    /// A page of accounts, which is empty at the end.
    Quotas(Vec<Quota>),
    /// The written parts of the first `len` bytes of the range, in order. The rest of these bytes are zeroes.
    Map {
        len: u32,
        pieces: Vec<MappedExtent>,
    },
    /// Addresses that the gateway may write under this hold number.
    Reserved {
        address: u64,
        len: u64,
        hold: HoldNumber,
    },
    /// The format of the volume.
    Format(u32),
    /// Changes that were made, the newest first.
    Recalled(Vec<RecalledChange>),
    /// The share reservation is not granted.
    ShareConflict,
    /// A page of share reservations in the order of their files, which is empty at the end.
    Shares(Vec<(Inode, Share)>),
    Location(Location),
    /// The gateway's leases last this long from when it has sent the call. It has to return those of these files.
    Recalls {
        valid_ms: u64,
        inodes: Vec<Inode>,
    },
    /// This replaces the body of a change for a gateway that caches. A stored reply lacks it.
    Changed(Change),
    /// The newest comes first.
    Evictions(Vec<Eviction>),
}

/// Where a file is in relation to a directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Location {
    /// It is that directory.
    Same,
    Below,
    Outside,
    /// It may have a hard link below the directory: not all of them are known. This is never said of a directory.
    Unknown,
}

/// A change whose reply the leader has stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RecalledChange {
    pub idempotency_key: IdempotencyKey,
    /// The leader has run for less than [`RETRANSMISSION_S`](crate::RETRANSMISSION_S) since the change.
    pub is_recent: bool,
}

/// An entry of a directory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// The position from which a listing continues after this entry, even if it has been removed. It is 3 or more.
    pub cookie: u64,
    #[serde(with = "serde_bytes")]
    pub name: Vec<u8>,
    pub attr: Attr,
}

/// A range of a file that is contiguous in the volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MappedExtent {
    /// The position in the file.
    pub offset: u64,
    pub len: u64,
    /// The position in the volume.
    pub address: u64,
}

/// The used and free space of a file system, or of a tree with a quota.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SpaceUsage {
    /// Bytes of file data.
    pub used_bytes: u64,
    /// How many more bytes the quota and the pool allow.
    pub free_bytes: u64,
    /// The number of files and directories.
    pub files: u64,
    pub free_files: u64,
}

/// A lock, with its file and its holder.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HeldLock {
    /// The position from which a listing continues after this lock.
    pub number: u64,
    pub inode: Inode,
    /// One of the file's paths. Only listings fill it in.
    #[serde(with = "serde_bytes")]
    pub path: Vec<u8>,
    pub client: ClientId,
    /// The label with which the client has joined.
    pub label: String,
    pub lock: Lock,
}

/// The usage and the limits of an account.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Quota {
    pub account: Account,
    /// The directory's path, if the account is a tree.
    #[serde(with = "serde_bytes")]
    pub path: Vec<u8>,
    /// Bytes of file data.
    pub used_bytes: u64,
    /// The number of files and directories.
    pub used_files: u64,
    /// The limit on `used_bytes`.
    pub bytes: Option<u64>,
    /// The limit on `used_files`.
    pub files: Option<u64>,
}
