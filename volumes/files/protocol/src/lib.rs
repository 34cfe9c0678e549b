//! `files_protocol`: what can be asked of a file system, and what it answers.
//!
//! NFS and FUSE translate their requests into an [`Op`] on a [`Handle`], and give it to [`Files`]. A gateway carries it to the
//! file system's leader as a [`Call`]. Messages are encoded by position: new variants go to the end of their enum, and any other
//! change raises [`VERSION`].

#![forbid(unsafe_code)]

mod attr;
mod error;
mod eviction;
mod lease;
mod mode;
mod op;
#[cfg(test)]
mod released;
mod reply;

pub use attr::{Attr, AttrChanges, ChangeStamp, FileKind, Handle, Inode, SetTime, Time};
pub use error::Error;
pub use eviction::{Eviction, EvictionCause};
pub use lease::{
    Change, FLUSH_RECALL, Grant, HOLDER_LEASES_MAX, LEASE_TERM_MS, LeaseMode, Receipt, SPACE_GRANT_BYTES_MAX,
    SPACE_GRANT_BYTES_MIN, buffer_cost,
};
pub use mode::{ACL_BYTES_MAX, AclKind, ExtendedMode};
pub use op::{
    Account, BufferedChange, ClientId, Create, Credentials, IdempotencyKey, IfExists, Lock, LockKind, Op,
    RemoveMode, RenameMode, Share, XattrMode,
};
pub use reply::{Body, Entry, HeldLock, Location, MappedExtent, Quota, RecalledChange, Reply, SpaceUsage};

use placement::files::FsOptions;
use reactor::{IoBuf, Mono};
use serde::{Deserialize, Serialize};
use std::rc::Rc;
use wire::ImageId;

/// The version of the messages between gateways and leaders.
pub const VERSION: u8 = 1;

/// Longest name in a directory, and of an extended attribute.
pub const NAME_BYTES_MAX: usize = 255;
/// Longest target of a symbolic link.
pub const TARGET_BYTES_MAX: usize = 4095;
/// Largest file.
pub const FILE_BYTES_MAX: u64 = 1 << 60;
/// Most names of one file.
pub const LINKS_MAX: u32 = 65_000;
/// Longest read or write.
pub const IO_BYTES_MAX: usize = 1 << 20;
/// Longest write that goes through the leader. It fits into a frame with its call, and is the longest that Linux never splits for FUSE.
pub const LEADER_WRITE_BYTES_MAX: usize = 1020 << 10;
/// Longest value of an extended attribute. All names of a file's attributes together may be as long.
pub const XATTR_BYTES_MAX: usize = 64 << 10;
/// Most entries in one answer.
pub const ENTRIES_MAX: u32 = 1000;
/// Longest name of a lock's owner, and longest label of a client.
pub const OWNER_BYTES_MAX: usize = 1024;

/// How the label begins of the client under which a gateway reserves addresses.
pub const GATEWAY_LABEL: &str = "gateway on ";

/// How long a silent client keeps its locks and open files against others who want them, in seconds.
pub const LEASE_S: u64 = 90;
/// How long the data at the addresses of a [`Body::Map`] stays there, in milliseconds.
pub const MAP_VALID_MS: u64 = 2_000;
/// How long a removed file can be revived, in milliseconds.
pub const RETENTION_MS: u64 = 5_000;
/// How long a client takes at most to send a change again on another connection, in seconds.
pub const RETRANSMISSION_S: u64 = 120;

/// The name of the hidden directory of snapshots, which is in the root.
pub const SNAPSHOTS: &[u8] = b".snapshots";

/// A request on its way to the leader.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Call {
    pub credentials: Credentials,
    /// The file or directory that the operation acts on.
    pub handle: Handle,
    pub op: Op,
}

pub type Answer = Result<Reply, Error>;

/// A file system as the cluster lists it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileSystem {
    pub image: ImageId,
    /// The name of its image, without the prefix `fs/`.
    pub name: String,
    /// Its exports and quota.
    pub options: FsOptions,
}

impl FileSystem {
    pub fn new(image: ImageId, name: &str, options: FsOptions) -> Self {
        Self { image, name: name.to_owned(), options }
    }
}

/// The file systems of a cluster, for one thread. A call waits for as long as its file system has no leader; dropping it ends the
/// wait. Calls reach the leader in the order in which they were first polled.
#[allow(async_fn_in_trait, reason = "the futures never leave their thread")]
pub trait Files {
    /// Performs an operation. File data goes through `read` and `write_from`.
    async fn call(&self, credentials: &Credentials, handle: Handle, op: Op) -> Answer;

    /// Reads `len` bytes, at most [`IO_BYTES_MAX`]. It returns fewer only at the end of the file.
    async fn read(
        &self,
        credentials: &Credentials,
        handle: Handle,
        offset: u64,
        len: u32,
    ) -> Result<(Attr, IoBuf), Error>;

    /// Writes all the bytes durably, at most [`IO_BYTES_MAX`]. Without an offset they are appended, at most [`LEADER_WRITE_BYTES_MAX`].
    /// It may keep the buffer, which spares large writes a copy.
    async fn write_from(
        &self,
        credentials: &Credentials,
        handle: Handle,
        offset: Option<u64>,
        buf: IoBuf,
    ) -> Answer;

    /// The file systems that the caller's key may see, or `None` until the cluster has answered.
    fn file_systems(&self) -> Option<Rc<[FileSystem]>>;

    /// Reads the thread's monotonic clock.
    fn now(&self) -> Mono;
}
