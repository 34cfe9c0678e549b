//! The sending half: queue, credits, windows, and what the send queue holds on to.

use super::heads::Heads;
use super::incoming::Fetch;
use super::message::{
    CREDITS_MAX, Descriptor, HEAD_BYTES, HEADERS_IN_HEAD, HEADERS_MAX, Immediate, Kind, PART_BYTES,
    SEGMENT_BYTES, SMALL_PAYLOAD_BYTES,
};
use super::{Buffers, IDLE_CAPACITY, LinkError, Memory, SENDS, Span, Work};
use reactor::{Arena, Frame, Full, IoBuf, NoBuffers, SEND_QUEUE_FRAMES};
use std::collections::VecDeque;
use std::ops::Range;
use wire::{BLOCK_BYTES, HEADER_BYTES};

/// The last two credits are for messages that free something at the peer, and the very last one for those
/// among them that give it credits: two sides that had spent all on other messages would wait for each other
/// for ever.
const RESERVED_CREDITS: u16 = 2;
/// Work requests that one frame takes at most: its window and its message.
const WORK_OF_A_FRAME: usize = 2;

/// What a work request keeps alive until it has completed.
enum Held {
    /// The opening of a window, whose memory the window holds.
    Nothing,
    Message {
        payload: Option<IoBuf>,
        /// The block of heads, if this message has its last one.
        _heads: Option<IoBuf>,
    },
    /// The closing of this window.
    Window(u16),
    Fetch(Fetch),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum WindowState {
    Free,
    /// The peer may read.
    Open,
    /// The peer has read; to be closed.
    Read,
    /// Being closed.
    Closing,
}

struct Window {
    key: u32,
    state: WindowState,
    memory: Option<IoBuf>,
    /// Over memory of the host program's: the request that it belongs to.
    lent: Option<u64>,
}

/// At most one of this many parts of the arena may lie in the queue to one peer that has connected to us: its answers, of
/// which it decides how many there are. The other connections have the rest.
const ANSWERS_PART_MAX: usize = 2;
/// From one of this many parts on the peer has to hurry (see `Patience`): more than an honest one's answers come to in the
/// time that it takes them.
const QUEUED_PART_MUCH: usize = 8;

/// Frames that wait, and what they hold.
struct Queued {
    /// Those that were queued and those that have left, since the beginning.
    pushed: u64,
    sent: u64,
    /// Bytes of payload, wherever they lie, and those among them of the arena.
    payload: usize,
    bytes: usize,
    /// From here on they are much.
    much: usize,
    bytes_max: usize,
}

fn arena_bytes(frame: &Frame) -> usize {
    frame.payload.as_ref().filter(|payload| payload.is_arena()).map_or(0, IoBuf::len)
}

fn payload_bytes(frame: &Frame) -> usize {
    frame.payload.as_ref().map_or(0, IoBuf::len)
}

/// Whether a header is all there is of a frame.
fn is_bare(frame: &Frame) -> bool {
    frame.payload.is_none() && frame.crcs.as_slice().is_empty()
}

pub(super) struct Outgoing {
    queue: VecDeque<Frame>,
    queued: Queued,
    /// Bytes of the first frame's payload that have been announced or sent, once its header has left.
    announced: Option<usize>,
    /// Messages without a frame: at most one `Done` for each receive of ours, and those of the beginning.
    signals: VecDeque<(Kind, u16)>,
    credits: u16,
    /// As many receives as the peer has in all.
    credits_max: u16,
    /// Credits to be returned, and from how many on they go in a message of their own.
    owed: u16,
    owed_max: u16,
    /// Receives that the peer may know of and has not used. One that uses more would have us post receives, owe credits
    /// and queue answers without bound, for it need not return any credits itself.
    granted: u16,
    heads: Heads,
    scratch: Vec<u8>,
    /// In the send queue, oldest first; the first one's number is `first_seq`.
    posted: VecDeque<Held>,
    first_seq: u64,
    posted_max: usize,
    windows: Vec<Window>,
    free_windows: Vec<u16>,
    /// In the state `Read`.
    to_close: VecDeque<u16>,
    /// Windows over memory of the host program's.
    lent: usize,
    /// Bytes behind windows.
    shown: usize,
    /// Fetches among what is posted.
    fetches: usize,
}

/// The memory of a payload, or a copy of it in the arena when the device cannot reach it.
fn registered(payload: &IoBuf, memory: Memory<'_>) -> Result<IoBuf, NoBuffers> {
    // A window covers one range of addresses.
    if !payload.is_scattered() && memory.staging.reaches(payload) {
        return Ok(payload.clone());
    }
    let copy = memory.staging.outgoing(memory.arena, payload.len())?;
    let mut into = copy.as_ptr();
    for chunk in payload.chunks() {
        // SAFETY: the buffer was nobody's until now, and is as long as the payload.
        unsafe { into.copy_from_nonoverlapping(chunk.as_ptr(), chunk.len()) };
        into = into.wrapping_add(chunk.len());
    }
    Ok(copy)
}

pub(super) fn span(buf: &IoBuf) -> Span {
    Span { addr: buf.as_ptr() as u64, len: buf.len() as u32 }
}

/// The next key of a window: each opening must have another (`ibv_inc_rkey`).
fn next_key(key: u32) -> u32 {
    key & !0xff | key.wrapping_add(1) & 0xff
}

impl Outgoing {
    pub(super) fn new(receives: u16) -> Self {
        Self {
            queue: VecDeque::new(),
            queued: Queued {
                pushed: 0,
                sent: 0,
                payload: 0,
                bytes: 0,
                much: usize::MAX,
                bytes_max: usize::MAX,
            },
            announced: None,
            signals: VecDeque::new(),
            credits: 0,
            credits_max: 0,
            owed: 0,
            owed_max: receives / 2,
            granted: receives,
            heads: Heads::default(),
            scratch: Vec::with_capacity(HEAD_BYTES),
            posted: VecDeque::new(),
            first_seq: 0,
            posted_max: SENDS.into(),
            windows: Vec::new(),
            free_windows: Vec::new(),
            to_close: VecDeque::new(),
            lent: 0,
            shown: 0,
            fetches: 0,
        }
    }

    pub(super) fn set_windows(&mut self, keys: &[u32]) {
        let window = |key: &u32| Window { key: *key, state: WindowState::Free, memory: None, lent: None };
        self.windows = keys.iter().map(window).collect();
        self.free_windows = (0..keys.len() as u16).rev().collect();
        self.to_close.reserve(keys.len());
    }

    pub(super) fn limit_sends(&mut self, limit: usize) {
        self.posted_max = limit.min(SENDS.into());
    }

    pub(super) fn outstanding(&self) -> usize {
        self.posted.len()
    }

    pub(super) fn shrink(&mut self) {
        self.queue.shrink_to(IDLE_CAPACITY);
        self.signals.shrink_to(IDLE_CAPACITY);
        self.posted.shrink_to(IDLE_CAPACITY);
    }

    pub(super) fn grant(&mut self, receives: u16) {
        (self.credits, self.credits_max) = (receives, receives);
    }

    /// Bounds the memory that waits, and for how long. Requests have no such bounds: we decide how many there are.
    pub(super) fn bound_answers(&mut self, arena: &Arena) {
        self.queued.much = arena.region().1 / QUEUED_PART_MUCH;
        self.queued.bytes_max = arena.region().1 / ANSWERS_PART_MAX;
    }

    pub(super) fn push(&mut self, frame: Frame) -> Result<(), Full> {
        let bytes = self.queued.bytes + arena_bytes(&frame);
        if self.queue.len() >= SEND_QUEUE_FRAMES || bytes > self.queued.bytes_max {
            return Err(Full);
        }
        self.queued.bytes = bytes;
        self.queued.payload += payload_bytes(&frame);
        self.queued.pushed += 1;
        self.queue.push_back(frame);
        Ok(())
    }

    pub(super) fn signal(&mut self, kind: Kind, value: u16) {
        self.signals.push_back((kind, value));
    }

    pub(super) fn next_seq(&self) -> u64 {
        self.first_seq + self.posted.len() as u64
    }

    pub(super) fn room(&self) -> usize {
        self.posted_max.saturating_sub(self.posted.len())
    }

    /// This many messages have been dealt with.
    pub(super) fn owe(&mut self, credits: u16) {
        self.owed += credits;
    }

    fn must_send_credits(&self) -> bool {
        self.owed >= self.owed_max && self.credits > 0
    }

    /// The peer has used one of our receives.
    pub(super) fn receive_used(&mut self) -> Result<(), LinkError> {
        self.granted = self.granted.checked_sub(1).ok_or(LinkError::Uncredited)?;
        Ok(())
    }

    pub(super) fn take_credits(&mut self, credits: u16) -> Result<(), LinkError> {
        self.credits = self.credits.saturating_add(credits);
        if self.credits > self.credits_max { Err(LinkError::Credits) } else { Ok(()) }
    }

    /// The peer has read what lies behind a window.
    pub(super) fn window_read(&mut self, number: u16) -> Result<(), LinkError> {
        match self.windows.get_mut(usize::from(number)) {
            Some(window) if window.state == WindowState::Open => window.state = WindowState::Read,
            _ => return Err(LinkError::Window(number)),
        }
        self.to_close.push_back(number);
        Ok(())
    }

    pub(super) fn is_drained(&self) -> bool {
        self.queue.is_empty()
            && self.signals.is_empty()
            && self.posted.is_empty()
            && self.free_windows.len() == self.windows.len()
    }

    /// Frames that have been queued, and those that have left the queue, since the beginning.
    pub(super) fn frames(&self) -> (u64, u64) {
        (self.queued.pushed, self.queued.sent)
    }

    /// Bytes of payload that wait or that the peer may still read.
    pub(super) fn unsent(&self) -> usize {
        self.queued.payload + self.shown
    }

    /// Whether answers that wait hold much of the core's memory.
    pub(super) fn holds_much(&self) -> bool {
        self.queued.bytes > self.queued.much
    }

    /// Whether the peer may still read memory of the host program's that belongs to this request.
    pub(super) fn lends(&self, request: u64) -> bool {
        self.lent > 0 && self.windows.iter().any(|window| window.lent == Some(request))
    }

    /// Whether memory of the host program's that belongs to this request is still to be sent or read.
    pub(super) fn uses_lent(&self, request: u64) -> bool {
        let waits = |frame: &Frame| {
            frame.header.request == request && frame.payload.as_ref().is_some_and(IoBuf::is_foreign)
        };
        self.lends(request) || self.queue.iter().any(waits)
    }

    /// Whether anything here refers to memory in this range.
    pub(super) fn refers_to(&self, range: &Range<u64>) -> bool {
        let within = |buf: &IoBuf| range.contains(&(buf.as_ptr() as u64));
        self.windows.iter().filter_map(|window| window.memory.as_ref()).any(within)
            || self
                .posted
                .iter()
                .any(|held| matches!(held, Held::Message { payload: Some(kept), .. } if within(kept)))
            || self.queue.iter().filter_map(|frame| frame.payload.as_ref()).any(within)
    }

    pub(super) fn has_work(&self) -> bool {
        !(self.queue.is_empty() && self.signals.is_empty() && self.to_close.is_empty())
            || self.must_send_credits()
    }

    pub(super) fn awaits_completions(&self) -> bool {
        self.fetches > 0 || self.has_work()
    }

    pub(super) fn fill(&mut self, memory: Memory<'_>, work: &mut Vec<Work>) -> Buffers {
        self.close_windows(work);
        let signalled = self.send_signals(memory, work);
        let sent = self.send_frames(memory, work);
        if self.must_send_credits() && self.room() > 0 {
            self.send_message(work, Kind::Credits, 0, 0, None);
        }
        self.release_heads();
        if signalled.and(sent).is_err() { Buffers::Short } else { Buffers::Enough }
    }

    fn release_heads(&mut self) {
        if self.posted.is_empty() {
            self.heads.release();
        }
    }

    fn close_windows(&mut self, work: &mut Vec<Work>) {
        while self.room() > 0
            && let Some(number) = self.to_close.pop_front()
        {
            let Some(window) = self.windows.get_mut(usize::from(number)) else { continue };
            window.state = WindowState::Closing;
            work.push(Work::Invalidate { key: window.key });
            self.posted.push_back(Held::Window(number));
        }
    }

    fn send_signals(&mut self, memory: Memory<'_>, work: &mut Vec<Work>) -> Result<(), NoBuffers> {
        while self.room() > 0
            && (self.credits > 1 || self.credits == 1 && self.owed > 0)
            && let Some((kind, value)) = self.signals.front().copied()
        {
            // A path may let small packets through and lose large ones: what finds out is as large as messages get.
            let (head, payload) = match kind {
                Kind::Probe | Kind::ProbeReply => (HEAD_BYTES, Some(self.nothing_of_full_size(memory)?)),
                _ => (0, None),
            };
            self.signals.pop_front();
            self.send_message(work, kind, value, head, payload);
        }
        Ok(())
    }

    /// Zeroes for the next message's head and, returned, for its payload: the memory may hold what others have written.
    fn nothing_of_full_size(&mut self, memory: Memory<'_>) -> Result<IoBuf, NoBuffers> {
        let mut payload = memory.arena.alloc(SMALL_PAYLOAD_BYTES)?;
        self.heads.prepare(memory)?;
        if let Some(payload) = payload.as_mut_slice() {
            payload.fill(0);
        }
        Ok(payload)
    }

    /// One message, whose head of `head` bytes lies in its place already. Takes a credit and gives back those owed.
    fn send_message(
        &mut self,
        work: &mut Vec<Work>,
        kind: Kind,
        value: u16,
        head: usize,
        payload: Option<IoBuf>,
    ) {
        let credits = self.owed.min(CREDITS_MAX);
        self.owed -= credits;
        self.granted += credits;
        self.credits -= 1;
        let imm = Immediate { kind, credits, value }.encode();
        let (head, _heads) = self.heads.commit(head);
        work.push(Work::Message { imm, head, payload: payload.as_ref().map(span) });
        self.posted.push_back(Held::Message { payload, _heads });
    }

    /// Sends the queue's first frames, which have no payload, in one message.
    fn send_headers(&mut self, memory: Memory<'_>, work: &mut Vec<Work>, count: usize) {
        // What does not fit into the head needs a block; without one fewer go together.
        let mut block = (count > HEADERS_IN_HEAD).then(|| memory.arena.alloc(BLOCK_BYTES).ok()).flatten();
        let count = if block.is_some() { count } else { count.min(HEADERS_IN_HEAD) };
        let mut scratch = std::mem::take(&mut self.scratch);
        for at in 0..count {
            let Some(frame) = self.queue.pop_front() else { break };
            frame.header.encode_into(&frame.crcs, &mut scratch);
            let (into, at) = match at.checked_sub(HEADERS_IN_HEAD) {
                None => (self.heads.next_mut(), at),
                Some(at) => (block.as_mut().and_then(IoBuf::as_mut_slice), at),
            };
            let range = at * HEADER_BYTES..(at + 1) * HEADER_BYTES;
            if let Some(into) = into.and_then(|into| into.get_mut(range)) {
                into.copy_from_slice(&scratch);
            }
        }
        self.scratch = scratch;
        self.queued.sent += count as u64;
        let head = if block.is_some() { HEAD_BYTES } else { count * HEADER_BYTES };
        if let Some(block) = &mut block {
            block.truncate((count - HEADERS_IN_HEAD) * HEADER_BYTES);
        }
        self.send_message(work, Kind::Headers, count as u16, head, block);
    }

    fn write_header(&mut self, frame: &Frame) -> usize {
        let mut scratch = std::mem::take(&mut self.scratch);
        frame.header.encode_into(&frame.crcs, &mut scratch);
        let len = scratch.len();
        if let Some(into) = self.heads.next_mut().and_then(|head| head.get_mut(..len)) {
            into.copy_from_slice(&scratch);
        }
        self.scratch = scratch;
        len
    }

    fn send_frames(&mut self, memory: Memory<'_>, work: &mut Vec<Work>) -> Result<(), NoBuffers> {
        while !self.queue.is_empty() && self.credits > RESERVED_CREDITS && self.room() >= WORK_OF_A_FRAME {
            self.heads.prepare(memory)?;
            let bare = self.queue.iter().take(HEADERS_MAX).take_while(|frame| is_bare(frame)).count();
            if bare > 1 {
                self.send_headers(memory, work, bare);
                continue;
            }
            let Some(frame) = self.queue.pop_front() else { break };
            let len = frame.payload.as_ref().map_or(0, IoBuf::len);
            let sent = if len <= SMALL_PAYLOAD_BYTES {
                self.send_small(memory, work, &frame).map(|()| true)
            } else if self.windows.is_empty() {
                self.send_segment(memory, work, &frame)
            } else {
                self.send_part(memory, work, &frame, len)
            };
            match sent {
                Ok(true) => {
                    self.announced = None;
                    self.queued.sent += 1;
                    self.queued.bytes -= arena_bytes(&frame);
                    self.queued.payload -= payload_bytes(&frame);
                }
                // More parts to come, or no window is free.
                Ok(false) => {
                    self.queue.push_front(frame);
                    if self.free_windows.is_empty() && !self.windows.is_empty() {
                        return Ok(());
                    }
                }
                Err(short) => {
                    self.queue.push_front(frame);
                    return Err(short);
                }
            }
        }
        Ok(())
    }

    fn send_small(
        &mut self,
        memory: Memory<'_>,
        work: &mut Vec<Work>,
        frame: &Frame,
    ) -> Result<(), NoBuffers> {
        let payload = match &frame.payload {
            Some(payload) if !payload.is_empty() => Some(registered(payload, memory)?),
            _ => None,
        };
        let header = self.write_header(frame);
        let head = if payload.is_some() { HEAD_BYTES } else { header };
        self.send_message(work, Kind::Frame, 0, head, payload);
        Ok(())
    }

    /// Sends the header of a frame with a large payload, or the next segment of that. True when it was the last.
    fn send_segment(
        &mut self,
        memory: Memory<'_>,
        work: &mut Vec<Work>,
        frame: &Frame,
    ) -> Result<bool, NoBuffers> {
        let Some(payload) = &frame.payload else { return Ok(true) };
        let Some(from) = self.announced else {
            let head = self.write_header(frame);
            self.send_message(work, Kind::Segmented, 0, head, None);
            self.announced = Some(0);
            return Ok(false);
        };

        let segment = registered(&payload.slice(from, SEGMENT_BYTES), memory)?;
        let end = from + segment.len();
        self.send_message(work, Kind::Segment, 0, 0, Some(segment));
        self.announced = Some(end);
        Ok(end >= payload.len())
    }

    /// Announces the next part of a large payload. True when it was the last.
    fn send_part(
        &mut self,
        memory: Memory<'_>,
        work: &mut Vec<Work>,
        frame: &Frame,
        len: usize,
    ) -> Result<bool, NoBuffers> {
        let Some(payload) = &frame.payload else { return Ok(true) };
        let Some(number) = self.free_windows.last().copied() else { return Ok(false) };
        let from = self.announced.unwrap_or(0);
        let part = registered(&payload.slice(from, PART_BYTES), memory)?;
        let Some(window) = self.windows.get_mut(usize::from(number)) else { return Ok(false) };
        self.free_windows.pop();
        let (span, key) = (span(&part), next_key(window.key));
        let lent = part.is_foreign().then_some(frame.header.request);
        self.lent += usize::from(lent.is_some());
        self.shown += part.len();
        *window = Window { key, state: WindowState::Open, memory: Some(part), lent };
        work.push(Work::Bind { window: number, key, span });
        self.posted.push_back(Held::Nothing);
        let kind = if from == 0 { Kind::Large } else { Kind::Part };
        if kind == Kind::Large {
            self.write_header(frame);
        }
        let descriptor = Descriptor { addr: span.addr, key, len: span.len, window: number };
        if let Some(head) = self.heads.next_mut() {
            descriptor.encode_into(head);
        }
        self.send_message(work, kind, 0, HEAD_BYTES, None);
        let end = from + span.len as usize;
        self.announced = Some(end);
        Ok(end >= len)
    }

    /// Puts a fetch into the send queue.
    pub(super) fn post_fetch(&mut self, work: &mut Vec<Work>, into: Span, from: Descriptor, fetch: Fetch) {
        self.fetches += 1;
        work.push(Work::Read { into, from });
        self.posted.push_back(Held::Fetch(fetch));
    }

    /// Lets go of everything up to the work request whose number ends in `seq`.
    pub(super) fn completed(&mut self, seq: u32, mut fetched: impl FnMut(&mut Self, Fetch)) {
        let ahead = seq.wrapping_sub(self.first_seq as u32) & SEQ_MASK;
        if ahead as usize >= self.posted.len() {
            return;
        }
        for _ in 0..=ahead {
            let Some(held) = self.posted.pop_front() else { return };
            self.first_seq += 1;
            match held {
                Held::Nothing | Held::Message { .. } => {}
                Held::Window(number) => {
                    if let Some(window) = self.windows.get_mut(usize::from(number)) {
                        window.state = WindowState::Free;
                        self.shown -= window.memory.take().map_or(0, |memory| memory.len());
                        self.lent -= usize::from(window.lent.take().is_some());
                        self.free_windows.push(number);
                    }
                }
                Held::Fetch(fetch) => {
                    self.fetches -= 1;
                    fetched(self, fetch);
                }
            }
        }
        self.release_heads();
    }
}

/// The low bits of a work request's number that its completion brings back.
pub(super) const SEQ_MASK: u32 = (1 << 31) - 1;
