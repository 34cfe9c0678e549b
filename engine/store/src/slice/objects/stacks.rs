//! The objects above the base layer, in order, so that a stack is found with one look-up. In memory only: some 60 bytes each.
//!
//! There a block of zeroes is kept as a *whiteout*: it counts as written, hides what lower layers have, and takes no space.
//! Recovery and scrub need not know that: they read zeroes, and the store that gets those makes whiteouts of them again.

use super::Objects;
use super::index::{Index, ROW_OBJECTS, RowView};
use crate::slice::store::SliceStore;
use crate::types::Presence;
use std::collections::BTreeMap;
use wire::layers::Level;
use wire::{ImageId, Layer, ObjectId};

/// What an entry takes, with its share of the map.
const ENTRY_BYTES: usize = 60;

/// The written blocks of an object, and the whiteouts among them.
#[derive(Clone, Copy, Default)]
pub(crate) struct BlockMasks {
    pub(crate) written: u32,
    pub(crate) whiteouts: u32,
}

impl BlockMasks {
    /// The blocks that take space.
    #[inline]
    pub(crate) fn data(self) -> u32 {
        self.written & !self.whiteouts
    }

    #[inline]
    fn level(self, layer: Layer) -> Level {
        Level { layer, present: self.written, data: self.data() }
    }
}

/// The written blocks in a slot, without these whiteouts and those that the tag of a shard has.
#[inline]
pub(crate) fn data_without(index: &Index, slot: u32, whiteouts: u32) -> u32 {
    let of_shard = index.tags().unstored(slot).whiteouts;
    index.mask(slot) & !(whiteouts | of_shard)
}

#[derive(Default)]
pub(crate) struct Stacks {
    /// The live objects.
    objects: BTreeMap<ObjectId, BlockMasks>,
    /// How many of them each layer of an image has, if any.
    layers: BTreeMap<(ImageId, Layer), u64>,
    /// Whiteouts of replicated objects, in all.
    whiteouts: u64,
}

impl Stacks {
    #[inline]
    pub(crate) fn whiteouts_of(&self, object: ObjectId) -> u32 {
        if object.layer() == Layer::BASE {
            return 0;
        }
        self.objects.get(&object).map_or(0, |masks| masks.whiteouts)
    }

    /// The whiteouts at each place of a row, for the price of one look-up.
    pub(crate) fn whiteouts_of_row(&self, row: RowView<'_>) -> [u32; ROW_OBJECTS] {
        let mut whiteouts = [0; ROW_OBJECTS];
        let first = row.object(0);
        if first.layer() == Layer::BASE {
            return whiteouts;
        }

        let last = row.object(ROW_OBJECTS as u32 - 1);
        for (object, masks) in self.objects.range(first..).take_while(|(object, _)| **object <= last) {
            if object.layer() == first.layer()
                && let Some(place) = whiteouts.get_mut((object.index - first.index) as usize)
            {
                *place = masks.whiteouts;
            }
        }
        whiteouts
    }

    /// The written blocks of a whole object that are not whiteouts.
    #[inline]
    pub(crate) fn data_of(&self, index: &Index, object: ObjectId, slot: u32) -> u32 {
        data_without(index, slot, self.whiteouts_of(object))
    }

    pub(crate) fn whiteouts(&self) -> u64 {
        self.whiteouts
    }

    /// Sets the masks of an object, or `None` if it is not live. Returns those that it had.
    #[inline]
    fn update(&mut self, object: ObjectId, masks: Option<BlockMasks>) -> Option<BlockMasks> {
        let before = match masks {
            Some(masks) => self.objects.insert(object, masks),
            None => self.objects.remove(&object),
        };

        if masks.is_some() != before.is_some() {
            let layer = (object.image.base(), object.layer());
            let count = self.layers.entry(layer).or_default();
            *count = if masks.is_some() { *count + 1 } else { *count - 1 };
            if *count == 0 {
                self.layers.remove(&layer);
            }
        }
        before
    }

    pub(crate) fn bytes(&self) -> usize {
        (self.objects.len() + self.layers.len()) * ENTRY_BYTES
    }
}

impl Objects {
    /// Follows the index, after a change of an object above the base layer.
    pub(crate) fn restack(&mut self, object: ObjectId, slot: u32, whiteouts: u32) {
        let before = self.put_in_stack(object, slot, whiteouts);
        self.stacks.whiteouts += u64::from(whiteouts.count_ones());
        self.stacks.whiteouts -= u64::from(before.count_ones());
    }

    /// As `restack`, for a shard, whose whiteouts are not counted. Returns those that the object had.
    #[inline]
    pub(super) fn put_in_stack(&mut self, object: ObjectId, slot: u32, whiteouts: u32) -> u32 {
        let is_live = matches!(self.index.presence(slot), Presence::Live(_));
        let masks = is_live.then(|| BlockMasks { written: self.index.mask(slot), whiteouts });
        self.stacks.update(object, masks).map_or(0, |before| before.whiteouts)
    }
}

impl SliceStore {
    /// The live objects of a stack, from this one's layer downwards; mutations not yet durable included.
    #[inline]
    pub fn stack(&self, top: ObjectId) -> impl Iterator<Item = Level> + '_ {
        let base = top.in_layer(Layer::BASE);
        let upper = self
            .objects
            .stacks
            .objects
            .range(..=top)
            .rev()
            .take_while(move |(object, _)| object.in_layer(Layer::BASE) == base);

        // The base layer is looked up only if the caller gets that far.
        let lowest = std::iter::once(base).filter_map(|base| self.base_level(base));
        upper.map(|(object, masks)| masks.level(object.layer())).chain(lowest)
    }

    #[inline]
    fn base_level(&self, object: ObjectId) -> Option<Level> {
        let slot = self.objects.index.find(object)?;
        if !matches!(self.objects.index.presence(slot), Presence::Live(_)) {
            return None;
        }

        let whiteouts = self.objects.index.tags().unstored(slot).whiteouts;
        Some(BlockMasks { written: self.objects.index.mask(slot), whiteouts }.level(Layer::BASE))
    }

    /// The first index of an image, from this object's on, at which it has an object above the base layer.
    pub fn next_stack(&self, from: ObjectId) -> Option<u64> {
        self.objects.visit(1);
        let last = ObjectId { index: u64::MAX, ..from.in_layer(Layer::MAX) };
        self.objects.stacks.objects.range(from..=last).next().map(|(object, _)| object.index)
    }

    /// Whether an image has a live object in a layer strictly between these two.
    pub fn has_objects_between(&self, image: ImageId, below: Layer, above: Layer) -> bool {
        let mut layers = self.objects.stacks.layers.range(..(image, above));
        layers.next_back().is_some_and(|(highest, _)| *highest > (image, below))
    }

    /// Which blocks of an object take space; of a coded one, on whichever member.
    pub fn data_mask(&self, object: ObjectId) -> u32 {
        self.objects
            .index
            .find(object)
            .map_or(0, |slot| self.objects.stacks.data_of(&self.objects.index, object, slot))
    }
}
