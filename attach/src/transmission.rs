//! Requests of a client that uses an image.
//!
//! `step` takes what has come and gives operations to a `Storage`; `done` takes their results and writes replies. Reads and
//! writes are handled in pieces of one buffer each, long trims and write-zeroes in pieces of the longest operation. A piece
//! lies within a multiple of its length, so that no object is cut.

use crate::extents::{ALLOCATION, DIRTY, extents};
use crate::handshake::Agreed;
use crate::inbox::Inbox;
use crate::limits::{PAYLOAD_BYTES_MAX, PIECE_BYTES, REQUESTS_MAX, SECTOR_BYTES, ZERO_PIECES_MAX};
use crate::outbox::Outbox;
use crate::problem::Problem;
use crate::proto::{self, Command, Cookie, REQUEST_BYTES, Request, chunk, command_flag};
use client::{MAX_IO_BYTES, Op};
use reactor::IoBuf;
use std::collections::VecDeque;
use wire::{BLOCK_BYTES, OBJECT_BYTES};

/// An image, and what operations on it need.
pub trait Storage {
    /// The image's size now.
    fn size(&self) -> Result<u64, Problem>;
    /// Whether changes are refused.
    fn is_read_only(&self) -> bool;
    /// Whether there is room for one more read or write of `len` bytes of a client that has `under_way` already.
    fn has_room(&self, len: usize, under_way: usize) -> bool;
    /// A buffer; `None` when there is none at present.
    fn buffer(&mut self, len: usize) -> Option<IoBuf>;
    /// Starts an operation. `Transmission::done` follows with the same piece.
    fn submit(&mut self, op: Op, piece: Piece) -> Result<(), Declined>;
}

/// Why an operation was not started.
#[derive(Debug)]
pub enum Declined {
    /// Too much is under way: try again later.
    Busy(Op),
    /// It cannot be.
    Failed(Problem),
}

/// A part of a client's request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Piece {
    /// The request's place.
    pub request: u16,
    /// Which part of it.
    pub part: u16,
}

/// How far a step has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Progress {
    /// All that has come was taken.
    Taken,
    /// There is no room for more at present: try again.
    Stalled,
    /// The client sends what is no request.
    Refuse(&'static str),
}

/// A request that is being performed.
struct UnderWay {
    command: Command,
    cookie: Cookie,
    offset: u64,
    /// Up to where parts have been submitted, and where they end.
    next: u64,
    end: u64,
    in_flight: u32,
    problem: Option<Problem>,
    /// Of a question for extents: only the first is wanted.
    first_only: bool,
    /// Parts of a read or of such a question that have been submitted.
    parts: u16,
    /// A read's buffers, or a map of the blocks for each context. Those of parts under way are with the storage.
    data: Vec<Option<IoBuf>>,
    /// What it counts for in `Transmission::bytes`.
    bytes: usize,
    /// The client will not hear of it.
    mute: bool,
}

impl UnderWay {
    /// No more parts are to be submitted.
    fn is_fed(&self) -> bool {
        self.mute || self.next >= self.end || (self.problem.is_some() && self.command != Command::Write)
    }
}

enum State {
    /// A request's header is to come.
    Head,
    /// A read or write that was found good waits for room.
    Begin(Request),
    /// A read whose parts are being submitted.
    Reading { request: u16 },
    /// A write whose data is to come. `filling` is the part at `UnderWay::next`, with so many bytes filled.
    Writing { request: u16, filling: Option<(IoBuf, usize)> },
    /// The data of a write that has failed is thrown away before it is answered.
    Skipping { cookie: Cookie, left: usize, problem: Problem },
    /// The client has said that it is done, or we have.
    Ended,
}

/// One connection's requests.
pub struct Transmission {
    agreed: Agreed,
    state: State,
    gathered: Vec<u8>,
    requests: Vec<Option<UnderWay>>,
    free: Vec<u16>,
    /// Trims and write-zeroes that have parts to submit.
    zeroing: VecDeque<u16>,
    /// Bytes of reads and writes under way.
    bytes: usize,
}

/// Length of the first part of a range.
fn part_len(offset: u64, end: u64, most: u64) -> u64 {
    (most - offset % most).min(end.saturating_sub(offset))
}

/// Answers a block status request, with a chunk for each context. Where nobody can say what is written, all of it may be.
fn put_extents(asked: &UnderWay, agreed: &Agreed, out: &mut Vec<u8>) {
    if let Some(problem) = asked.problem.filter(|_| agreed.bitmaps.iter().any(Option::is_some)) {
        return proto::put_error(out, asked.cookie, true, problem);
    }
    for (nth, ((id, since), map)) in agreed.contexts().zip(&asked.data).enumerate() {
        let map = map.as_ref().filter(|_| asked.problem.is_none()).map(IoBuf::as_slice);
        let mut extents = extents(asked.offset, asked.end, map, since.map_or(ALLOCATION, |_| DIRTY));
        if asked.first_only {
            extents.truncate(1);
        }
        let flags = if nth + 1 == asked.data.len() { chunk::DONE } else { 0 };
        proto::put_chunk(out, asked.cookie, flags, chunk::BLOCK_STATUS, 4 + 8 * extents.len() as u32);
        out.extend_from_slice(&id.to_be_bytes());
        for extent in extents {
            out.extend_from_slice(&extent.len.to_be_bytes());
            out.extend_from_slice(&extent.flags.to_be_bytes());
        }
    }
}

impl Transmission {
    /// Nothing has come yet.
    pub fn new(agreed: Agreed) -> Self {
        Self {
            agreed,
            state: State::Head,
            gathered: Vec::with_capacity(REQUEST_BYTES),
            requests: Vec::new(),
            free: Vec::new(),
            zeroing: VecDeque::new(),
            bytes: 0,
        }
    }

    /// Takes no more requests. Those that are complete are answered.
    pub fn end(&mut self) {
        let unfinished = match std::mem::replace(&mut self.state, State::Ended) {
            State::Reading { request } | State::Writing { request, .. } => Some(request),
            _ => None,
        };
        for request in self.zeroing.drain(..).chain(unfinished) {
            if let Some(Some(under_way)) = self.requests.get_mut(usize::from(request)) {
                under_way.mute = true;
            }
        }
        for request in 0..self.requests.len() {
            self.settle(request as u16, &mut Outbox::default());
        }
    }

    /// Whether the client will send no more and has all its answers.
    pub fn has_ended(&self) -> bool {
        matches!(self.state, State::Ended) && self.free.len() == self.requests.len()
    }

    /// Goes on with what has come.
    pub fn step(&mut self, inbox: &mut Inbox, storage: &mut dyn Storage, out: &mut Outbox) -> Progress {
        let mut zeroing = self.feed_zeroes(storage, out);
        loop {
            let went_on = match std::mem::replace(&mut self.state, State::Ended) {
                State::Head => {
                    self.state = State::Head;
                    if !inbox.gather(&mut self.gathered, REQUEST_BYTES) {
                        return zeroing;
                    }
                    let request = Request::decode(&self.gathered);
                    self.gathered.clear();
                    let Some(request) = request else { return Progress::Refuse("not a request") };
                    self.take(request, storage, out)
                }
                State::Begin(request) => {
                    let begun = self.begin(request, storage);
                    zeroing = self.feed_zeroes(storage, out);
                    begun
                }
                State::Reading { request } => self.read(request, storage, out),
                State::Writing { request, filling } => {
                    match self.write(request, filling, inbox, storage, out) {
                        Some(went_on) => went_on,
                        None => return zeroing,
                    }
                }
                State::Skipping { cookie, left, problem } => {
                    let left = left - inbox.skip(left);
                    if left > 0 {
                        self.state = State::Skipping { cookie, left, problem };
                        return zeroing;
                    }
                    proto::put_error(&mut out.small, cookie, self.agreed.structured, problem);
                    self.state = State::Head;
                    true
                }
                State::Ended => {
                    inbox.clear();
                    return zeroing;
                }
            };
            if !went_on {
                return Progress::Stalled;
            }
        }
    }

    /// Whether a request can be performed.
    fn check(&self, request: &Request, storage: &dyn Storage) -> Result<(), Problem> {
        let size_bytes = storage.size()?;
        let changes = matches!(request.command, Command::Write | Command::Trim | Command::WriteZeroes);
        match request.command {
            Command::Unknown(_) => return Err(Problem::Unknown),
            Command::Flush | Command::Disconnect => return Ok(()),
            Command::BlockStatus if self.agreed.contexts().next().is_none() => {
                return Err(Problem::NoContext);
            }
            Command::Read if request.len > PAYLOAD_BYTES_MAX && self.agreed.structured => {
                return Err(Problem::Overflow);
            }
            Command::Read | Command::Write if request.len > PAYLOAD_BYTES_MAX => {
                return Err(Problem::TooLong);
            }
            _ => {}
        }
        if changes && storage.is_read_only() {
            return Err(Problem::ReadOnly);
        }
        if request.len == 0 {
            return Err(Problem::Empty);
        }
        let sector = u64::from(SECTOR_BYTES);
        if !request.offset.is_multiple_of(sector) || !u64::from(request.len).is_multiple_of(sector) {
            return Err(Problem::Unaligned);
        }
        if request.offset.checked_add(request.len.into()).is_none_or(|end| end > size_bytes) {
            let grows = matches!(request.command, Command::Write | Command::WriteZeroes);
            let (write, other) = (Problem::WriteBehindEnd { size_bytes }, Problem::BehindEnd { size_bytes });
            return Err(if grows { write } else { other });
        }
        Ok(())
    }

    /// A request has come. False when it has to wait.
    fn take(&mut self, request: Request, storage: &mut dyn Storage, out: &mut Outbox) -> bool {
        if request.command == Command::Disconnect {
            self.state = State::Ended;
            return true;
        }
        let cookie = request.cookie;
        if let Err(problem) = self.check(&request, storage) {
            let left = if request.command == Command::Write { request.len as usize } else { 0 };
            self.state = State::Skipping { cookie, left, problem };
            return true;
        }
        match request.command {
            Command::Read | Command::Write | Command::Trim | Command::WriteZeroes | Command::BlockStatus => {
                self.state = State::Begin(request);
            }
            // Whatever was answered is durable already.
            _ => proto::put_simple(&mut out.small, cookie, 0),
        }
        true
    }

    /// Gives a request its place. False when there is no room.
    fn begin(&mut self, request: Request, storage: &mut dyn Storage) -> bool {
        let len = request.len as usize;
        let has_data = matches!(request.command, Command::Read | Command::Write);
        let full = self.requests.len() - self.free.len() >= REQUESTS_MAX;
        if full || (has_data && !storage.has_room(len, self.bytes)) {
            self.state = State::Begin(request);
            return false;
        }
        let (mut offset, mut end) = (request.offset, request.offset + u64::from(request.len));
        let mut data = Vec::new();
        if request.command == Command::Read {
            // All or none: two reads that have half of what they need would wait for each other.
            let mut at = offset;
            while at < end {
                // The client library fills a buffer of one object without a copy.
                let part = part_len(at, end, OBJECT_BYTES as u64);
                let Some(buf) = storage.buffer(part as usize) else {
                    self.state = State::Begin(request);
                    return false;
                };
                data.push(Some(buf));
                at += part;
            }
        } else if request.command == Command::BlockStatus {
            // Clients ask again for the rest.
            end = end.min(offset - offset % BLOCK_BYTES as u64 + MAX_IO_BYTES);
            let blocks = end.div_ceil(BLOCK_BYTES as u64) - offset / BLOCK_BYTES as u64;
            data.extend(self.agreed.contexts().map(|_| storage.buffer(blocks as usize)));
            if data.iter().any(Option::is_none) {
                self.state = State::Begin(request);
                return false;
            }
        } else if request.command == Command::Trim {
            // What is not a whole block stays.
            offset = offset.next_multiple_of(BLOCK_BYTES as u64);
            end -= end % BLOCK_BYTES as u64;
        }
        let bytes = if has_data { len } else { 0 };
        self.bytes += bytes;
        let under_way = UnderWay {
            command: request.command,
            cookie: request.cookie,
            offset,
            next: offset,
            end,
            in_flight: 0,
            problem: None,
            parts: 0,
            first_only: request.has(command_flag::REQ_ONE),
            data,
            bytes,
            mute: false,
        };
        let place = match self.free.pop() {
            Some(place) => place,
            None => {
                self.requests.push(None);
                self.requests.len() as u16 - 1
            }
        };
        if let Some(free) = self.requests.get_mut(usize::from(place)) {
            *free = Some(under_way);
        }
        self.state = match request.command {
            Command::Read | Command::BlockStatus => State::Reading { request: place },
            Command::Write => State::Writing { request: place, filling: None },
            _ => {
                self.zeroing.push_back(place);
                State::Head
            }
        };
        true
    }

    /// Submits a read's parts. False when the storage is busy.
    fn read(&mut self, request: u16, storage: &mut dyn Storage, out: &mut Outbox) -> bool {
        while let Some(Some(read)) = self.requests.get_mut(usize::from(request))
            && !read.is_fed()
        {
            let part = read.parts;
            let Some(buf) = read.data.get_mut(usize::from(part)).and_then(Option::take) else { break };
            let (offset, len, block) = (read.next, buf.len() as u64, BLOCK_BYTES as u64);
            let (op, next) = match read.command {
                Command::BlockStatus => {
                    let next = if usize::from(part) + 1 == read.data.len() { read.end } else { offset };
                    let offset = offset - offset % block;
                    match self.agreed.contexts().nth(part.into()) {
                        Some((_, Some(since))) => (Op::Changed { offset, buf, since }, next),
                        _ => (Op::Written { offset, buf }, next),
                    }
                }
                _ => (Op::Read { offset, buf }, offset + len),
            };
            match storage.submit(op, Piece { request, part }) {
                Ok(()) => read.in_flight += 1,
                Err(Declined::Busy(op)) => {
                    if let (
                        Op::Read { buf, .. } | Op::Written { buf, .. } | Op::Changed { buf, .. },
                        Some(place),
                    ) = (op, read.data.get_mut(usize::from(part)))
                    {
                        *place = Some(buf);
                    }
                    self.state = State::Reading { request };
                    return false;
                }
                Err(Declined::Failed(problem)) => read.problem = Some(problem),
            }
            (read.next, read.parts) = (next, part + 1);
        }
        self.state = State::Head;
        self.settle(request, out);
        true
    }

    /// Takes a write's data. `Some(false)` when the storage is busy, `None` when more data is to come.
    fn write(
        &mut self,
        request: u16,
        mut filling: Option<(IoBuf, usize)>,
        inbox: &mut Inbox,
        storage: &mut dyn Storage,
        out: &mut Outbox,
    ) -> Option<bool> {
        while let Some(Some(write)) = self.requests.get_mut(usize::from(request))
            && write.next < write.end
        {
            let len = part_len(write.next, write.end, PIECE_BYTES as u64);
            if write.problem.is_some() && filling.is_none() {
                let skipped = inbox.skip((write.end - write.next) as usize) as u64;
                write.next += skipped;
                if write.next < write.end {
                    self.state = State::Writing { request, filling };
                    return None;
                }
                break;
            }
            let Some((mut buf, filled)) = filling.take().or_else(|| Some((storage.buffer(len as usize)?, 0)))
            else {
                self.state = State::Writing { request, filling: None };
                return Some(false);
            };
            let rest = buf.as_mut_slice().and_then(|all| all.get_mut(filled..)).unwrap_or_default();
            let filled = filled + inbox.take(rest);
            if filled < buf.len() {
                self.state = State::Writing { request, filling: Some((buf, filled)) };
                return None;
            }
            match storage.submit(Op::Write { offset: write.next, buf }, Piece { request, part: 0 }) {
                Ok(()) => write.in_flight += 1,
                Err(Declined::Busy(op)) => {
                    let buf = if let Op::Write { buf, .. } = op { Some((buf, filled)) } else { None };
                    self.state = State::Writing { request, filling: buf };
                    return Some(false);
                }
                Err(Declined::Failed(problem)) => write.problem = Some(problem),
            }
            write.next += len;
        }
        self.state = State::Head;
        self.settle(request, out);
        Some(true)
    }

    /// Submits parts of trims and write-zeroes.
    fn feed_zeroes(&mut self, storage: &mut dyn Storage, out: &mut Outbox) -> Progress {
        for _ in 0..self.zeroing.len() {
            let Some(request) = self.zeroing.pop_front() else { break };
            let Some(Some(zero)) = self.requests.get_mut(usize::from(request)) else { continue };
            while !zero.is_fed() && zero.in_flight < ZERO_PIECES_MAX {
                let (offset, len) = (zero.next, part_len(zero.next, zero.end, MAX_IO_BYTES));
                let op = match zero.command {
                    Command::Trim => Op::Discard { offset, len },
                    _ => Op::WriteZeroes { offset, len },
                };
                match storage.submit(op, Piece { request, part: 0 }) {
                    Ok(()) => zero.in_flight += 1,
                    Err(Declined::Busy(_)) => {
                        self.zeroing.push_front(request);
                        return Progress::Stalled;
                    }
                    Err(Declined::Failed(problem)) => zero.problem = Some(problem),
                }
                zero.next += len;
            }
            if zero.is_fed() {
                self.settle(request, out);
            } else {
                self.zeroing.push_back(request);
            }
        }
        Progress::Taken
    }

    /// A part has ended.
    pub fn done(&mut self, piece: Piece, result: Result<(), Problem>, buf: Option<IoBuf>, out: &mut Outbox) {
        let Some(Some(under_way)) = self.requests.get_mut(usize::from(piece.request)) else { return };
        under_way.in_flight = under_way.in_flight.saturating_sub(1);
        under_way.problem = under_way.problem.or(result.err());
        if let Some(place) = under_way.data.get_mut(usize::from(piece.part)) {
            *place = buf;
        }
        self.settle(piece.request, out);
    }

    /// Answers a request whose parts have all ended.
    fn settle(&mut self, request: u16, out: &mut Outbox) {
        let Some(place) = self.requests.get_mut(usize::from(request)) else { return };
        let Some(done) = place.take_if(|under_way| under_way.is_fed() && under_way.in_flight == 0) else {
            return;
        };
        self.free.push(request);
        if done.problem.is_some() {
            // It may have had parts left, which the next request in this place must not inherit.
            self.zeroing.retain(|other| *other != request);
        }
        self.bytes -= done.bytes;
        if done.mute {
            return;
        }
        if done.command == Command::BlockStatus {
            return put_extents(&done, &self.agreed, &mut out.small);
        }
        match done.problem {
            Some(problem) => {
                proto::put_error(&mut out.small, done.cookie, self.agreed.structured, problem);
            }
            None if done.command == Command::Read && self.agreed.structured => {
                proto::put_chunk(
                    &mut out.small,
                    done.cookie,
                    chunk::DONE,
                    chunk::OFFSET_DATA,
                    8 + done.bytes as u32,
                );
                out.small.extend_from_slice(&done.offset.to_be_bytes());
            }
            None => proto::put_simple(&mut out.small, done.cookie, 0),
        }
        if done.problem.is_none() {
            done.data.into_iter().flatten().for_each(|payload| out.payload(payload));
        }
    }
}

#[cfg(test)]
mod tests;
