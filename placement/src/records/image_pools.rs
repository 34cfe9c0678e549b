//! The pools of one image. A volume may keep its names, the objects below `DATA_AT`, in a *names pool*.
//!
//! Invariant: the pools of an image never change, and the two differ. A move makes another image.

use super::files::DATA_AT;
use super::layers::{Layers, Parent};
use super::map::Image;
use wire::{OBJECT_BYTES, PoolId};

/// The index of a volume's first object of data.
pub const FIRST_DATA_OBJECT: u64 = DATA_AT / OBJECT_BYTES as u64;

/// Where the objects of an image lie.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ImagePools {
    /// The pool that people and the rights of keys know the image by.
    pub data: PoolId,
    /// The names pool, if it has one.
    pub names: Option<PoolId>,
}

impl ImagePools {
    /// Naming the pool of the data for the names means that they have none of their own.
    pub fn new(data: PoolId, names: Option<PoolId>) -> Self {
        Self { data, names: names.filter(|names| *names != data) }
    }

    /// The pools of an image without a record, from pools in which objects were found and the bytes at which those end.
    pub fn infer(ends: &[(PoolId, u64)]) -> Option<Self> {
        let &(data, data_end) = ends.iter().max_by_key(|(_, end)| *end)?;
        let names = ends.iter().find(|(pool, end)| *pool != data && *end <= DATA_AT && data_end > DATA_AT);
        Some(Self { data, names: names.map(|(pool, _)| *pool) })
    }

    /// The pool of the object with this index.
    #[inline]
    pub fn at(self, index: u64) -> PoolId {
        self.names.filter(|_| index < FIRST_DATA_OBJECT).unwrap_or(self.data)
    }

    /// Each of them, that of the data first.
    pub fn iter(self) -> impl Iterator<Item = PoolId> {
        std::iter::once(self.data).chain(self.names)
    }

    /// Whether this is one of them.
    pub fn contains(self, pool: PoolId) -> bool {
        self.data == pool || self.names == Some(pool)
    }

    /// The lowest index of an object in one of them.
    pub fn first_object_in(self, pool: PoolId) -> u64 {
        if self.at(0) == pool { 0 } else { FIRST_DATA_OBJECT }
    }
}

impl Image {
    /// Where its objects lie.
    pub fn pools(&self) -> ImagePools {
        ImagePools::new(self.pool, self.names_pool)
    }
}

impl Layers {
    /// Where its objects lie.
    pub fn pools(&self) -> ImagePools {
        ImagePools::new(self.pool, self.names_pool)
    }
}

impl Parent {
    /// Where its objects lie.
    pub fn pools(&self) -> ImagePools {
        ImagePools::new(self.pool, self.names_pool)
    }
}
