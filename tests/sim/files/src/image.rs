//! A model of a thin image. Operations are done in parts and in any order, but for those that share a block.

use crate::model::mark_of;
use crate::world::Counts;
use placement::files::DATA_AT;
use sim_env::rng::Stream;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use volume::{Completion, Device, Fault, Io, Range};

pub const BLOCK: u64 = wire::BLOCK_BYTES as u64;
/// Where a volume keeps its database.
pub const DATABASE_AT: u64 = 1 << 30;
/// Where it keeps the manifest of its spare pages, and the mirror of its log.
pub const SPARES_AT: u64 = 260 << 20;
pub const MIRROR_AT: u64 = 296 << 20;

/// The written blocks, by their numbers. A copy shares them.
#[derive(Clone, Default)]
pub struct Blocks(pub BTreeMap<u64, Rc<[u8; BLOCK as usize]>>);

/// The numbers of the blocks that some bytes touch.
pub fn numbers(address: u64, len: u64) -> Range {
    address / BLOCK..(address + len).div_ceil(BLOCK)
}

/// What a block has of some bytes: where that is in the block, and among the bytes.
fn shared(number: u64, address: u64, len: usize) -> [std::ops::Range<usize>; 2] {
    let start = address.max(number * BLOCK);
    let end = (address + len as u64).min((number + 1) * BLOCK);
    [number * BLOCK, address].map(|base| (start - base) as usize..(end - base) as usize)
}

impl Blocks {
    pub fn read(&self, address: u64, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        for (number, block) in self.0.range(numbers(address, len as u64)) {
            let [inside, among] = shared(*number, address, len);
            bytes[among].copy_from_slice(&block[inside]);
        }
        bytes
    }

    pub fn write(&mut self, address: u64, bytes: &[u8]) {
        for number in numbers(address, bytes.len() as u64) {
            let [inside, among] = shared(number, address, bytes.len());
            let block = self.0.entry(number).or_insert_with(|| Rc::new([0; BLOCK as usize]));
            Rc::make_mut(block)[inside].copy_from_slice(&bytes[among]);
        }
    }

    /// The numbers of those with file data.
    pub fn data(&self) -> impl Iterator<Item = u64> {
        self.0.range(DATA_AT / BLOCK..).map(|(number, _)| *number)
    }
}

/// What is done all at once.
struct Part {
    operation: u64,
    blocks: Range,
    io: Io,
}

struct Operation {
    hold: u64,
    parts_left: usize,
    done: Completion,
}

pub struct Image {
    pub blocks: Blocks,
    /// Only its holder writes.
    pub hold: u64,
    /// File data may fail.
    pub is_full: bool,
    /// The holder dies when it has waited for this many parts.
    pub dies_in: Option<u64>,
    /// Deaths are also aimed at checkpoints, and at a holder's first data.
    pub has_ambushes: bool,
    /// One was, since this was last cleared.
    pub was_ambushed: bool,
    /// The holder is past its takeover, so its writes to the database are checkpoints.
    pub has_written_data: bool,
    /// A cut is made after this many parts.
    pub cut_in: Option<u64>,
    pub cut: Option<Blocks>,
    /// Blocks that a reader may still fetch, and until when.
    pub mapped: Vec<(Range, u64)>,
    pub now_ms: u64,
    /// The first rule that was broken.
    pub wrong: Option<String>,
    pub counts: Counts,
    /// How many pages of the database have been read.
    pub pages_read: u64,
    rng: Stream,
    tear_bytes: u64,
    parts: Vec<Part>,
    operations: BTreeMap<u64, Operation>,
    last_operation: u64,
    completed: Vec<(u64, Completion)>,
    is_in_checkpoint: bool,
    /// Of each block of data that was ever written, the mark of its file.
    marks: BTreeMap<u64, u8>,
    discarded: BTreeSet<u64>,
}

pub type Shared = Rc<RefCell<Image>>;

impl Image {
    pub fn shared(blocks: Blocks, rng: Stream, tear_bytes: u64) -> Shared {
        Rc::new(RefCell::new(Self {
            blocks,
            hold: 0,
            is_full: false,
            dies_in: None,
            has_ambushes: false,
            was_ambushed: false,
            cut_in: None,
            cut: None,
            mapped: Vec::new(),
            now_ms: 0,
            wrong: None,
            counts: Counts::default(),
            pages_read: 0,
            rng,
            tear_bytes,
            parts: Vec::new(),
            operations: BTreeMap::new(),
            last_operation: 0,
            completed: Vec::new(),
            has_written_data: false,
            is_in_checkpoint: false,
            marks: BTreeMap::new(),
            discarded: BTreeSet::new(),
        }))
    }

    pub fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    /// Gives the image to the next holder. Some of what the last one has sent arrives before.
    pub fn fence(&mut self) {
        for _ in 0..self.rng.below(self.parts.len() as u64 + 1) {
            self.advance();
        }
        if self.is_in_checkpoint {
            self.count("deaths in a checkpoint");
        }
        self.hold += 1;
        while self.advance() {}
        self.completed.retain(|(hold, _)| hold + 1 == self.hold);
        self.dies_in = None;
        self.has_written_data = false;
        self.is_in_checkpoint = false;
    }

    /// Whether the holder has a completion to come, or to fetch.
    pub fn is_busy(&self) -> bool {
        !self.parts.is_empty() || self.completed.iter().any(|(hold, _)| *hold == self.hold)
    }

    /// Writes file data.
    pub fn write_data(&mut self, address: u64, bytes: &[u8]) {
        let mark = bytes.first().copied().map_or(0, mark_of);
        for number in numbers(address, bytes.len() as u64) {
            if *self.marks.entry(number).or_insert(mark) != mark || self.discarded.contains(&number) {
                self.wrong.get_or_insert(format!("block {number} is written for a second owner"));
            }
        }
        self.blocks.write(address, bytes);
    }

    pub fn was_written(&self, blocks: Range) -> bool {
        self.marks.range(blocks).next().is_some()
    }

    fn discard(&mut self, blocks: Range) {
        self.mapped.retain(|(_, until_ms)| self.now_ms < *until_ms);
        // A page that is needed after its discard reads as lost, which fails the run.
        let is_of_pages = blocks.start > DATABASE_AT / BLOCK && blocks.end <= DATA_AT / BLOCK;
        if is_of_pages {
            self.count("discards of free pages");
        }

        let is_misplaced = !is_of_pages && blocks.start < DATA_AT / BLOCK;
        if self.mapped.iter().any(|(mapped, _)| overlap(mapped, &blocks)) || is_misplaced {
            self.wrong.get_or_insert(format!("blocks {blocks:?} are discarded while they may be read"));
        }
        for number in self.blocks.0.range(blocks).map(|(number, _)| *number).collect::<Vec<_>>() {
            self.blocks.0.remove(&number);
            self.discarded.insert(number);
        }
    }

    fn submit(&mut self, hold: u64, io: Io, tag: u64) {
        self.last_operation += 1;
        let operation = self.last_operation;
        let before = self.parts.len();
        let mut add =
            |address, len, io| self.parts.push(Part { operation, blocks: numbers(address, len), io });
        match io {
            Io::Read { address, len } => {
                self.pages_read += u64::from((DATABASE_AT..DATA_AT).contains(&address)) * len as u64 / BLOCK;
                add(address, len as u64, io);
            }
            Io::Discard { address, len } => add(address, len, io),
            Io::Write { address: start, bytes } => {
                let mut address = start;
                let mut rest = &bytes[..];
                while !rest.is_empty() {
                    let len = (self.tear_bytes - address % self.tear_bytes).min(rest.len() as u64);
                    let (part, tail) = rest.split_at(len as usize);
                    rest = tail;
                    add(address, len, Io::Write { address, bytes: part.to_vec() });
                    address += len;
                }
                if hold == self.hold {
                    self.lie_in_wait(start);
                }
            }
        }
        let parts_left = self.parts.len() - before;
        let done = Completion { tag, result: Ok(Vec::new()) };
        self.operations.insert(operation, Operation { hold, parts_left, done });
    }

    fn lie_in_wait(&mut self, address: u64) {
        let is_checkpoint = (DATABASE_AT..DATA_AT).contains(&address) && self.has_written_data;
        let begins = is_checkpoint && !self.is_in_checkpoint;
        let is_first_data = address >= DATA_AT && !std::mem::replace(&mut self.has_written_data, true);
        self.is_in_checkpoint = is_checkpoint;
        if begins {
            self.count("checkpoints");
        }
        if self.has_ambushes && (begins || is_first_data) && self.rng.below(if begins { 2 } else { 6 }) == 0 {
            self.dies_in = Some(self.rng.below(6));
            self.was_ambushed = true;
            self.cut_in = self.cut_in.or(begins.then(|| self.rng.below(6)));
        }
    }

    /// Does one part, if there is any.
    pub fn advance(&mut self) -> bool {
        if self.parts.is_empty() {
            return false;
        }
        let mut at = self.rng.below(self.parts.len() as u64) as usize;
        while let Some(earlier) =
            self.parts[..at].iter().position(|it| overlap(&it.blocks, &self.parts[at].blocks))
        {
            at = earlier;
        }
        let part = self.parts.remove(at);
        let Some(mut operation) = self.operations.remove(&part.operation) else { return true };
        let fails = self.is_full && part.blocks.start >= DATA_AT / BLOCK && self.rng.coin();
        match part.io {
            Io::Read { address, len } => operation.done.result = Ok(self.blocks.read(address, len)),
            _ if operation.hold != self.hold => operation.done.result = Err(Fault::Lost),
            _ if fails => operation.done.result = Err(Fault::NoSpace),
            Io::Write { address, bytes } if address >= DATA_AT => self.write_data(address, &bytes),
            Io::Write { address, bytes } => self.blocks.write(address, &bytes),
            Io::Discard { .. } => self.discard(part.blocks),
        }
        operation.parts_left -= 1;
        match operation.parts_left {
            0 => self.completed.push((operation.hold, operation.done)),
            _ => drop(self.operations.insert(part.operation, operation)),
        }
        if self.cut_in == Some(0) {
            self.cut = Some(self.blocks.clone());
        }
        self.cut_in = self.cut_in.and_then(|parts| parts.checked_sub(1));
        true
    }

    fn completed(&mut self, hold: u64, wait: bool) -> Option<Completion> {
        loop {
            if let Some(at) = self.completed.iter().position(|(own, _)| *own == hold) {
                return Some(self.completed.remove(at).1);
            }
            if !wait || hold == self.hold && self.dies_in == Some(0) || !self.advance() {
                return None;
            }
            self.dies_in = self.dies_in.map(|parts| parts.saturating_sub(1));
        }
    }
}

pub fn overlap(one: &Range, other: &Range) -> bool {
    one.start < other.end && other.start < one.end
}

struct Holder(Shared, u64);

/// The image as its present holder has it.
pub fn device(image: &Shared) -> Box<dyn Device> {
    Box::new(Holder(image.clone(), image.borrow().hold))
}

impl Device for Holder {
    fn submit(&mut self, io: Io, tag: u64) {
        self.0.borrow_mut().submit(self.1, io, tag);
    }

    fn completed(&mut self, wait: bool) -> Option<Completion> {
        self.0.borrow_mut().completed(self.1, wait)
    }
}
