//! Sending: frames wait in a bounded queue and leave gathered, many per system call.

use crate::records::Writer;
use io_uring::{opcode, squeue, types};
use reactor::session::Cipher;
use reactor::{Frame, Full, IoBuf, Mono, SEND_QUEUE_FRAMES};
use std::collections::VecDeque;
use std::os::fd::RawFd;

/// Pieces in one send: two per frame with a payload, so up to 64 of those. The last payload may add one for each block, if it is
/// scattered.
const PIECES_MAX: usize = 128;
/// Bytes in one send, roughly: what a socket's buffer takes before it makes us wait anyway.
const SEND_BYTES_MAX: usize = 1 << 20;
/// A send of at most this many bytes practically always fits a socket's buffer.
const SHORT_BYTES: usize = 32 * 1024;
/// How long a peer may take, in milliseconds, until all has left that waited for it at one time. One that takes a little
/// now and then keeps our memory, and acknowledges enough for the kernel to bear with it. As long as over RDMA
/// (`net-rdma`, link/stall.rs); it does not get shorter where much waits, as there are honest networks that slow.
pub(crate) const SLOW_MS: u64 = 30_000;
/// Memory that each of a connection's two buffers of headers keeps when it is empty: some 300 frames.
const HEADS_KEPT_BYTES: usize = 32 * 1024;

/// One frame, or one run of raw bytes (then without a head).
struct Item {
    /// Bytes of its header and checksums.
    head: usize,
    payload: Option<IoBuf>,
}

impl Item {
    fn len(&self) -> usize {
        self.head + self.payload.as_ref().map_or(0, IoBuf::len)
    }
}

/// Adds memory to a send, as a longer last piece if it follows that.
#[inline]
fn push_piece(pieces: &mut Vec<libc::iovec>, memory: *const [u8]) {
    let base = memory.cast_mut().cast();
    match pieces.last_mut() {
        Some(last) if last.iov_base.wrapping_byte_add(last.iov_len) == base => last.iov_len += memory.len(),
        _ => pieces.push(libc::iovec { iov_base: base, iov_len: memory.len() }),
    }
}

/// A connection's outgoing side.
pub(crate) struct Sender {
    queue: VecDeque<Item>,
    /// The heads of the first items, back to back from `heads_start` on. The kernel reads them, so they must not move.
    heads: Vec<u8>,
    heads_start: usize,
    /// Those of the other items. They take the place of `heads` when that is used up.
    later_heads: Vec<u8>,
    /// Bytes of the first item that have left already.
    done: usize,
    /// Bytes of payload in the queue.
    payload: usize,
    /// Items that have left since the beginning.
    left: u64,
    /// How many will have left once all is gone that waited at some time, and that time.
    due: (u64, Mono),
    pieces: Vec<libc::iovec>,
    message: libc::msghdr,
    /// Encrypts all that follows once this many items have left.
    records: Option<(u64, Box<Writer>)>,
    /// Frames go by another transport now, so an empty queue keeps no memory.
    is_switched: bool,
}

impl Sender {
    pub(crate) fn new() -> Self {
        Self {
            queue: VecDeque::new(),
            heads: Vec::new(),
            heads_start: 0,
            later_heads: Vec::new(),
            done: 0,
            payload: 0,
            left: 0,
            due: (0, Mono(0)),
            pieces: Vec::with_capacity(PIECES_MAX),
            // SAFETY: msghdr is plain data, for which zero bytes are a valid (empty) value.
            message: unsafe { std::mem::zeroed() },
            records: None,
            is_switched: false,
        }
    }

    /// What is queued from now on is encrypted.
    pub(crate) fn encrypt(&mut self, cipher: Cipher) {
        self.records = Some((self.left + self.queue.len() as u64, Box::new(Writer::new(cipher))));
    }

    /// Frees its memory, now and whenever all has left.
    #[cold]
    pub(crate) fn shrink_when_empty(&mut self) {
        self.is_switched = true;
        if self.is_empty() {
            self.queue = VecDeque::new();
            self.heads = Vec::new();
            self.heads_start = 0;
            self.later_heads = Vec::new();
            self.pieces = Vec::new();
        }
    }

    fn unsent_records(&self) -> &[u8] {
        self.records.as_ref().map_or(&[], |(_, writer)| writer.unsent())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.unsent_records().is_empty()
    }

    /// Frames and runs of bytes that wait, those included that are being sent.
    pub(crate) fn len(&self) -> usize {
        self.queue.len()
    }

    /// Bytes of payload that wait, those included that are being sent.
    pub(crate) fn payload(&self) -> usize {
        self.payload
    }

    /// Whether the peer is too slow. To be asked now and then, also while nothing waits.
    pub(crate) fn is_too_slow(&mut self, now: Mono) -> bool {
        if self.left >= self.due.0 {
            self.due = (self.left + self.queue.len() as u64, now);
        }
        !self.queue.is_empty() && now >= self.due.1.plus_ms(SLOW_MS)
    }

    fn push(&mut self, item: Item) {
        self.payload += item.payload.as_ref().map_or(0, IoBuf::len);
        self.queue.push_back(item);
    }

    pub(crate) fn push_frame(&mut self, frame: Frame) -> Result<(), Full> {
        if self.queue.len() >= SEND_QUEUE_FRAMES {
            return Err(Full);
        }
        let before = self.later_heads.len();
        frame.header.append_to(&frame.crcs, &mut self.later_heads);
        self.push(Item { head: self.later_heads.len() - before, payload: frame.payload });
        Ok(())
    }

    pub(crate) fn push_bytes(&mut self, bytes: IoBuf) -> Result<(), Full> {
        if self.queue.len() >= SEND_QUEUE_FRAMES {
            return Err(Full);
        }
        if !bytes.is_empty() {
            self.push(Item { head: 0, payload: Some(bytes) });
        }
        Ok(())
    }

    /// Sets `pieces` to what is next of the first `items`, and returns their bytes.
    #[inline]
    fn gather(&mut self, items: usize) -> usize {
        if self.heads_start == self.heads.len() {
            self.heads_start = 0;
            self.heads.clear();
            self.heads.shrink_to(HEADS_KEPT_BYTES);
            std::mem::swap(&mut self.heads, &mut self.later_heads);
        }
        let mut heads = self.heads.get(self.heads_start..).unwrap_or(&[]);
        self.pieces.clear();
        let mut skip = self.done;
        let mut bytes = 0;
        for item in self.queue.iter().take(items) {
            if self.pieces.len() + 2 > PIECES_MAX || bytes >= SEND_BYTES_MAX {
                break;
            }
            let Some(head) = heads.split_off(..item.head) else { break };
            if skip < head.len() {
                push_piece(&mut self.pieces, &head[skip..]);
            }
            if let Some(payload) = &item.payload {
                for segment in payload.segments(skip.saturating_sub(head.len())) {
                    push_piece(&mut self.pieces, segment);
                }
            }

            // Only the first item can have left in part.
            bytes += item.len() - std::mem::take(&mut skip);
        }
        bytes
    }

    /// The same on an encrypted connection. Items have left as soon as they are in a record.
    fn gather_records(&mut self) -> usize {
        let clear = self.records.as_ref().map_or(0, |(from, _)| from.saturating_sub(self.left));
        if clear > 0 {
            return self.gather(clear as usize);
        }
        if self.unsent_records().is_empty() {
            self.gather(usize::MAX);
            // SAFETY: `gather` has just made the pieces from heads and payloads that this holds.
            let bytes = |piece: &libc::iovec| unsafe {
                std::slice::from_raw_parts(piece.iov_base.cast::<u8>(), piece.iov_len)
            };
            let taken =
                self.records.as_mut().map_or(0, |(_, writer)| writer.fill(self.pieces.iter().map(bytes)));
            self.advance_items(taken);
        }
        let unsent = self.unsent_records();
        let piece = libc::iovec { iov_base: unsent.as_ptr().cast_mut().cast(), iov_len: unsent.len() };
        self.pieces.clear();
        self.pieces.extend((piece.iov_len > 0).then_some(piece));
        piece.iov_len
    }

    /// The next send of what is queued, and whether it is short; it points into this, which must stay where
    /// it is.
    pub(crate) fn next(&mut self, fd: RawFd) -> Option<(squeue::Entry, bool)> {
        let bytes = if self.records.is_some() { self.gather_records() } else { self.gather(usize::MAX) };
        let flags = libc::MSG_NOSIGNAL | libc::MSG_WAITALL;
        let short = bytes <= SHORT_BYTES;
        let entry = match self.pieces.as_slice() {
            [] => return None,
            [one] => {
                let base = one.iov_base.cast::<u8>().cast_const();
                opcode::Send::new(types::Fd(fd), base, one.iov_len as u32).flags(flags).build()
            }
            many => {
                self.message.msg_iov = many.as_ptr().cast_mut();
                self.message.msg_iovlen = many.len();
                opcode::SendMsg::new(types::Fd(fd), &raw const self.message).flags(flags as u32).build()
            }
        };
        Some((entry, short))
    }

    /// `bytes` have left.
    pub(crate) fn advance(&mut self, bytes: usize) {
        match &mut self.records {
            Some((_, writer)) if !writer.unsent().is_empty() => writer.advance(bytes),
            _ => self.advance_items(bytes),
        }
    }

    #[inline]
    fn advance_items(&mut self, bytes: usize) {
        self.done += bytes;
        while let Some(front) = self.queue.front() {
            let len = front.len();
            if self.done < len {
                return;
            }
            self.done -= len;
            if let Some(item) = self.queue.pop_front() {
                self.left += 1;
                self.payload -= item.payload.as_ref().map_or(0, IoBuf::len);
                self.heads_start += item.head;
            }
        }
        // Back to its beginning: what is queued next finds memory that is in the cache.
        self.queue.clear();
        self.done = 0;
        if self.is_switched {
            self.shrink_when_empty();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::{BlockCrcs, FrameKind, HEADER_BYTES, Header};

    fn frame(payload: usize) -> Frame {
        let payload = (payload > 0).then(|| IoBuf::heap(payload).unwrap());
        Frame { header: Header::new(FrameKind::Ping, 1), crcs: BlockCrcs::default(), payload }
    }

    fn lens(sender: &mut Sender) -> Vec<usize> {
        sender.next(0);
        sender.pieces.iter().map(|piece| piece.iov_len).collect()
    }

    #[test]
    fn partial_sends_go_on_where_they_stopped() {
        let mut sender = Sender::new();
        for payload in [4096, 0, 8192] {
            sender.push_frame(frame(payload)).unwrap();
        }
        assert_eq!(lens(&mut sender), [HEADER_BYTES, 4096, 2 * HEADER_BYTES, 8192]);
        sender.advance(10);
        assert_eq!(lens(&mut sender), [HEADER_BYTES - 10, 4096, 2 * HEADER_BYTES, 8192]);
        sender.advance(HEADER_BYTES - 10 + 96);
        assert_eq!(lens(&mut sender), [4000, 2 * HEADER_BYTES, 8192]);
        sender.advance(4000 + 2 * HEADER_BYTES + 8191);
        assert_eq!(lens(&mut sender), [1]);
        sender.advance(1);
        assert!(sender.is_empty() && sender.next(0).is_none());
    }

    proptest::proptest! {
        #[test]
        fn frames_queued_during_a_send_follow_it_whole_and_in_order(
            steps in proptest::collection::vec((0usize..90, 1usize..20_000), 1..20),
        ) {
            let (mut sender, mut queued, mut sent) = (Sender::new(), Vec::new(), Vec::new());
            for (frames, most) in steps.into_iter().chain([(0, usize::MAX); 40]) {
                sender.next(0);
                for nth in 0..frames {
                    let mut frame = frame(nth % 3 * 100);
                    frame.header.request = queued.len() as u64;
                    let mut head = Vec::new();
                    frame.header.encode_into(&frame.crcs, &mut head);
                    queued.extend(head.iter().chain(frame.payload.iter().flat_map(IoBuf::as_slice)).copied());
                    sender.push_frame(frame).unwrap();
                }
                // SAFETY: the pieces of a send stay valid until `advance`.
                let bytes = |piece: &libc::iovec| unsafe { std::slice::from_raw_parts(piece.iov_base.cast::<u8>(), piece.iov_len) };
                let before = sent.len();
                sent.extend(sender.pieces.iter().flat_map(bytes).take(most).copied());
                sender.advance(sent.len() - before);
            }
            proptest::prop_assert!(sender.is_empty() && sent == queued);
        }
    }

    /// For how long a peer is borne with that takes a frame every `pause_ms`, of which `waiting` always wait.
    fn borne_with_for_ms(waiting: usize, pause_ms: u64) -> Option<u64> {
        let (mut sender, begin) = (Sender::new(), Mono(7));
        let mut now = begin;
        while now < begin.plus_ms(20 * SLOW_MS) {
            while sender.len() < waiting {
                sender.push_frame(frame(4096)).unwrap();
            }
            assert_eq!(sender.payload(), waiting * 4096);
            if sender.is_too_slow(now) {
                return Some(now.since(begin) / 1_000_000);
            }
            now = now.plus_ms(pause_ms);
            sender.advance(HEADER_BYTES + 4096);
        }
        None
    }

    #[test]
    fn a_peer_that_takes_its_answers_in_drips_is_given_up_and_a_slow_one_is_not() {
        assert_eq!(borne_with_for_ms(1000, 1_000), Some(SLOW_MS));
        assert_eq!(borne_with_for_ms(31, 1_000), Some(SLOW_MS));
        assert_eq!(borne_with_for_ms(20, 1_000), None);
        assert_eq!(borne_with_for_ms(1000, 20), None);
        // Nothing waited for long: what begins to wait now has all its time.
        let mut sender = Sender::new();
        assert!(!sender.is_too_slow(Mono(0).plus_ms(SLOW_MS)));
        sender.push_frame(frame(0)).unwrap();
        assert!(!sender.is_too_slow(Mono(0).plus_ms(3 * SLOW_MS)));
        assert!(sender.is_too_slow(Mono(0).plus_ms(4 * SLOW_MS)));
    }

    #[test]
    fn one_send_is_bounded_and_so_is_the_queue() {
        let mut sender = Sender::new();
        for _ in 0..SEND_QUEUE_FRAMES {
            sender.push_frame(frame(100)).unwrap();
        }
        assert_eq!(sender.push_frame(frame(0)), Err(Full));
        assert_eq!(lens(&mut sender).len(), PIECES_MAX);
    }
}
