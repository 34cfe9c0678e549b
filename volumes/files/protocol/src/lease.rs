//! Cache leases, under which a gateway answers for files without asking, and volatile changes, which are answered before their commit.
//!
//! A lease covers an inode's attributes, data and names. All leases of a gateway are renewed and expire together.

use crate::{Attr, Handle, Inode, Time};
use serde::{Deserialize, Serialize};

/// How long leases last after the gateway has sent their renewal, in milliseconds.
pub const LEASE_TERM_MS: u64 = 4_000;
/// The most leases of one gateway. Beyond that its oldest are recalled.
pub const HOLDER_LEASES_MAX: usize = 1 << 17;
/// The bounds of [`Grant::space_bytes`], unless that is 0.
pub const SPACE_GRANT_BYTES_MIN: u64 = 16 << 10;
pub const SPACE_GRANT_BYTES_MAX: u64 = 8 << 20;
/// The recall of this inode precedes a snapshot. It ends no lease: the holder flushes all its buffers, and then returns it.
pub const FLUSH_RECALL: Inode = Inode::SNAPSHOTS;

/// The most space that one write of this length takes. Each of its ends may split a block, which then counts twice.
pub fn buffer_cost(len: usize) -> u64 {
    (len.next_multiple_of(wire::BLOCK_BYTES) + 2 * wire::BLOCK_BYTES) as u64
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LeaseMode {
    /// The gateway asks for each lease, and its own changes recall the shared ones, too.
    Delegations,
    /// Replies to callers with `is_kernel_checked` bring a [`Grant`]. The gateway's own changes make its leases exclusive.
    Cache,
    /// Leaders refuse this mode. It keeps its place, since variants are encoded by their position.
    RetiredWriteBack,
    /// Like `Cache`. Changes under exclusive leases may be volatile, and grants bring space for buffers.
    Buffered,
}

/// The lease that comes with a file's attributes. It travels in the bits of [`Attr::mode`] that an
/// [`ExtendedMode`](crate::ExtendedMode) leaves free, since a reply cannot get new fields.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Grant {
    /// Reads of other gateways recall the lease, and not only their changes.
    pub is_exclusive: bool,
    /// The file is known to have no extended attributes.
    pub lacks_xattrs: bool,
    /// The space that is set aside for the file's buffered writes: 0 or a power of two. It bounds the [`buffer_cost`] of all that
    /// had no answer before this one. It ends with the lease, or when the gateway closes the file.
    pub space_bytes: u64,
}

impl Grant {
    const GRANTED: u32 = 1 << 31;
    const EXCLUSIVE: u32 = 1 << 30;
    const LACKS_XATTRS: u32 = 1 << 29;
    /// These four bits have the bit length of `space_bytes / SPACE_GRANT_BYTES_MIN`.
    const SPACE: u32 = 0xf << Self::SPACE_SHIFT;
    const SPACE_SHIFT: u32 = 12;

    pub fn attach(self, attr: &mut Attr) {
        attr.mode |= Self::GRANTED;
        if self.is_exclusive {
            attr.mode |= Self::EXCLUSIVE;
        }
        if self.lacks_xattrs {
            attr.mode |= Self::LACKS_XATTRS;
        }
        if let Some(log) =
            (self.space_bytes.min(SPACE_GRANT_BYTES_MAX) / SPACE_GRANT_BYTES_MIN).checked_ilog2()
        {
            attr.mode |= (log + 1) << Self::SPACE_SHIFT;
        }
    }

    pub fn detach(attr: &mut Attr) -> Option<Self> {
        let mode = attr.mode;
        attr.mode &= !(Self::GRANTED | Self::EXCLUSIVE | Self::LACKS_XATTRS | Self::SPACE);

        let space_log = ((mode & Self::SPACE) >> Self::SPACE_SHIFT).checked_sub(1);
        let space_bytes = space_log.map_or(0, |log| SPACE_GRANT_BYTES_MIN << log);
        let grant = Self {
            is_exclusive: mode & Self::EXCLUSIVE != 0,
            lacks_xattrs: mode & Self::LACKS_XATTRS != 0,
            space_bytes,
        };
        (mode & Self::GRANTED != 0).then_some(grant)
    }
}

/// What a gateway that caches has to know about its own change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Change {
    /// The files that have changed beside those of the reply, such as a removed one.
    pub others: Vec<Attr>,
    /// The change is volatile. Until an `Op::Sync` is answered, the gateway has to replay it on every new connection.
    pub receipt: Option<Box<Receipt>>,
}

/// What another leader needs to make a volatile change again, with the same result.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Receipt {
    pub time: Time,
    /// The number of the next stored reply, which tells whether a leader would still know of the change.
    pub next_reply: u64,
    /// The `ctime` before the change, of each file in which it has replaced something.
    pub old_ctimes: Vec<(Inode, Time)>,
    /// All files that have changed, in the order of their numbers.
    pub inodes: Vec<Inode>,
    pub created: Option<Handle>,
}
