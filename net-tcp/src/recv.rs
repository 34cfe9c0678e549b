//! Receiving: a stream buffer, cut into frames.
//!
//! Small payloads are copied from the stream buffer into a buffer of the arena. (Having the kernel scatter them
//! over such buffers was tried: the copy is saved, and the kernel pays for the cold memory instead.) When a
//! payload is not all there, the next receive has two targets: the rest of the payload in its own buffer, and
//! behind it the stream buffer for what follows.

use crate::aligned::AlignedBytes;
use crate::raw::RawStream;
use crate::records::{Forged, Reader};
use hashbrown::HashMap;
use io_uring::{opcode, squeue, types};
use reactor::session::Cipher;
use reactor::{Arena, ConnId, Event, Frame, IoBuf};
use std::collections::VecDeque;
use std::hash::{BuildHasherDefault, Hasher};
use std::os::fd::RawFd;
use wire::frame::{LINK_SWITCH, META_BYTES_MAX, PROOF_HELLO, PROOF_PAYLOAD_BYTES_MAX};
use wire::{BlockCrcs, FrameKind, HEADER_BYTES, Header, HeaderError, prelude};

/// Size of a connection's stream buffer at first: some fifteen frames of 4 KiB in one receive.
pub(crate) const STREAM_BYTES: usize = 64 * 1024;
/// A receive that fills the buffer doubles it, up to this: some sixty frames.
pub(crate) const STREAM_BYTES_MAX: usize = 256 * 1024;
/// Its size once the peer has switched to another transport, and sends only a last word here: the largest `Link` frame fits.
const SWITCHED_STREAM_BYTES: usize = 512;
/// Payloads from here on announce more of their kind: then the stream buffer is offered only to
/// `LARGE_WINDOW_BYTES`, so that the next payload goes straight into its buffer instead of being copied.
const LARGE_PAYLOAD_BYTES: usize = 32 * 1024;
const LARGE_WINDOW_BYTES: usize = 2048;
/// Expected replies per connection: beyond, replies simply arrive in the arena.
const EXPECTED_MAX: usize = 4096;
/// `IORING_RECVSEND_POLL_FIRST`: wait for data instead of trying first; set when the last receive
/// emptied the socket.
const POLL_FIRST: u16 = 1;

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
        let mixed = (self.0 ^ n).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.0 = mixed ^ (mixed >> 32);
    }
}

/// A frame whose payload is not complete yet.
struct Partial {
    header: Header,
    crcs: BlockCrcs,
    payload: IoBuf,
    filled: usize,
}

/// What cutting the stream came to.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Parsed {
    /// Everything complete was delivered; receive more.
    Hungry,
    /// No buffers left, or the last raw bytes are still with the service: go on when some have come back.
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

/// A connection's incoming side.
pub(crate) struct Receiver {
    /// Offers of another transport are for whoever uses us, not for us to decline.
    passes_offers: bool,
    stream: AlignedBytes,
    start: usize,
    end: usize,
    partial: Option<Partial>,
    large: bool,
    /// The last receive of frames filled the stream buffer.
    filled: bool,
    /// The last receive left bytes in the socket.
    pub(crate) more: bool,
    /// Takes the place of `stream` where there are no frames.
    pub(crate) raw: Option<RawStream>,
    expected: HashMap<u64, IoBuf, BuildHasherDefault<RequestHasher>>,
    /// Where the receive in flight puts what comes.
    pieces: Vec<libc::iovec>,
    message: libc::msghdr,
    /// The peer has yet to prove a secret.
    pub(crate) unproven: bool,
    /// With these, `start..end` is what has been decrypted.
    records: Option<Box<Reader>>,
}

impl Receiver {
    pub(crate) fn new(passes_offers: bool) -> Self {
        Self {
            passes_offers,
            stream: AlignedBytes::default(),
            start: 0,
            end: 0,
            partial: None,
            large: false,
            filled: false,
            more: false,
            raw: None,
            expected: HashMap::default(),
            pieces: Vec::new(),
            // SAFETY: msghdr is plain data, for which zero bytes are a valid (empty) value.
            message: unsafe { std::mem::zeroed() },
            unproven: false,
            records: None,
        }
    }

    /// All that was not delivered yet is encrypted. No receive may be in flight.
    pub(crate) fn decrypt(&mut self, cipher: Cipher) {
        self.records = Some(Box::new(Reader::new(cipher, self.start, self.end)));
        self.end = self.start;
    }

    pub(crate) fn expect(&mut self, request: u64, into: IoBuf) {
        if self.expected.len() < EXPECTED_MAX {
            self.expected.insert(request, into);
        }
    }

    /// The beginning of a frame is here and its rest is not.
    pub(crate) fn is_amid_a_frame(&self) -> bool {
        let is_amid_a_record = self.records.as_ref().is_some_and(|records| records.start < records.end);
        self.partial.is_some() || self.start < self.end || is_amid_a_record
    }

    /// Applies the limit for unproven peers to a frame that has already begun.
    pub(crate) fn check_partial(&self) -> Result<(), HeaderError> {
        self.partial.as_ref().map_or(Ok(()), |partial| check_unproven_size(partial.payload.len()))
    }

    /// Lets go of what was expected. The buffer that is being filled stays until its receive has ended.
    pub(crate) fn forget_expected(&mut self) {
        self.expected = HashMap::default();
    }

    /// The next receive; it points into this, which must stay where it is.
    pub(crate) fn next(&mut self, fd: RawFd) -> squeue::Entry {
        self.place();
        let ioprio = if self.more { 0 } else { POLL_FIRST };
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
    fn place(&mut self) {
        self.pieces.clear();
        if let Some(raw) = &self.raw {
            return self.pieces.push(raw.place());
        }

        if self.stream.is_empty() {
            self.stream.grow(STREAM_BYTES);
        } else if self.filled && (!self.large || self.records.is_some()) {
            self.stream.grow(STREAM_BYTES_MAX.min(2 * self.stream.len()));
        }
        // What is left is less than a header with its checksums, so moving it is cheap.
        if self.start > 0 {
            self.stream.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
        }
        if let Some(records) = &mut self.records {
            self.stream.copy_within(records.start..records.end, self.end);
            (records.start, records.end) = (self.end, self.end + records.end - records.start);
            let into = self.stream.as_mut_ptr().wrapping_add(records.end);
            let room = self.stream.len() - records.end;
            return self.pieces.push(libc::iovec { iov_base: into.cast(), iov_len: room });
        }
        if let Some(partial) = &self.partial {
            for segment in partial.payload.segments(partial.filled) {
                self.pieces.push(libc::iovec { iov_base: segment.cast(), iov_len: segment.len() });
            }
        }
        let window = if self.large { LARGE_WINDOW_BYTES } else { self.stream.len() };
        let room = window.max(self.end + HEADER_BYTES + META_BYTES_MAX).min(self.stream.len()) - self.end;
        let into = self.stream.as_mut_ptr().wrapping_add(self.end);
        self.pieces.push(libc::iovec { iov_base: into.cast(), iov_len: room });
    }

    /// `bytes` have come with the last receive; `more` lie in the socket.
    pub(crate) fn received(&mut self, bytes: usize, more: bool, conn: ConnId, events: &mut VecDeque<Event>) {
        self.more = more;
        if let Some(raw) = &mut self.raw {
            raw.received = bytes;
            return;
        }
        if let Some(records) = &mut self.records {
            records.end = (records.end + bytes).min(self.stream.len());
            return;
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
            && let Some(Partial { header, crcs, payload, .. }) = self.partial.take()
        {
            events.push_back(Event::Frame { conn, frame: Frame { header, crcs, payload: Some(payload) } });
        }
        taken
    }

    /// Decrypts the next record: `Ok(true)` if there was one.
    fn open_record(&mut self, conn: ConnId, events: &mut VecDeque<Event>) -> Result<bool, Forged> {
        let Some(records) = &mut self.records else { return Ok(false) };
        if self.start == self.end {
            (self.start, self.end) = (records.start, records.start);
        }
        let Some(len) = records.open(&mut self.stream, self.end)? else { return Ok(false) };
        self.end += len;
        if let Some(Partial { payload, filled, .. }) = &mut self.partial {
            let len = len.min(payload.len() - *filled);
            if !payload.write_at(*filled, &self.stream[self.start..self.start + len]) {
                return Err(Forged);
            }
            self.start += self.fill_partial(len, conn, events);
        }
        Ok(true)
    }

    /// Delivers what is complete.
    pub(crate) fn parse(&mut self, arena: &Arena, conn: ConnId, events: &mut VecDeque<Event>) -> Parsed {
        match &mut self.raw {
            Some(raw) => raw.deliver(conn, events),
            None => loop {
                match self.parse_frame(arena, conn, events) {
                    Ok(true) => {}
                    Ok(false) => match self.open_record(conn, events) {
                        Ok(true) => {}
                        Ok(false) => {
                            let end = self.records.as_ref().map_or(self.end, |records| records.end);
                            self.filled = end == self.stream.len();
                            return Parsed::Hungry;
                        }
                        Err(Forged) => return Parsed::Refused(HeaderError::Checksum),
                    },
                    Err(parsed) => return parsed,
                }
            },
        }
    }

    /// Empties the stream buffer, and frees most of it. No receive may be in flight.
    #[cold]
    fn shrink(&mut self) {
        self.start = 0;
        self.end = 0;
        self.stream.shrink(SWITCHED_STREAM_BYTES);
    }

    /// One frame: `Ok(true)` when it was delivered and another may follow.
    fn parse_frame(
        &mut self,
        arena: &Arena,
        conn: ConnId,
        events: &mut VecDeque<Event>,
    ) -> Result<bool, Parsed> {
        if self.partial.is_some() {
            return Ok(false);
        }
        let bytes = self.stream.get(self.start..self.end).unwrap_or(&[]);
        if bytes.len() < HEADER_BYTES {
            return prelude::check(bytes).map(|()| false).map_err(Parsed::Refused);
        }
        let lengths = Header::peek(bytes).map_err(Parsed::Refused)?;
        let head = HEADER_BYTES + lengths.meta;
        if bytes.len() < head {
            return Ok(false);
        }
        let (header, crcs) = Header::decode(bytes).map_err(Parsed::Refused)?;
        if self.unproven {
            let payload = lengths.payload;
            check_unproven_size(payload).map_err(Parsed::Refused)?;
            if matches!(header.kind, FrameKind::Proof | FrameKind::ProofReply)
                && header.step() == Some(PROOF_HELLO)
            {
                let Some(payload) = bytes.get(head..head + payload) else { return Ok(false) };
                let payload = Some(IoBuf::copy_of(payload).map_err(|_| Parsed::Starved)?);
                self.start += lengths.total();
                events.push_back(Event::Frame { conn, frame: Frame { header, crcs, payload } });
                return Err(Parsed::Proved);
            }
        }
        if header.kind == FrameKind::Link && !self.passes_offers {
            if bytes.len() < head + lengths.payload {
                return Ok(false);
            }
            self.start += head + lengths.payload;
            return Err(Parsed::Offered(header));
        }
        if header.kind == FrameKind::Link
            && header.step() == Some(LINK_SWITCH)
            && bytes.len() == HEADER_BYTES
            && lengths.payload == 0
            && self.records.is_none()
        {
            self.shrink();
            events.push_back(Event::Frame { conn, frame: Frame { header, crcs, payload: None } });
            return Ok(true);
        }
        // Replies are odd. One that was expected without a payload (an error) lets go of its buffer.
        let expected = if header.kind as u8 & 1 == 1 { self.expected.remove(&header.request) } else { None };
        if lengths.payload == 0 {
            self.start += head;
            events.push_back(Event::Frame { conn, frame: Frame { header, crcs, payload: None } });
            return Ok(true);
        }
        let mut payload = match expected.filter(|buf| buf.len() >= lengths.payload && buf.is_unique()) {
            Some(buf) => buf,
            None => arena.alloc(lengths.payload).map_err(|_| Parsed::Starved)?,
        };
        payload.truncate(lengths.payload);
        // This one travels between shards of any size.
        if header.kind != FrameKind::SubStable {
            self.large = lengths.payload >= LARGE_PAYLOAD_BYTES;
        }
        let here = bytes.get(head..).unwrap_or(&[]);
        let here = here.get(..lengths.payload).unwrap_or(here);
        payload.write_at(0, here);
        self.start += head + here.len();
        if here.len() < lengths.payload {
            self.partial = Some(Partial { header, crcs, payload, filled: here.len() });
            return Ok(false);
        }
        events.push_back(Event::Frame { conn, frame: Frame { header, crcs, payload: Some(payload) } });
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::Writer;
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

    /// Does what the kernel does with a receive: fills its pieces in order with at most `most` bytes.
    fn fill(receiver: &Receiver, from: &mut &[u8], most: usize) -> usize {
        let mut done = 0;
        for piece in &receiver.pieces {
            let n = piece.iov_len.min(from.len()).min(most - done);
            // SAFETY: the receiver says that this many bytes may be written there, and holds the memory.
            unsafe { std::ptr::copy_nonoverlapping(from.as_ptr(), piece.iov_base.cast(), n) };
            *from = &from[n..];
            done += n;
        }
        done
    }

    /// A stream as records, and a receiver of those.
    fn encrypted(stream: &[u8], receiver: &mut Receiver) -> Vec<u8> {
        let (mut writer, mut records, mut rest) =
            (Writer::new(Cipher::new(&[1; 32]).unwrap()), Vec::new(), stream);
        receiver.decrypt(Cipher::new(&[1; 32]).unwrap());
        for most in [100, usize::MAX, 5000].into_iter().cycle() {
            let taken = writer.fill(rest[..rest.len().min(most)].chunks(3000));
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
        let mut receiver = Receiver::new(false);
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
            receiver.place();
            let bytes = fill(&receiver, &mut rest, *cuts.next().unwrap());
            let mut events = VecDeque::new();
            receiver.received(bytes, !rest.is_empty(), CONN, &mut events);
            assert_eq!(receiver.parse(&arena, CONN, &mut events), Parsed::Hungry);
            for event in events {
                let Event::Frame { frame, .. } = event else { panic!("{event:?}") };
                let data =
                    frame.payload.as_ref().map_or(Vec::new(), |buf| Vec::from_iter(buf.chunks()).concat());
                got.push((frame.header.kind, frame.header.request, data));
            }
        }
        assert!(!receiver.is_amid_a_frame());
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
            let (arena, mut receiver, mut events) = (Arena::new(1 << 20).unwrap(), Receiver::new(false), VecDeque::new());
            let mut stream = encrypted(&frame(FrameKind::Write, 1, 4096).0, &mut receiver);
            *at.get_mut(&mut stream) ^= 1u8 << bit;
            receiver.place();
            receiver.received(fill(&receiver, &mut stream.as_slice(), usize::MAX), false, CONN, &mut events);
            let parsed = receiver.parse(&arena, CONN, &mut events);
            // A longer length waits for more, until the connection stalls.
            prop_assert!(events.is_empty() && (parsed != Parsed::Hungry || receiver.is_amid_a_frame()));
        }
    }

    #[test]
    fn the_stream_buffer_grows_only_for_frames_that_fill_it() {
        let (arena, stream) = (Arena::new(8 << 20).unwrap(), frame(FrameKind::Write, 1, 4096).0.repeat(300));
        let cases = [(usize::MAX, STREAM_BYTES_MAX), (60_000, STREAM_BYTES)];
        for (most, size) in cases {
            let (mut receiver, mut rest) = (Receiver::new(false), stream.as_slice());
            while !rest.is_empty() {
                receiver.place();
                receiver.received(fill(&receiver, &mut rest, most), true, CONN, &mut VecDeque::new());
                receiver.parse(&arena, CONN, &mut VecDeque::new());
            }
            assert_eq!(receiver.stream.len(), size, "in receives of {most}");
            assert_eq!(receiver.stream.as_ptr().addr() % 4096, 0);
        }
    }

    #[test]
    fn a_frame_in_the_clear_right_behind_a_proof_is_not_delivered() {
        let (arena, mut receiver, mut events) =
            (Arena::new(1 << 20).unwrap(), Receiver::new(false), VecDeque::new());
        let mut stream = Vec::new();
        Header::new(FrameKind::Proof, 0).with_step(PROOF_HELLO).append_to(&BlockCrcs::default(), &mut stream);
        stream.extend(frame(FrameKind::Write, 1, 4096).0.repeat(8));
        receiver.unproven = true;
        receiver.place();
        receiver.received(fill(&receiver, &mut stream.as_slice(), usize::MAX), false, CONN, &mut events);
        assert_eq!(receiver.parse(&arena, CONN, &mut events), Parsed::Proved);
        receiver.unproven = false;
        receiver.decrypt(Cipher::new(&[1; 32]).unwrap());
        assert_eq!(receiver.parse(&arena, CONN, &mut events), Parsed::Refused(HeaderError::Checksum));
        assert_eq!(events.len(), 1);
    }

    #[test]
    fn a_foreign_stream_behind_a_run_of_frames_is_refused() {
        let arena = Arena::new(1 << 20).unwrap();
        let mut receiver = Receiver::new(false);
        let mut stream: Vec<u8> = (0..8).flat_map(|at| frame(FrameKind::Write, at, 4096).0).collect();
        stream.extend_from_slice(&[0xee; 9000]);
        let (mut rest, mut events) = (stream.as_slice(), VecDeque::new());
        let refused = loop {
            receiver.place();
            let bytes = fill(&receiver, &mut rest, 9000);
            receiver.received(bytes, true, CONN, &mut events);
            match receiver.parse(&arena, CONN, &mut events) {
                Parsed::Hungry if !rest.is_empty() => {}
                other => break other,
            }
        };
        assert!(matches!(refused, Parsed::Refused(_)), "{refused:?}");
        assert_eq!(events.len(), 8);
    }

    #[test]
    fn an_offer_of_another_transport_is_set_aside_whole_or_passed_on() {
        let arena = Arena::new(1 << 20).unwrap();
        let lens = [(FrameKind::Ping, 0), (FrameKind::Link, 32), (FrameKind::Write, 4096)];
        let stream: Vec<u8> =
            lens.iter().enumerate().flat_map(|(n, (kind, len))| offer_or(*kind, n as u64, *len)).collect();
        for (passes, due) in [(false, vec![0, 2]), (true, vec![0, 1, 2])] {
            let mut receiver = Receiver::new(passes);
            let (mut rest, mut events, mut offers) = (stream.as_slice(), VecDeque::new(), 0);
            while !rest.is_empty() {
                receiver.place();
                let bytes = fill(&receiver, &mut rest, 150);
                receiver.received(bytes, true, CONN, &mut events);
                while let Parsed::Offered(offer) = receiver.parse(&arena, CONN, &mut events) {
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
