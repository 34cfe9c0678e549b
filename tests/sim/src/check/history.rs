//! What clients did and saw, per 4 KiB block, and the contents that make every write recognisable.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;
use wire::{BLOCK_BYTES, HoldNumber, OBJECT_BLOCKS, SECTOR_BYTES};

/// What a block holds: the number of the write that filled it, 0 for zeroes.
pub type Value = u64;

/// The second word of every written block: tells client data from a store's own structures, which the
/// fault injector leaves alone.
pub const DATA_MARKER: u64 = u64::from_le_bytes(*b"simdata!");

/// Fills a block with the contents that stand for `value` at this place. A block that mixes two writes,
/// or lies at the wrong place, matches no value.
pub fn fill(value: Value, place: BlockAddress, into: &mut [u8]) {
    if value == 0 {
        return into.fill(0);
    }
    let salt = place.salt();
    for (at, word) in into.as_chunks_mut::<8>().0.iter_mut().enumerate() {
        let bits = match at {
            0 => value,
            1 => DATA_MARKER,
            _ => mix(value ^ salt, at as u64),
        };
        word.copy_from_slice(&bits.to_le_bytes());
    }
}

/// Which value a block holds; `None` when it is the contents of no write to this place.
pub fn recognise(place: BlockAddress, block: &[u8]) -> Option<Value> {
    let value = u64::from_le_bytes(block.get(..8)?.try_into().ok()?);
    if value == 0 {
        return block.iter().all(|byte| *byte == 0).then_some(0);
    }
    let salt = place.salt();
    let right = block.len() == place.unit()
        && block
            .as_chunks::<8>()
            .0
            .iter()
            .enumerate()
            .skip(2)
            .all(|(at, word)| *word == mix(value ^ salt, at as u64).to_le_bytes())
        && block.get(8..16) == Some(&DATA_MARKER.to_le_bytes());
    right.then_some(value)
}

fn mix(value: u64, at: u64) -> u64 {
    let x = (value.wrapping_add(at)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    x ^ (x >> 29)
}

/// `BlockAddress::block` of an image's first sector.
const SECTORS: u64 = 1 << 40;

/// A block of an image, or a sector of one of the blocks that are written by the sector.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct BlockAddress {
    /// The image, as the workload numbers them.
    pub image: usize,
    /// Block number in the image.
    pub block: u64,
}

impl BlockAddress {
    /// A sector, counted from the beginning of the image.
    pub fn sector(image: usize, sector: u64) -> Self {
        Self { image, block: SECTORS + sector }
    }

    /// Bytes of one place.
    pub fn unit(self) -> usize {
        if self.block >= SECTORS { SECTOR_BYTES } else { BLOCK_BYTES }
    }

    /// Bytes from the beginning of the image.
    pub fn offset(self) -> u64 {
        self.block % SECTORS * self.unit() as u64
    }

    fn object(self) -> u64 {
        self.offset() / (OBJECT_BLOCKS * BLOCK_BYTES) as u64
    }

    /// The place this many behind.
    pub fn nth(self, nth: u64) -> Self {
        Self { image: self.image, block: self.block + nth }
    }

    fn salt(self) -> u64 {
        mix((self.image as u64) << 40 | self.block, 77)
    }
}

impl fmt::Display for BlockAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = if self.unit() == SECTOR_BYTES { "sector" } else { "block" };
        write!(f, "image {} {unit} {} (object {})", self.image, self.block % SECTORS, self.object())
    }
}

/// A position in the one order of everything that clients did.
pub type Stamp = u64;

/// What an operation did to a block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BlockAccess {
    /// Wrote this value (0: zeroed it).
    Write(Value),
    /// Saw this value.
    Read(Value),
}

/// An operation on one block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpRecord {
    /// Which client instance.
    pub client: usize,
    /// What it did.
    pub did: BlockAccess,
    /// When it was submitted.
    pub start: Stamp,
    /// When its success was known; `None`: it never was, so it may have happened, or may yet.
    pub end: Option<Stamp>,
    /// Virtual time of the submission, for people.
    pub at: u64,
}

/// An operation in flight, to be ended later.
#[derive(Clone, Debug)]
pub struct Pending {
    /// Which blocks.
    pub first: BlockAddress,
    /// How many.
    pub blocks: u64,
    /// For writes, the value of the first block; the others follow. `None` for zeroing and reads.
    pub value: Option<Value>,
    /// When it was submitted.
    pub start: Stamp,
    /// Virtual time of the submission.
    pub at: u64,
    /// Which client instance.
    pub client: usize,
    /// Index of its record in each block's list, for writes.
    slots: Vec<usize>,
}

/// When a change may take effect once more: what the nodes remember of changes made is bounded, and lives in
/// their processes.
#[derive(Clone, Default, Debug)]
pub struct Memory {
    /// Between these stamps a primary began to serve when nobody was left who knew which changes had been
    /// made: it says so itself, and `cluster` checks that its process had ended before.
    lost: Vec<(Stamp, Stamp)>,
    /// Changes begun up to a stamp, each counted once per object.
    begun: Vec<(Stamp, u64)>,
}

impl Memory {
    /// Whether an operation's life spans a loss of memory, or so many other changes that it may have been
    /// forgotten among them. One of unknown outcome lives on.
    pub fn may_be_forgotten(&self, op: &OpRecord) -> bool {
        let end = op.end.unwrap_or(Stamp::MAX);
        let lost = self.lost.iter().any(|(from, to)| op.start <= *to && end >= *from);
        // Half of what is remembered of one PG: some that began before may have been counted later.
        lost || self.begun_by(end) - self.begun_by(op.start) > engine::ORIGINS_PER_PG_MAX as u64 / 2
    }

    /// How often memory was lost.
    pub fn losses(&self) -> usize {
        self.lost.len()
    }

    fn begun_by(&self, stamp: Stamp) -> u64 {
        let at = self.begun.partition_point(|(start, _)| *start <= stamp);
        at.checked_sub(1).and_then(|at| self.begun.get(at)).map_or(0, |(_, count)| *count)
    }
}

/// Everything that clients did.
#[derive(Default)]
pub struct History {
    blocks: BTreeMap<BlockAddress, Vec<OpRecord>>,
    clock: Rc<Cell<Stamp>>,
    next_value: Value,
    /// See `Memory`.
    pub memory: Memory,
    /// When a client had taken an image from the one before, by image, and under which number.
    taken: BTreeMap<usize, Vec<(HoldNumber, Stamp)>>,
    /// When losses of memory were last looked for.
    looked: Stamp,
    /// Where reads are judged for being of one moment in each object: all writes, by their first value.
    writes: Option<BTreeMap<Value, Pending>>,
    /// Writes acknowledged.
    pub acked_writes: u64,
    /// Reads answered.
    pub answered_reads: u64,
    /// Operations whose outcome stayed unknown.
    pub unknown: u64,
    /// Operations that ended with an error other than a timeout, by its text.
    pub errors: BTreeMap<String, u64>,
    /// What was seen that no legal history contains, found while it was recorded.
    pub violations: Vec<String>,
}

impl History {
    /// From now on a read that shows a part of a write must show the rest of it in that object, or something later.
    pub(crate) fn watch_for_torn_reads(&mut self) {
        self.writes = Some(BTreeMap::new());
    }

    /// Whether a read has seen a write in one block, and what must be older than that write in another.
    fn is_torn(
        &self,
        (place, value): (BlockAddress, Value),
        (other_place, other_value): (BlockAddress, Value),
    ) -> bool {
        let write_of = |value: Value| Some(self.writes.as_ref()?.range(..=value).next_back()?.1);
        let Some((write, other)) = write_of(value).zip(write_of(other_value)) else { return false };
        let covers = |write: &Pending, place: BlockAddress| {
            (write.first..write.first.nth(write.blocks)).contains(&place)
        };
        let record =
            self.blocks.get(&other.first).zip(other.slots.first()).and_then(|(ops, at)| ops.get(*at));
        let is_older = record.and_then(|record| record.end).is_some_and(|end| end < write.start);
        write.start != other.start && covers(write, other_place) && (is_older || covers(other, place))
    }

    /// Adds a read that its caller has recognised.
    pub(crate) fn note(&mut self, place: BlockAddress, read: OpRecord) {
        self.blocks.entry(place).or_default().push(read);
    }

    pub(crate) fn tick(&self) -> Stamp {
        self.clock.set(self.clock.get() + 1);
        self.clock.get()
    }

    /// The position of what comes next, less one.
    pub fn now(&self) -> Stamp {
        self.clock.get()
    }

    /// A client has taken an image: nothing that others have sent for it may be done from now on. One that was stopped
    /// meanwhile may hear of it when others have taken the image since.
    pub fn take(&mut self, image: usize, number: HoldNumber) {
        let now = self.tick();
        let taken = self.taken.entry(image).or_default();
        if taken.last().is_none_or(|(last, _)| *last < number) {
            taken.push((number, now));
        }
    }

    /// The number under which an image was taken last.
    pub fn holder(&self, image: usize) -> HoldNumber {
        self.taken.get(&image).and_then(|taken| taken.last()).map_or(HoldNumber(0), |(number, _)| *number)
    }

    /// When an image was taken.
    pub fn taken(&self, image: usize) -> Vec<Stamp> {
        self.taken.get(&image).into_iter().flatten().map(|(_, at)| *at).collect()
    }

    /// When a client who had taken an image under this number lost it to another one.
    pub fn lost(&self, image: usize, held: HoldNumber) -> Option<Stamp> {
        self.taken.get(&image)?.iter().find(|(number, _)| *number > held).map(|(_, at)| *at)
    }

    /// A read begins.
    pub fn begin_read(&mut self, client: usize, at: u64, first: BlockAddress, blocks: u64) -> Pending {
        Pending { first, blocks, value: None, start: self.tick(), at, client, slots: Vec::new() }
    }

    /// A write begins; it has the values `value`, `value + 1`, … of the returned operation.
    pub fn begin_write(&mut self, client: usize, at: u64, first: BlockAddress, blocks: u64) -> Pending {
        let value = self.next_value + 1;
        self.next_value += blocks;
        let write = self.begin_change(client, at, first, blocks, Some(value));
        if let Some(writes) = &mut self.writes {
            writes.insert(value, write.clone());
        }
        write
    }

    /// A discard or write-zeroes begins.
    pub fn begin_zero(&mut self, client: usize, at: u64, first: BlockAddress, blocks: u64) -> Pending {
        self.begin_change(client, at, first, blocks, None)
    }

    fn begin_change(
        &mut self,
        client: usize,
        at: u64,
        first: BlockAddress,
        blocks: u64,
        value: Option<Value>,
    ) -> Pending {
        let start = self.tick();
        // Sectors go as up to two fractions of blocks and the blocks between.
        let fractions = if first.unit() == SECTOR_BYTES { 2 } else { 0 };
        let parts = first.nth(blocks - 1).object() - first.object() + 1 + fractions;
        let before = self.memory.begun.last().map_or(0, |(_, count)| *count);
        self.memory.begun.push((start, before + parts));
        let mut slots = Vec::with_capacity(blocks as usize);
        for nth in 0..blocks {
            let place = first.nth(nth);
            let list = self.blocks.entry(place).or_default();
            let did = BlockAccess::Write(value.map_or(0, |value| value + nth));
            slots.push(list.len());
            list.push(OpRecord { client, did, start, end: None, at });
        }
        Pending { first, blocks, value, start, at, client, slots }
    }

    /// Memory was lost, or not, since the last call.
    pub fn look_at_memory(&mut self, lost: bool) {
        let now = self.clock.get();
        if lost {
            self.memory.lost.push((self.looked, now));
        }
        self.looked = now;
    }

    /// A write, discard or write-zeroes was acknowledged.
    pub fn change_done(&mut self, op: &Pending) {
        let end = self.tick();
        self.acked_writes += 1;
        for (nth, slot) in op.slots.iter().enumerate() {
            let place = op.first.nth(nth as u64);
            if let Some(record) = self.blocks.get_mut(&place).and_then(|list| list.get_mut(*slot)) {
                record.end = Some(end);
            }
        }
    }

    /// A read was answered with this data.
    pub fn read_done(&mut self, op: &Pending, data: &[u8]) {
        let end = self.tick();
        self.answered_reads += 1;
        let mut last: Option<(BlockAddress, Value)> = None;
        for (nth, block) in data.chunks(op.first.unit()).enumerate() {
            let place = op.first.nth(nth as u64);
            match recognise(place, block) {
                Some(value) => {
                    let seen = (place, value);
                    let before = last.replace(seen).filter(|(before, _)| before.object() == place.object());
                    if let Some(before) = before.filter(|_| place.unit() == BLOCK_BYTES)
                        && (self.is_torn(before, seen) || self.is_torn(seen, before))
                    {
                        let (client, at, other) = (op.client, sim_env::trace::stamp(op.at), before.1);
                        self.violations.push(format!(
                            "torn read: client {client} read at {at} {value} from {place}, and {other} from the block before"
                        ));
                    }
                    let did = BlockAccess::Read(value);
                    let record = OpRecord { client: op.client, did, start: op.start, end: Some(end), at: op.at };
                    self.blocks.entry(place).or_default().push(record);
                }
                None => self.violations.push(format!(
                    "garbage: client {} read at {} from {place} bytes that no single write put there (they begin {:02x?})",
                    op.client,
                    sim_env::trace::stamp(op.at),
                    block.get(..16).unwrap_or(&[]),
                )),
            }
        }
    }

    /// An operation's outcome is unknown, or it failed.
    pub fn unknown(&mut self, error: &str) {
        self.unknown += 1;
        *self.errors.entry(error.to_owned()).or_default() += 1;
    }

    /// All blocks that were ever touched, with their operations in order of submission.
    pub fn blocks(&self) -> impl Iterator<Item = (BlockAddress, Vec<OpRecord>)> + '_ {
        self.blocks.iter().map(|(place, list)| {
            let mut list = list.clone();
            list.sort_by_key(|op| op.start);
            (*place, list)
        })
    }
}

/// A block's operations, one a line, for a report.
pub fn show(ops: &[OpRecord]) -> String {
    let mut out = String::new();
    for op in ops {
        let end = op.end.map_or("?".to_owned(), |end| end.to_string());
        let did = match op.did {
            BlockAccess::Write(value) => format!("write {value}"),
            BlockAccess::Read(value) => format!("read  {value}"),
        };
        out.push_str(&format!(
            "      {} client {} {did} [{}..{end}]\n",
            sim_env::trace::stamp(op.at),
            op.client,
            op.start
        ));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_of_half_a_write_is_torn_within_an_object_only() {
        for (block, seen, is_torn) in
            [(4, [1, 2], false), (4, [3, 2], true), (4, [1, 4], true), (31, [3, 2], false)]
        {
            let (mut history, first) = (History::default(), BlockAddress { image: 0, block });
            history.watch_for_torn_reads();
            let old = history.begin_write(0, 0, first, 2);
            history.change_done(&old);
            history.begin_write(0, 0, first, 2);
            let (read, mut data) = (history.begin_read(1, 0, first, 2), vec![0; 2 * BLOCK_BYTES]);
            (0..)
                .zip(data.chunks_mut(BLOCK_BYTES))
                .for_each(|(at, into)| fill(seen[at], first.nth(at as u64), into));
            history.read_done(&read, &data);
            assert_eq!(!history.violations.is_empty(), is_torn, "{block} {seen:?}");
        }
    }

    #[test]
    fn contents_are_recognised_at_their_place_only_and_mixes_never() {
        let here = BlockAddress { image: 0, block: 5 };
        let there = BlockAddress { image: 0, block: 6 };
        let mut a = vec![0; BLOCK_BYTES];
        let mut b = vec![0; BLOCK_BYTES];
        fill(11, here, &mut a);
        fill(12, here, &mut b);
        assert_eq!(recognise(here, &a), Some(11));
        assert_eq!(recognise(there, &a), None);
        b[..512].copy_from_slice(&a[..512]);
        assert_eq!(recognise(here, &b), None);
        assert_eq!(recognise(here, &vec![0; BLOCK_BYTES]), Some(0));
    }
}
