//! File handles and attributes.

use serde::{Deserialize, Serialize};
use wire::{ImageId, Layer};

/// A file's number. Numbers count up, and are given out again only after a rollback.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Inode(pub u64);

impl Inode {
    /// The root directory.
    pub const ROOT: Self = Self(1);
    /// The directory of snapshots. Gateways synthesise it, so no leader has it.
    pub const SNAPSHOTS: Self = Self(2);
    /// Every number fits into this many bits.
    pub const BITS: u32 = 40;
}

/// A file anywhere in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Handle {
    /// The image of the file's file system.
    pub image: ImageId,
    /// The snapshot that it is in, if any.
    pub snapshot: Option<Layer>,
    pub inode: Inode,
    /// A random number that tells the file from others that have had its inode number. 0 matches any.
    pub generation: u32,
}

impl Handle {
    /// The root of a file system.
    pub fn root(image: ImageId) -> Self {
        Self { image, snapshot: None, inode: Inode::ROOT, generation: 0 }
    }

    /// A number that no other file of the file system and its snapshots has. Outside snapshots it is the inode's.
    pub fn file_id(&self) -> u64 {
        let prefix = match self.snapshot {
            Some(layer) => u64::from(layer.0) + 1,
            None => 0,
        };
        (prefix << Inode::BITS) | self.inode.0
    }

    /// The inverse of [`Handle::file_id`]. The handle matches any generation.
    pub fn from_file_id(image: ImageId, number: u64) -> Self {
        let prefix = (number >> Inode::BITS) as u32;
        let snapshot = prefix.checked_sub(1).map(Layer);
        let inode = Inode(number & ((1 << Inode::BITS) - 1));
        Self { image, snapshot, inode, generation: 0 }
    }
}

/// Nanoseconds since 1970: the years 1678 to 2262.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct Time(pub i64);

const NS_PER_S: i64 = 1_000_000_000;

impl Time {
    /// Saturates outside the range of the type.
    pub fn new(seconds: i64, nanoseconds: u32) -> Self {
        Self(seconds.saturating_mul(NS_PER_S).saturating_add(nanoseconds.into()))
    }

    /// Splits the time into seconds and nanoseconds, as in a `timespec`.
    pub fn parts(self) -> (i64, u32) {
        (self.0.div_euclid(NS_PER_S), self.0.rem_euclid(NS_PER_S) as u32)
    }
}

/// The type of a file. The numbers are stored in the database, and are also those of NFS.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FileKind {
    File = 1,
    Directory = 2,
    BlockDevice = 3,
    CharDevice = 4,
    Symlink = 5,
    Socket = 6,
    Fifo = 7,
}

impl FileKind {
    const ALL: [Self; 7] = [
        Self::File,
        Self::Directory,
        Self::BlockDevice,
        Self::CharDevice,
        Self::Symlink,
        Self::Socket,
        Self::Fifo,
    ];

    pub fn from_number(number: u32) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| *kind as u32 == number)
    }
}

/// The attributes of a file, as `stat` returns them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Attr {
    pub handle: Handle,
    pub kind: FileKind,
    /// The twelve permission bits, without the file's type. A caller with `is_kernel_checked` gets an
    /// [`ExtendedMode`](crate::ExtendedMode).
    pub mode: u32,
    /// The number of hard links. A directory has two, and one more for each subdirectory.
    pub links: u32,
    pub uid: u32,
    pub gid: u32,
    pub size: u64,
    /// The space that the file's data takes, in whole blocks.
    pub used_bytes: u64,
    /// Major and minor number of a device.
    pub device: (u32, u32),
    /// Reads do not update the access time: it changes only when it is set.
    pub atime: Time,
    /// The last change of its contents.
    pub mtime: Time,
    /// The last change of anything. Each change raises it, whatever the clocks say.
    pub ctime: Time,
}

/// The attributes by which a client's cache notices that a file has changed, like `wcc_attr` in NFSv3.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangeStamp {
    pub size: u64,
    pub mtime: Time,
    pub ctime: Time,
}

impl Attr {
    pub fn stamp(&self) -> ChangeStamp {
        ChangeStamp { size: self.size, mtime: self.mtime, ctime: self.ctime }
    }
}

/// The new value of a timestamp.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SetTime {
    /// The current time at the leader.
    Now,
    At(Time),
}

/// The attributes to set. `None` leaves one as it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AttrChanges {
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub size: Option<u64>,
    pub atime: Option<SetTime>,
    pub mtime: Option<SetTime>,
}
