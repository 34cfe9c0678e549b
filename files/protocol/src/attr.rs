//! How a file is named, and what is known of it.

use serde::{Deserialize, Serialize};
use wire::{ImageId, Layer};

/// A file's number. Numbers count up, and are given out again only after a rollback.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Inode(pub u64);

impl Inode {
    /// The root directory.
    pub const ROOT: Self = Self(1);
    /// The directory of snapshots, which gateways make up.
    pub const SNAPSHOTS: Self = Self(2);
    /// Every number fits into this many bits.
    pub const BITS: u32 = 40;
}

/// A file anywhere in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Handle {
    /// Its file system.
    pub image: ImageId,
    /// The snapshot that it is in, if any.
    pub snapshot: Option<Layer>,
    /// Its number.
    pub inode: Inode,
    /// Drawn when the file was made. 0 stands for any.
    pub generation: u32,
}

impl Handle {
    /// The root of a file system.
    pub fn root(image: ImageId) -> Self {
        Self { image, snapshot: None, inode: Inode::ROOT, generation: 0 }
    }

    /// A number that no other file of the file system and its snapshots has. Outside snapshots it is the inode's.
    pub fn number(&self) -> u64 {
        self.snapshot.map_or(0, |layer| (u64::from(layer.0) + 1) << Inode::BITS) | self.inode.0
    }

    /// The file with that number, of any generation.
    pub fn of_number(image: ImageId, number: u64) -> Self {
        let snapshot = ((number >> Inode::BITS) as u32).checked_sub(1).map(Layer);
        Self { image, snapshot, inode: Inode(number & ((1 << Inode::BITS) - 1)), generation: 0 }
    }
}

/// Nanoseconds since 1970: the years 1678 to 2262.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct Time(pub i64);

const NS_PER_S: i64 = 1_000_000_000;

impl Time {
    /// The nearest that can be kept.
    pub fn new(seconds: i64, nanoseconds: u32) -> Self {
        Self(seconds.saturating_mul(NS_PER_S).saturating_add(nanoseconds.into()))
    }

    /// Seconds, and the nanoseconds after them.
    pub fn parts(self) -> (i64, u32) {
        (self.0.div_euclid(NS_PER_S), self.0.rem_euclid(NS_PER_S) as u32)
    }
}

/// What sort of file something is. The numbers are stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Kind {
    File = 1,
    Directory = 2,
    BlockDevice = 3,
    CharDevice = 4,
    Symlink = 5,
    Socket = 6,
    Fifo = 7,
}

impl Kind {
    /// By its number, which is also that of NFS.
    pub fn from_number(number: u32) -> Option<Self> {
        use Kind::*;
        [File, Directory, BlockDevice, CharDevice, Symlink, Socket, Fifo]
            .into_iter()
            .find(|it| *it as u32 == number)
    }
}

/// What `stat` says.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Attr {
    /// Which file.
    pub handle: Handle,
    /// Its sort.
    pub kind: Kind,
    /// The twelve bits of permission.
    pub mode: u32,
    /// Its names. A directory has two, and one for each directory in it.
    pub links: u32,
    /// Its owner.
    pub uid: u32,
    /// Its group.
    pub gid: u32,
    /// Its length.
    pub size: u64,
    /// What its data takes, in whole blocks.
    pub used_bytes: u64,
    /// Major and minor number of a device.
    pub device: (u32, u32),
    /// Changes only when it is set.
    pub atime: Time,
    /// The last change of its contents.
    pub mtime: Time,
    /// The last change of anything. Each change raises it, whatever the clocks say.
    pub ctime: Time,
}

/// What shows that a file has changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Stamp {
    pub size: u64,
    pub mtime: Time,
    pub ctime: Time,
}

impl Attr {
    /// See [`Stamp`].
    pub fn stamp(&self) -> Stamp {
        Stamp { size: self.size, mtime: self.mtime, ctime: self.ctime }
    }
}

/// A time to be set.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum When {
    /// The leader's.
    Now,
    /// This one.
    At(Time),
}

/// Attributes to be set.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Changes {
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub size: Option<u64>,
    pub atime: Option<When>,
    pub mtime: Option<When>,
}
