//! Identifiers and units. Each is a newtype, so that a PG number can never pass for a pool number.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Bytes in a block: the unit of alignment, allocation and checksums everywhere in Drystone.
pub const BLOCK_BYTES: usize = 4096;
/// What a disk's sector is to most who use one: clients read and write any number of them.
pub const SECTOR_BYTES: usize = 512;
/// Blocks in an object.
pub const OBJECT_BLOCKS: usize = 32;
/// Bytes in an object (128 KiB), the unit of placement and of versions.
pub const OBJECT_BYTES: usize = BLOCK_BYTES * OBJECT_BLOCKS;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
        #[derive(JsonSchema, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl std::str::FromStr for $name {
            type Err = std::num::ParseIntError;
            fn from_str(s: &str) -> Result<Self, Self::Err> {
                s.parse().map($name)
            }
        }
    };
}

id!(
    /// A host's `drystone node`; chosen by the operator, unique in the cluster, never reused.
    NodeId(u64)
);
id!(
    /// A core of one node's reactor: `0..data_cores` are data cores, `CONTROL_CORE` is the control core.
    CoreId(u16)
);
id!(
    /// A pool. Never reused after `pool rm`.
    PoolId(u32)
);
id!(
    /// An image, unique in the whole cluster and never reused.
    ImageId(u64)
);
id!(
    /// A slice, unique in the whole cluster: assigned at `disk prepare` as random 63 bits, never reused.
    SliceId(u64)
);
id!(
    /// A PG's configuration number: rises by at least one with every change of members or primary.
    Epoch(u64)
);
id!(
    /// Counts who has held an image: nodes refuse changes under a lower number. 0 is nobody's.
    HoldNumber(u64)
);
id!(
    /// The number of a committed metadata transaction.
    Revision(u64)
);
id!(
    /// One running client instance or node core: random 64 bits drawn at start.
    SessionId(u64)
);

id!(
    /// A layer of an image: what was written between two snapshots. A snapshot has the number of its top layer.
    Layer(u32)
);

/// Low bits of an object's `image` that are the image's number. The others are its layer.
const IMAGE_BITS: u32 = 40;

impl Layer {
    /// The only layer of an image that never had a snapshot. In a clone, what flattening copies from its parent.
    pub const BASE: Self = Self(0);
    /// The highest one: a snapshot a minute for 31 years.
    pub const MAX: Self = Self((1 << (64 - IMAGE_BITS)) - 1);
}

impl ImageId {
    /// The image that an object's `image` names.
    #[inline]
    pub fn base(self) -> Self {
        Self(self.0 & ((1 << IMAGE_BITS) - 1))
    }

    /// The layer that it names.
    #[inline]
    pub fn layer(self) -> Layer {
        Layer((self.0 >> IMAGE_BITS) as u32)
    }

    /// What objects of this layer have as their `image`.
    #[inline]
    pub fn in_layer(self, layer: Layer) -> Self {
        Self(self.base().0 | u64::from(layer.0) << IMAGE_BITS)
    }
}

/// The control core's number on every node.
pub const CONTROL_CORE: CoreId = CoreId(u16::MAX);

/// 128 random bits written as 32 hex digits.
macro_rules! uuid {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        #[derive(JsonSchema, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
        pub struct $name(#[schemars(with = "String")] pub u128);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:032x}", self.0)
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
        impl std::str::FromStr for $name {
            type Err = std::num::ParseIntError;
            fn from_str(s: &str) -> Result<Self, Self::Err> {
                u128::from_str_radix(s, 16).map($name)
            }
        }
        impl Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
                s.collect_str(self)
            }
        }
        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
                let text = std::borrow::Cow::<'de, str>::deserialize(d)?;
                text.parse().map_err(serde::de::Error::custom)
            }
        }
    };
}

uuid!(
    /// A cluster; drawn once when the cluster is created, written into every superblock.
    ClusterId
);
uuid!(
    /// A disk; drawn by `disk prepare`.
    DiskUuid
);
uuid!(
    /// A metadata group; drawn when it is founded. Two groups of one `ClusterId` are unrelated all the same.
    GroupId
);

/// A placement group of a pool.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Debug,
    Default,
    Serialize,
    Deserialize,
    JsonSchema,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
)]
pub struct PgId {
    /// The pool.
    pub pool: PoolId,
    /// `0..pool.pg_count`.
    pub index: u32,
}

impl fmt::Display for PgId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.pool, self.index)
    }
}

/// An object: `OBJECT_BYTES` of an image at `index * OBJECT_BYTES`, in one layer. The objects of all layers at one index are a
/// *stack*.
#[derive(
    Clone, Copy, PartialEq, Eq, Hash, Debug, Default, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize,
)]
pub struct ObjectId {
    /// The pool the image lives in; part of the key so that a slice can serve many pools.
    pub pool: PoolId,
    /// The image and the layer: see `ImageId::in_layer`.
    pub image: ImageId,
    /// Position in the image, in objects.
    pub index: u64,
}

impl ObjectId {
    /// Its layer.
    #[inline]
    pub fn layer(self) -> Layer {
        self.image.layer()
    }

    /// The object of its stack in another layer.
    #[inline]
    pub fn in_layer(self, layer: Layer) -> Self {
        Self { image: self.image.in_layer(layer), ..self }
    }

    /// Its stack.
    pub fn stack(self) -> std::ops::RangeInclusive<Self> {
        self.in_layer(Layer::BASE)..=self.in_layer(Layer::MAX)
    }
}

/// The objects of a stack are neighbours, the lowest layer first.
impl Ord for ObjectId {
    #[inline]
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        let key = |object: &Self| (object.pool, object.image.base(), object.index, object.image);
        key(self).cmp(&key(other))
    }
}

impl PartialOrd for ObjectId {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.pool, self.image.base(), self.index)?;
        if self.layer() == Layer::BASE { Ok(()) } else { write!(f, "@{}", self.layer()) }
    }
}

/// What a copy of an object holds. Copies with equal stamps hold equal bytes.
///
/// The counter rises by one with every change of the object; the epoch is the PG's epoch in which the
/// change was made. Two changes made by different primaries can share a counter but never a stamp.
/// The derived order (epoch first) is the order of authority inside one PG.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Debug,
    Default,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
)]
pub struct Version {
    /// PG epoch of the last change.
    pub epoch: Epoch,
    /// Changes of this object so far.
    pub counter: u64,
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.epoch, self.counter)
    }
}

impl ClusterId {
    /// Its first eight digits, which keys and tokens begin with.
    pub fn tag(self) -> u32 {
        (self.0 >> (u128::BITS - u32::BITS)) as u32
    }
}
