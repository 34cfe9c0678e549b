//! One read that takes its blocks from several objects of a stack. The device puts them side by side, so nobody has to copy them.

use reactor::Env;
use wire::{Layer, ObjectId};

use super::parked::Awaited;
use super::{ReadKind, Resolution, ResolvedRead};
use crate::slice::store::SliceStore;
use crate::types::{Presence, StoreError, Verifier};

/// How often a read may wait for a page of block maps, for each of its layers. It needs all their pages at once, and a cache that is
/// too small for that evicts one for the other without end.
const PAGE_WAITS_PER_LAYER: usize = 2;

/// Blocks that a read takes from one layer.
#[derive(Clone, Copy)]
pub(super) struct LayerPart {
    layer: Layer,
    mask: u32,
}

impl SliceStore {
    /// Reads the blocks of `mask` back to back, each from the layer that `parts` names for it, or else as zeroes. `StoreEvent::Read`
    /// brings them. It is for copies, not for shards.
    ///
    /// An error does not say which layer it concerns, and is not counted: reading each layer by itself finds that. That is also the
    /// answer to `Busy`.
    pub fn read_layers(
        &mut self,
        verifier: Verifier,
        ticket: u64,
        stack: ObjectId,
        mask: u32,
        parts: impl IntoIterator<Item = (Layer, u32)>,
    ) -> Result<(), StoreError> {
        self.state()?;
        let read = self.reads.begin(ticket, stack, mask, ReadKind::Layers)?;
        read.verifier = verifier;

        read.page_waits = 0;
        read.parts.clear();
        for (layer, blocks) in parts {
            match read.parts.iter_mut().find(|part| part.layer == layer) {
                Some(part) => part.mask |= blocks & mask,
                None => read.parts.push(LayerPart { layer, mask: blocks & mask }),
            }
        }

        let highest = read.parts.iter().map(|part| part.layer).max();
        read.object = stack.in_layer(highest.unwrap_or(Layer::BASE));
        Ok(())
    }

    /// As `resolve`, for a read of layers.
    #[inline(never)]
    pub(super) fn resolve_layers(
        &mut self,
        env: &mut dyn Env,
        id: u32,
        found: &mut ResolvedRead,
    ) -> Resolution {
        let Some(read) = self.reads.get(id) else { return Resolution::Never(StoreError::Invalid) };
        if read.page_waits > PAGE_WAITS_PER_LAYER * read.parts.len() {
            return Resolution::Never(StoreError::Busy);
        }

        let stack = read.object;
        let wanted = read.mask;
        found.set_empty(Presence::Absent, wanted.count_ones() as usize);

        for index in 0..read.parts.len() {
            let LayerPart { layer, mask } = self.reads.table[id as usize].parts[index];
            let Some(slot) = self.objects.index().find(stack.in_layer(layer)) else { continue };
            if self.objects.index().is_coded(slot) {
                return Resolution::Never(StoreError::OtherVersion);
            }
            if let Some(commit) = self.awaited_commit(slot, Some(mask)) {
                return Resolution::NotBefore(Awaited::Commit(commit));
            }

            let written = self.objects.index().mask(slot) & mask;
            found.written |= written;
            let resolution = self.find_places(env, slot, wanted, written, found);
            if resolution != Resolution::Known {
                self.reads.table[id as usize].page_waits += 1;
                return resolution;
            }
        }
        Resolution::Known
    }
}
