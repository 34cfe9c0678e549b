//! Receiving: a stream buffer, cut into frames.
//!
//! Small payloads are copied from the stream buffer into a buffer of the arena. (Having the kernel scatter them
//! over such buffers was tried: the copy is saved, and the kernel pays for the cold memory instead.) When a
//! payload is not all there, the next receive has two targets: the rest of the payload in its own buffer, and
//! behind it the stream buffer for what follows.
//!
//! # Invariants
//!
//! - Frames are delivered whole and in order. None is parsed while the payload of an earlier one is incomplete.
//! - `start <= end <= stream.len()`, and records that are not decrypted yet lie behind `end`.
//! - Nothing that a prepared receive points to moves or is freed before `on_received`.
//! - Nothing behind the last frame of a proof is parsed until the session layer has judged that proof.

use crate::aligned::{AlignedBytes, STREAM_BYTES, STREAM_BYTES_MAX};
use crate::raw::RawStream;
use crate::records::{ForgedRecord, LARGE_PAYLOAD_BYTES, RecordReader};
use hashbrown::HashMap;
use io_uring::{opcode, squeue, types};
use reactor::invariant::holds;
use reactor::session::Cipher;
use reactor::{Arena, ConnId, Event, Frame, Framing, IoBuf, NoBuffers};
use std::collections::VecDeque;
use std::hash::{BuildHasherDefault, Hasher};
use std::ops::Range;
use std::os::fd::RawFd;
use wire::frame::{LINK_SWITCH, META_BYTES_MAX, PROOF_HELLO, PROOF_PAYLOAD_BYTES_MAX};
use wire::{BlockCrcs, FrameKind, HEADER_BYTES, Header, HeaderError, prelude};

/// The stream buffer's size once the peer has switched to another transport. Only a `Link` frame can follow, and the largest fits.
const SWITCHED_STREAM_BYTES: usize = 512;
/// After a large payload a receive gets only this much of the stream buffer, so that most of the next one goes straight into its own
/// buffer.
const LARGE_WINDOW_BYTES: usize = 2048;
/// Expected replies per connection: beyond, replies simply arrive in the arena.
const EXPECTED_MAX: usize = 4096;
/// `IORING_RECVSEND_POLL_FIRST`: wait for data instead of trying first; set when the last receive
/// emptied the socket.
const POLL_FIRST: u16 = 1;
/// The multiplier of Fibonacci hashing.
const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;

/// Request numbers are counters or random: one multiplication spreads either.
#[derive(Default)]
pub(crate) struct RequestHasher(u64);

impl Hasher for RequestHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    fn write_u64(&mut self, n: u64) {
        let mixed = (self.0 ^ n).wrapping_mul(GOLDEN_RATIO);
        self.0 = mixed ^ (mixed >> 32);
    }
}

/// A frame whose payload is not complete yet.
struct PartialFrame {
    header: Header,
    crcs: BlockCrcs,
    payload: IoBuf,
    filled: usize,
}

/// What becomes of a peer's offer of another transport.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum OfferPolicy {
    #[default]
    Decline,
    /// It is delivered like any frame, for the transport above to answer.
    Deliver,
}

/// The result of trying to take one frame or record from the stream.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ParseStep {
    Complete,
    Incomplete,
}

/// Why parsing has stopped.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ParseOutcome {
    /// Everything complete was delivered; receive more.
    NeedsBytes,
    /// No buffers left, or the last raw bytes are still with the service: continue when some have come back.
    Starved,
    /// The last frame of a proof was delivered: what follows waits until it is known whether it is encrypted.
    Proved,
    /// The peer does not speak our protocol.
    Refused(HeaderError),
    /// The peer asks for another transport, which we are to decline. More may be here.
    Offered(Header),
}

/// A peer that has yet to prove a secret may send only small payloads.
fn check_unproven_size(payload: usize) -> Result<(), HeaderError> {
    if payload > PROOF_PAYLOAD_BYTES_MAX {
        return Err(HeaderError::Oversized { payload, max: PROOF_PAYLOAD_BYTES_MAX });
    }
    Ok(())
}

/// Whether this is the last frame of a proof, after which the stream may be encrypted.
fn ends_proof(header: &Header) -> bool {
    matches!(header.kind, FrameKind::Proof | FrameKind::ProofReply) && header.step() == Some(PROOF_HELLO)
}

/// A connection's incoming side.
pub(crate) struct Receiver {
    offers: OfferPolicy,
    stream: AlignedBytes,
    /// `start..end` of the stream buffer is plaintext that has not been parsed.
    start: usize,
    end: usize,
    partial: Option<PartialFrame>,
    /// The last payload had at least `LARGE_PAYLOAD_BYTES`.
    has_large_payloads: bool,
    /// The last receive of frames filled the stream buffer.
    was_filled: bool,
    /// The last receive left bytes in the socket.
    socket_has_more: bool,
    /// Takes the place of `stream` on a connection without frames.
    raw: Option<RawStream>,
    /// The buffers for the payloads of replies, by request.
    expected: HashMap<u64, IoBuf, BuildHasherDefault<RequestHasher>>,
    /// The targets of the receive in flight.
    pieces: Vec<libc::iovec>,
    message: libc::msghdr,
    /// The peer has yet to prove a secret.
    is_unproven: bool,
    /// Set on an encrypted connection.
    records: Option<Box<RecordReader>>,
}

impl Receiver {
    pub(crate) fn new(offers: OfferPolicy) -> Self {
        Self {
            offers,
            stream: AlignedBytes::default(),
            start: 0,
            end: 0,
            partial: None,
            has_large_payloads: false,
            was_filled: false,
            socket_has_more: false,
            raw: None,
            expected: HashMap::default(),
            pieces: Vec::new(),
            // SAFETY: msghdr is plain data, for which zero bytes are a valid (empty) value.
            message: unsafe { std::mem::zeroed() },
            is_unproven: false,
            records: None,
        }
    }

    /// A receiver for a connection without frames.
    pub(crate) fn raw() -> Result<Self, NoBuffers> {
        Ok(Self { raw: Some(RawStream::new()?), ..Self::new(OfferPolicy::Decline) })
    }

    pub(crate) fn framing(&self) -> Framing {
        if self.raw.is_some() { Framing::Raw } else { Framing::Frames }
    }

    pub(crate) fn socket_has_more(&self) -> bool {
        self.socket_has_more
    }

    /// All that was not delivered yet is encrypted. No receive may be in flight.
    pub(crate) fn decrypt(&mut self, cipher: Cipher) {
        self.records = Some(Box::new(RecordReader::new(cipher, self.start..self.end)));
        self.end = self.start;
    }

    pub(crate) fn expect(&mut self, request: u64, into: IoBuf) {
        if self.expected.len() < EXPECTED_MAX {
            self.expected.insert(request, into);
        }
    }

    /// The beginning of a frame is here and its rest is not.
    pub(crate) fn has_partial_frame(&self) -> bool {
        let has_partial_record = self.records.as_ref().is_some_and(|records| !records.pending().is_empty());
        self.partial.is_some() || self.start < self.end || has_partial_record
    }

    /// Limits payloads until the peer has proved its secret. That includes a frame which has begun already: a busy core reads from a
    /// connection before its service has seen `Event::Accepted`.
    pub(crate) fn require_proof(&mut self) -> Result<(), HeaderError> {
        self.is_unproven = true;
        self.partial.as_ref().map_or(Ok(()), |partial| check_unproven_size(partial.payload.len()))
    }

    pub(crate) fn accept_proof(&mut self) {
        self.is_unproven = false;
    }

    /// Lets go of what was expected. The buffer that is being filled stays until its receive has ended.
    pub(crate) fn forget_expected(&mut self) {
        self.expected = HashMap::default();
    }

    /// The next receive. It points into the receiver, which must not move.
    pub(crate) fn prepare(&mut self, fd: RawFd) -> squeue::Entry {
        self.choose_targets();
        let ioprio = if self.socket_has_more { 0 } else { POLL_FIRST };
        match self.pieces.as_slice() {
            [one] => {
                let into = one.iov_base.cast();
                opcode::Recv::new(types::Fd(fd), into, one.iov_len as u32).ioprio(ioprio).build()
            }
            many => {
                self.message.msg_iov = many.as_ptr().cast_mut();
                self.message.msg_iovlen = many.len();
                opcode::RecvMsg::new(types::Fd(fd), &raw mut self.message).ioprio(ioprio).build()
            }
        }
    }

    /// Decides where the next receive puts what comes.
    fn choose_targets(&mut self) {
        self.pieces.clear();
        if let Some(raw) = &self.raw {
            return self.pieces.push(raw.target());
        }

        self.make_room();
        if self.records.is_some() {
            return self.choose_record_targets();
        }

        if let Some(partial) = &self.partial {
            for segment in partial.payload.segments(partial.filled) {
                self.pieces.push(libc::iovec { iov_base: segment.cast(), iov_len: segment.len() });
            }
        }

        let window = if self.has_large_payloads { LARGE_WINDOW_BYTES } else { self.stream.len() };
        let limit = window.max(self.end + HEADER_BYTES + META_BYTES_MAX).min(self.stream.len());
        self.push_stream_target(self.end..limit);
    }

    /// The same on an encrypted connection.
    fn choose_record_targets(&mut self) {
        let Some(records) = &mut self.records else { return };

        // Others can read and change foreign memory, so only verified plaintext goes there.
        if let Some(PartialFrame { payload, filled, .. }) = &mut self.partial
            && self.has_large_payloads
            && payload.is_arena()
            && let Some(payload) = payload.as_mut_slice()
        {
            let room = records.stage(&self.stream, payload, *filled);
            if !room.is_empty() {
                self.pieces.push(libc::iovec { iov_base: room.as_mut_ptr().cast(), iov_len: room.len() });
            }
        }

        records.compact(&mut self.stream, self.end);
        let mut free = records.pending().end..self.stream.len();
        if self.has_large_payloads {
            free.end = free.end.min(records.end_of_first(&self.stream) + LARGE_WINDOW_BYTES);
        }
        self.push_stream_target(free);
    }

    /// Grows the stream buffer if it has limited the last receive, and moves the unparsed bytes to its start.
    #[inline]
    fn make_room(&mut self) {
        if self.stream.is_empty() {
            self.stream.grow(STREAM_BYTES);
        } else if self.was_filled && (!self.has_large_payloads || self.records.is_some()) {
            self.stream.grow(STREAM_BYTES_MAX.min(2 * self.stream.len()));
        }
        if cfg!(debug_assertions) {
            holds(self.start <= self.end && self.end <= self.stream.len());
        }

        // What is left is less than a header with its checksums, so moving it is cheap.
        if self.start > 0 {
            self.stream.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
        }
    }

    #[inline]
    fn push_stream_target(&mut self, range: Range<usize>) {
        let into = self.stream.as_mut_ptr().wrapping_add(range.start);
        self.pieces.push(libc::iovec { iov_base: into.cast(), iov_len: range.end - range.start });
    }

    /// Takes the completion of a receive.
    pub(crate) fn on_received(
        &mut self,
        bytes: usize,
        socket_has_more: bool,
        conn: ConnId,
        events: &mut VecDeque<Event>,
    ) {
        self.socket_has_more = socket_has_more;
        if let Some(raw) = &mut self.raw {
            return raw.on_received(bytes);
        }
        if let Some(records) = &mut self.records {
            let payload_len = self.partial.as_ref().map_or(0, |partial| partial.payload.len());
            return records.on_received(&self.stream, payload_len, bytes);
        }

        let rest = bytes - self.fill_partial(bytes, conn, events);
        self.end = (self.end + rest).min(self.stream.len());
    }

    /// Notes that the first of these bytes have landed in the incomplete payload, and returns how many.
    #[inline]
    fn fill_partial(&mut self, bytes: usize, conn: ConnId, events: &mut VecDeque<Event>) -> usize {
        let Some(partial) = &mut self.partial else { return 0 };
        let taken = bytes.min(partial.payload.len() - partial.filled);
        partial.filled += taken;

        if partial.filled == partial.payload.len()
            && let Some(PartialFrame { header, crcs, payload, .. }) = self.partial.take()
        {
            events.push_back(Event::Frame { conn, frame: Frame { header, crcs, payload: Some(payload) } });
        }
        taken
    }

    /// Decrypts the next record, if the connection has records.
    fn open_record(&mut self, conn: ConnId, events: &mut VecDeque<Event>) -> Result<ParseStep, ForgedRecord> {
        let Some(records) = &mut self.records else { return Ok(ParseStep::Incomplete) };
        if records.has_staged()
            && let Some(PartialFrame { payload, filled, .. }) = &mut self.partial
        {
            records.open_staged(&mut self.stream, payload.as_mut_slice().ok_or(ForgedRecord)?, filled)?;
        }
        if self.start == self.end {
            // No plaintext has to be continued, so the record is decrypted where it lies.
            self.start = records.pending().start;
            self.end = self.start;
        }

        let Some(len) = records.open(&mut self.stream, self.end)? else { return Ok(ParseStep::Incomplete) };
        self.end += len;

        if let Some(PartialFrame { payload, filled, .. }) = &mut self.partial {
            let len = len.min(payload.len() - *filled);
            if !payload.write_at(*filled, &self.stream[self.start..self.start + len]) {
                return Err(ForgedRecord);
            }
            self.start += self.fill_partial(len, conn, events);
        }
        Ok(ParseStep::Complete)
    }

    /// Delivers what is complete.
    pub(crate) fn parse(
        &mut self,
        arena: &Arena,
        conn: ConnId,
        events: &mut VecDeque<Event>,
    ) -> ParseOutcome {
        if let Some(raw) = &mut self.raw {
            return match raw.deliver(conn, events) {
                Ok(()) => ParseOutcome::NeedsBytes,
                Err(NoBuffers) => ParseOutcome::Starved,
            };
        }

        loop {
            match self.parse_frame(arena, conn, events) {
                Ok(ParseStep::Complete) => continue,
                Ok(ParseStep::Incomplete) => {}
                Err(outcome) => return outcome,
            }
            match self.open_record(conn, events) {
                Ok(ParseStep::Complete) => {}
                Ok(ParseStep::Incomplete) => break,
                Err(ForgedRecord) => return ParseOutcome::Refused(HeaderError::Checksum),
            }
        }

        let end = self.records.as_ref().map_or(self.end, |records| records.pending().end);
        self.was_filled = end == self.stream.len();
        ParseOutcome::NeedsBytes
    }

    /// Takes an offer that is to be declined out of the stream, once all of it has come.
    #[inline]
    fn skip_offer(&mut self, header: Header, frame_bytes: usize) -> Result<ParseStep, ParseOutcome> {
        if self.end - self.start < frame_bytes {
            return Ok(ParseStep::Incomplete);
        }
        self.start += frame_bytes;
        Err(ParseOutcome::Offered(header))
    }

    /// Empties the stream buffer, and frees most of it. No receive may be in flight.
    #[cold]
    fn shrink(&mut self) {
        self.start = 0;
        self.end = 0;
        self.stream.shrink(SWITCHED_STREAM_BYTES);
    }

    /// Delivers the next frame, or begins its payload. The error is a reason to stop other than missing bytes.
    fn parse_frame(
        &mut self,
        arena: &Arena,
        conn: ConnId,
        events: &mut VecDeque<Event>,
    ) -> Result<ParseStep, ParseOutcome> {
        if self.partial.is_some() {
            return Ok(ParseStep::Incomplete);
        }

        let bytes = self.stream.get(self.start..self.end).unwrap_or(&[]);
        if bytes.len() < HEADER_BYTES {
            // Another protocol may never send as much as a header.
            prelude::check(bytes).map_err(ParseOutcome::Refused)?;
            return Ok(ParseStep::Incomplete);
        }
        let lengths = Header::peek(bytes).map_err(ParseOutcome::Refused)?;
        let head = HEADER_BYTES + lengths.meta;
        if bytes.len() < head {
            return Ok(ParseStep::Incomplete);
        }
        let (header, crcs) = Header::decode(bytes).map_err(ParseOutcome::Refused)?;

        if self.is_unproven {
            check_unproven_size(lengths.payload).map_err(ParseOutcome::Refused)?;
            if ends_proof(&header) {
                let Some(payload) = bytes.get(head..lengths.total()) else {
                    return Ok(ParseStep::Incomplete);
                };
                let payload = Some(IoBuf::copy_of(payload).map_err(|_| ParseOutcome::Starved)?);
                self.start += lengths.total();
                events.push_back(Event::Frame { conn, frame: Frame { header, crcs, payload } });
                return Err(ParseOutcome::Proved);
            }
        }

        if header.kind == FrameKind::Link {
            if self.offers == OfferPolicy::Decline {
                return self.skip_offer(header, lengths.total());
            }

            let is_last = bytes.len() == HEADER_BYTES && lengths.payload == 0 && self.records.is_none();
            if is_last && header.step() == Some(LINK_SWITCH) {
                self.shrink();
                events.push_back(Event::Frame { conn, frame: Frame { header, crcs, payload: None } });
                return Ok(ParseStep::Complete);
            }
        }

        // A reply without a payload, such as an error, also releases the buffer that was expected.
        let expected = if header.kind.is_reply() { self.expected.remove(&header.request) } else { None };
        if lengths.payload == 0 {
            self.start += head;
            events.push_back(Event::Frame { conn, frame: Frame { header, crcs, payload: None } });
            return Ok(ParseStep::Complete);
        }

        let mut payload = match expected.filter(|buf| buf.len() >= lengths.payload && buf.is_unique()) {
            Some(buf) => buf,
            None => arena.alloc(lengths.payload).map_err(|_| ParseOutcome::Starved)?,
        };
        payload.truncate(lengths.payload);
        // A small `SubStable` travels between shards of any size, so it predicts nothing.
        if header.kind != FrameKind::SubStable {
            let lands_in_place = self.records.is_none() || payload.is_arena();
            self.has_large_payloads = lengths.payload >= LARGE_PAYLOAD_BYTES && lands_in_place;
        }

        let arrived = bytes.get(head..).unwrap_or(&[]);
        let arrived = arrived.get(..lengths.payload).unwrap_or(arrived);
        payload.write_at(0, arrived);
        self.start += head + arrived.len();

        if arrived.len() < lengths.payload {
            self.partial = Some(PartialFrame { header, crcs, payload, filled: arrived.len() });
            return Ok(ParseStep::Incomplete);
        }
        events.push_back(Event::Frame { conn, frame: Frame { header, crcs, payload: Some(payload) } });
        Ok(ParseStep::Complete)
    }
}

#[cfg(test)]
impl Receiver {
    /// Does what the kernel does with a receive: fills its pieces in order with at most `most` bytes.
    pub(crate) fn fill_from(&self, from: &mut &[u8], most: usize) -> usize {
        let mut done = 0;
        for piece in &self.pieces {
            let n = piece.iov_len.min(from.len()).min(most - done);
            // SAFETY: the receiver says that this many bytes may be written there, and holds the memory.
            unsafe { std::ptr::copy_nonoverlapping(from.as_ptr(), piece.iov_base.cast(), n) };
            *from = &from[n..];
            done += n;
        }
        done
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::RecordWriter;
    use proptest::prelude::*;
    use std::ptr::NonNull;
    use wire::block_crc;

    const CONN: ConnId = ConnId(7);

    /// A frame as it is sent, and its payload.
    fn frame(kind: FrameKind, request: u64, payload: usize) -> (Vec<u8>, Vec<u8>) {
        let data: Vec<u8> = (0..payload).map(|i| (i as u64 * 31 + request * 7) as u8).collect();
        let mut header = Header::new(kind, request);
        header.payload_len = payload as u32;
        let mut crcs = BlockCrcs::default();
        data.chunks(4096).for_each(|block| crcs.push(block_crc(block)));
        let mut bytes = Vec::new();
        header.encode_into(&crcs, &mut bytes);
        bytes.extend_from_slice(&data);
        (bytes, data)
    }

    /// A stream as records, and a receiver of those.
    fn encrypted(stream: &[u8], receiver: &mut Receiver) -> Vec<u8> {
        let (mut writer, mut records, mut rest) =
            (RecordWriter::new(Cipher::new(&[1; 32]).unwrap()), Vec::new(), stream);
        receiver.decrypt(Cipher::new(&[1; 32]).unwrap());
        for most in [100, usize::MAX, 5000].into_iter().cycle() {
            let piece = if most == usize::MAX && rest.len() % 2 == 0 { 70_000 } else { 3000 };
            let taken = writer.fill(rest[..rest.len().min(most)].chunks(piece));
            if taken == 0 {
                break;
            }
            records.extend_from_slice(writer.unsent());
            rest = &rest[taken..];
        }
        records
    }

    /// Sends the frames through a receiver in cuts of the given lengths.
    fn pass(frames: &[(FrameKind, usize)], cuts: &[usize], encrypts: bool) {
        let arena = Arena::new(8 << 20).unwrap();
        let mut receiver = Receiver::new(OfferPolicy::Decline);
        let (mut stream, mut sent) = (Vec::new(), Vec::new());
        let mut scattered = Vec::new();
        for (at, (kind, payload)) in frames.iter().enumerate() {
            let (bytes, data) = frame(*kind, at as u64, *payload);
            if *kind == FrameKind::ReadReply && at % 3 == 0 {
                receiver.expect(at as u64, IoBuf::heap(*payload).unwrap());
            } else if *kind == FrameKind::ReadReply && at % 3 == 1 {
                let mut memory = vec![0u8; *payload];
                let blocks =
                    Vec::from_iter(memory.rchunks_mut(4096).map(|block| NonNull::from(block).cast()));
                // SAFETY: both are kept to the end.
                receiver.expect(at as u64, unsafe { IoBuf::scattered(&blocks) });
                scattered.push((memory, blocks, data.clone()));
            }
            stream.extend_from_slice(&bytes);
            sent.push((*kind, at as u64, data));
        }
        if encrypts {
            stream = encrypted(&stream, &mut receiver);
        }
        let (mut rest, mut got) = (stream.as_slice(), Vec::new());
        let mut cuts = cuts.iter().cycle();
        while !rest.is_empty() {
            receiver.choose_targets();
            let bytes = receiver.fill_from(&mut rest, *cuts.next().unwrap());
            let mut events = VecDeque::new();
            receiver.on_received(bytes, !rest.is_empty(), CONN, &mut events);
            assert_eq!(receiver.parse(&arena, CONN, &mut events), ParseOutcome::NeedsBytes);
            for event in events {
                let Event::Frame { frame, .. } = event else { panic!("{event:?}") };
                let data =
                    frame.payload.as_ref().map_or(Vec::new(), |buf| Vec::from_iter(buf.chunks()).concat());
                got.push((frame.header.kind, frame.header.request, data));
            }
        }
        assert!(!receiver.has_partial_frame());
        assert!(got == sent, "{} of {} frames, or others", got.len(), sent.len());
        assert!(scattered.iter().all(|(memory, _, data)| memory.rchunks(4096).eq(data.chunks(4096))));
    }

    fn some_frame() -> impl Strategy<Value = (FrameKind, usize)> {
        prop_oneof![
            6 => Just((FrameKind::Write, 4096)),
            1 => Just((FrameKind::SubWrite, 8192)),
            1 => Just((FrameKind::Read, 0)),
            1 => Just((FrameKind::ReadReply, 4096)),
            1 => Just((FrameKind::ReadReply, 12288)),
            1 => Just((FrameKind::Write, 65536)),
            1 => Just((FrameKind::Write, 131_072)),
        ]
    }

    proptest! {
        #[test]
        fn frames_arrive_whole_and_in_order_however_the_stream_is_cut(
            runs in prop::collection::vec((some_frame(), 1usize..24), 1..12),
            cuts in prop::collection::vec(prop_oneof![1usize..200, 4000usize..200_000], 1..8),
            encrypts: bool,
        ) {
            let frames: Vec<_> = runs.into_iter().flat_map(|(frame, n)| std::iter::repeat_n(frame, n)).collect();
            pass(&frames, &cuts, encrypts);
        }

        #[test]
        fn nothing_of_an_altered_record_is_delivered(at: prop::sample::Index, bit in 0u8..8) {
            let arena = Arena::new(1 << 20).unwrap();
            let mut receiver = Receiver::new(OfferPolicy::Decline);
            let mut events = VecDeque::new();
            let mut stream = encrypted(&frame(FrameKind::Write, 1, 4096).0, &mut receiver);
            *at.get_mut(&mut stream) ^= 1u8 << bit;
            receiver.choose_targets();
            receiver.on_received(receiver.fill_from(&mut stream.as_slice(), usize::MAX), false, CONN, &mut events);
            let parsed = receiver.parse(&arena, CONN, &mut events);
            // A longer length waits for more, until the connection stalls.
            prop_assert!(events.is_empty() && (parsed != ParseOutcome::NeedsBytes || receiver.has_partial_frame()));
        }
    }

    /// Receives large frames as a sender cuts them, with one byte altered if asked. Returns the payloads, how parsing has ended,
    /// and the bytes that the kernel has put into the stream buffer.
    fn receive_large(
        frames: &[(Vec<u8>, Vec<u8>)],
        altered: Option<usize>,
    ) -> (Vec<Vec<u8>>, ParseOutcome, usize) {
        let mut writer = RecordWriter::new(Cipher::new(&[1; 32]).unwrap());
        let mut records = Vec::new();
        for (bytes, data) in frames {
            let (head, payload) = bytes.split_at(bytes.len() - data.len());
            assert_eq!(writer.fill([head, payload].into_iter()), bytes.len());
            records.extend_from_slice(writer.unsent());
        }
        altered.into_iter().for_each(|at| records[at] ^= 1);

        let arena = Arena::new(8 << 20).unwrap();
        let mut receiver = Receiver::new(OfferPolicy::Decline);
        receiver.decrypt(Cipher::new(&[1; 32]).unwrap());
        let (mut rest, mut events, mut outcome) =
            (records.as_slice(), VecDeque::new(), ParseOutcome::NeedsBytes);
        let mut streamed = 0;
        while !rest.is_empty() && outcome == ParseOutcome::NeedsBytes {
            receiver.choose_targets();
            let in_place = if receiver.pieces.len() > 1 { receiver.pieces[0].iov_len } else { 0 };
            let bytes = receiver.fill_from(&mut rest, usize::MAX);
            streamed += bytes.saturating_sub(in_place);
            receiver.on_received(bytes, true, CONN, &mut events);
            outcome = receiver.parse(&arena, CONN, &mut events);
        }

        let payload = |event| match event {
            Event::Frame { frame, .. } => frame.payload.unwrap().as_slice().to_vec(),
            other => panic!("{other:?}"),
        };
        (events.into_iter().map(payload).collect(), outcome, streamed)
    }

    #[test]
    fn large_payloads_are_decrypted_in_their_own_buffers_and_an_altered_one_is_not_delivered() {
        const BYTES: usize = 128 << 10;
        let frames = Vec::from_iter((0..20).map(|at| frame(FrameKind::Write, at, BYTES)));
        let (payloads, outcome, streamed) = receive_large(&frames, None);
        assert!(
            payloads.iter().eq(frames.iter().map(|(_, data)| data)) && outcome == ParseOutcome::NeedsBytes
        );
        assert!(streamed < BYTES, "{streamed} bytes went through the stream buffer");

        for offset in [BYTES / 4, 3 * BYTES / 4] {
            let (payloads, outcome, _) = receive_large(&frames, Some(5 * BYTES + offset));
            assert_eq!((payloads.len(), outcome), (5, ParseOutcome::Refused(HeaderError::Checksum)));
        }
    }

    #[test]
    fn the_stream_buffer_grows_only_for_frames_that_fill_it() {
        let (arena, stream) = (Arena::new(8 << 20).unwrap(), frame(FrameKind::Write, 1, 4096).0.repeat(300));
        let cases = [(usize::MAX, STREAM_BYTES_MAX), (60_000, STREAM_BYTES)];
        for (most, size) in cases {
            let mut receiver = Receiver::new(OfferPolicy::Decline);
            let mut rest = stream.as_slice();
            while !rest.is_empty() {
                receiver.choose_targets();
                receiver.on_received(receiver.fill_from(&mut rest, most), true, CONN, &mut VecDeque::new());
                receiver.parse(&arena, CONN, &mut VecDeque::new());
            }
            assert_eq!(receiver.stream.len(), size, "in receives of {most}");
            assert_eq!(receiver.stream.as_ptr().addr() % 4096, 0);
        }
    }

    #[test]
    fn a_receive_that_fills_the_stream_buffer_leaves_little_of_a_record_to_move() {
        let arena = Arena::new(8 << 20).unwrap();
        let mut receiver = Receiver::new(OfferPolicy::Decline);
        receiver.decrypt(Cipher::new(&[1; 32]).unwrap());

        let mut writer = RecordWriter::new(Cipher::new(&[1; 32]).unwrap());
        let frame = frame(FrameKind::Write, 1, 4096).0;
        let stream = frame.repeat(300);
        let mut unsealed = stream.as_slice();
        let mut records = Vec::new();
        while !unsealed.is_empty() {
            unsealed = &unsealed[writer.fill(unsealed.chunks(frame.len()))..];
            records.extend_from_slice(writer.unsent());
        }

        let mut rest = records.as_slice();
        while !rest.is_empty() {
            receiver.choose_targets();
            let bytes = receiver.fill_from(&mut rest, usize::MAX);
            receiver.on_received(bytes, true, CONN, &mut VecDeque::new());
            assert_eq!(receiver.parse(&arena, CONN, &mut VecDeque::new()), ParseOutcome::NeedsBytes);

            let left = receiver.records.as_ref().unwrap().pending().len();
            assert!(left < frame.len(), "{left} bytes are left of {}", receiver.stream.len());
        }
    }

    #[test]
    fn a_frame_in_the_clear_right_behind_a_proof_is_not_delivered() {
        let (arena, mut receiver, mut events) =
            (Arena::new(1 << 20).unwrap(), Receiver::new(OfferPolicy::Decline), VecDeque::new());
        let mut stream = Vec::new();
        Header::new(FrameKind::Proof, 0).with_step(PROOF_HELLO).append_to(&BlockCrcs::default(), &mut stream);
        stream.extend(frame(FrameKind::Write, 1, 4096).0.repeat(8));
        receiver.is_unproven = true;
        receiver.choose_targets();
        receiver.on_received(
            receiver.fill_from(&mut stream.as_slice(), usize::MAX),
            false,
            CONN,
            &mut events,
        );
        assert_eq!(receiver.parse(&arena, CONN, &mut events), ParseOutcome::Proved);
        receiver.is_unproven = false;
        receiver.decrypt(Cipher::new(&[1; 32]).unwrap());
        assert_eq!(receiver.parse(&arena, CONN, &mut events), ParseOutcome::Refused(HeaderError::Checksum));
        assert_eq!(events.len(), 1);
    }

    #[test]
    fn a_foreign_stream_behind_a_run_of_frames_is_refused() {
        let arena = Arena::new(1 << 20).unwrap();
        let mut receiver = Receiver::new(OfferPolicy::Decline);
        let mut stream: Vec<u8> = (0..8).flat_map(|at| frame(FrameKind::Write, at, 4096).0).collect();
        stream.extend_from_slice(&[0xee; 9000]);
        let (mut rest, mut events) = (stream.as_slice(), VecDeque::new());
        let refused = loop {
            receiver.choose_targets();
            let bytes = receiver.fill_from(&mut rest, 9000);
            receiver.on_received(bytes, true, CONN, &mut events);
            match receiver.parse(&arena, CONN, &mut events) {
                ParseOutcome::NeedsBytes if !rest.is_empty() => {}
                other => break other,
            }
        };
        assert!(matches!(refused, ParseOutcome::Refused(_)), "{refused:?}");
        assert_eq!(events.len(), 8);
    }

    #[test]
    fn an_offer_of_another_transport_is_set_aside_whole_or_passed_on() {
        let arena = Arena::new(1 << 20).unwrap();
        let lens = [(FrameKind::Ping, 0), (FrameKind::Link, 32), (FrameKind::Write, 4096)];
        let stream: Vec<u8> =
            lens.iter().enumerate().flat_map(|(n, (kind, len))| offer_or(*kind, n as u64, *len)).collect();
        for (passes, due) in [(false, vec![0, 2]), (true, vec![0, 1, 2])] {
            let mut receiver =
                Receiver::new(if passes { OfferPolicy::Deliver } else { OfferPolicy::Decline });
            let (mut rest, mut events, mut offers) = (stream.as_slice(), VecDeque::new(), 0);
            while !rest.is_empty() {
                receiver.choose_targets();
                let bytes = receiver.fill_from(&mut rest, 150);
                receiver.on_received(bytes, true, CONN, &mut events);
                while let ParseOutcome::Offered(offer) = receiver.parse(&arena, CONN, &mut events) {
                    assert_eq!(offer.request, 1);
                    offers += 1;
                }
            }
            let got: Vec<u64> = events
                .iter()
                .map(|event| if let Event::Frame { frame, .. } = event { frame.header.request } else { 99 })
                .collect();
            assert_eq!((got, offers), (due, u64::from(!passes)));
        }
    }

    fn offer_or(kind: FrameKind, request: u64, len: usize) -> Vec<u8> {
        if kind != FrameKind::Link {
            return frame(kind, request, len).0;
        }
        let mut header = Header::new(kind, request);
        header.payload_len = len as u32;
        let mut crcs = BlockCrcs::default();
        crcs.push(block_crc(&vec![0; len]));
        let mut bytes = Vec::new();
        header.encode_into(&crcs, &mut bytes);
        bytes.resize(bytes.len() + len, 0);
        bytes
    }
}
