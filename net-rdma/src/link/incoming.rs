//! The receiving half: credits, payloads to be fetched, and the order of frames.
//!
//! # Invariants
//!
//! - Frames are delivered in the order of their arrival, and only with their whole payload.
//! - Only the last arrival can have parts that are not announced yet.
//! - A frame stays in `arrivals` while any part of it waits or is being fetched, so the device never writes to freed memory.
//! - Whatever a peer can get wrong is a `LinkError`, never a broken invariant.
//! - With a cipher, bytes stop being `missing` only once they are verified. The device has finished with them by then.

use super::encryption::{LinkCipher, Opened, Tag};
use super::fetch::{Fetch, Part};
use super::message::{
    Descriptor, HEAD_BYTES, HEADERS_IN_HEAD, HEADERS_MAX, Immediate, MessageKind, PART_BYTES, SEGMENT_BYTES,
    SMALL_PAYLOAD_BYTES, header_range,
};
use super::outgoing::{Message, Outgoing};
use super::{
    BufferSupply, IDLE_CAPACITY, LinkError, ProbeSignal, RECEIVES, ReceiveBuffer, RegisteredMemory, Span,
    Work,
};
use reactor::invariant::{OrBug, holds};
use reactor::{Arena, Frame, IoBuf, NoBuffers};
use std::collections::VecDeque;
use std::ops::Range;
use wire::{BLOCK_BYTES, BlockCrcs, HEADER_BYTES, Header};

/// A frame that has arrived, perhaps without (all of) its payload.
struct Arrival {
    header: Header,
    crcs: BlockCrcs,
    payload: Option<IoBuf>,
    /// Bytes announced so far.
    announced: usize,
    /// Bytes still to come.
    missing: usize,
}

#[derive(Default)]
pub(super) struct Incoming {
    cipher: Option<Box<LinkCipher>>,
    /// Messages that have been dealt with, and whose credits are not owed yet.
    consumed: u16,
    /// Those of them that were nothing but credits.
    consumed_for_credits: u16,
    /// The payload of the last large frame comes in segments.
    is_segmented: bool,
    /// Frames not delivered yet; the first one's number is `first`.
    arrivals: VecDeque<Arrival>,
    first: u64,
    /// Announced and not begun.
    parts: VecDeque<Part>,
    /// Parts announced since the beginning.
    parts_announced: u64,
    /// The arena had no buffer of this size. The peer gets no credits for frames until it has one, which bounds what goes to the heap.
    starved_of: Option<usize>,
    /// Memory of the host program's for the payloads of large replies, by request.
    expected: Vec<(u64, IoBuf)>,
    /// The first frame waits until its request's memory is the host program's alone.
    is_held_back: bool,
}

/// Replies whose memory is known at most: as many as there can be on their way. Others land in the arena.
const EXPECTED_MAX: usize = RECEIVES as usize;

impl Incoming {
    pub(super) fn decrypt(&mut self, cipher: Box<LinkCipher>) {
        self.cipher = Some(cipher);
    }

    /// Decrypts a message, if the link is encrypted.
    #[inline]
    pub(super) fn open(
        &mut self,
        buffer: &mut ReceiveBuffer,
        bytes: u32,
        imm: u32,
    ) -> Result<Opened, LinkError> {
        match &mut self.cipher {
            Some(cipher) => cipher.open_message(buffer, bytes, imm),
            None => Ok(Opened { bytes, imm, part_tag: Tag::default() }),
        }
    }

    pub(super) fn shrink(&mut self) {
        self.arrivals.shrink_to(IDLE_CAPACITY);
        self.parts.shrink_to(IDLE_CAPACITY);
        self.expected.shrink_to(IDLE_CAPACITY);
    }

    /// Lets the peer send more, if there is room for it.
    pub(super) fn return_credits(&mut self, arena: &Arena, outgoing: &mut Outgoing) -> BufferSupply {
        if self.starved_of.is_some_and(|len| arena.alloc(len).is_err()) {
            // The memory may be held by our own frames, which leave only while the peer can return credits for them.
            self.consumed -= self.consumed_for_credits;
            outgoing.credits.owe(std::mem::take(&mut self.consumed_for_credits));
            return BufferSupply::Short;
        }
        self.starved_of = None;

        if self.arrivals.len() < usize::from(RECEIVES) {
            outgoing.credits.owe(std::mem::take(&mut self.consumed));
            self.consumed_for_credits = 0;
        }
        BufferSupply::Enough
    }

    /// A buffer of the arena. A starved link takes none: it could not finish the frame that holds it.
    fn allocate(&mut self, arena: &Arena, len: usize) -> Option<IoBuf> {
        if self.starved_of.is_some() {
            return None;
        }
        arena.alloc(len).inspect_err(|_| self.starved_of = Some(len)).ok()
    }

    pub(super) fn on_message(
        &mut self,
        outgoing: &mut Outgoing,
        memory: RegisteredMemory<'_>,
        buffer: &mut ReceiveBuffer,
        Opened { bytes, part_tag, .. }: Opened,
        message: Immediate,
    ) -> Result<Option<ProbeSignal>, LinkError> {
        // A peer that never sent the rest of a frame would make us keep it, and all frames behind it.
        if self.has_partial_frame() && message.kind.begins_frame() {
            return Err(LinkError::Interleaved);
        }

        let mut signal = None;
        match message.kind {
            MessageKind::Frame => self.on_frame(memory, buffer, bytes)?,
            MessageKind::Headers => self.on_headers(buffer, bytes, message.value.into())?,
            MessageKind::Segmented => self.on_segmented(memory, buffer, bytes)?,
            MessageKind::Segment => self.on_segment(buffer, bytes)?,
            MessageKind::Large => self.on_large(buffer, bytes, part_tag)?,
            MessageKind::Part => self.on_part(buffer, bytes, part_tag)?,
            MessageKind::Done => outgoing.windows.on_read(message.value)?,
            MessageKind::Credits => self.consumed_for_credits += 1,
            MessageKind::Probe => signal = Some(ProbeSignal::Probe),
            MessageKind::ProbeReply => signal = Some(ProbeSignal::ProbeReply),
        }

        // The credit of an announcement is returned only when its part has been fetched.
        if !matches!(message.kind, MessageKind::Large | MessageKind::Part) {
            self.consumed += 1;
        }
        Ok(signal)
    }

    /// A large reply's payload may land here.
    pub(super) fn expect(&mut self, request: u64, into: IoBuf) {
        if self.expected.len() < EXPECTED_MAX {
            self.expected.push((request, into));
        }
    }

    /// Whether a payload may still land in this range.
    pub(super) fn refers_to(&self, range: &Range<u64>) -> bool {
        let within = |buf: &IoBuf| buf.is_scattered() || range.contains(&(buf.as_ptr() as u64));
        self.expected.iter().any(|(_, into)| within(into))
            || self.arrivals.iter().filter_map(|frame| frame.payload.as_ref()).any(within)
    }

    fn on_frame(
        &mut self,
        memory: RegisteredMemory<'_>,
        buffer: &mut ReceiveBuffer,
        bytes: u32,
    ) -> Result<(), LinkError> {
        let (header, crcs) = decode_header(buffer, bytes)?;
        take_expected(&mut self.expected, &header);

        let len = header.payload_len as usize;
        if len > SMALL_PAYLOAD_BYTES || len > 0 && bytes as usize != HEAD_BYTES + len {
            return Err(LinkError::Length(bytes));
        }

        let payload = if len > 0 { Some(self.take_block(memory, buffer, len)?) } else { None };
        self.arrivals.push_back(Arrival { header, crcs, payload, announced: len, missing: 0 });
        Ok(())
    }

    /// Takes a small payload out of a receive, in exchange for a fresh block. If the arena has none, it is copied to the heap.
    fn take_block(
        &mut self,
        memory: RegisteredMemory<'_>,
        buffer: &mut ReceiveBuffer,
        len: usize,
    ) -> Result<IoBuf, LinkError> {
        let mut block = match self.allocate(memory.arena, BLOCK_BYTES) {
            Some(fresh) => std::mem::replace(&mut buffer.block, fresh),
            None => {
                memory.staging.count_copy();
                IoBuf::copy_of(buffer.block.as_slice()).map_err(|_| LinkError::NoMemory(len))?
            }
        };
        block.truncate(len);
        Ok(block)
    }

    /// Several frames without payload.
    fn on_headers(&mut self, buffer: &ReceiveBuffer, bytes: u32, count: usize) -> Result<(), LinkError> {
        let behind = count.saturating_sub(HEADERS_IN_HEAD);
        let head = if behind > 0 { HEAD_BYTES } else { count * HEADER_BYTES };
        if !(2..=HEADERS_MAX).contains(&count) || bytes as usize != head + behind * HEADER_BYTES {
            return Err(LinkError::Length(bytes));
        }

        for index in 0..count {
            let piece = if index < HEADERS_IN_HEAD { &buffer.head } else { &buffer.block };
            let header =
                piece.as_slice().get(header_range(index)).or_bug().ok_or(LinkError::Length(bytes))?;
            let (header, crcs) = Header::decode(header)?;
            if header.payload_len != 0 {
                return Err(LinkError::Length(bytes));
            }
            take_expected(&mut self.expected, &header);
            self.arrivals.push_back(Arrival { header, crcs, payload: None, announced: 0, missing: 0 });
        }
        Ok(())
    }

    fn on_large(&mut self, buffer: &ReceiveBuffer, bytes: u32, tag: Tag) -> Result<(), LinkError> {
        let (header, crcs) = decode_header(buffer, bytes)?;
        let len = header.payload_len as usize;
        if len <= SMALL_PAYLOAD_BYTES {
            return Err(LinkError::Length(bytes));
        }

        let payload = take_expected(&mut self.expected, &header);
        self.arrivals.push_back(Arrival { header, crcs, payload, announced: 0, missing: len });
        self.is_segmented = false;
        self.on_part(buffer, bytes, tag)
    }

    /// A frame whose payload follows in segments.
    fn on_segmented(
        &mut self,
        memory: RegisteredMemory<'_>,
        buffer: &ReceiveBuffer,
        bytes: u32,
    ) -> Result<(), LinkError> {
        let (header, crcs) = decode_header(buffer, bytes)?;
        let len = header.payload_len as usize;
        if len <= SMALL_PAYLOAD_BYTES {
            return Err(LinkError::Length(bytes));
        }

        let payload = take_expected(&mut self.expected, &header)
            .filter(IoBuf::is_unique)
            .or_else(|| self.allocate(memory.arena, len))
            .or_else(|| IoBuf::heap(len).ok())
            .ok_or(LinkError::NoMemory(len))?;
        memory.staging.count_copy();
        self.arrivals.push_back(Arrival { header, crcs, payload: Some(payload), announced: 0, missing: len });
        self.is_segmented = true;
        Ok(())
    }

    /// Copies a segment into the payload of the frame that arrived last.
    fn on_segment(&mut self, buffer: &ReceiveBuffer, bytes: u32) -> Result<(), LinkError> {
        let stray = LinkError::Part(bytes);
        // An encrypted segment leaves the head to its envelope.
        let envelope_bytes = if self.cipher.is_some() { HEAD_BYTES } else { 0 };
        let len = (bytes as usize).saturating_sub(envelope_bytes);
        let frame = self.arrivals.back_mut().filter(|_| self.is_segmented).ok_or(stray)?;
        if len == 0 || len != frame.missing.min(SEGMENT_BYTES) {
            return Err(stray);
        }

        let payload = frame.payload.as_mut().ok_or(stray)?;
        let in_head = len.min(HEAD_BYTES - envelope_bytes);
        for piece in [&buffer.head()[..in_head], &buffer.block.as_slice()[..len - in_head]] {
            if !payload.write_at(frame.announced, piece) {
                return Err(stray);
            }
            frame.announced += piece.len();
        }
        frame.missing -= len;

        // The peer's time is counted by parts, however they come.
        self.parts_announced += u64::from(frame.missing == 0 || frame.announced.is_multiple_of(PART_BYTES));
        Ok(())
    }

    /// Another part of the frame that arrived last.
    fn on_part(&mut self, buffer: &ReceiveBuffer, bytes: u32, tag: Tag) -> Result<(), LinkError> {
        let from = Descriptor::decode(buffer.head()).ok_or(LinkError::Length(bytes))?;
        if bytes as usize != HEAD_BYTES {
            return Err(LinkError::Length(bytes));
        }

        let arrival = self.first + self.arrivals.len().saturating_sub(1) as u64;
        let frame = self.arrivals.back_mut().ok_or(LinkError::Part(from.len))?;
        let left = frame.header.payload_len as usize - frame.announced;
        if from.len as usize != left.min(PART_BYTES) || left == 0 || self.is_segmented {
            return Err(LinkError::Part(from.len));
        }

        self.parts.push_back(Part { arrival, offset: frame.announced, from, tag });
        frame.announced += from.len as usize;
        self.parts_announced += 1;
        Ok(())
    }

    /// Whether the peer has yet to announce parts of the frame that arrived last.
    pub(super) fn has_partial_frame(&self) -> bool {
        self.arrivals.back().is_some_and(|frame| frame.announced < frame.header.payload_len as usize)
    }

    /// Whether it is for the peer to continue with a frame. While we lack buffers it may have no credits to do
    /// so.
    pub(super) fn awaits_part(&self) -> bool {
        self.has_partial_frame() && self.parts.is_empty() && self.starved_of.is_none()
    }

    /// Parts announced since the beginning.
    pub(super) fn parts_announced(&self) -> u64 {
        self.parts_announced
    }

    fn arrival(&mut self, number: u64) -> Option<&mut Arrival> {
        self.arrivals.get_mut(usize::try_from(number.checked_sub(self.first)?).ok()?)
    }

    /// Begins to fetch what has been announced.
    pub(super) fn fetch(
        &mut self,
        memory: RegisteredMemory<'_>,
        outgoing: &mut Outgoing,
        work: &mut Vec<Work>,
    ) -> BufferSupply {
        let is_encrypted = self.cipher.is_some();
        while outgoing.room() > 0
            && let Some(mut part) = self.parts.front().copied()
        {
            let Some(frame) = self.arrival(part.arrival).or_bug() else { break };
            let Ok(FetchTarget { into, staging }) = fetch_target(frame, &part, memory, is_encrypted) else {
                self.spill(part.arrival);
                return BufferSupply::Short;
            };
            self.parts.pop_front();

            let is_last = into.len >= part.from.len;
            if !is_last {
                self.parts.push_front(part.split_off(into.len));
            }
            outgoing.post_fetch(work, into, Fetch { part, staging, is_last });
        }
        BufferSupply::Enough
    }

    /// Moves the payloads behind a frame that waits for memory to the heap. Those of many links could fill the arena, and wait for ever.
    #[cold]
    fn spill(&mut self, waiting: u64) {
        let behind = self.arrivals.iter_mut().skip((waiting - self.first) as usize);
        for payload in behind.filter(|frame| frame.missing == 0).filter_map(|frame| frame.payload.as_mut()) {
            if payload.is_arena()
                && let Ok(copy) = IoBuf::copy_of(payload.as_slice())
            {
                *payload = copy;
            }
        }
    }

    /// Takes the completion of a fetch.
    pub(super) fn on_fetched(&mut self, outgoing: &mut Outgoing, fetch: Fetch) -> Result<(), LinkError> {
        let Fetch { part, staging, is_last } = fetch;
        let len = part.from.len as usize;
        if self.cipher.is_some() {
            self.open_part(&part, staging.as_ref())?;
        }

        if let Some(frame) = self.arrival(part.arrival).or_bug() {
            holds(len <= frame.missing);
            frame.missing -= len.min(frame.missing);
            if let (Some(staging), Some(payload)) = (staging, frame.payload.as_mut()) {
                payload.write_at(part.offset, staging.as_slice());
            }
        }

        if is_last {
            outgoing.push_signal(Message::new(MessageKind::Done).with_value(part.from.window));
            self.consumed += 1;
        }
        Ok(())
    }

    /// Verifies and decrypts a part where it has landed.
    fn open_part(&mut self, part: &Part, staging: Option<&IoBuf>) -> Result<(), LinkError> {
        let in_payload = || {
            let payload = self.arrival(part.arrival)?.payload.as_ref()?;
            Some(payload.slice(part.offset, part.from.len as usize))
        };
        let mut landed = staging.cloned().or_else(in_payload).or_bug().ok_or(LinkError::Forged)?;

        let cipher = self.cipher.as_mut().or_bug().ok_or(LinkError::Forged)?;
        // SAFETY: the fetch has completed, and these bytes belong to this part alone until its frame is delivered.
        unsafe { cipher.open_part(&mut landed, part.tag) }
    }

    /// Hands over what is complete. An answer whose request the peer may still read waits: with it the host program has
    /// its memory for itself again.
    pub(super) fn deliver(&mut self, outgoing: &Outgoing, mut take: impl FnMut(Frame)) {
        self.is_held_back = false;
        while let Some(first) = self.arrivals.front().filter(|frame| frame.missing == 0) {
            self.is_held_back = outgoing.windows.lends(first.header.request);
            if self.is_held_back {
                break;
            }

            let Some(Arrival { header, crcs, payload, .. }) = self.arrivals.pop_front().or_bug() else {
                break;
            };
            self.first += 1;
            take(Frame { header, crcs, payload });
        }
    }

    /// Whether `deliver` waits for a window to be closed.
    pub(super) fn is_held_back(&self) -> bool {
        self.is_held_back
    }

    pub(super) fn has_work(&self) -> bool {
        self.consumed > 0 || !self.parts.is_empty()
    }

    /// Parts whose fetch could not begin, or a window that is being closed.
    pub(super) fn awaits_completions(&self) -> bool {
        self.is_held_back || !self.parts.is_empty()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.arrivals.is_empty()
    }
}

fn decode_header(buffer: &ReceiveBuffer, bytes: u32) -> Result<(Header, BlockCrcs), LinkError> {
    let len = (bytes as usize).min(HEAD_BYTES);
    let head = buffer.head().get(..len).filter(|_| len >= HEADER_BYTES);
    Ok(Header::decode(head.ok_or(LinkError::Length(bytes))?)?)
}

/// Takes the memory that was set aside for this reply, if it fits. A request has only one reply, so it is forgotten either way.
fn take_expected(expected: &mut Vec<(u64, IoBuf)>, header: &Header) -> Option<IoBuf> {
    if expected.is_empty() || !header.kind.is_reply() {
        return None;
    }

    let at = expected.iter().position(|(request, _)| *request == header.request)?;
    let (_, mut into) = expected.swap_remove(at);
    let len = header.payload_len as usize;
    into.truncate(len);
    Some(into).filter(|into| into.len() == len)
}

struct FetchTarget {
    into: Span,
    /// The buffer that `into` lies in, unless that is the payload.
    staging: Option<IoBuf>,
}

/// Where a part, or its first segment, lands: in the payload's own memory when the device reaches that, else in a buffer of its own.
/// An encrypted part lands in the arena, and so in one piece.
fn fetch_target(
    frame: &mut Arrival,
    part: &Part,
    memory: RegisteredMemory<'_>,
    is_encrypted: bool,
) -> Result<FetchTarget, NoBuffers> {
    let payload = match &mut frame.payload {
        Some(payload) => payload,
        none => none.insert(memory.arena.alloc(frame.header.payload_len as usize)?),
    };
    let len = part.from.len as usize;
    if (payload.is_arena() || !is_encrypted)
        && let Some(segment) = payload.segments(part.offset).next()
    {
        let len = len.min(segment.len());
        if memory.staging.reaches(&payload.slice(part.offset, len)) {
            let into = Span { addr: segment.addr() as u64, len: len as u32 };
            return Ok(FetchTarget { into, staging: None });
        }
    }

    let staging = memory.staging.incoming(memory.arena, len)?;
    Ok(FetchTarget { into: Span::of(&staging), staging: Some(staging) })
}
