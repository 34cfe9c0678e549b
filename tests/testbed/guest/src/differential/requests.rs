//! Seeded requests of every type and layout.
//!
//! Invariant: no request touches memory or a range of the disk that another one changes, until all have been answered. So the order in
//! which a disk carries them out does not show. A status is never preset: one that is not written keeps its random byte.

use super::driver::{ENTRIES_MAX, RINGS_END};
use super::qemu::{MIB, RAM_BYTES};
use fastrand::Rng;
use std::ops::Range;
use virtio_bindings::virtio_blk::*;

const SECTOR_BYTES: u64 = 512;
const PAGE_BYTES: u64 = 4096;
/// The longest request that QEMU serves, and its buffers beside header and status.
const LONGEST_BYTES: u64 = (2 << 30) - SECTOR_BYTES;
const BUFFERS_MAX: u64 = ENTRIES_MAX as u64 - 2;
pub const DISK_BYTES: u64 = (2 << 30) + 128 * MIB;

/// The parts of the main memory: what only the driver writes, what nobody writes, and the rest.
const HEADERS: Range<u64> = RINGS_END..4 * MIB;
const PRISTINE: Range<u64> = HEADERS.end..12 * MIB;
const DATA: Range<u64> = PRISTINE.end..RAM_BYTES;
/// Short requests use the start of the disk. A long one has all the rest to itself.
const BUSY_BYTES: u64 = 40 * MIB;

#[derive(Clone, Copy, Debug)]
pub struct Buffer {
    pub address: u64,
    pub len: u32,
    pub is_writable: bool,
}

/// How the entries of a request are linked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Chain {
    Sound,
    Loop,
    LeavesTable,
    BeginsOutside,
}

pub struct Request {
    /// What it is, for a person.
    pub about: String,
    pub buffers: Vec<Buffer>,
    pub chain: Chain,
    /// What the driver writes for it, by address.
    pub stores: Vec<(u64, Vec<u8>)>,
    /// Room for its entries, if they are to be in an indirect table.
    pub table: u64,
}

impl Request {
    pub fn status_address(&self) -> u64 {
        self.buffers.last().map_or(0, |last| last.address + u64::from(last.len) - 1)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    Read,
    Write,
}

/// How the data of a read or write lies in the memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Layout {
    Empty,
    Contiguous,
    /// Whole pages, as from Linux.
    Pages,
    /// More of them than the disk has announced, as from some of Windows' drivers.
    ManyPages,
    MostPages,
    /// Buffers of any length at any address.
    Ragged,
    /// One page stands for all that Windows does not need. It may adjoin another one.
    DummyPage,
    /// Not a whole number of sectors.
    Odd,
    /// More than one operation can take, in one buffer, as from UEFI. It covers the busy part of the disk, so it must be alone.
    Huge,
    /// As much, through the same buffer again and again.
    Repeated,
    Longest,
    TooLong,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shape {
    Data(Direction, Layout),
    /// A read or write that ends at the disk's end, or past it.
    AtTheEnd(Direction),
    /// A discard or write-zeroes.
    Zeroes,
    LongZeroes,
    BadZeroes,
    Flush,
    Identity,
    Unsupported,
    /// It has no place for a status.
    Broken,
}

/// What is dealt again and again. The layout `Longest` takes too long for that.
fn deck() -> Vec<Shape> {
    use Layout::*;
    let common = [Contiguous, Pages, Ragged].repeat(3);
    let rare = [Empty, ManyPages, MostPages, DummyPage, Odd, Repeated, TooLong];

    let mut deck = vec![Shape::LongZeroes];
    deck.extend(
        [Shape::Zeroes, Shape::BadZeroes, Shape::Flush, Shape::Identity, Shape::Unsupported].repeat(2),
    );
    for direction in [Direction::Read, Direction::Write] {
        deck.push(Shape::AtTheEnd(direction));
        deck.extend(common.iter().chain(&rare).map(|layout| Shape::Data(direction, *layout)));
    }
    deck
}

/// Takes a piece off the start of a range.
fn cut(range: &mut Range<u64>, len: u64, alignment: u64) -> Option<u64> {
    let start = range.start.next_multiple_of(alignment);
    range.start = Some(start + len).filter(|end| *end <= range.end)?;
    Some(start)
}

fn buffer(address: u64, len: u64, direction: Direction) -> Buffer {
    Buffer { address, len: len as u32, is_writable: direction == Direction::Read }
}

/// Makes requests, from what those without an answer have left free.
pub struct Requests {
    random: Rng,
    deck: Vec<Shape>,
    /// NBD leaves the parts of blocks at the ends of a discard as they are.
    discard_alignment: u64,
    headers: Range<u64>,
    memory: [Range<u64>; 2],
    busy_part: Range<u64>,
    is_rest_free: bool,
}

impl Requests {
    pub fn new(random: Rng, discards_sectors: bool) -> Self {
        Self {
            random,
            deck: Vec::new(),
            discard_alignment: if discards_sectors { SECTOR_BYTES } else { PAGE_BYTES },
            headers: HEADERS,
            memory: [DATA, 0..0],
            busy_part: 0..BUSY_BYTES,
            is_rest_free: true,
        }
    }

    /// All requests have been answered, and the memory has these modules.
    pub fn free_all(&mut self, modules: Range<u64>) {
        self.headers = HEADERS;
        self.memory = [DATA.start + self.random.u64(..8 * MIB)..DATA.end, modules];
        self.busy_part = self.random.u64(..BUSY_BYTES / 2)..BUSY_BYTES;
        self.is_rest_free = true;
    }

    /// The next shape. Each comes once in a while.
    pub fn deal(&mut self) -> Shape {
        loop {
            if let Some(shape) = self.deck.pop() {
                return shape;
            }
            self.deck = deck();
            self.random.shuffle(&mut self.deck);
        }
    }

    /// A request of this shape, unless there is no room for it now.
    pub fn make(&mut self, shape: Shape) -> Option<Request> {
        let mut request = match shape {
            Shape::Data(direction, layout) => self.data(direction, layout),
            Shape::AtTheEnd(direction) => self.at_the_end(direction),
            Shape::Zeroes | Shape::LongZeroes | Shape::BadZeroes => self.zeroes(shape),
            Shape::Flush => {
                let kind = VIRTIO_BLK_T_FLUSH | self.random.u32(0..=VIRTIO_BLK_T_OUT);
                self.frame(kind, 0, Vec::new())
            }
            Shape::Identity => {
                let kind = VIRTIO_BLK_T_GET_ID | self.random.u32(0..=VIRTIO_BLK_T_OUT);
                let len = self.pick([20, 20, 7, 512]);
                let data = self.ragged(Direction::Read, len, 3)?;
                self.frame(kind, 0, data)
            }
            Shape::Unsupported => self.unsupported(),
            Shape::Broken => self.broken(),
        }?;

        request.about = format!("{shape:?}, {}", request.about);
        Some(request)
    }

    fn pick<T: Copy, const N: usize>(&mut self, choices: [T; N]) -> T {
        choices[self.random.usize(..N)]
    }

    /// Memory that no other request has, in the main memory or in the modules.
    fn own_memory(&mut self, len: u64, alignment: u64) -> Option<u64> {
        let first = self.random.usize(..2);
        let gap = alignment * self.random.u64(0..2);
        let start = [first, 1 - first]
            .into_iter()
            .find_map(|nth| cut(&mut self.memory[nth], gap + len, alignment))?;
        Some(start + gap)
    }

    /// Most writes come from memory that stays random, so that the disk does not fill with the zeroes that were read from it.
    fn memory_for(&mut self, direction: Direction, len: u64, alignment: u64) -> Option<Buffer> {
        let is_pristine = direction == Direction::Write && len < 4 * MIB && self.random.u8(..4) > 0;
        let address = match is_pristine {
            true => self.random.u64(PRISTINE.start..PRISTINE.end - len) / alignment * alignment,
            false => self.own_memory(len, alignment)?,
        };
        Some(buffer(address, len, direction))
    }

    fn pages(&mut self, direction: Direction, count: u64) -> Option<Vec<Buffer>> {
        let pages = (0..count).map(|_| self.memory_for(direction, PAGE_BYTES, PAGE_BYTES));
        let mut pages = pages.collect::<Option<Vec<Buffer>>>()?;
        self.random.shuffle(&mut pages);
        Some(pages)
    }

    /// Up to this many lengths that add up to `len`.
    fn split(&mut self, len: u64, count_max: u64) -> Vec<u64> {
        let mut ends = Vec::from_iter((1..self.random.u64(1..=count_max)).map(|_| self.random.u64(1..=len)));
        ends.extend([0, len]);
        ends.sort_unstable();
        ends.dedup();
        ends.array_windows().map(|[start, end]| end - start).collect()
    }

    fn ragged(&mut self, direction: Direction, len: u64, count_max: u64) -> Option<Vec<Buffer>> {
        self.split(len, count_max).into_iter().map(|len| self.memory_for(direction, len, 1)).collect()
    }

    fn repeated(&mut self, direction: Direction, len: u64, piece_bytes: u64) -> Option<Vec<Buffer>> {
        // In the modules a piece could span two, and QEMU would count it as two buffers.
        let piece = cut(&mut self.memory[0], piece_bytes, PAGE_BYTES)?;
        let starts = (0..len).step_by(piece_bytes as usize);
        Some(starts.map(|start| buffer(piece, piece_bytes.min(len - start), direction)).collect())
    }

    fn data(&mut self, direction: Direction, layout: Layout) -> Option<Request> {
        let sectors_max = self.pick([1, 8, 64, 4096]);
        let short_bytes = SECTOR_BYTES * self.random.u64(1..=sectors_max);
        let buffers = match layout {
            Layout::Empty => Vec::new(),
            Layout::Contiguous => {
                let alignment = self.pick([1, SECTOR_BYTES, PAGE_BYTES]);
                vec![self.memory_for(direction, short_bytes, alignment)?]
            }
            Layout::Pages => {
                let count = self.random.u64(1..=126);
                self.pages(direction, count)?
            }
            Layout::ManyPages => {
                let count = self.random.u64(255..=513);
                self.pages(direction, count)?
            }
            Layout::MostPages => self.pages(direction, BUFFERS_MAX)?,
            Layout::Ragged => self.ragged(direction, short_bytes, 40)?,
            Layout::DummyPage => {
                let mut pages = self.pages(direction, 16)?;
                let pair = self.memory_for(direction, 2 * PAGE_BYTES, PAGE_BYTES)?;
                let dummy = buffer(pair.address + PAGE_BYTES, PAGE_BYTES, direction);
                pages.extend(std::iter::repeat_n(dummy, self.random.usize(1..4)).chain([pair]));
                self.random.shuffle(&mut pages);
                pages
            }
            Layout::Odd => self.ragged(direction, short_bytes + 100, 3)?,
            Layout::Huge => {
                vec![buffer(cut(&mut self.memory[0], BUSY_BYTES, PAGE_BYTES)?, BUSY_BYTES, direction)]
            }
            Layout::Repeated => self.repeated(direction, 32 * MIB + short_bytes, MIB)?,
            Layout::Longest => self.repeated(direction, LONGEST_BYTES, 3 * MIB)?,
            Layout::TooLong => {
                // Virtio forbids a driver 4 GiB and more.
                let len = self.pick([LONGEST_BYTES + SECTOR_BYTES, (4 << 30) - short_bytes]);
                self.repeated(direction, len, 5 * MIB)?
            }
        };

        let len = buffers.iter().map(|buffer| u64::from(buffer.len)).sum();
        let offset = match layout {
            Layout::Huge | Layout::TooLong => 0,
            _ => self.range_of_disk(len, SECTOR_BYTES)?,
        };
        self.transfer(direction, offset / SECTOR_BYTES, buffers)
    }

    fn transfer(&mut self, direction: Direction, sector: u64, data: Vec<Buffer>) -> Option<Request> {
        self.frame(
            if direction == Direction::Read { VIRTIO_BLK_T_IN } else { VIRTIO_BLK_T_OUT },
            sector,
            data,
        )
    }

    /// Where a request of this length may begin.
    fn range_of_disk(&mut self, len: u64, unit: u64) -> Option<u64> {
        let alignment = self.pick([unit, PAGE_BYTES]);
        if len <= 8 * MIB {
            return cut(&mut self.busy_part, len, alignment);
        }

        let shift = alignment * self.random.u64(..64);
        let offset = self.pick([BUSY_BYTES + shift, (DISK_BYTES - len) / unit * unit]);
        std::mem::take(&mut self.is_rest_free).then_some(offset)
    }

    fn at_the_end(&mut self, direction: Direction) -> Option<Request> {
        let len = self.pick([PAGE_BYTES, 33 * MIB]);
        let last = (DISK_BYTES - len) / SECTOR_BYTES;
        let sector = self.pick([last, last + 1, 1 << 55, u64::MAX]);

        let data = self.repeated(direction, len, len.min(MIB))?;
        std::mem::take(&mut self.is_rest_free).then_some(())?;
        self.transfer(direction, sector, data)
    }

    fn zeroes(&mut self, shape: Shape) -> Option<Request> {
        let unmap = VIRTIO_BLK_WRITE_ZEROES_FLAG_UNMAP;
        let (kind, mut flags) = self.pick([
            (VIRTIO_BLK_T_DISCARD, 0),
            (VIRTIO_BLK_T_WRITE_ZEROES, 0),
            (VIRTIO_BLK_T_WRITE_ZEROES, unmap),
        ]);
        let unit = if kind == VIRTIO_BLK_T_DISCARD { self.discard_alignment } else { SECTOR_BYTES };

        let len = match shape {
            Shape::LongZeroes => self.pick([33 * MIB, 100 * MIB, LONGEST_BYTES]),
            _ => self.pick([0, 1, 1, 1]) * self.random.u64(..MIB),
        };
        let mut len = len / unit * unit;
        let mut offset = self.range_of_disk(len, unit)?;

        let mut ranges = 1;
        if shape == Shape::BadZeroes {
            match self.random.u8(..5) {
                0 => flags = if kind == VIRTIO_BLK_T_DISCARD { unmap } else { 2 },
                1 => flags = u32::MAX,
                2 => offset = DISK_BYTES + SECTOR_BYTES - len,
                3 => len = LONGEST_BYTES + SECTOR_BYTES,
                _ => ranges = 2,
            }
        }

        let sector = offset / SECTOR_BYTES;
        let sectors = (len / SECTOR_BYTES) as u32;
        let range = [&sector.to_le_bytes()[..], &sectors.to_le_bytes(), &flags.to_le_bytes()].concat();
        let mut stores = Vec::new();
        let data = self.written_by_driver(&range.repeat(ranges), 3, &mut stores)?;

        let mut request = self.frame(kind, 0, data)?;
        request.stores.extend(stores);
        request.about += &format!(", {ranges} times {sectors} sectors from {sector}, flags {flags}");
        Some(request)
    }

    /// Neither disk has zones, passes SCSI commands on, or erases.
    fn unsupported(&mut self) -> Option<Request> {
        let unknown = self.random.u32(100..VIRTIO_BLK_T_BARRIER);
        let kind = self.pick([
            VIRTIO_BLK_T_SCSI_CMD,
            VIRTIO_BLK_T_DISCARD & !VIRTIO_BLK_T_OUT,
            VIRTIO_BLK_T_SECURE_ERASE,
            VIRTIO_BLK_T_ZONE_APPEND,
            VIRTIO_BLK_T_ZONE_REPORT,
            VIRTIO_BLK_T_ZONE_OPEN,
            VIRTIO_BLK_T_ZONE_RESET_ALL,
            unknown,
        ]);

        // Each of these kinds finds what it looks for in them.
        let mut data = self.pages(Direction::Write, 1)?;
        data.extend(self.pages(Direction::Read, 2)?);
        self.frame(kind, 0, data)
    }

    fn broken(&mut self) -> Option<Request> {
        let pages = if self.random.u8(..5) == 0 { BUFFERS_MAX + 1 } else { 1 };
        let data = self.pages(Direction::Write, pages)?;
        let offset = self.range_of_disk(pages * PAGE_BYTES, SECTOR_BYTES)?;
        let mut request = self.transfer(Direction::Write, offset / SECTOR_BYTES, data)?;

        if pages == 1 {
            request.chain = self.pick([Chain::Sound, Chain::Loop, Chain::LeavesTable, Chain::BeginsOutside]);
            if request.chain == Chain::Sound {
                request.buffers.retain(|buffer| !buffer.is_writable);
            }
        }
        request.about += &format!(", chain {:?}", request.chain);
        Some(request)
    }

    /// Up to this many buffers with these bytes.
    fn written_by_driver(
        &mut self,
        mut bytes: &[u8],
        count_max: u64,
        stores: &mut Vec<(u64, Vec<u8>)>,
    ) -> Option<Vec<Buffer>> {
        let mut buffers = Vec::new();
        for len in self.split(bytes.len() as u64, count_max) {
            let address = cut(&mut self.headers, len + 1, 1)?;
            stores.push((address, bytes.split_off(..len as usize)?.to_vec()));
            buffers.push(buffer(address, len, Direction::Write));
        }
        Some(buffers)
    }

    /// Puts a header and a status around data. They may be split, or share a buffer with the data.
    fn frame(&mut self, kind: u32, sector: u64, mut data: Vec<Buffer>) -> Option<Request> {
        let kind = if self.random.u8(..10) == 0 { kind | VIRTIO_BLK_T_BARRIER } else { kind };
        let header =
            [&kind.to_le_bytes()[..], &self.random.u32(..).to_le_bytes(), &sector.to_le_bytes()].concat();
        let len: u64 = data.iter().map(|buffer| u64::from(buffer.len)).sum();

        // Only buffers that are used once can be replaced by longer ones.
        let direction = kind & !VIRTIO_BLK_T_BARRIER;
        let is_joined = data.len() == 1 && len <= MIB && self.random.bool();
        let mut stores = Vec::new();

        let mut buffers = if is_joined && direction == VIRTIO_BLK_T_OUT {
            let joined_bytes = header.len() as u64 + len;
            let address = self.own_memory(joined_bytes, 1)?;
            stores.push((address, header));
            data.clear();
            vec![buffer(address, joined_bytes, Direction::Write)]
        } else {
            let count_max = if data.len() < BUFFERS_MAX as usize - 2 { 3 } else { 1 };
            self.written_by_driver(&header, count_max, &mut stores)?
        };

        let status_bytes = match direction {
            VIRTIO_BLK_T_IN if is_joined => data.pop().map_or(0, |_| len) + 1,
            VIRTIO_BLK_T_OUT => self.pick([1, 1, 1, 9]),
            _ => 1,
        };
        buffers.extend(data);
        buffers.push(self.memory_for(Direction::Read, status_bytes, 1)?);

        let table = cut(&mut self.headers, 16 * buffers.len() as u64, 16)?;
        let about = format!("type {kind:#x}, sector {sector}, {len} bytes, {} buffers", buffers.len());
        Some(Request { about, buffers, chain: Chain::Sound, stores, table })
    }
}
