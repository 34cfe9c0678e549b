//! A *block map*: the addresses and checksums of one page's objects, packed for memory. Never on a disk.
//!
//! It begins with where each of the twelve records begins, two bytes each. A record is
//!
//! | bytes | field |
//! |---|---|
//! | 4 | the written blocks |
//! | 4 | those that begin a run |
//! | 4 each | checksums of the written blocks |
//! | | the address of each run, in as many bits as the slice's last block needs |
//!
//! So a whole object takes 142 bytes in order, and 246 when every block lies apart on a slice of 500 GiB. A page takes 341.

use wire::OBJECT_BLOCKS;
use wire::layers::blocks;
use wire::layout::{Field, Fixed};

use crate::layout::Address;
use crate::page::{BlockRef, SLOTS_PER_PAGE, Slot, SlotMut, nth_of_run};

/// Where each record of a map begins.
const STARTS: Field<u16> = Field::at(0);
const STARTS_BYTES: usize = STARTS.element(SLOTS_PER_PAGE - 1).end();

/// The fields of a record.
const WRITTEN: Field<u32> = Field::at(0);
const FIRSTS: Field<u32> = Field::at(4);
const CRCS: Field<u32> = Field::at(MASKS_BYTES);
const MASKS_BYTES: usize = FIRSTS.end();
const CRC_BYTES: usize = u32::BYTES;

/// Addresses are read eight bytes at a time, so that many follow the last record.
pub(crate) const SLACK_BYTES: usize = 8;
/// The longest map, with the slack that packing it needs.
pub(crate) const MAP_BYTES_MAX: usize = STARTS_BYTES
    + SLOTS_PER_PAGE * (MASKS_BYTES + OBJECT_BLOCKS * (CRC_BYTES + Address::BYTES))
    + SLACK_BYTES;

/// Bits of an address.
#[derive(Clone, Copy)]
pub(crate) struct AddressWidth(usize);

impl AddressWidth {
    /// For a slice of this many blocks.
    pub(crate) fn of(blocks: u64) -> Self {
        Self((u64::BITS - blocks.leading_zeros()).min(Address::BYTES as u32 * u8::BITS) as usize)
    }
}

/// Packs a page into `out`; returns the length.
pub(crate) fn pack(page: &[u8], width: AddressWidth, out: &mut [u8; MAP_BYTES_MAX]) -> usize {
    let mut end = STARTS_BYTES;
    for i in 0..SLOTS_PER_PAGE {
        let record = Slot::of(page, i);
        let begin = end;
        let mut written = 0u32;
        let mut firsts = 0u32;
        let mut next = 0;
        end += MASKS_BYTES;
        for block in 0..OBJECT_BLOCKS {
            let BlockRef { addr, crc } = record.block(block);
            if addr != 0 {
                written |= 1 << block;
                firsts |= u32::from(addr != next) << block;
                next = nth_of_run(addr, 1);
                Field::at(end).put(out, crc);
                end += CRC_BYTES;
            }
        }
        let mut bits = 0u64;
        let mut held = 0;
        for block in blocks(firsts) {
            bits |= (record.block(block).addr & !(u64::MAX << width.0)) << held;
            held += width.0;
            Field::at(end).put(out, bits);
            end += held / 8;
            bits >>= held & !7;
            held %= 8;
        }
        end += usize::from(held > 0);
        STARTS.element(i).put(out, begin as u16);
        WRITTEN.in_record(begin).put(out, written);
        FIRSTS.in_record(begin).put(out, firsts);
    }
    end
}

/// A page's map.
#[derive(Clone, Copy)]
pub(crate) struct BlockMap<'a> {
    /// From its beginning, and `SLACK_BYTES` or more beyond its end.
    pub(crate) bytes: &'a [u8],
    pub(crate) width: AddressWidth,
}

impl<'a> BlockMap<'a> {
    /// Record `i`.
    #[inline]
    pub(crate) fn record(self, i: usize) -> PackedRecord<'a> {
        let bytes = self.bytes.get(usize::from(STARTS.element(i).get(self.bytes))..).unwrap_or_default();
        PackedRecord { bytes, width: self.width, written: WRITTEN.get(bytes), firsts: FIRSTS.get(bytes) }
    }

    /// Begins to bring a record into the processor's caches, as far as this block needs it.
    #[inline]
    pub(crate) fn prefetch(self, i: usize, block: usize) {
        let begin = usize::from(STARTS.element(i).get(self.bytes));
        for at in [0, MASKS_BYTES + CRC_BYTES * block, MASKS_BYTES + CRC_BYTES * OBJECT_BLOCKS] {
            self.bytes.get(begin + at).map(reactor::prefetch);
        }
    }

    /// Writes the addresses and checksums into a page of zeroes.
    pub(crate) fn unpack(self, page: &mut [u8]) {
        for i in 0..SLOTS_PER_PAGE {
            let mut to = SlotMut::of(page, i);
            self.record(i).each(|block, at| to.set_block(block, at));
        }
    }
}

/// One object of a map.
#[derive(Clone, Copy)]
pub(crate) struct PackedRecord<'a> {
    bytes: &'a [u8],
    width: AddressWidth,
    written: u32,
    firsts: u32,
}

impl PackedRecord<'_> {
    /// Address and checksum of a block, which is below `OBJECT_BLOCKS`.
    #[inline]
    pub(crate) fn block(&self, block: usize) -> BlockRef {
        if self.written >> block & 1 == 0 {
            return BlockRef::default();
        }
        let up_to = u32::MAX >> (OBJECT_BLOCKS - 1 - block);
        let written = self.written & up_to;
        let firsts = self.firsts & up_to;
        let behind = written.checked_shr(u32::BITS - firsts.leading_zeros()).map_or(0, u32::count_ones);
        let start = self.start((firsts.count_ones() as usize).saturating_sub(1), self.written.count_ones());
        BlockRef { addr: nth_of_run(start, behind as u8), crc: self.crc(written.count_ones() as usize - 1) }
    }

    /// All blocks, at a third of what `block` costs for each.
    pub(crate) fn blocks(&self) -> [BlockRef; OBJECT_BLOCKS] {
        let mut all = [BlockRef::default(); OBJECT_BLOCKS];
        self.each(|block, place| all[block] = place);
        all
    }

    #[inline]
    fn each(&self, mut f: impl FnMut(usize, BlockRef)) {
        let count = self.written.count_ones();
        let mut left = self.written;
        let mut runs = 0;
        let mut addr = 0;
        for nth in 0..count as usize {
            let block = left.trailing_zeros() as usize;
            left &= left - 1;
            let begins = self.firsts >> block & 1 == 1;
            addr = if begins { self.start(runs, count) } else { nth_of_run(addr, 1) };
            runs += usize::from(begins);
            f(block, BlockRef { addr, crc: self.crc(nth) });
        }
    }

    /// The address of a run, in a record of `count` written blocks.
    #[inline]
    fn start(&self, run: usize, count: u32) -> u64 {
        let bit = run * self.width.0;
        let word: u64 = Field::at(MASKS_BYTES + CRC_BYTES * count as usize + bit / 8).get(self.bytes);
        word >> (bit % 8) & !(u64::MAX << self.width.0)
    }

    #[inline]
    fn crc(&self, nth: usize) -> u32 {
        CRCS.element(nth).get(self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mix::mix;
    use crate::page::WHITEOUT;
    use wire::BLOCK_BYTES;

    #[test]
    fn any_page_comes_back_from_its_map() {
        for seed in 0..3000u64 {
            let draw = |what: u64| mix(seed << 16 | what);
            let slice_blocks = (1 << (7 + draw(1000) % 34)) - draw(1001) % 2;
            let (holes, breaks, whiteouts) = (1 + draw(1002) % 40, 1 + draw(1003) % 9, 1 + draw(1004) % 40);
            let (mut page, mut addr) = ([0; BLOCK_BYTES], 2);
            for at in (0..12 * 32).filter(|at| seed % 4 == 0 || draw(*at) % holes != 0) {
                addr = if draw(2000 + at) % breaks == 0 { draw(3000 + at) } else { addr + 1 } % slice_blocks;
                let addr = if draw(4000 + at) % whiteouts == 0 { WHITEOUT } else { addr.max(2) };
                let to = BlockRef { addr, crc: draw(5000 + at) as u32 };
                SlotMut::of(&mut page, at as usize / 32).set_block(at as usize % 32, to);
            }
            let (width, mut bytes, mut back) =
                (AddressWidth::of(slice_blocks), [0xff; MAP_BYTES_MAX], [0; BLOCK_BYTES]);
            let len = pack(&page, width, &mut bytes);
            let map = BlockMap { bytes: &bytes[..len + SLACK_BYTES], width };
            map.unpack(&mut back);
            for (i, block) in (0..12).flat_map(|i| (0..32).map(move |block| (i, block))) {
                assert_eq!(map.record(i).block(block), Slot::of(&page, i).block(block), "seed {seed}");
            }
            assert!(page == back, "seed {seed}");
        }
    }
}
