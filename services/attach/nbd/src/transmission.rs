//! Requests of a client that uses an image.
//!
//! `step` takes what has come and gives operations to a `Storage`; `done` takes their results and writes replies. Reads and
//! writes are handled in pieces of one buffer each, long trims and write-zeroes in pieces of the longest operation. A piece
//! lies within a multiple of its length, so that no object is cut.
//!
//! The kernel's client, which is known by its simple replies, makes an I/O error of `ENOSPC`. Its changes wait for space.

use crate::block_status::BlockStatus;
use crate::handshake::Agreed;
use crate::inbox::Inbox;
use crate::limits::{
    PAYLOAD_BYTES_MAX, PIECE_BYTES, REQUESTS_MAX, SECTOR_BYTES, WAITING_BYTES_MAX, ZERO_PIECES_MAX,
};
use crate::outbox::Outbox;
use crate::problem::Problem;
use crate::proto::{self, Command, Cookie, REQUEST_BYTES, Request, chunk};
use crate::space_wait::SpaceWait;
use client::{ImageUsage, MAX_IO_BYTES, Op};
use reactor::IoBuf;
use std::collections::VecDeque;
use wire::{BLOCK_BYTES, OBJECT_BYTES};

/// An image, and what operations on it need.
pub trait Storage {
    /// The image's size now.
    fn size(&self) -> Result<u64, Problem>;
    /// Whether changes are refused.
    fn is_read_only(&self) -> bool;
    /// Bytes of answers that the client has not taken yet.
    fn unsent(&self) -> usize {
        0
    }
    /// The time, in nanoseconds.
    fn now_ns(&self) -> u64;
    /// So many changes have been waiting for space for so long.
    fn note_space_wait(&mut self, _count: u32, _waited_ms: u64) {}
    /// Whether there is room for one more read or write of `len` bytes of a client that has `in_flight` already.
    fn has_room(&self, len: usize, in_flight: usize) -> bool;
    /// A buffer; `None` when there is none at present.
    fn buffer(&mut self, len: usize) -> Option<IoBuf>;
    /// Starts an operation. `Transmission::done` follows with the same piece.
    fn submit(&mut self, op: Op, piece: Piece) -> Result<(), Declined>;
}

/// Why an operation was not started.
#[derive(Debug)]
pub enum Declined {
    /// Too much is in flight: try again later.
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
    /// The connection is to be closed, for this reason.
    Refuse(&'static str),
}

/// A request that is being performed.
struct Pending {
    command: Command,
    cookie: Cookie,
    offset: u64,
    /// Up to where parts have been submitted, and where they end.
    next: u64,
    end: u64,
    in_flight: u32,
    problem: Option<Problem>,
    /// Parts that have been submitted; for block status, in this round.
    parts: u16,
    /// A read's buffers. Those of parts in flight are with the storage.
    data: Vec<Option<IoBuf>>,
    status: Option<BlockStatus>,
    /// What it counts for in `Transmission::bytes`.
    bytes: usize,
    /// The client will not hear of it.
    mute: bool,
}

impl Pending {
    /// No more parts are to be submitted.
    fn is_fed(&self) -> bool {
        // A write has its data to skip, and block status its round to end.
        let goes_on = matches!(self.command, Command::Write | Command::BlockStatus);
        self.mute || self.next >= self.end || (self.problem.is_some() && !goes_on)
    }

    /// The operation for a part of a trim or write-zeroes, or for one of a write with its data.
    fn change(&self, part: u16, data: Option<IoBuf>) -> Op {
        let most = if data.is_some() { PIECE_BYTES as u64 } else { MAX_IO_BYTES };
        let offset = self.offset.max(self.offset - self.offset % most + u64::from(part) * most);
        let len = part_len(offset, self.end, most);
        match (data, self.command) {
            (Some(buf), _) => Op::Write { offset, buf },
            (None, Command::Trim) => Op::Discard { offset, len },
            (None, _) => Op::WriteZeroes { offset, len },
        }
    }

    /// The next part of a trim, write-zeroes or block status request, if it may start now, and `next` after it.
    fn next_part(&mut self) -> Option<(Op, u64)> {
        if let Some(status) = &mut self.status {
            if let Some(op) = status.op(self.parts).filter(|_| self.problem.is_none()) {
                return Some((op, self.next));
            }
            if self.in_flight > 0 {
                return None;
            }
            self.parts = 0;
            if status.next_round() && self.problem.is_none() {
                return status.op(0).map(|op| (op, self.next));
            }
            self.next = self.end;
        }
        let next = self.next + part_len(self.next, self.end, MAX_IO_BYTES);
        (!self.is_fed() && self.in_flight < ZERO_PIECES_MAX).then(|| (self.change(self.parts, None), next))
    }
}

/// What becomes of a change that finds the pool full.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum OnFull {
    Fail,
    Wait,
    /// It gets no answer, so that the client sends it again on its next connection.
    Forget,
}

enum State {
    /// A request's header is to come.
    Head,
    /// A read or write that was found good waits for room.
    Begin(Request),
    /// A read whose parts are being submitted.
    Reading { request: u16 },
    /// A write whose data is to come. `filling` is the part at `Pending::next`, with this many bytes filled.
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
    requests: Vec<Option<Pending>>,
    free: Vec<u16>,
    /// Empty lists for `Pending::data`, so that a read allocates nothing.
    spare: Vec<Vec<Option<IoBuf>>>,
    /// Trims, write-zeroes and block status requests that have parts to submit.
    feeding: VecDeque<u16>,
    /// Bytes of reads and writes in flight.
    bytes: usize,
    on_full: OnFull,
    /// Parts that wait for space, with the data of writes, and the bytes of that. They count as in flight.
    waiting: SpaceWait<(Piece, Option<IoBuf>)>,
    waiting_bytes: usize,
    /// The size that the client was told.
    told_bytes: Option<u64>,
    ends_when_grown: bool,
    has_disconnected: bool,
}

/// Length of the first part of a range.
fn part_len(offset: u64, end: u64, most: u64) -> u64 {
    (most - offset % most).min(end.saturating_sub(offset))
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
            spare: Vec::new(),
            feeding: VecDeque::new(),
            bytes: 0,
            on_full: if agreed.structured { OnFull::Fail } else { OnFull::Wait },
            waiting: SpaceWait::default(),
            waiting_bytes: 0,
            told_bytes: None,
            ends_when_grown: false,
            has_disconnected: false,
        }
    }

    /// Has the connection end at its first request after the image has grown, so that the client connects again and is told the
    /// size. Not sooner: QEMU reconnects only for a request, and the image would have no holder until then. False for the
    /// kernel's client, which is told sizes by `drystone map watch`.
    pub fn end_when_grown(&mut self) -> bool {
        self.ends_when_grown = self.agreed.structured;
        self.ends_when_grown
    }

    /// Counts the changes that wait for space among the image's operations in flight.
    pub fn show_waiting(&self, usage: &mut ImageUsage) {
        self.waiting.waiting().show_in(usage);
    }

    /// Changes do not wait for space from now on.
    fn stop_waiting(&mut self, instead: OnFull, out: &mut Outbox) {
        if self.on_full == OnFull::Wait {
            (self.on_full, self.waiting_bytes) = (instead, 0);
        }
        for (piece, _) in self.waiting.give_up() {
            self.done(piece, Err(Problem::NoSpace), None, out);
        }
    }

    /// Takes no more requests. Those that are complete are answered.
    pub fn end(&mut self) {
        let unfinished = match std::mem::replace(&mut self.state, State::Ended) {
            State::Reading { request } | State::Writing { request, .. } => Some(request),
            _ => None,
        };
        for request in self.feeding.drain(..).chain(unfinished) {
            if let Some(Some(pending)) = self.requests.get_mut(usize::from(request)) {
                pending.mute = true;
            }
        }
        self.stop_waiting(OnFull::Forget, &mut Outbox::default());
        for request in 0..self.requests.len() {
            self.settle(request as u16, &mut Outbox::default());
        }
    }

    /// Whether the client has asked to disconnect. The protocol then wants its earlier requests carried out.
    pub fn has_disconnected(&self) -> bool {
        self.has_disconnected
    }

    /// Bytes of the reads and writes in flight, without those that wait for space.
    pub fn bytes_in_flight(&self) -> usize {
        self.bytes - self.waiting_bytes
    }

    /// Whether the client will send no more and has all its answers.
    pub fn has_ended(&self) -> bool {
        matches!(self.state, State::Ended) && self.free.len() == self.requests.len()
    }

    /// Continues with what has come.
    pub fn step(&mut self, inbox: &mut Inbox, storage: &mut dyn Storage, out: &mut Outbox) -> Progress {
        self.told_bytes = self.told_bytes.or_else(|| storage.size().ok());
        let newest = inbox.newest();
        let mut fed = self.feed(storage, out);
        loop {
            let went_on = match std::mem::replace(&mut self.state, State::Ended) {
                State::Head => {
                    self.state = State::Head;
                    if !inbox.gather(&mut self.gathered, REQUEST_BYTES) {
                        return fed;
                    }
                    let request = Request::decode(&self.gathered);
                    self.gathered.clear();
                    let Some(request) = request else { return Progress::Refuse("not a request") };
                    if request.command == Command::Disconnect {
                        self.state = State::Ended;
                        self.has_disconnected = true;
                        self.stop_waiting(OnFull::Fail, out);
                        if !self.has_ended() || !out.is_empty() || storage.unsent() > 0 {
                            inbox.stop_reading(newest.clone());
                        }
                    } else if self.ends_when_grown && storage.size().ok() > self.told_bytes {
                        return Progress::Refuse("the image has grown, and the client is to reconnect");
                    } else {
                        self.take(request, storage, out);
                    }
                    true
                }
                State::Begin(request) => {
                    let begun = self.begin(request, storage);
                    fed = self.feed(storage, out);
                    begun
                }
                State::Reading { request } => self.read(request, storage, out),
                State::Writing { request, filling } => {
                    match self.write(request, filling, inbox, storage, out) {
                        Some(went_on) => went_on,
                        None => return fed,
                    }
                }
                State::Skipping { cookie, left, problem } => {
                    let left = left - inbox.skip(left);
                    if left > 0 {
                        self.state = State::Skipping { cookie, left, problem };
                        return fed;
                    }
                    proto::put_error(&mut out.small, cookie, self.agreed.structured, problem);
                    self.state = State::Head;
                    true
                }
                State::Ended => {
                    inbox.clear();
                    return fed;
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
        match request.command {
            Command::Unknown(_) => return Err(Problem::Unknown),
            _ if !request.has_valid_flags(self.agreed.structured) => return Err(Problem::Flags),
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
        if request.command.changes() && storage.is_read_only() {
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
            let (write, other) = (Problem::WritePastEnd { size_bytes }, Problem::PastEnd { size_bytes });
            return Err(if grows { write } else { other });
        }
        Ok(())
    }

    /// A request has come.
    fn take(&mut self, request: Request, storage: &mut dyn Storage, out: &mut Outbox) {
        let cookie = request.cookie;
        if let Err(problem) = self.check(&request, storage) {
            let left = if request.command == Command::Write { request.len as usize } else { 0 };
            self.state = State::Skipping { cookie, left, problem };
            return;
        }
        match request.command {
            Command::Read | Command::Write | Command::Trim | Command::WriteZeroes | Command::BlockStatus => {
                self.state = State::Begin(request);
            }
            // Whatever was answered is durable already.
            _ => proto::put_simple(&mut out.small, cookie, 0),
        }
    }

    /// Gives a request its place. False when there is no room.
    fn begin(&mut self, request: Request, storage: &mut dyn Storage) -> bool {
        let len = request.len as usize;
        let has_data = matches!(request.command, Command::Read | Command::Write);
        let full = self.requests.len() - self.free.len() >= REQUESTS_MAX
            || (request.command == Command::Write && self.waiting_bytes >= WAITING_BYTES_MAX);
        if full || (has_data && !storage.has_room(len, self.bytes_in_flight())) {
            self.state = State::Begin(request);
            return false;
        }
        let (mut offset, mut end) = (request.offset, request.offset + u64::from(request.len));
        let mut data = Vec::new();
        if request.command == Command::Read {
            data = self.spare.pop().unwrap_or_default();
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
        } else if request.command == Command::Trim {
            // What is not a whole block stays.
            offset = offset.next_multiple_of(BLOCK_BYTES as u64);
            end -= end % BLOCK_BYTES as u64;
        }
        let bytes = if has_data { len } else { 0 };
        self.bytes += bytes;
        let pending = Pending {
            command: request.command,
            cookie: request.cookie,
            offset,
            next: offset,
            end,
            in_flight: 0,
            problem: None,
            parts: 0,
            data,
            status: (request.command == Command::BlockStatus)
                .then(|| BlockStatus::new(&request, &self.agreed)),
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
            *free = Some(pending);
        }
        self.state = match request.command {
            Command::Read => State::Reading { request: place },
            Command::Write => State::Writing { request: place, filling: None },
            _ => {
                self.feeding.push_back(place);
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
            let next = read.next + buf.len() as u64;
            match storage.submit(Op::Read { offset: read.next, buf }, Piece { request, part }) {
                Ok(()) => read.in_flight += 1,
                Err(Declined::Busy(op)) => {
                    if let (Op::Read { buf, .. }, Some(place)) = (op, read.data.get_mut(usize::from(part))) {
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
            match storage.submit(Op::Write { offset: write.next, buf }, Piece { request, part: write.parts })
            {
                Ok(()) => write.in_flight += 1,
                Err(Declined::Busy(op)) => {
                    let buf = if let Op::Write { buf, .. } = op { Some((buf, filled)) } else { None };
                    self.state = State::Writing { request, filling: buf };
                    return Some(false);
                }
                Err(Declined::Failed(problem)) => write.problem = Some(problem),
            }
            (write.next, write.parts) = (write.next + len, write.parts + 1);
        }
        self.state = State::Head;
        self.settle(request, out);
        Some(true)
    }

    /// Submits parts of the requests that have many, and those that have waited for space.
    fn feed(&mut self, storage: &mut dyn Storage, out: &mut Outbox) -> Progress {
        while self.waiting.is_active()
            && let Some((piece, data)) = self.waiting.due(storage.now_ns())
        {
            self.waiting.report(storage.now_ns(), |count, ms| storage.note_space_wait(count, ms));
            self.waiting_bytes -= data.as_ref().map_or(0, IoBuf::len);
            let Some(Some(change)) = self.requests.get(usize::from(piece.request)) else { continue };
            match storage.submit(change.change(piece.part, data.clone()), piece) {
                Ok(()) => {}
                Err(Declined::Busy(_)) => self.wait_for_space(piece, data),
                Err(Declined::Failed(problem)) => self.done(piece, Err(problem), None, out),
            }
        }
        for _ in 0..self.feeding.len() {
            let Some(request) = self.feeding.pop_front() else { break };
            let Some(Some(long)) = self.requests.get_mut(usize::from(request)) else { continue };
            while let Some((op, next)) = long.next_part() {
                match storage.submit(op, Piece { request, part: long.parts }) {
                    Ok(()) => long.in_flight += 1,
                    Err(Declined::Busy(_)) => {
                        self.feeding.push_front(request);
                        return Progress::Stalled;
                    }
                    Err(Declined::Failed(problem)) => long.problem = Some(problem),
                }
                (long.next, long.parts) = (next, long.parts + 1);
            }
            if long.is_fed() {
                self.settle(request, out);
            } else {
                self.feeding.push_back(request);
            }
        }
        if self.waiting.is_active() { Progress::Stalled } else { Progress::Taken }
    }

    fn wait_for_space(&mut self, piece: Piece, data: Option<IoBuf>) {
        // The arena is needed for the requests of all other connections.
        let data =
            data.map(|buf| if buf.is_arena() { IoBuf::copy_of(buf.as_slice()).unwrap_or(buf) } else { buf });
        self.waiting_bytes += data.as_ref().map_or(0, IoBuf::len);
        self.waiting.add((piece, data));
    }

    /// A part has ended.
    pub fn done(&mut self, piece: Piece, result: Result<(), Problem>, buf: Option<IoBuf>, out: &mut Outbox) {
        let Some(Some(pending)) = self.requests.get_mut(usize::from(piece.request)) else { return };
        if result == Err(Problem::NoSpace) && pending.command.changes() {
            match self.on_full {
                OnFull::Fail => {}
                OnFull::Wait => return self.wait_for_space(piece, buf),
                OnFull::Forget => pending.mute = true,
            }
        }
        pending.in_flight = pending.in_flight.saturating_sub(1);
        pending.problem = pending.problem.or(result.err());
        if let Some(status) = &mut pending.status {
            status.part_done(piece.part, buf.filter(|_| result.is_ok()));
        } else if let Some(place) = pending.data.get_mut(usize::from(piece.part)) {
            *place = buf;
        }
        self.settle(piece.request, out);
    }

    /// Answers a request whose parts have all ended.
    fn settle(&mut self, request: u16, out: &mut Outbox) {
        let Some(place) = self.requests.get_mut(usize::from(request)) else { return };
        let Some(mut done) = place.take_if(|pending| pending.is_fed() && pending.in_flight == 0) else {
            return;
        };
        self.free.push(request);
        if done.problem.is_some() {
            // It may have had parts left, which the next request in this place must not inherit.
            self.feeding.retain(|other| *other != request);
        }
        self.bytes -= done.bytes;
        if done.mute {
            return;
        }
        // Where nobody can say what is written, all of it may be. What has changed is not guessed at.
        if let Some(status) = &done.status
            && (done.problem.is_none() || self.agreed.bitmaps.iter().all(Option::is_none))
        {
            return status.put(done.cookie, &mut out.small);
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
        if done.problem.is_none() && done.command == Command::Read {
            done.data.drain(..).flatten().for_each(|payload| out.payload(payload));
            self.spare.push(done.data);
        }
    }
}

#[cfg(test)]
mod tests;
