//! What the index knows of a shard beyond what it knows of every object: two bytes for each slot, and none on a slice without shards.

use std::collections::BTreeMap;

use wire::shard::{Marks, Shard};

use crate::chunked::ChunkedVec;
use crate::slice::tentative::Stability;

/// `Shard::to_bits` of the newer state, if that is live.
const SHARD: u16 = 0xfff;
/// The object has whiteouts or lost blocks.
const UNSTORED: u16 = 1 << 12;
/// The log says that the newer state is tentative.
const TENTATIVE: u16 = 1 << 13;
/// What whiteouts and lost blocks take, with their share of the map.
const UNSTORED_BYTES: usize = 24;

/// The blocks of a whole object that are written, and that no shard stores.
#[derive(Clone, Copy, Default)]
pub(crate) struct UnstoredBlocks {
    pub(crate) whiteouts: u32,
    pub(crate) lost: u32,
}

pub(crate) struct Tags {
    tags: ChunkedVec<u16>,
    unstored: BTreeMap<u32, UnstoredBlocks>,
}

impl Tags {
    pub(crate) fn new() -> Self {
        Self { tags: ChunkedVec::new(), unstored: BTreeMap::new() }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.tags.bytes() + self.unstored.len() * UNSTORED_BYTES
    }

    #[inline]
    fn get(&self, slot: u32) -> u16 {
        self.tags.get(slot as usize).copied().unwrap_or(0)
    }

    #[inline]
    pub(crate) fn prefetch(&self, slot: u32) {
        self.tags.get(slot as usize).map(reactor::prefetch);
    }

    #[inline]
    pub(crate) fn has(&self, slot: u32) -> bool {
        self.get(slot) != 0
    }

    #[inline]
    pub(crate) fn shard(&self, slot: u32) -> Option<Shard> {
        Shard::from_bits(self.get(slot) & SHARD)
    }

    #[inline]
    pub(crate) fn is_tentative(&self, slot: u32) -> bool {
        self.get(slot) & TENTATIVE != 0
    }

    /// The whiteouts and the lost blocks of the whole object.
    #[inline]
    pub(crate) fn unstored(&self, slot: u32) -> UnstoredBlocks {
        if self.get(slot) & UNSTORED == 0 {
            UnstoredBlocks::default()
        } else {
            self.unstored.get(&slot).copied().unwrap_or_default()
        }
    }

    pub(crate) fn set(&mut self, slot: u32, live: Option<(Shard, Marks)>, stability: Stability) {
        let mut tag = live.map_or(0, |(shard, _)| shard.to_bits());
        if stability == Stability::Tentative {
            tag |= TENTATIVE;
        }

        if let Some((_, marks)) = live.filter(|(_, marks)| marks.whiteouts | marks.lost != 0) {
            self.unstored.insert(slot, UnstoredBlocks { whiteouts: marks.whiteouts, lost: marks.lost });
            tag |= UNSTORED;
        } else if self.get(slot) & UNSTORED != 0 {
            self.unstored.remove(&slot);
        }

        self.tags.grow(slot as usize + 1);
        if let Some(to) = self.tags.get_mut(slot as usize) {
            *to = tag;
        }
    }

    pub(crate) fn set_stable(&mut self, slot: u32) {
        if let Some(tag) = self.tags.get_mut(slot as usize) {
            *tag &= !TENTATIVE;
        }
    }
}
