//! The sending half of a link: it turns queued frames into work requests, and keeps their memory until they complete.
//!
//! # Invariants
//!
//! - Frames leave in order, and only the first one in the queue can have left in part.
//! - `posted` has one entry for each work request that has not completed, in the order of their numbers.
//! - No work request is added while `posted_max` are outstanding, so the completion queue cannot overflow.
//! - With a cipher, every byte that the device may read has been encrypted, and only once.

use super::credits::Credits;
use super::encryption::{ENVELOPE_BYTES_MAX, HEAD_BEFORE_BODY_BYTES, LinkCipher};
use super::fetch::Fetch;
use super::heads::Heads;
use super::message::{
    HEAD_BYTES, HEADERS_IN_HEAD, HEADERS_MAX, Immediate, MessageKind, PART_BYTES, SEGMENT_BYTES,
    SMALL_PAYLOAD_BYTES, header_range,
};
use super::windows::{ClosingWindow, Windows};
use super::{BufferSupply, IDLE_CAPACITY, LinkError, RegisteredMemory, SENDS, Span, Work};
use reactor::invariant::{OrBug, holds};
use reactor::{Arena, Frame, Full, IoBuf, NoBuffers, SEND_QUEUE_FRAMES};
use std::collections::VecDeque;
use std::ops::Range;
use wire::{BLOCK_BYTES, HEADER_BYTES};

/// The low bits of a work request's number, which its completion brings back.
pub(super) const SEQ_MASK: u32 = (1 << 31) - 1;
/// Work requests that one frame takes at most: its window and its message.
const WORK_OF_A_FRAME: usize = 2;
/// The replies to one peer may hold one of this many parts of the arena. The other connections have the rest.
const REPLIES_FRACTION_MAX: usize = 2;
/// Above one of this many parts, `StallDetector` gives the peer less time. An honest peer's replies stay below that.
const MUCH_FRACTION: usize = 8;

/// What a work request keeps alive until it has completed.
enum PostedWork {
    /// The opening of a window, whose memory the window holds.
    Bind,
    Message {
        payload: Option<IoBuf>,
        /// The block of heads, if this message has its last one.
        _heads: Option<IoBuf>,
    },
    /// The closing of this window.
    Invalidate(u16),
    Fetch(Fetch),
}

/// A message to be sent, without its payload.
#[derive(Clone, Copy)]
pub(super) struct Message {
    kind: MessageKind,
    /// See `Immediate::value`.
    value: u16,
    /// How much of the prepared head it uses.
    head_bytes: u16,
}

impl Message {
    pub(super) fn new(kind: MessageKind) -> Self {
        Self { kind, value: 0, head_bytes: 0 }
    }

    pub(super) fn with_value(self, value: u16) -> Self {
        Self { value, ..self }
    }

    fn with_head(self, bytes: usize) -> Self {
        Self { head_bytes: bytes as u16, ..self }
    }
}

/// How far the first frame of the queue has got.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FrameProgress {
    Sent,
    /// More parts or segments are to come.
    Unfinished,
}

/// What the queue of frames holds.
#[derive(Default)]
struct QueueUsage {
    /// Frames that have joined the queue, and those that have left it, since the beginning.
    pushed: u64,
    sent: u64,
    payload_bytes: usize,
    /// The part of `payload_bytes` that lies in the arena.
    arena_bytes: usize,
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
    pub(super) credits: Credits,
    pub(super) windows: Windows,
    queue: VecDeque<Frame>,
    usage: QueueUsage,
    /// The size of the arena, if the queue may hold only a share of it; else `usize::MAX`.
    bounding_bytes: usize,
    /// Bytes of the first frame's payload that have been announced or sent, once its header has left.
    announced: Option<usize>,
    /// Nobody else had the first frame's payload when that frame began to leave, so it may be encrypted in place.
    owns_payload: bool,
    /// Messages without a frame: probes, and at most one `Done` for each receive of ours.
    signals: VecDeque<Message>,
    heads: Heads,
    cipher: Option<Box<LinkCipher>>,
    /// Where a header is encoded.
    scratch: Vec<u8>,
    /// The send queue, oldest first. The first entry has the number `first_seq`.
    posted: VecDeque<PostedWork>,
    first_seq: u64,
    posted_max: usize,
    /// The number of fetches in `posted`.
    fetches: usize,
}

impl Outgoing {
    pub(super) fn new(receives: u16) -> Self {
        Self {
            credits: Credits::new(receives),
            windows: Windows::default(),
            queue: VecDeque::new(),
            usage: QueueUsage::default(),
            bounding_bytes: usize::MAX,
            announced: None,
            owns_payload: false,
            signals: VecDeque::new(),
            heads: Heads::new(HEAD_BYTES),
            cipher: None,
            scratch: Vec::with_capacity(HEAD_BYTES),
            posted: VecDeque::new(),
            first_seq: 0,
            posted_max: SENDS.into(),
            fetches: 0,
        }
    }

    pub(super) fn encrypt(&mut self, cipher: Box<LinkCipher>) {
        holds(self.next_seq() == 0);
        self.heads = Heads::new(ENVELOPE_BYTES_MAX);
        self.cipher = Some(cipher);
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

    /// Bounds the memory that waits, and for how long. Requests have no such bounds: we decide how many there are.
    pub(super) fn bound_replies(&mut self, arena: &Arena) {
        let (_, bytes) = arena.region();
        self.bounding_bytes = bytes;
    }

    pub(super) fn push(&mut self, frame: Frame) -> Result<(), Full> {
        let bytes = self.usage.arena_bytes + arena_bytes(&frame);
        if self.queue.len() >= SEND_QUEUE_FRAMES || bytes > self.bounding_bytes / REPLIES_FRACTION_MAX {
            return Err(Full);
        }

        self.usage.arena_bytes = bytes;
        self.usage.payload_bytes += payload_bytes(&frame);
        self.usage.pushed += 1;
        self.queue.push_back(frame);
        Ok(())
    }

    pub(super) fn push_signal(&mut self, message: Message) {
        self.signals.push_back(message);
    }

    pub(super) fn next_seq(&self) -> u64 {
        self.first_seq + self.posted.len() as u64
    }

    pub(super) fn room(&self) -> usize {
        self.posted_max.saturating_sub(self.posted.len())
    }

    pub(super) fn is_drained(&self) -> bool {
        self.queue.is_empty()
            && self.signals.is_empty()
            && self.posted.is_empty()
            && self.windows.are_all_free()
    }

    /// Frames that have joined the queue since the beginning.
    pub(super) fn frames_pushed(&self) -> u64 {
        self.usage.pushed
    }

    /// Frames that have left the queue since the beginning.
    pub(super) fn frames_sent(&self) -> u64 {
        self.usage.sent
    }

    /// Bytes of payload that wait or that the peer may still read.
    pub(super) fn unsent(&self) -> usize {
        self.usage.payload_bytes + self.windows.exposed_bytes()
    }

    /// Whether answers that wait hold much of the core's memory.
    pub(super) fn holds_much(&self) -> bool {
        self.usage.arena_bytes > self.bounding_bytes / MUCH_FRACTION
    }

    /// Whether memory of the host program's that belongs to this request is still to be sent or read.
    pub(super) fn uses_lent(&self, request: u64) -> bool {
        let waits = |frame: &Frame| {
            frame.header.request == request && frame.payload.as_ref().is_some_and(IoBuf::is_foreign)
        };
        self.windows.lends(request) || self.queue.iter().any(waits)
    }

    /// Whether anything here refers to memory in this range.
    pub(super) fn refers_to(&self, range: &Range<u64>) -> bool {
        let within = |buf: &IoBuf| range.contains(&(buf.as_ptr() as u64));
        let is_sending = |work: &PostedWork| matches!(work, PostedWork::Message { payload: Some(kept), .. } if within(kept));
        self.windows.exposed().any(within)
            || self.posted.iter().any(is_sending)
            || self.queue.iter().filter_map(|frame| frame.payload.as_ref()).any(within)
    }

    pub(super) fn has_work(&self) -> bool {
        !self.queue.is_empty()
            || !self.signals.is_empty()
            || self.windows.has_any_to_close()
            || self.credits.must_return()
    }

    pub(super) fn awaits_completions(&self) -> bool {
        self.fetches > 0 || self.has_work()
    }

    /// Adds work requests: first those that free something, then frames.
    pub(super) fn fill(&mut self, memory: RegisteredMemory<'_>, work: &mut Vec<Work>) -> BufferSupply {
        self.close_windows(work);
        let signalled = self.send_signals(memory, work);
        let sent = self.send_frames(memory, work);
        let credited = self.send_credits(memory, work);

        self.release_heads();
        if signalled.and(sent).and(credited).is_err() { BufferSupply::Short } else { BufferSupply::Enough }
    }

    fn release_heads(&mut self) {
        if self.posted.is_empty() {
            self.heads.release();
        }
    }

    #[inline]
    fn post(&mut self, work: &mut Vec<Work>, request: Work, posted: PostedWork) {
        holds(self.room() > 0);
        work.push(request);
        self.posted.push_back(posted);
    }

    fn close_windows(&mut self, work: &mut Vec<Work>) {
        while self.room() > 0
            && let Some(ClosingWindow { number, key }) = self.windows.close_next()
        {
            self.post(work, Work::Invalidate { key }, PostedWork::Invalidate(number));
        }
    }

    fn send_signals(&mut self, memory: RegisteredMemory<'_>, work: &mut Vec<Work>) -> Result<(), NoBuffers> {
        while self.room() > 0
            && self.credits.may_send_signal()
            && let Some(signal) = self.signals.front().copied()
        {
            if matches!(signal.kind, MessageKind::Probe | MessageKind::ProbeReply) {
                self.send_probe(memory, work, signal)?;
            } else {
                self.send_headless(memory, work, signal)?;
            }
            self.signals.pop_front();
        }
        Ok(())
    }

    fn send_credits(&mut self, memory: RegisteredMemory<'_>, work: &mut Vec<Work>) -> Result<(), NoBuffers> {
        if self.credits.must_return() && self.room() > 0 {
            self.send_headless(memory, work, Message::new(MessageKind::Credits))?;
        }
        Ok(())
    }

    /// Sends a message that is only immediate data. Encrypted, it needs memory for its envelope.
    fn send_headless(
        &mut self,
        memory: RegisteredMemory<'_>,
        work: &mut Vec<Work>,
        message: Message,
    ) -> Result<(), NoBuffers> {
        if self.cipher.is_some() {
            self.heads.prepare(memory)?;
        }

        self.send_message(work, message, None);
        Ok(())
    }

    /// A probe is as large as messages get, since a path may pass small packets and lose large ones.
    fn send_probe(
        &mut self,
        memory: RegisteredMemory<'_>,
        work: &mut Vec<Work>,
        probe: Message,
    ) -> Result<(), NoBuffers> {
        let mut payload = memory.arena.alloc(SMALL_PAYLOAD_BYTES)?;
        self.heads.prepare(memory)?;
        // The memory may hold the data of others.
        if let Some(payload) = payload.as_mut_slice().or_bug() {
            payload.fill(0);
        }

        self.send_message(work, probe.with_head(HEAD_BYTES), Some(payload));
        Ok(())
    }

    /// Up to `len` bytes of the first frame's payload where the device can read them: in place if possible, and else as a copy.
    /// With a cipher they are nobody else's, so that they can be encrypted where they are.
    #[inline]
    fn registered(
        &self,
        memory: RegisteredMemory<'_>,
        payload: &IoBuf,
        from: usize,
        len: usize,
    ) -> Result<IoBuf, NoBuffers> {
        let may_stay = self.cipher.is_none() || self.owns_payload;
        let piece = payload.slice(from, len);
        // A window covers one range of addresses.
        if may_stay && !piece.is_scattered() && memory.staging.reaches(&piece) {
            return Ok(piece);
        }

        let copy = if self.cipher.is_some() && piece.len() > SMALL_PAYLOAD_BYTES {
            memory.staging.for_ciphertext(memory.arena, piece.len(), !self.windows.are_all_free())?
        } else {
            memory.staging.outgoing(memory.arena, piece.len())?
        };
        let mut into = copy.as_ptr();
        for chunk in piece.chunks() {
            // SAFETY: the buffer was nobody's until now, and is as long as the piece.
            unsafe { into.copy_from_nonoverlapping(chunk.as_ptr(), chunk.len()) };
            into = into.wrapping_add(chunk.len());
        }
        Ok(copy)
    }

    /// Sends a message whose head, if it has one, has been written. Its payload is a fresh buffer, or comes from `registered`.
    fn send_message(&mut self, work: &mut Vec<Work>, message: Message, mut payload: Option<IoBuf>) {
        let credits = self.credits.spend();
        let mut imm = Immediate { kind: message.kind, credits, value: message.value }.encode();
        let mut head_bytes = usize::from(message.head_bytes);

        if let Some(cipher) = &mut self.cipher {
            let Some(envelope) = self.heads.next_mut().or_bug() else { return };
            // SAFETY: a fresh buffer is nobody else's, and neither is what `registered` gives to a link with a cipher.
            let sealed = unsafe { cipher.seal_message(envelope, head_bytes, imm, payload.as_mut()) };
            imm = sealed.imm;
            head_bytes = sealed.envelope_bytes;
        }

        let head = self.heads.commit(head_bytes);
        let request = Work::Message { imm, head: head.span, payload: payload.as_ref().map(Span::of) };
        self.post(work, request, PostedWork::Message { payload, _heads: head.exhausted_block });
    }

    fn send_frames(&mut self, memory: RegisteredMemory<'_>, work: &mut Vec<Work>) -> Result<(), NoBuffers> {
        while !self.queue.is_empty() && self.credits.may_send_frame() && self.room() >= WORK_OF_A_FRAME {
            self.heads.prepare(memory)?;
            let bare = self.queue.iter().take(HEADERS_MAX).take_while(|frame| is_bare(frame)).count();
            if bare > 1 {
                self.send_headers(memory, work, bare);
                continue;
            }

            let progress = self.send_first(memory, work)?;
            if progress == FrameProgress::Unfinished && self.windows.are_exhausted() {
                break;
            }
        }
        Ok(())
    }

    /// Sends the next message of the first frame, which stays in the queue until its last one.
    #[inline]
    fn send_first(
        &mut self,
        memory: RegisteredMemory<'_>,
        work: &mut Vec<Work>,
    ) -> Result<FrameProgress, NoBuffers> {
        let Some(frame) = self.queue.pop_front().or_bug() else { return Ok(FrameProgress::Sent) };
        // Later, the pieces that are on their way have handles too.
        if self.cipher.is_some() && self.announced.is_none() {
            self.owns_payload = frame.payload.as_ref().is_some_and(|buf| buf.is_arena() && buf.is_unique());
        }

        let large_payload = frame.payload.as_ref().filter(|payload| payload.len() > SMALL_PAYLOAD_BYTES);
        let progress = match large_payload {
            None => self.send_small(memory, work, &frame),
            Some(payload) if self.windows.is_empty() => self.send_segment(memory, work, &frame, payload),
            Some(payload) => self.send_part(memory, work, &frame, payload),
        };

        if progress == Ok(FrameProgress::Sent) {
            self.announced = None;
            self.usage.sent += 1;
            self.usage.arena_bytes -= arena_bytes(&frame);
            self.usage.payload_bytes -= payload_bytes(&frame);
        } else {
            self.queue.push_front(frame);
        }
        progress
    }

    /// Sends the queue's first frames, which have no payload, in one message.
    fn send_headers(&mut self, memory: RegisteredMemory<'_>, work: &mut Vec<Work>, count: usize) {
        // What does not fit into the head needs a block. Without one, fewer go together.
        let mut block = if count > HEADERS_IN_HEAD { memory.arena.alloc(BLOCK_BYTES).ok() } else { None };
        let count = if block.is_some() { count } else { count.min(HEADERS_IN_HEAD) };

        for index in 0..count {
            let Some(frame) = self.queue.pop_front().or_bug() else { break };
            frame.header.encode_into(&frame.crcs, &mut self.scratch);

            let piece = if index < HEADERS_IN_HEAD {
                self.heads.next_mut()
            } else {
                block.as_mut().and_then(IoBuf::as_mut_slice)
            };
            if let Some(into) = piece.and_then(|piece| piece.get_mut(header_range(index))).or_bug() {
                into.copy_from_slice(&self.scratch);
            }
        }
        self.usage.sent += count as u64;

        let head_bytes = if block.is_some() { HEAD_BYTES } else { count * HEADER_BYTES };
        if let Some(block) = &mut block {
            block.truncate((count - HEADERS_IN_HEAD) * HEADER_BYTES);
        }
        let message = Message::new(MessageKind::Headers).with_value(count as u16).with_head(head_bytes);
        self.send_message(work, message, block);
    }

    /// Writes a frame's header and checksums into the prepared head, and returns their length.
    fn write_header(&mut self, frame: &Frame) -> usize {
        frame.header.encode_into(&frame.crcs, &mut self.scratch);
        let len = self.scratch.len();
        if let Some(into) = self.heads.next_mut().and_then(|head| head.get_mut(..len)).or_bug() {
            into.copy_from_slice(&self.scratch);
        }
        len
    }

    fn send_small(
        &mut self,
        memory: RegisteredMemory<'_>,
        work: &mut Vec<Work>,
        frame: &Frame,
    ) -> Result<FrameProgress, NoBuffers> {
        let payload = match &frame.payload {
            Some(payload) if !payload.is_empty() => {
                Some(self.registered(memory, payload, 0, payload.len())?)
            }
            _ => None,
        };

        // A padded head makes the payload land at the start of the receiver's block.
        let header_bytes = self.write_header(frame);
        holds(self.cipher.is_none() || payload.is_none() || header_bytes <= HEAD_BEFORE_BODY_BYTES);
        let head_bytes = if payload.is_some() { HEAD_BYTES } else { header_bytes };
        self.send_message(work, Message::new(MessageKind::Frame).with_head(head_bytes), payload);
        Ok(FrameProgress::Sent)
    }

    /// Sends the header of a frame with a large payload, or the next segment of that payload.
    fn send_segment(
        &mut self,
        memory: RegisteredMemory<'_>,
        work: &mut Vec<Work>,
        frame: &Frame,
        payload: &IoBuf,
    ) -> Result<FrameProgress, NoBuffers> {
        let Some(from) = self.announced else {
            let head_bytes = self.write_header(frame);
            self.send_message(work, Message::new(MessageKind::Segmented).with_head(head_bytes), None);
            return Ok(self.advance_to(0, payload));
        };

        let segment = self.registered(memory, payload, from, SEGMENT_BYTES)?;
        let end = from + segment.len();
        self.send_message(work, Message::new(MessageKind::Segment), Some(segment));
        Ok(self.advance_to(end, payload))
    }

    /// Opens a window over the next part of a large payload, and announces it.
    fn send_part(
        &mut self,
        memory: RegisteredMemory<'_>,
        work: &mut Vec<Work>,
        frame: &Frame,
        payload: &IoBuf,
    ) -> Result<FrameProgress, NoBuffers> {
        if self.windows.are_exhausted() {
            return Ok(FrameProgress::Unfinished);
        }

        let from = self.announced.unwrap_or(0);
        let mut part = self.registered(memory, payload, from, PART_BYTES)?;
        if let Some(cipher) = &mut self.cipher {
            let envelope = self.heads.next_mut().or_bug().ok_or(NoBuffers)?;
            // SAFETY: what `registered` gives to a link with a cipher is nobody else's.
            unsafe { cipher.seal_part(envelope, &mut part) };
        }

        let span = Span::of(&part);
        let descriptor = self.windows.open(part, frame.header.request).or_bug().ok_or(NoBuffers)?;
        self.post(
            work,
            Work::Bind { window: descriptor.window, key: descriptor.key, span },
            PostedWork::Bind,
        );

        let kind = if from == 0 { MessageKind::Large } else { MessageKind::Part };
        if kind == MessageKind::Large {
            self.write_header(frame);
        }
        if let Some(head) = self.heads.next_mut().or_bug() {
            descriptor.encode_into(head);
        }
        self.send_message(work, Message::new(kind).with_head(HEAD_BYTES), None);
        Ok(self.advance_to(from + span.len as usize, payload))
    }

    fn advance_to(&mut self, offset: usize, payload: &IoBuf) -> FrameProgress {
        self.announced = Some(offset);
        if offset >= payload.len() { FrameProgress::Sent } else { FrameProgress::Unfinished }
    }

    pub(super) fn post_fetch(&mut self, work: &mut Vec<Work>, into: Span, fetch: Fetch) {
        self.fetches += 1;
        self.post(work, Work::Read { into, from: fetch.part.from }, PostedWork::Fetch(fetch));
    }

    /// Releases everything up to the work request whose number ends in `seq`.
    pub(super) fn on_completed(
        &mut self,
        seq: u32,
        mut on_fetched: impl FnMut(&mut Self, Fetch) -> Result<(), LinkError>,
    ) -> Result<(), LinkError> {
        let ahead = seq.wrapping_sub(self.first_seq as u32) & SEQ_MASK;
        // The number comes from the device. One that names nothing outstanding must release no memory.
        if ahead as usize >= self.posted.len() {
            return Ok(());
        }

        for _ in 0..=ahead {
            let Some(posted) = self.posted.pop_front().or_bug() else { break };
            self.first_seq += 1;
            match posted {
                PostedWork::Bind | PostedWork::Message { .. } => {}
                PostedWork::Invalidate(number) => self.windows.on_closed(number),
                PostedWork::Fetch(fetch) => {
                    self.fetches -= 1;
                    on_fetched(self, fetch)?;
                }
            }
        }
        self.release_heads();
        Ok(())
    }
}
