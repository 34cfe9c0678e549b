//! Requests.

use crate::{AclKind, AttrChanges, FileKind, Handle, Inode, LeaseMode, Receipt, Time};
use serde::{Deserialize, Serialize};

/// A holder of locks, open files or reserved space under a lease: a mount, an NFSv4.1 client or a gateway.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct ClientId(pub u64);

/// Identifies a change. A call that repeats a key gets the stored reply, and changes nothing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct IdempotencyKey(pub [u8; 16]);

impl IdempotencyKey {
    /// The length of [`IdempotencyKey::prefix`].
    pub const PREFIX_BYTES: usize = 10;

    /// The part that the keys of one request have in common when its client sends it on several connections.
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
    pub const READ: u32 = 1;
    pub const WRITE: u32 = 2;
    /// This further bit of `access` says that the client has a delegation.
    pub const DELEGATED: u32 = 4;
    pub const DELEGATION: Self = Self { access: Self::READ | Self::DELEGATED, deny: 0 };

    /// Whether either denies what the other does.
    pub fn conflicts_with(self, other: Self) -> bool {
        self.deny & other.access != 0 || self.access & other.deny != 0
    }

    pub fn union(self, other: Self) -> Self {
        Self { access: self.access | other.access, deny: self.deny | other.deny }
    }
}

/// The identity of a caller.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Credentials {
    /// User 0 may do anything.
    pub uid: u32,
    pub gid: u32,
    /// The supplementary groups.
    pub groups: Vec<u32>,
    /// A kernel has checked the permissions already, and clears the set-user-ID bits itself.
    pub is_kernel_checked: bool,
    /// Locks and open files need a client. The request renews its lease, or fails with `Error::Expired`.
    pub client: Option<ClientId>,
    /// If the caller has no key for its change, the gateway generates one.
    pub idempotency_key: Option<IdempotencyKey>,
}

/// What to do if the name of a new file is taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum IfExists {
    /// Fail with `Error::Exists`.
    Refuse,
    /// Use a regular file, and truncate it if the request sets the size to 0. Any other type fails with `Error::Exists`.
    Use,
    /// Use the file if it was created with this verifier and has not changed since, as for an exclusive create of NFS.
    Verifier(u64),
}

/// The arguments for creating a file of any type.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Create {
    #[serde(with = "serde_bytes")]
    pub name: Vec<u8>,
    pub kind: FileKind,
    /// The mode, as an [`ExtendedMode`](crate::ExtendedMode), and any other initial attributes.
    pub changes: AttrChanges,
    /// The major and minor number, for a device.
    pub device: (u32, u32),
    /// The target, for a symbolic link.
    #[serde(with = "serde_bytes")]
    pub target: Vec<u8>,
    pub existing: IfExists,
    /// Also opens the file for the client, as `Op::Open` does. No permission to read or write an existing file is checked.
    pub open: bool,
}

impl Create {
    /// A request that sets only the mode, and fails if the name is taken.
    pub fn new(name: &[u8], kind: FileKind, mode: u32) -> Self {
        Self {
            name: name.to_vec(),
            kind,
            changes: AttrChanges { mode: Some(mode), ..AttrChanges::default() },
            device: (0, 0),
            target: Vec::new(),
            existing: IfExists::Refuse,
            open: false,
        }
    }
}

/// The types of file that a removal accepts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RemoveMode {
    /// Anything but a directory, as `unlink` does.
    File,
    /// An empty directory, as `rmdir` does.
    Directory,
    /// A file or an empty directory, as `REMOVE` of NFSv4 does.
    Any,
}

/// What happens to a file that has the new name already.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RenameMode {
    /// The file is unlinked.
    Replace,
    /// The rename fails with `Error::Exists`.
    NoReplace,
    /// The two files exchange their names.
    Exchange,
}

/// Whether an extended attribute may be there already.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum XattrMode {
    Any,
    /// The attribute must not exist, as with `XATTR_CREATE`.
    Create,
    /// The attribute must exist, as with `XATTR_REPLACE`.
    Replace,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LockKind {
    /// A shared lock, like `F_RDLCK`.
    Read,
    /// An exclusive lock, like `F_WRLCK`.
    Write,
    /// Unlocks the range, like `F_UNLCK`.
    None,
}

/// An advisory lock on a range of bytes. `flock` is one on all of them, as over NFS.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Lock {
    /// Identifies the lock's owner within its client.
    #[serde(with = "serde_bytes")]
    pub owner: Vec<u8>,
    /// The owner's process, or 0 if that is unknown. It is only displayed.
    pub pid: u32,
    pub kind: LockKind,
    /// The offset of the first locked byte.
    pub first: u64,
    /// The offset of the last locked byte. `u64::MAX` locks all that follow.
    pub last: u64,
}

/// A set of files that a quota applies to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Account {
    User(u32),
    Group(u32),
    /// The files below a directory, except those below a further directory with a quota.
    Tree(Inode),
}

/// The operations that a mount may answer from its buffers, each with the meaning of the [`Op`] of that name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum BufferedChange {
    Write {
        offset: Option<u64>,
        #[serde(with = "serde_bytes")]
        bytes: Vec<u8>,
    },
    Adopt {
        offset: u64,
        len: u32,
        address: u64,
        owner: ClientId,
    },
    SetAttr(AttrChanges),
}

/// An operation on the file of a [`Call`](crate::Call). Every [`Reply`](crate::Reply) has that file's attributes, and the
/// comments say what else it returns.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Op {
    GetAttr,
    /// If `ctime` is given and is not the file's, this fails with `Error::Changed`.
    SetAttr {
        changes: AttrChanges,
        ctime: Option<Time>,
    },
    /// Returns the file as `child`. The name may be `.` or `..`.
    Lookup {
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
    },
    /// Returns the caller's permissions as `Body::Access`.
    Access,
    /// Returns the target as `Body::Bytes`.
    ReadLink,
    /// Returns the entries after a cookie as `Body::Entries`, without `.` and `..`, and the directory's parent as `child`. All
    /// cookies below 3 stand for the start.
    List {
        cookie: u64,
        limit: u32,
    },
    /// Returns the file as `child`, and whether it is new as `Body::Made`.
    Create(Create),
    /// Adds a hard link to `file` in this directory, and returns the file as `child`.
    Link {
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
        file: Handle,
    },
    /// Removes an entry from this directory.
    Remove {
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
        mode: RemoveMode,
    },
    /// Moves an entry of this directory into the directory `to`, which it returns as `target`.
    Rename {
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
        to: Handle,
        #[serde(with = "serde_bytes")]
        to_name: Vec<u8>,
        mode: RenameMode,
    },
    /// Punches a hole, and keeps the file's size.
    Punch {
        offset: u64,
        len: u64,
    },
    /// Returns the next hole or data at or after the offset as `Body::Offset`.
    Seek {
        offset: u64,
        hole: bool,
    },
    /// Returns `Body::Space`.
    Space,
    /// Returns the value as `Body::Bytes`.
    GetXattr {
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
    },
    /// Returns the names as `Body::Bytes`, each followed by a zero byte.
    ListXattrs,
    SetXattr {
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
        #[serde(with = "serde_bytes")]
        value: Vec<u8>,
        mode: XattrMode,
    },
    RemoveXattr {
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
    },
    /// Checks these permissions even for the owner, and records that the client has the regular file open, so that it outlives
    /// its last link. Opens are not counted.
    Open {
        read: bool,
        write: bool,
    },
    /// Records that the client no longer has the file open. Its locks stay. The reply has the attributes of the root.
    Close,
    /// Takes, changes or releases a lock without waiting. Returns `Body::Conflict` if another lock prevents that. A reclaim
    /// changes nothing, and fails with `Error::NotHeld` unless the owner has the lock.
    Lock {
        lock: Lock,
        reclaim: bool,
    },
    /// Returns `Body::Conflict` if taking the lock would. It needs no client.
    TestLock(Lock),
    /// Begins the client's lease, or continues it through this gateway, and returns `Body::Joined`. A client with a new
    /// verifier has restarted, and loses what it held. The label is only displayed.
    Join {
        verifier: u64,
        label: String,
    },
    /// Only renews the client's lease, which is due after a third of its duration.
    Renew,
    /// Releases all that the client holds.
    Leave,
    /// Returns the locks after this number as `Body::Locks`.
    ListLocks {
        after: u64,
    },
    /// Ends a client's lease. Only root may do so.
    Evict(ClientId),
    /// Returns the accounts after this one as `Body::Quotas`.
    ListQuotas {
        after: Option<Account>,
    },
    /// Sets a quota, and returns it as `Body::Quotas` once all its files are counted. A tree's directory is the file of the
    /// call. Only root may do so.
    SetQuota {
        account: Account,
        bytes: Option<u64>,
        files: Option<u64>,
    },
    /// Discards ranges of the volume, each an address and a length, that a check has found without an owner in a snapshot of
    /// this generation. Only root may do so.
    Free {
        generation: u64,
        ranges: Vec<(u64, u64)>,
    },
    /// Returns where a range of the file lies in the volume as `Body::Map`. Only gateways send it.
    Map {
        offset: u64,
        len: u32,
    },
    /// Writes through the leader. Without an offset the bytes are appended. Only gateways send it.
    Write {
        offset: Option<u64>,
        #[serde(with = "serde_bytes")]
        bytes: Vec<u8>,
    },
    /// Returns addresses that a gateway may write itself as `Body::Reserved`.
    Reserve,
    /// Replaces a range of the file with what the gateway `owner` has written at a reserved address.
    Adopt {
        offset: u64,
        len: u32,
        address: u64,
        owner: ClientId,
    },
    /// Gives back reserved addresses that a gateway will not use.
    Abandon {
        address: u64,
        len: u64,
    },
    /// A file that has lost its last link within [`RETENTION_MS`](crate::RETENTION_MS) stops being stale for the rest of that
    /// time, so that it can still be opened. It stays stale if its quota or the pool needs the space. Only gateways send it.
    Revive,
    /// Returns `Body::Format`. Gateways use it to learn whether a leader answers, and those of 0.14.0 to learn what it offers.
    Format,
    /// Returns the changes of this file whose keys have the same prefix as `Body::Recalled`. The caller continues under one of
    /// those keys or under this one, which from now on also stands for such a change that another gateway delivers late.
    Recall(IdempotencyKey),
    /// Opens the file as `Op::Open` does but without checks, and adds to the client's share reservation, which lasts until
    /// `Op::Close`. Returns `Body::ShareConflict` if another client's reservation prevents that.
    AddShare(Share),
    /// The client keeps only these bits of its share reservation.
    DowngradeShare(Share),
    /// Returns `Body::ShareConflict` if `Op::AddShare` would.
    TestShare(Share),
    /// Returns the client's own share reservations after this file as `Body::Shares`.
    ListShares {
        after: Inode,
    },
    /// A client mounts through this gateway. What the gateway delivers from now on is not late for an earlier `Op::Recall`.
    Mount,
    /// Ensures that a change which has not been made never is. If it has been made, this returns `Body::Made(true)`, and the
    /// file that it has created or changed as `child`, if that still exists.
    Cancel(IdempotencyKey),
    /// Sets an ACL, which is encoded as Linux's extended attribute, or removes it. `Op::GetXattr` reads it, but the other
    /// operations on extended attributes neither list nor change it. Even a kernel's caller has to name its groups.
    SetAcl {
        kind: AclKind,
        #[serde(with = "serde_bytes")]
        value: Option<Vec<u8>>,
    },
    /// Fails if a write of this range would exceed a quota now. It reserves nothing.
    CheckQuotas {
        offset: u64,
        len: u64,
    },
    /// Returns the directory at this path from the root as `child`, and where the file is in relation to it as `Body::Location`.
    /// Symbolic links are not followed. Only root may ask.
    Locate {
        #[serde(with = "serde_bytes")]
        path: Vec<u8>,
    },
    /// Queues the owner for a lock, and is answered when it is the owner's turn, or after about a second. It grants nothing: the
    /// owner keeps its place by sending `Op::Lock` at once, and this again after a conflict. `LockKind::None` gives the place up.
    /// It fails with `Error::TooMany` if the queue is full.
    AwaitLock(Lock),
    /// Ends all cache leases of this gateway, which relies on none any more. With a mode it can get new ones, and this returns
    /// `Body::Recalls`. The operations on leases need no client.
    Subscribe(Option<LeaseMode>),
    /// Renews the gateway's leases, waits for a moment unless some are recalled, and returns `Body::Recalls`. After
    /// `Error::NotHeld` the gateway has to drop its caches and subscribe again, and other gateways may be waiting for that.
    AwaitRecalls,
    /// Gives back leases that were recalled, and in `LeaseMode::Delegations` also others.
    Return(Vec<Inode>),
    /// Makes all changes durable that have been answered.
    Sync,
    /// Makes a volatile change again under its old key, unless it was committed. The gateway's later calls wait for it.
    /// A refusal evicts the client, so that nothing follows which may have built on the change.
    Replay {
        receipt: Box<Receipt>,
        /// The encoded operation. A nested one would let a message exhaust the decoder's stack.
        #[serde(with = "serde_bytes")]
        op: Vec<u8>,
    },
    /// Asks for a shared lease on a file that the client has open, and adds [`Share::DELEGATION`] to its reservation. Returns
    /// whether they are granted as `Body::Applied`. They are not if the file has another `ctime`, or may have a writer.
    Delegate {
        ctime: Time,
    },
    /// Returns whether the client's reservation still has [`Share::DELEGATED`] as `Body::Applied`.
    TestDelegation,
    /// Makes a change that the mount has answered under an exclusive lease. All of these precede its next `Op::Subscribe`. If that
    /// lease has lapsed and another gateway has made a conflicting change since, the client is evicted and gets `Error::Expired`.
    Flush(BufferedChange),
    /// Gives the caller the locks and open files of this client, which was evicted for an `Op::Flush` or `Op::Replay` of the same
    /// gateway. After any other eviction they are gone, and this fails with `Error::Expired`.
    Rejoin(ClientId),
    /// Returns as `Body::Applied` whether the client has lately lost locks or opens by an eviction, and has not restarted since.
    TestEvicted,
    /// In `LeaseMode::Delegations`, asks for an exclusive lease, under which unstable writes are sent as `Op::Flush`. Returns as
    /// `Body::Offset` what a mount gets as `Grant::space_bytes`. A flush that comes too late fails with `Error::Changed`, and evicts nobody.
    Buffer,
    /// Returns the latest evictions as `Body::Evictions`: all, or those of the client that has joined with this verifier.
    ListEvictions {
        verifier: Option<u64>,
    },
    /// Returns one of a file's paths as `Body::Bytes`. It is only displayed, and begins with `?` if it is not known.
    PathOf(Inode),
}

impl Op {
    /// Wraps the operation in `Op::Flush`, if it is one that can be buffered.
    pub fn into_flush(self) -> Self {
        Self::Flush(match self {
            Self::Write { offset, bytes } => BufferedChange::Write { offset, bytes },
            Self::Adopt { offset, len, address, owner } => {
                BufferedChange::Adopt { offset, len, address, owner }
            }
            Self::SetAttr { changes, ctime: None } => BufferedChange::SetAttr(changes),
            other => return other,
        })
    }

    /// The inverse of [`Op::into_flush`].
    pub fn into_plain(self) -> Self {
        let Self::Flush(change) = self else { return self };
        match change {
            BufferedChange::Write { offset, bytes } => Self::Write { offset, bytes },
            BufferedChange::Adopt { offset, len, address, owner } => {
                Self::Adopt { offset, len, address, owner }
            }
            BufferedChange::SetAttr(changes) => Self::SetAttr { changes, ctime: None },
        }
    }

    /// The name that the operation adds to its directory or takes from it.
    pub fn changed_name(&self) -> Option<&[u8]> {
        match self {
            Self::Create(Create { name, .. })
            | Self::Link { name, .. }
            | Self::Remove { name, .. }
            | Self::Rename { name, .. } => Some(name),
            _ => None,
        }
    }

    /// Whether the operation changes what caches hold.
    pub fn changes_files(&self) -> bool {
        self.may_be_volatile()
            || matches!(
                self,
                Self::Create(_)
                    | Self::Punch { .. }
                    | Self::Adopt { .. }
                    | Self::SetAcl { .. }
                    | Self::Flush(_)
            )
    }

    /// Whether the operation can be replayed.
    pub fn may_be_volatile(&self) -> bool {
        matches!(
            self,
            Self::SetAttr { .. }
                | Self::Create(Create { existing: IfExists::Refuse, .. })
                | Self::Link { .. }
                | Self::Remove { .. }
                | Self::Rename { .. }
                | Self::SetXattr { .. }
                | Self::RemoveXattr { .. }
                | Self::Write { .. }
        )
    }

    /// Whether the operation reads or changes what caches hold. These wait for conflicting leases, and only their replies have grants.
    pub fn uses_leases(&self) -> bool {
        self.changes_files()
            || matches!(
                self,
                Self::GetAttr
                    | Self::Lookup { .. }
                    | Self::Access
                    | Self::ReadLink
                    | Self::List { .. }
                    | Self::Seek { .. }
                    | Self::GetXattr { .. }
                    | Self::ListXattrs
                    | Self::Map { .. }
            )
    }

    /// Whether the operation changes files or quotas. Read-only exports, keys and snapshots refuse these.
    pub fn is_write(&self) -> bool {
        match self {
            Self::SetAttr { .. }
            | Self::Create(_)
            | Self::Link { .. }
            | Self::Remove { .. }
            | Self::Rename { .. }
            | Self::Punch { .. }
            | Self::SetXattr { .. }
            | Self::RemoveXattr { .. }
            | Self::SetAcl { .. }
            | Self::Evict(_)
            | Self::SetQuota { .. }
            | Self::Free { .. }
            | Self::Write { .. }
            | Self::Cancel(_)
            | Self::Sync
            | Self::Flush(_)
            | Self::Replay { .. }
            | Self::Buffer
            | Self::Reserve
            | Self::Adopt { .. }
            | Self::Abandon { .. } => true,
            Self::Open { write, .. } => *write,
            Self::Lock { lock, .. } | Self::AwaitLock(lock) => lock.kind == LockKind::Write,
            _ => false,
        }
    }

    /// Whether a gateway passes the operation on although the file system is closed. These give no new access: they keep or end what a
    /// client holds, or store what it has been told is written.
    pub fn settles_state(&self) -> bool {
        match self {
            Self::Open { read, write } => !read && !write,
            Self::Lock { lock, reclaim } => *reclaim || lock.kind == LockKind::None,
            Self::Subscribe(mode) => mode.is_none(),
            Self::Join { .. } | Self::Rejoin(_) | Self::Renew | Self::Leave | Self::TestEvicted => true,
            Self::Close | Self::AddShare(_) | Self::DowngradeShare(_) | Self::Return(_) | Self::Cancel(_) => {
                true
            }
            Self::Flush(_) | Self::Replay { .. } | Self::Sync | Self::Reserve | Self::Abandon { .. } => true,
            // A gateway needs these for the others.
            Self::Format | Self::Locate { .. } | Self::ListLocks { .. } | Self::ListShares { .. } => true,
            _ => false,
        }
    }

    /// Whether the operation changes what a client has open or locked. A leader that only reads applies it in memory, if at all, and
    /// answers `Body::Applied(false)` in place of `Body::None`. The gateway then repeats it to the next leader.
    pub fn changes_client_state(&self) -> bool {
        matches!(
            self,
            Self::Open { .. }
                | Self::Close
                | Self::AddShare(_)
                | Self::DowngradeShare(_)
                | Self::Lock { reclaim: false, .. }
        )
    }
}
