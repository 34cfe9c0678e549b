//! The objects above the base layer, in order, so that a stack is found with one look-up. In memory only: some 60 bytes each.
//!
//! There a block of zeroes is kept as a *whiteout*: it counts as written, hides what lower layers have, and takes no space.
//! Recovery and scrub need not know that: they read zeroes, and the store that gets those makes whiteouts of them again.

use crate::index::Index;
use crate::store::SliceStore;
use crate::types::Presence;
use std::collections::BTreeMap;
use wire::layers::Level;
use wire::{ImageId, Layer, ObjectId};

/// What an entry takes, with its share of the map.
const ENTRY_BYTES: usize = 60;

#[derive(Default)]
pub(crate) struct Stacks {
    /// Of each live object the written blocks, and the whiteouts among them.
    objects: BTreeMap<ObjectId, (u32, u32)>,
    /// How many of them each layer of an image has, if any.
    layers: BTreeMap<(ImageId, Layer), u64>,
    /// Whiteouts of replicated objects, in all.
    pub(crate) whiteouts: u64,
}

impl Stacks {
    #[inline]
    pub(crate) fn whiteouts_of(&self, object: ObjectId) -> u32 {
        if object.layer() == Layer::BASE {
            return 0;
        }
        self.objects.get(&object).map_or(0, |(_, whiteouts)| *whiteouts)
    }

    /// The written blocks of a whole object that are no whiteouts.
    #[inline]
    pub(crate) fn data_of(&self, index: &Index, object: ObjectId, slot: u32) -> u32 {
        let [of_shard, _] = index.tags.unstored(slot);
        index.mask(slot) & !(self.whiteouts_of(object) | of_shard)
    }

    pub(crate) fn bytes(&self) -> usize {
        (self.objects.len() + self.layers.len()) * ENTRY_BYTES
    }
}

impl SliceStore {
    /// Follows the index, after a change of an object above the base layer.
    pub(crate) fn restack(&mut self, object: ObjectId, slot: u32, whiteouts: u32) {
        let before = self.put_in_stack(object, slot, whiteouts);
        self.stacks.whiteouts += u64::from(whiteouts.count_ones());
        self.stacks.whiteouts -= u64::from(before.count_ones());
    }

    /// The same for a shard, whose whiteouts are not counted. Returns those that the object had.
    #[inline]
    pub(crate) fn put_in_stack(&mut self, object: ObjectId, slot: u32, whiteouts: u32) -> u32 {
        let is_live = matches!(self.index.presence(slot), Presence::Live(_));
        let before = match is_live {
            true => self.stacks.objects.insert(object, (self.index.mask(slot), whiteouts)),
            false => self.stacks.objects.remove(&object),
        };
        if is_live != before.is_some() {
            let layer = (object.image.base(), object.layer());
            let count = self.stacks.layers.entry(layer).or_default();
            *count = if is_live { *count + 1 } else { count.saturating_sub(1) };
            if *count == 0 {
                self.stacks.layers.remove(&layer);
            }
        }
        before.map_or(0, |(_, whiteouts)| whiteouts)
    }

    /// The live objects of a stack, from this one's layer downwards; mutations not yet durable included.
    #[inline]
    pub fn stack(&self, top: ObjectId) -> impl Iterator<Item = Level> + '_ {
        let base = top.in_layer(Layer::BASE);
        let upper = self
            .stacks
            .objects
            .range(..=top)
            .rev()
            .take_while(move |(object, _)| object.in_layer(Layer::BASE) == base);
        let upper = upper.map(|(object, (present, whiteouts))| Level {
            layer: object.layer(),
            present: *present,
            data: present & !whiteouts,
        });
        upper.chain(std::iter::once(base).filter_map(|base| {
            let slot = self
                .index
                .find(base)
                .filter(|slot| matches!(self.index.presence(*slot), Presence::Live(_)))?;
            let (present, [whiteouts, _]) = (self.index.mask(slot), self.index.tags.unstored(slot));
            Some(Level { layer: Layer::BASE, present, data: present & !whiteouts })
        }))
    }

    /// The first index of an image, from this object's on, at which it has an object above the base layer.
    pub fn next_stack(&self, from: ObjectId) -> Option<u64> {
        let last = ObjectId { index: u64::MAX, ..from.in_layer(Layer::MAX) };
        self.stacks.objects.range(from..=last).next().map(|(object, _)| object.index)
    }

    /// Whether an image has a live object in a layer strictly between these two.
    pub fn has_objects_between(&self, image: ImageId, below: Layer, above: Layer) -> bool {
        let mut layers = self.stacks.layers.range(..(image, above));
        layers.next_back().is_some_and(|(highest, _)| *highest > (image, below))
    }

    /// Which blocks of an object take space; of a coded one, on whichever member.
    pub fn data_mask(&self, object: ObjectId) -> u32 {
        self.index.find(object).map_or(0, |slot| self.stacks.data_of(&self.index, object, slot))
    }
}
