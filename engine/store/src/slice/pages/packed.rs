//! A *block map*: the addresses and checksums of one page's objects, packed for memory. Never on a disk.
//!
//! It begins with where each of the twelve records begins, two bytes each. A record is
//!
//! | bytes | field |
//! |---|---|
//! | 4 | the written blocks |
//! | 4 | those that begin a run |
//! | 4 each | checksums of the written blocks |
//!
//! Fields of single bits follow, unless no block is written. An address has as many as the slice's last block needs.
//!
//! | bits | field |
//! |---|---|
//! | 6 | the length of the object's home (`home`). Without one it is 0, the next three fields are left out, and all runs are strays |
//! | an address | where the home begins |
//! | 1 for each run | it is a stray: it begins outside the home |
//! | 5 for each other run | where it begins in the home |
//! | an address for each stray | where it begins |
//!
//! So on a slice of 500 GiB a whole object takes 143 bytes in order, 170 when it was overwritten in its home, and 247 when every block
//! lies apart. A page takes 341.

use std::ops::Range;

use wire::OBJECT_BLOCKS;
use wire::layers::blocks;
use wire::layout::{Field, Fixed};

use crate::home::{HOME_BLOCKS, home_of};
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
const HOME_LENGTH_BITS: usize = HOME_BLOCKS.ilog2() as usize + 1;
const OFFSET_BITS: usize = HOME_BLOCKS.ilog2() as usize;

/// Fields of bits are read eight bytes at a time, so that many follow the last record.
pub(crate) const SLACK_BYTES: usize = 8;
/// The longest map, with the slack that packing it needs. A record with a home is shorter than one with nothing but strays.
/// The byte is for the home's length.
pub(crate) const MAP_BYTES_MAX: usize = STARTS_BYTES
    + SLOTS_PER_PAGE * (MASKS_BYTES + 1 + OBJECT_BLOCKS * (CRC_BYTES + Address::BYTES))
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

/// The lowest `count` bits of a value.
#[inline]
fn low_bits(value: u64, count: usize) -> u64 {
    value & !(u64::MAX << count)
}

/// Appends fields of up to 56 bits.
struct BitWriter<'a> {
    out: &'a mut [u8; MAP_BYTES_MAX],
    /// The first byte that is not complete, what it has so far, and how many bits that is.
    at: usize,
    bits: u64,
    held: usize,
}

impl BitWriter<'_> {
    #[inline]
    fn put(&mut self, value: u64, count: usize) {
        self.bits |= low_bits(value, count) << self.held;
        self.held += count;
        Field::at(self.at).put(self.out, self.bits);

        self.at += self.held / 8;
        self.bits >>= self.held & !7;
        self.held %= 8;
    }

    /// Where the next record begins.
    fn end(self) -> usize {
        self.at + usize::from(self.held > 0)
    }
}

/// Packs a page into `out`; returns the length.
pub(crate) fn pack(page: &[u8], width: AddressWidth, out: &mut [u8; MAP_BYTES_MAX]) -> usize {
    let mut end = STARTS_BYTES;
    for i in 0..SLOTS_PER_PAGE {
        STARTS.element(i).put(out, end as u16);
        end = pack_record(Slot::of(page, i), width, out, end);
    }
    end
}

/// Packs a record from byte `begin` on; returns where it ends.
#[inline]
fn pack_record(record: Slot<'_>, width: AddressWidth, out: &mut [u8; MAP_BYTES_MAX], begin: usize) -> usize {
    let mut addresses = [0; OBJECT_BLOCKS];
    let mut written = 0u32;
    let mut firsts = 0u32;
    let mut next = 0;
    let mut end = begin + MASKS_BYTES;
    for (block, address) in addresses.iter_mut().enumerate() {
        let BlockRef { addr, crc } = record.block(block);
        *address = addr;
        if addr != 0 {
            written |= 1 << block;
            firsts |= u32::from(addr != next) << block;
            next = nth_of_run(addr, 1);
            Field::at(end).put(out, crc);
            end += CRC_BYTES;
        }
    }

    WRITTEN.in_record(begin).put(out, written);
    FIRSTS.in_record(begin).put(out, firsts);
    if written == 0 {
        return end;
    }

    let mut writer = BitWriter { out, at: end, bits: 0, held: 0 };
    let home = home_of(&addresses).unwrap_or_default();
    writer.put(home.end - home.start, HOME_LENGTH_BITS);

    let strays =
        if home.is_empty() { firsts } else { pack_home(&mut writer, &addresses, firsts, &home, width) };
    for block in blocks(strays) {
        writer.put(addresses[block], width.0);
    }
    writer.end()
}

/// Packs a home and the runs that begin there. Returns the blocks that begin the other runs.
#[inline]
fn pack_home(
    writer: &mut BitWriter<'_>,
    addresses: &[u64; OBJECT_BLOCKS],
    firsts: u32,
    home: &Range<u64>,
    width: AddressWidth,
) -> u32 {
    let mut stray_blocks = 0;
    let mut stray_runs = 0;
    for (run, block) in blocks(firsts).enumerate().filter(|(_, block)| !home.contains(&addresses[*block])) {
        stray_blocks |= 1 << block;
        stray_runs |= 1 << run;
    }

    writer.put(home.start, width.0);
    writer.put(stray_runs, firsts.count_ones() as usize);
    for block in blocks(firsts & !stray_blocks) {
        writer.put(addresses[block] - home.start, OFFSET_BITS);
    }
    stray_blocks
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

/// The fields of bits of a record that has written blocks.
struct RunStarts<'a> {
    bytes: &'a [u8],
    width: AddressWidth,
    home_start: u64,
    /// By the runs' numbers.
    strays: u32,
    /// The bits at which the offsets in the home begin, and the strays' addresses.
    offsets_at: usize,
    addresses_at: usize,
}

/// The field of `count` bits at bit `at`.
#[inline]
fn field(bytes: &[u8], at: usize, count: usize) -> u64 {
    let word: u64 = Field::at(at / 8).get(bytes);
    low_bits(word >> (at % 8), count)
}

impl RunStarts<'_> {
    /// The address of a run, before which there are this many strays.
    #[inline]
    fn get(&self, run: usize, strays_before: usize) -> u64 {
        if self.is_stray(run) {
            return field(self.bytes, self.addresses_at + strays_before * self.width.0, self.width.0);
        }
        self.home_start
            + field(self.bytes, self.offsets_at + (run - strays_before) * OFFSET_BITS, OFFSET_BITS)
    }

    #[inline]
    fn is_stray(&self, run: usize) -> bool {
        self.strays >> run & 1 == 1
    }
}

impl<'a> PackedRecord<'a> {
    /// Address and checksum of a block, which is below `OBJECT_BLOCKS`.
    #[inline]
    pub(crate) fn block(&self, block: usize) -> BlockRef {
        if self.written >> block & 1 == 0 {
            return BlockRef::default();
        }

        let before = low_bits(self.written.into(), block).count_ones();
        BlockRef { addr: self.address(block), crc: self.crc(before as usize) }
    }

    /// The address alone, which touches less memory.
    #[inline]
    pub(crate) fn address(&self, block: usize) -> u64 {
        if self.written >> block & 1 == 0 {
            return 0;
        }

        let up_to = u32::MAX >> (OBJECT_BLOCKS - 1 - block);
        let firsts = self.firsts & up_to;
        let behind =
            (self.written & up_to).checked_shr(u32::BITS - firsts.leading_zeros()).map_or(0, u32::count_ones);
        let run = (firsts.count_ones() as usize).saturating_sub(1);

        let starts = self.run_starts();
        let strays_before = low_bits(starts.strays.into(), run).count_ones() as usize;
        nth_of_run(starts.get(run, strays_before), behind as u8)
    }

    /// All blocks, at a third of what `block` costs for each.
    pub(crate) fn blocks(&self) -> [BlockRef; OBJECT_BLOCKS] {
        let mut all = [BlockRef::default(); OBJECT_BLOCKS];
        self.each(|block, place| all[block] = place);
        all
    }

    #[inline]
    pub(crate) fn home(&self) -> Option<Range<u64>> {
        let bytes = self.bit_fields();
        let len = if self.written == 0 { 0 } else { field(bytes, 0, HOME_LENGTH_BITS) };
        if len == 0 {
            return None;
        }

        let start = field(bytes, HOME_LENGTH_BITS, self.width.0);
        Some(start..start + len)
    }

    #[inline]
    fn each(&self, mut f: impl FnMut(usize, BlockRef)) {
        let starts = self.run_starts();
        let mut run = 0;
        let mut strays = 0;
        let mut addr = 0;

        for (nth, block) in blocks(self.written).enumerate() {
            if self.firsts >> block & 1 == 1 {
                addr = starts.get(run, strays);
                strays += usize::from(starts.is_stray(run));
                run += 1;
            } else {
                addr = nth_of_run(addr, 1);
            }
            f(block, BlockRef { addr, crc: self.crc(nth) });
        }
    }

    #[inline]
    fn bit_fields(&self) -> &'a [u8] {
        self.bytes.get(MASKS_BYTES + CRC_BYTES * self.written.count_ones() as usize..).unwrap_or_default()
    }

    #[inline]
    fn run_starts(&self) -> RunStarts<'a> {
        let bytes = self.bit_fields();
        let width = self.width;
        let Some(home) = self.home() else {
            let at = HOME_LENGTH_BITS;
            return RunStarts {
                bytes,
                width,
                home_start: 0,
                strays: u32::MAX,
                offsets_at: at,
                addresses_at: at,
            };
        };

        let runs = self.firsts.count_ones() as usize;
        let strays_at = HOME_LENGTH_BITS + width.0;
        let strays = field(bytes, strays_at, runs) as u32;
        let offsets_at = strays_at + runs;
        let addresses_at = offsets_at + (runs - strays.count_ones() as usize) * OFFSET_BITS;
        RunStarts { bytes, width, home_start: home.start, strays, offsets_at, addresses_at }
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
        let mut homes = 0;
        for seed in 0..3000u64 {
            let draw = |what: u64| mix(seed << 16 | what);
            let slice_blocks = (1 << (7 + draw(1000) % 34)) - draw(1001) % 2;
            let (holes, breaks, whiteouts) = (1 + draw(1002) % 40, 1 + draw(1003) % 9, 1 + draw(1004) % 40);
            let (mut page, mut addr) = ([0; BLOCK_BYTES], 2);
            for at in (0..12 * 32).filter(|at| seed % 4 == 0 || draw(*at) % holes != 0) {
                // Every other page has homes, with some strays near them and some far away.
                let home = draw(6000 + at / 32) % slice_blocks;
                let spread = if seed % 2 == 0 || draw(7000 + at) % 9 == 0 { slice_blocks } else { 36 };
                let anywhere = home + draw(3000 + at) % spread;
                let in_home = home + (at * 13 + seed) % 32;
                let start = if seed % 4 == 1 && spread == 36 { in_home } else { anywhere };
                addr = if draw(2000 + at) % breaks == 0 { start } else { addr + 1 } % slice_blocks;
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

            for i in 0..12 {
                let home = home_of(&map.record(i).blocks().map(|block| block.addr));
                homes += u32::from(home.is_some());
                assert_eq!(map.record(i).home(), home, "seed {seed}");
            }
        }
        assert!((5_000..30_000).contains(&homes), "{homes} of 36,000 records have a home");
    }
}
