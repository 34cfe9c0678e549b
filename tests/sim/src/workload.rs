//! Client processes: `ClientCore` driven by a generator of operations, everything recorded in the history.

use crate::apps::ledger::Ledger;
use crate::check::history::{BlockAddress, History, Pending, fill};
use crate::check::waits::Waits;
use crate::meta;
use crate::options::Options;
use client::{ClientCore, ImageHandle, IoDone, IoError, Op, OpenMode};
use reactor::{Env, Event, IoBuf, Service, Token};
use sim_env::clock::Nanos;
use sim_env::rng::Stream;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use wire::{BLOCK_BYTES, HoldNumber, SECTOR_BYTES};

/// What the clients are to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    /// Operate at random.
    Work,
    /// Start nothing new.
    Drain,
    /// Discard most of the image.
    MakeRoom,
    /// Read every block of the image once.
    ReadBack,
}

/// What clients and harness share.
pub struct WorkloadState {
    /// What clients did.
    pub history: RefCell<History>,
    /// What they are to do.
    pub mode: Cell<Mode>,
    /// Virtual time, set by the harness before every step.
    pub now: Cell<Nanos>,
    /// Per client number: how many processes it has had. Only the last one is counted on.
    pub processes: RefCell<Vec<usize>>,
    /// Per client number: operations in flight.
    pub busy: RefCell<Vec<usize>>,
    /// Per client number: the whole image was read back.
    pub read_back: RefCell<Vec<bool>>,
    /// Per client number: most of the image was discarded.
    pub made_room: RefCell<Vec<bool>>,
    /// Errors other than timeouts are legal now (damage was injected, or space may run out).
    pub tolerate: Tolerance,
    /// More is broken than redundancy survives: the two below are kept.
    pub beyond: bool,
    /// Operations in flight, by client number and its own count.
    pub open_ops: RefCell<BTreeMap<(usize, u64), (BlockAddress, u64)>>,
    /// How long their operations have waited.
    pub waits: RefCell<Waits>,
    /// The second workload's expectations.
    pub ledger: RefCell<Ledger>,
    /// What clients of the metadata store did.
    pub meta: RefCell<meta::history::History>,
    /// Ranges of the read-back that could not be read, and why.
    pub unread: RefCell<Vec<(BlockAddress, u64, IoError)>>,
    /// Parts that workers have carried out.
    pub offloaded: Rc<Cell<u64>>,
    /// The tree of snapshots and clones.
    pub(crate) model: RefCell<crate::layers::model::Model>,
}

impl WorkloadState {
    /// Counts a further process of a client, and returns its number.
    pub(crate) fn next_process(&self, client: usize) -> usize {
        self.processes.borrow_mut().get_mut(client).map_or(0, |count| {
            *count += 1;
            *count
        })
    }
}

/// Which errors the options make legal.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tolerance {
    /// Media errors: the only good copy may be out of reach.
    pub media: bool,
    /// No space left.
    pub no_space: bool,
}

/// The token of the generator's timer; the client's own begin with another byte.
pub(crate) const WORK: Token = Token(0xaa << 56);
/// Blocks read by one operation of the final read-back.
const READ_BACK_BLOCKS: u64 = 32;
/// Operations of the read-back in flight.
const READ_BACK_DEPTH: usize = 4;
/// Reads begin with this in their buffer, so that a reply that fills nothing is seen.
pub(crate) const POISON: u8 = 0xee;
/// The few blocks that hot operations hit.
const HOT_BLOCKS: u64 = 6;
/// Blocks at the end of an image that are written by the sector, where a seed does that.
const SECTOR_BLOCKS: u64 = 3;
const SECTORS_PER_BLOCK: u64 = (BLOCK_BYTES / SECTOR_BYTES) as u64;

/// A client process.
pub struct WorkClient {
    core: ClientCore,
    desk: Rc<WorkloadState>,
    options: Rc<Options>,
    number: usize,
    image: usize,
    rng: Stream,
    handle: Option<ImageHandle>,
    opening: bool,
    /// Which of this client's processes.
    process: usize,
    /// Under which number it holds the image.
    held: HoldNumber,
    /// It has heard that another one has taken it since.
    fenced: bool,
    in_flight: BTreeMap<u64, Pending>,
    next_user: u64,
    cursor: u64,
    /// Up to where the image is discarded.
    room: u64,
    /// Ranges to read once more.
    again: Vec<(BlockAddress, u64)>,
    /// Operations to start now.
    burst: u64,
    flushes: usize,
}

/// Between the numbers under which a client's processes are judged, where each succeeds the last one.
pub(crate) const SUCCESSOR: usize = 1000;

/// The name of an image of the workload.
pub fn image_name(image: usize) -> String {
    format!("image-{image}")
}

impl WorkClient {
    /// A client process of number `number`.
    pub fn new(
        number: usize,
        core: ClientCore,
        options: Rc<Options>,
        desk: Rc<WorkloadState>,
        rng: Stream,
    ) -> Self {
        let image = number % options.images;
        let process = desk.next_process(number);
        let sectors = SECTOR_BLOCKS * SECTORS_PER_BLOCK;
        let first = BlockAddress::sector(image, options.image_bytes / SECTOR_BYTES as u64 - sectors);
        Self {
            core,
            again: if options.sector_ppm > 0 { vec![(first, sectors)] } else { Vec::new() },
            image,
            desk,
            options,
            number,
            rng,
            handle: None,
            opening: false,
            process,
            held: HoldNumber(0),
            fenced: false,
            in_flight: BTreeMap::new(),
            next_user: 1,
            cursor: 0,
            room: 0,
            burst: 0,
            flushes: 0,
        }
    }

    fn go(&mut self, env: &mut dyn Env) {
        self.admin(env);
        while let Some(done) = self.core.poll() {
            self.done(done);
        }
        let is_last = self.is_last();
        match self.desk.mode.get() {
            // One that was stopped while another took its place continues as if nothing had happened.
            mode if !is_last && mode != Mode::Work => {}
            Mode::Work => {
                // A burst, so that operations overlap, and then a pause: what matters is how they meet faults
                // and each other, not how many there are.
                for _ in 0..std::mem::take(&mut self.burst) {
                    if self.in_flight.len() + self.flushes >= self.options.depth {
                        break;
                    }
                    self.random_op(env);
                }
            }
            Mode::Drain => {}
            Mode::MakeRoom => while self.in_flight.len() < READ_BACK_DEPTH && self.discard_next(env) {},
            Mode::ReadBack => while self.in_flight.len() < READ_BACK_DEPTH && self.read_next(env) {},
        }
        let mut busy = self.desk.busy.borrow_mut();
        if let Some(busy) = busy.get_mut(self.number).filter(|_| is_last) {
            *busy = self.in_flight.len() + self.flushes;
        }
    }

    /// The client whose order this process's operations keep: a successor works beside the one before it.
    fn judged_as(&self) -> usize {
        if self.options.successors { self.number + self.process * SUCCESSOR } else { self.number }
    }

    /// Whether no other process has taken this one's place.
    fn is_last(&self) -> bool {
        self.desk.processes.borrow().get(self.number) == Some(&self.process)
    }

    fn admin(&mut self, env: &mut dyn Env) {
        while let Some(done) = self.core.poll_admin() {
            if let client::AdminDone::Opened { result, .. } = done {
                self.opening = false;
                self.handle = result.ok();
                if let Some(handle) = self.handle.filter(|_| self.options.exclusive) {
                    let mut history = self.desk.history.borrow_mut();
                    self.held = match self.core.hold_of(handle) {
                        // It succeeds whoever has it now.
                        HoldNumber(0) => history.holder(self.image),
                        number => number,
                    };
                    history.take(self.image, self.held);
                }
            }
        }
        if std::mem::take(&mut self.fenced)
            && let Some(handle) = self.handle.take()
        {
            self.core.close(env, handle);
        }
        if self.handle.is_none() && !self.opening && self.is_last() {
            self.opening = true;
            let mode = match self.options.exclusive {
                true if self.options.successors && self.process > 1 => OpenMode::Successor,
                true => OpenMode::TakeOver,
                false => OpenMode::ReadWrite,
            };

            // A single writer keeps the default, and must see no error in a power cut.
            if self.options.has_several_writers(self.image) {
                self.core.enable_at_most_once();
            }
            self.core.open(env, &image_name(self.image), mode);
        }
    }

    /// Blocks that are written as a whole.
    fn blocks(&self) -> u64 {
        let others = if self.options.sector_ppm > 0 { SECTOR_BLOCKS } else { 0 };
        self.options.image_bytes / BLOCK_BYTES as u64 - others
    }

    fn draw_range(&mut self) -> (BlockAddress, u64) {
        let total = self.blocks();
        if self.options.sector_ppm > 0 && self.rng.chance(self.options.sector_ppm) {
            let sectors = SECTOR_BLOCKS * SECTORS_PER_BLOCK;
            let first = self.rng.below(sectors);
            let count = self.rng.between(1, sectors - first);
            return (BlockAddress::sector(self.image, total * SECTORS_PER_BLOCK + first), count);
        }
        let hot = self.rng.chance(self.options.hot_ppm);
        let first = self.rng.below(if hot { HOT_BLOCKS.min(total) } else { total });
        let max = self.options.op_blocks_max.min(total - first);
        let blocks = if self.rng.coin() { 1 } else { self.rng.between(1, max) };
        (BlockAddress { image: self.image, block: first }, blocks)
    }

    fn random_op(&mut self, env: &mut dyn Env) {
        let Some(handle) = self.handle else { return };
        if self.rng.chance(20_000) {
            if self.core.submit(env, handle, Op::Flush, 0).is_ok() {
                self.flushes += 1;
            }
            return;
        }
        let (first, blocks) = self.draw_range();
        let now = self.desk.now.get();
        let len = blocks as usize * first.unit();
        let offset = first.offset();
        let user = self.next_user;
        let (op, pending) = if self.rng.chance(self.options.read_ppm) {
            let Some(buf) = poisoned(env, len) else { return };
            let pending = self.desk.history.borrow_mut().begin_read(self.judged_as(), now, first, blocks);
            (Op::Read { offset, buf }, pending)
        } else if self.rng.chance(self.options.zero_ppm) {
            let pending = self.desk.history.borrow_mut().begin_zero(self.judged_as(), now, first, blocks);
            let len = len as u64;
            let op =
                if self.rng.coin() { Op::Discard { offset, len } } else { Op::WriteZeroes { offset, len } };
            (op, pending)
        } else {
            let Ok(mut buf) = env.alloc(len) else { return };
            let pending = self.desk.history.borrow_mut().begin_write(self.judged_as(), now, first, blocks);
            fill_all(&mut buf, first, pending.value.unwrap_or(0));
            (Op::Write { offset, buf }, pending)
        };
        self.next_user += 1;
        // A refused operation stays in the history as one of unknown outcome: harmless, it is never seen.
        if self.core.submit(env, handle, op, user).is_ok() {
            self.began(user, pending);
        }
    }

    fn began(&mut self, user: u64, pending: Pending) {
        if self.desk.beyond {
            let range = (pending.first, pending.blocks);
            self.desk.open_ops.borrow_mut().insert((self.number, user), range);
        }
        self.in_flight.insert(user, pending);
    }

    /// Starts the next read of the read-back; false when there is none.
    fn read_next(&mut self, env: &mut dyn Env) -> bool {
        let Some(handle) = self.handle else { return false };
        let left = self.blocks().saturating_sub(self.cursor);
        let again = self.again.pop();
        if left == 0 && again.is_none() {
            if self.in_flight.is_empty()
                && let Some(done) = self.desk.read_back.borrow_mut().get_mut(self.number)
            {
                *done = true;
            }
            return false;
        }
        let next = BlockAddress { image: self.image, block: self.cursor };
        let (first, blocks) = again.unwrap_or((next, left.min(READ_BACK_BLOCKS)));
        let Some(buf) = poisoned(env, blocks as usize * first.unit()) else {
            self.again.extend(again);
            return false;
        };
        let pending =
            self.desk.history.borrow_mut().begin_read(self.judged_as(), self.desk.now.get(), first, blocks);
        let user = self.next_user;
        self.next_user += 1;
        let op = Op::Read { offset: first.offset(), buf };
        if self.core.submit(env, handle, op, user).is_err() {
            self.again.extend(again);
            return false;
        }
        self.began(user, pending);
        if again.is_none() {
            self.cursor += blocks;
        }
        true
    }

    /// Discards the next piece; false when there is none.
    fn discard_next(&mut self, env: &mut dyn Env) -> bool {
        let Some(handle) = self.handle else { return false };
        if self.room >= self.blocks() * 3 / 4 {
            if self.in_flight.is_empty()
                && let Some(made) = self.desk.made_room.borrow_mut().get_mut(self.number)
            {
                *made = true;
            }
            return false;
        }
        let first = BlockAddress { image: self.image, block: self.room };
        let pending = self.desk.history.borrow_mut().begin_zero(
            self.judged_as(),
            self.desk.now.get(),
            first,
            READ_BACK_BLOCKS,
        );
        let (offset, len) = (self.room * BLOCK_BYTES as u64, READ_BACK_BLOCKS * BLOCK_BYTES as u64);
        let user = self.next_user;
        self.next_user += 1;
        self.room += READ_BACK_BLOCKS;
        if self.core.submit(env, handle, Op::Discard { offset, len }, user).is_ok() {
            self.began(user, pending);
        }
        true
    }

    fn done(&mut self, done: IoDone) {
        let reading_back = self.desk.mode.get() == Mode::ReadBack;
        let is_last = self.is_last();
        let mut history = self.desk.history.borrow_mut();
        let Some(pending) = self.in_flight.remove(&done.user) else {
            self.flushes = self.flushes.saturating_sub(1);
            return;
        };
        if self.desk.beyond {
            self.desk.open_ops.borrow_mut().remove(&(self.number, done.user));
        }
        // The first change of a successor is made once the image is its own.
        let is_change = done.buf.is_none() || pending.value.is_some();
        if self.options.exclusive && is_change && done.result.is_ok() {
            let number = self.handle.map_or(self.held, |handle| self.core.hold_of(handle));
            if number > self.held {
                self.held = number;
                history.take(self.image, number);
            }
        }
        let lost = history.lost(self.image, self.held);
        match (done.result, done.buf) {
            // It may have been answered before, or sent again since.
            (Ok(()), Some(_)) if lost.is_some() && pending.value.is_none() => {}
            (Ok(()), _) if lost.is_some_and(|at| at < pending.start) => history.violations.push(format!(
                "fence: client {}'s change of {} on {}+{} was made when another one had taken the image",
                self.number,
                sim_env::trace::stamp(pending.at),
                pending.first,
                pending.blocks
            )),
            (Ok(()), Some(buf)) if pending.value.is_none() => history.read_done(&pending, buf.as_slice()),
            (Ok(()), _) => history.change_done(&pending),
            (Err(error), _) => {
                history.unknown(&error.to_string());
                self.fenced |= error == IoError::FENCED;
                let legal = match error {
                    IoError::TimedOut => true,
                    IoError::OutcomeUnknown => self.options.has_several_writers(self.image),
                    IoError::FENCED => self.options.exclusive,
                    IoError::Device | IoError::Corrupt => self.desk.tolerate.media,
                    // Zeroing is how space returns; a part of a block is written.
                    IoError::NoSpace => {
                        let writes = pending.value.is_some() || pending.first.unit() < BLOCK_BYTES;
                        self.desk.tolerate.no_space && writes
                    }
                    _ => false,
                };
                if reading_back && self.desk.beyond {
                    self.desk.unread.borrow_mut().push((pending.first, pending.blocks, error));
                } else if reading_back && error == IoError::TimedOut {
                    // A slow disk and an impatient client: read it again.
                    self.again.push((pending.first, pending.blocks));
                } else if !legal || reading_back && is_last {
                    history.violations.push(format!(
                        "error: client {}'s operation of {} on {}+{} failed: {error}",
                        self.number,
                        sim_env::trace::stamp(pending.at),
                        pending.first,
                        pending.blocks
                    ));
                }
            }
        }
    }
}

pub(crate) fn poisoned(env: &dyn Env, len: usize) -> Option<IoBuf> {
    let mut buf = env.alloc(len).ok()?;
    buf.as_mut_slice()?.fill(POISON);
    Some(buf)
}

pub(crate) fn fill_all(buf: &mut IoBuf, first: BlockAddress, value: u64) {
    let Some(bytes) = buf.as_mut_slice() else { return };
    for (nth, block) in bytes.chunks_mut(first.unit()).enumerate() {
        fill(value + nth as u64, first.nth(nth as u64), block);
    }
}

impl Service for WorkClient {
    fn start(&mut self, env: &mut dyn Env) {
        self.core.start(env);
        env.set_timer(env.now(), WORK);
    }

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        match event {
            Event::Timer { token: WORK } => {
                self.burst = self.rng.between(1, self.options.depth as u64);
                let pause = self.rng.latency(self.options.think_ns);
                env.set_timer(env.now().plus_ns(pause), WORK);
            }
            event => self.core.event(env, event),
        }
    }

    fn flush(&mut self, env: &mut dyn Env) {
        self.core.flush(env);
        self.desk.waits.borrow_mut().observe(&self.core, self.desk.now.get());
        self.go(env);
    }
}
