//! Under snapshots a scan takes an object's blocks from many layers, each of which has too few to count as scattered. So a stack is
//! put in order as a whole: the newest copy of each block goes into one run, whichever layer it belongs to.
//!
//! The store knows no snapshots, so this favours the image as it is now. What only snapshots read stays where it is.
//!
//! *Limit:* after a rollback, the layers that were skipped count as newer than those beneath them. A scan may then stay
//! scattered. It reads the same data, as a move changes only where a block lies.

use wire::layers::blocks;
use wire::{Layer, OBJECT_BLOCKS, ObjectId};

use crate::page::BlockRef;
use crate::slice::store::SliceStore;

/// The newest data of a stack.
pub(crate) struct StackTop {
    /// The objects that have some of it, and which blocks.
    pub(crate) sources: Vec<(ObjectId, u32)>,
    /// Where each block lies.
    pub(crate) places: [BlockRef; OBJECT_BLOCKS],
}

impl StackTop {
    pub(crate) fn mask(&self) -> u32 {
        self.sources.iter().fold(0, |all, (_, mask)| all | mask)
    }
}

impl SliceStore {
    /// Whether an object is ordered with others above or beneath it. A shard is too short for that, and a band comes first.
    pub(crate) fn is_in_stack(&self, slot: u32, object: ObjectId) -> bool {
        !self.objects.index().is_coded(slot)
            && self.band_of(object).is_none()
            && self.stack(object.in_layer(Layer::MAX)).nth(1).is_some()
    }

    /// The slot of the highest object in the stack of this one.
    pub(crate) fn top_slot(&self, object: ObjectId) -> Option<u32> {
        let level = self.stack(object.in_layer(Layer::MAX)).next()?;
        self.objects.index().find(object.in_layer(level.layer))
    }

    /// `None` if a map would have to be read.
    pub(crate) fn stack_top(&self, stack: ObjectId) -> Option<StackTop> {
        let mut top = StackTop { sources: Vec::new(), places: Default::default() };
        let mut hidden = 0;
        for level in self.stack(stack.in_layer(Layer::MAX)) {
            let visible = level.data & !hidden;
            hidden |= level.present;

            if visible != 0 {
                let object = stack.in_layer(level.layer);
                let places = self.blocks_of(self.objects.index().find(object)?)?;
                blocks(visible).for_each(|block| top.places[block] = places[block]);
                top.sources.push((object, visible));
            }
            if hidden == u32::MAX {
                break;
            }
        }
        Some(top)
    }
}
