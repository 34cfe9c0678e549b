//! Requests.

use crate::{Changes, Handle, Inode, Kind, Time};
use serde::{Deserialize, Serialize};

/// Somebody who holds locks, open files or reserved space under a lease: a mount, an NFSv4.1 client, a gateway.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct ClientId(pub u64);

/// The name of a change. If it comes again, it is answered and not made again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct IdempotencyKey(pub [u8; 16]);

impl IdempotencyKey {
    /// The length of [`IdempotencyKey::prefix`].
    pub const PREFIX_BYTES: usize = 10;

    /// What the names of a request have in common when its client sends it on several connections.
    pub fn prefix(&self) -> &[u8] {
        self.0.split_at(Self::PREFIX_BYTES).0
    }
}

/// A share reservation. Both fields have a bit for reading (1) and one for writing (2).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Share {
    /// What its holder does with the file.
    pub access: u32,
    /// What nobody else may do with it.
    pub deny: u32,
}

impl Share {
    /// Whether either denies what the other does.
    pub fn conflicts_with(self, other: Self) -> bool {
        self.deny & other.access != 0 || self.access & other.deny != 0
    }

    /// The bits of both.
    pub fn union(self, other: Self) -> Self {
        Self { access: self.access | other.access, deny: self.deny | other.deny }
    }
}

/// Who asks.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Credentials {
    /// The user; 0 may do anything.
    pub uid: u32,
    /// Its group.
    pub gid: u32,
    /// Its further groups.
    pub groups: Vec<u32>,
    /// A kernel has checked the permissions, and sees to the set-user-ID bits.
    pub is_checked: bool,
    /// Needed for locks and open files. The request renews its lease, or ends with `Error::Expired`.
    pub client: Option<ClientId>,
    /// Where it is missing, the gateway names the change.
    pub once: Option<IdempotencyKey>,
}

/// What to do if the name of a new file is taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Existing {
    /// `Error::Exists`.
    Refuse,
    /// A regular file is used, and gets the size of the changes if that is 0. Anything else is `Error::Exists`.
    Use,
    /// It is used if it was made with this number, and has not been changed since.
    Verifier(u64),
}

/// A new file of any kind.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Create {
    /// Its name.
    #[serde(with = "serde_bytes")]
    pub name: Vec<u8>,
    /// Its sort.
    pub kind: Kind,
    /// Its mode, and whatever else is to be set.
    pub changes: Changes,
    /// Of a device.
    pub device: (u32, u32),
    /// Of a symbolic link.
    #[serde(with = "serde_bytes")]
    pub target: Vec<u8>,
    /// See there.
    pub existing: Existing,
    /// The client has it open then, as after `Op::Open`. No permission to read or write an existing file is checked.
    pub open: bool,
}

impl Create {
    /// With this mode, refused if the name is taken.
    pub fn new(name: &[u8], kind: Kind, mode: u32) -> Self {
        let changes = Changes { mode: Some(mode), ..Changes::default() };
        let (name, target) = (name.to_vec(), Vec::new());
        Self { name, kind, changes, device: (0, 0), target, existing: Existing::Refuse, open: false }
    }
}

/// What a removal may meet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Removal {
    /// Anything but a directory.
    File,
    /// An empty directory.
    Directory,
    /// Either.
    Any,
}

/// What happens to a file that has the new name already.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Renaming {
    /// It loses it.
    Replace,
    /// `Error::Exists`.
    NoReplace,
    /// It gets the old name.
    Exchange,
}

/// Whether an extended attribute may be there already.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum XattrMode {
    /// Either way.
    Any,
    /// It must not.
    Create,
    /// It must.
    Replace,
}

/// What a lock allows its owner.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LockKind {
    /// Shared.
    Read,
    /// Exclusive.
    Write,
    /// Nothing: the range is unlocked.
    None,
}

/// An advisory lock on a range of bytes. `flock` is one on all of them, as over NFS.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Lock {
    /// Whose it is, within its client.
    #[serde(with = "serde_bytes")]
    pub owner: Vec<u8>,
    /// The owner's process, for people; 0 if unknown.
    pub pid: u32,
    /// See there.
    pub kind: LockKind,
    /// Its first byte.
    pub first: u64,
    /// Its last byte; `u64::MAX` for all that follow.
    pub last: u64,
}

/// Whose files are counted together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Account {
    /// A user's.
    User(u32),
    /// A group's.
    Group(u32),
    /// Those below a directory, but not those below a further directory with a quota.
    Tree(Inode),
}

/// What is done to, or asked about, the file of a [`Call`](crate::Call). The comments say what the [`Reply`](crate::Reply) has beside
/// that file's attributes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Op {
    /// Nothing else.
    GetAttr,
    /// `Error::Changed` unless the file has this `ctime`, if one is given.
    SetAttr { changes: Changes, ctime: Option<Time> },
    /// `child`. `.` and `..` are names, too.
    Lookup {
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
    },
    /// `Body::Access`.
    Access,
    /// `Body::Bytes`.
    ReadLink,
    /// `Body::Entries`: at most this many after a cookie, without `.` and `..`. All cookies below 3 stand for the start. `child` is
    /// the directory's parent.
    List { cookie: u64, most: u32 },
    /// `child`, and `Body::Made`.
    Create(Create),
    /// Gives `file` a further name in this directory; `child`.
    Link {
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
        file: Handle,
    },
    /// Takes a name out of this directory.
    Remove {
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
        what: Removal,
    },
    /// `target`.
    Rename {
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
        to: Handle,
        #[serde(with = "serde_bytes")]
        to_name: Vec<u8>,
        how: Renaming,
    },
    /// Makes a hole, and keeps the size.
    Punch { offset: u64, len: u64 },
    /// `Body::Offset`: the next hole or data from there on.
    Seek { offset: u64, hole: bool },
    /// `Body::Space`.
    Space,
    /// `Body::Bytes`.
    GetXattr {
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
    },
    /// `Body::Bytes`: the names, each with a zero byte after it.
    ListXattrs,
    /// Sets one.
    SetXattr {
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
        #[serde(with = "serde_bytes")]
        value: Vec<u8>,
        mode: XattrMode,
    },
    /// Removes one.
    RemoveXattr {
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
    },
    /// Checks these permissions by the mode alone, and notes that the client has the regular file open: it outlives its last name
    /// then. Opens are not counted.
    Open { read: bool, write: bool },
    /// The client has it open no longer. Its locks stay. The attributes are the root's.
    Close,
    /// Takes, changes or ends a lock without waiting; `Body::Conflict` if that is in the way. A reclaim changes nothing, and
    /// ends with `Error::NotHeld` unless the owner has the lock.
    Lock { lock: Lock, reclaim: bool },
    /// `Body::Conflict`, if there would be one. It needs no client.
    TestLock(Lock),
    /// The client begins its lease, or continues it through this gateway. With another verifier than before it has restarted, and
    /// loses what it held. The label says who it is, for people. `Body::Joined`.
    Join { verifier: u64, label: String },
    /// Nothing but the renewal of the lease. Due after a third of it.
    Renew,
    /// The client gives up all that it holds.
    Leave,
    /// `Body::Locks`: those after this number.
    ListLocks { after: u64 },
    /// Ends a client's lease. For root.
    Expel(ClientId),
    /// `Body::Quotas`: those after this account.
    ListQuotas { after: Option<Account> },
    /// For root. The tree's directory is that of the call. `Body::Quotas` with this one, when all its files are counted.
    SetQuota { account: Account, bytes: Option<u64>, files: Option<u64> },
    /// For root: discards ranges of the volume that a check has found without an owner in a snapshot of this generation.
    Free { generation: u64, ranges: Vec<(u64, u64)> },
    /// For gateways. `Body::Map`: where the bytes of a read are.
    Map { offset: u64, len: u32 },
    /// For gateways. Without an offset the bytes are appended.
    Write {
        offset: Option<u64>,
        #[serde(with = "serde_bytes")]
        bytes: Vec<u8>,
    },
    /// For gateways. `Body::Reserved`: addresses that the client may write itself.
    Reserve,
    /// For gateways. What `owner` has written at a reserved address replaces this range of the file.
    Adopt { offset: u64, len: u32, address: u64, owner: ClientId },
    /// For gateways. The client will not use these reserved addresses.
    Abandon { address: u64, len: u64 },
    /// For gateways. A file that has lost its last name within [`RETENTION_MS`](crate::RETENTION_MS) stops being stale for the
    /// rest of that time, so that it can still be opened. It stays stale if its quota or the pool needs the space.
    Revive,
    /// `Body::Format`.
    Format,
    /// `Body::Recalled`: the changes of this file whose names have the same prefix. The caller goes on under one of those names or
    /// under this one, which from now on also stands for such a change that another gateway delivers late.
    Recall(IdempotencyKey),
    /// Opens the file as `Op::Open` without checks, and adds to the client's share reservation, which lasts until `Op::Close`.
    /// `Body::ShareConflict` if that of another client is in the way.
    AddShare(Share),
    /// The client keeps only these bits of its share reservation.
    DowngradeShare(Share),
    /// `Body::ShareConflict`, if there would be one.
    TestShare(Share),
    /// `Body::Shares`: the client's own, after this file.
    ListShares { after: Inode },
    /// A client mounts through this gateway. What the gateway delivers from now on is not late for an earlier `Op::Recall`.
    Mount,
    /// Ensures that a change which has not been made never is. Otherwise `Body::Made(true)`, with the file that it has created or
    /// changed as the child, if that still exists.
    Cancel(IdempotencyKey),
}

impl Op {
    /// Whether it changes files or quotas. Read-only exports, keys and snapshots refuse these.
    pub fn changes(&self) -> bool {
        match self {
            Self::SetAttr { .. }
            | Self::Create(_)
            | Self::Link { .. }
            | Self::Remove { .. }
            | Self::Rename { .. }
            | Self::Punch { .. }
            | Self::SetXattr { .. }
            | Self::RemoveXattr { .. }
            | Self::Expel(_)
            | Self::SetQuota { .. }
            | Self::Free { .. }
            | Self::Write { .. }
            | Self::Cancel(_)
            | Self::Reserve
            | Self::Adopt { .. }
            | Self::Abandon { .. } => true,
            Self::Open { write, .. } => *write,
            Self::Lock { lock, .. } => lock.kind == LockKind::Write,
            _ => false,
        }
    }
}
