//! Where pages are: the page table, always in memory, 12 bytes per page of 12 objects.

use crate::chunked::ChunkedVec;
use crate::page::{BlockRef, ENTRY_BYTES, NODE_ENTRIES, put_entry, set_node_entry, tree_shape};
use crate::parity::{LEVELS, Parity, STRIPES, height_of};
use crate::parity_map::MAP_COPIES;

/// A `BlockRef` without its padding.
#[derive(Clone, Copy, Default)]
struct PackedRef([u32; 3]);

impl PackedRef {
    fn get(self) -> BlockRef {
        let [low, high, crc] = self.0;
        BlockRef { addr: u64::from(low) | u64::from(high) << 32, crc }
    }

    fn of(place: BlockRef) -> Self {
        Self([place.addr as u32, (place.addr >> 32) as u32, place.crc])
    }
}

/// The page map, in memory.
pub(crate) struct PageTable {
    pages: ChunkedVec<PackedRef>,
    stored: u64,
    parity_blocks_max: u64,
    /// Level 0 and level 1 nodes.
    maps: Vec<BlockRef>,
    tops: Vec<BlockRef>,
    root: BlockRef,
    /// Of each level, as the table names it.
    parity: [Parity; LEVELS.len()],
}

impl PageTable {
    pub(crate) fn new() -> Self {
        Self {
            pages: ChunkedVec::new(),
            stored: 0,
            parity_blocks_max: (LEVELS.len() + MAP_COPIES) as u64,
            maps: Vec::new(),
            tops: Vec::new(),
            root: BlockRef::default(),
            parity: LEVELS.map(Parity::new),
        }
    }

    pub(crate) fn len(&self) -> u32 {
        self.pages.len() as u32
    }

    /// Pages that have a block: empty ones have none.
    pub(crate) fn stored(&self) -> u64 {
        self.stored
    }

    pub(crate) fn bytes(&self) -> usize {
        self.pages.bytes() + (self.maps.capacity() + self.tops.capacity()) * size_of::<BlockRef>()
    }

    /// Makes room for `pages` pages and the nodes above them.
    pub(crate) fn grow(&mut self, pages: u32) {
        if pages <= self.len() {
            return;
        }

        self.pages.grow(pages as usize);
        let (maps, tops) = tree_shape(self.len());
        self.parity_blocks_max = [pages as usize, maps, tops, 1, MAP_COPIES]
            .iter()
            .map(|blocks| STRIPES.min(*blocks) as u64)
            .sum();
        if self.maps.len() < maps {
            self.maps.resize(maps, BlockRef::default());
        }

        if self.tops.len() < tops {
            self.tops.resize(tops, BlockRef::default());
        }
    }

    #[inline]
    pub(crate) fn get(&self, page: u32) -> BlockRef {
        self.pages.get(page as usize).map_or(BlockRef::default(), |packed| packed.get())
    }

    pub(crate) fn set(&mut self, page: u32, to: BlockRef) {
        if let Some(packed) = self.pages.get_mut(page as usize) {
            let old = std::mem::replace(packed, PackedRef::of(to)).get();
            self.stored = self.stored + u64::from(to.addr != 0) - u64::from(old.addr != 0);
            self.entry_changed(0, page, old, to);
        }
    }

    /// What the entries of a node must say.
    pub(crate) fn children(&self, level: u8, node: u32) -> impl Iterator<Item = BlockRef> {
        (node as usize * NODE_ENTRIES..).take(NODE_ENTRIES).map(move |entry| self.child(level, entry))
    }

    /// An entry of the nodes of a level, numbered through all of them.
    fn child(&self, level: u8, entry: usize) -> BlockRef {
        match level {
            0 => self.get(entry as u32),
            1 => self.maps.get(entry).copied().unwrap_or_default(),
            _ => self.tops.get(entry).copied().unwrap_or_default(),
        }
    }

    pub(crate) fn root(&self) -> BlockRef {
        self.root
    }

    pub(crate) fn parity(&self) -> &[Parity; LEVELS.len()] {
        &self.parity
    }

    pub(crate) fn parity_mut(&mut self, height: usize) -> &mut Parity {
        &mut self.parity[height]
    }

    /// The address of each page or node of a level, or 0.
    pub(crate) fn addresses(&self, height: usize) -> impl Iterator<Item = u64> {
        let count = [self.pages.len(), self.maps.len(), self.tops.len(), 1][height];
        (0..count as u32).map(move |number| match LEVELS[height] {
            Some(level) => self.node(level, number).addr,
            None => self.get(number).addr,
        })
    }

    /// Where a node is.
    pub(crate) fn node(&self, level: u8, number: u32) -> BlockRef {
        match level {
            0 | 1 => self.child(level + 1, number as usize),
            _ => self.root,
        }
    }

    /// Gives a node its place, or none.
    pub(crate) fn set_node(&mut self, level: u8, number: u32, to: BlockRef) {
        let node = match level {
            0 => self.maps.get_mut(number as usize),
            1 => self.tops.get_mut(number as usize),
            _ => Some(&mut self.root),
        };
        if let Some(old) = node.map(|node| std::mem::replace(node, to)) {
            self.entry_changed(level + 1, number, old, to);
            self.node_moved(level, number, old.addr, to.addr);
        }
    }

    /// An entry in a node of this level has changed.
    fn entry_changed(&mut self, level: u8, number: u32, old: BlockRef, new: BlockRef) {
        let addr = self.node(level, number / NODE_ENTRIES as u32).addr;
        // No node names the root.
        let Some(parity) = self.parity.get_mut(height_of(Some(level))) else { return };

        for place in [old, new] {
            let mut entry = [0; ENTRY_BYTES];
            put_entry(&mut entry, 0, place);
            parity.toggle_digest(number, &entry);
            parity.toggle_record(addr, number, &entry);
        }
    }

    /// Takes a node's entries along into the stripe of its new address. Until it has one, they count under address 0.
    fn node_moved(&mut self, level: u8, node: u32, old: u64, new: u64) {
        let mut block = [0; wire::BLOCK_BYTES];
        self.encode_entries(level, node, &mut block);

        for addr in [old, new] {
            self.parity[height_of(Some(level))].toggle_body(addr, &block);
        }
    }

    pub(crate) fn encode_entries(&self, level: u8, node: u32, block: &mut [u8]) {
        for (nth, child) in self.children(level, node).enumerate() {
            set_node_entry(block, nth, child);
        }
    }

    /// The most blocks of parity that a checkpoint writes.
    #[inline]
    pub(crate) fn parity_blocks_max(&self) -> u64 {
        self.parity_blocks_max
    }

    pub(crate) fn parity_of_pages(&mut self) -> &mut Parity {
        let [pages, ..] = &mut self.parity;
        pages
    }
}
