//! Sending: frames wait in a bounded queue and leave gathered, many per system call.
//!
//! # Invariants
//!
//! - Items leave whole and in order. Only the first one can have left in part.
//! - Nothing that a prepared send points to moves or is freed before `advance`.
//! - The kernel never reports more bytes than were queued.

use crate::records::RecordWriter;
use crate::zero_copy::{PinnedMemory, REPORT_USAGE};
use io_uring::{opcode, squeue, types};
use reactor::invariant::{OrBug, holds};
use reactor::session::Cipher;
use reactor::{Frame, Full, IoBuf, Mono, SEND_QUEUE_FRAMES};
use std::collections::VecDeque;
use std::os::fd::RawFd;

/// Pieces in one send: two per frame with a payload, so up to 64 of those. The last payload may add one for each block, if it is
/// scattered.
const PIECES_MAX: usize = 128;
/// A head and a payload.
const ITEM_PIECES: usize = 2;
/// Bytes in one send, roughly: what a socket's buffer takes before it makes us wait anyway.
const SEND_BYTES_MAX: usize = 1 << 20;
/// A send of at most this many bytes practically always fits a socket's buffer.
const SHORT_BYTES: usize = 32 * 1024;
/// The least mean size of the items of a zero-copy send. For smaller ones, pinning their pages costs more than copying them.
const ZERO_COPY_ITEM_BYTES_MIN: usize = 16 * 1024;
const SEND_FLAGS: i32 = libc::MSG_NOSIGNAL | libc::MSG_WAITALL;
/// How long a peer may take to read all that was queued for it at one time. One that reads a little now and then keeps our memory,
/// and acknowledges enough for the kernel to tolerate it. RDMA has the same limit. Here it does not get shorter when much is queued,
/// as some honest networks are that slow.
pub(crate) const SLOW_READER_MS: u64 = 30_000;
/// Memory that each of a connection's two buffers of headers keeps when it is empty: some 300 frames.
const HEADS_KEPT_BYTES: usize = 32 * 1024;

/// One frame, or one run of raw bytes (then without a head).
struct QueuedItem {
    /// Bytes of its header and checksums.
    head: usize,
    payload: Option<IoBuf>,
}

impl QueuedItem {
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

/// What one send takes from the front of the queue.
#[derive(Clone, Copy, Default)]
struct Batch {
    items: usize,
    /// Those of its bytes that have not left yet.
    bytes: usize,
}

/// Sets `pieces` to as many of these items as one send takes, without the first `skip` bytes. `heads` has their heads, back to back.
#[inline(always)]
fn gather_pieces<'a>(
    pieces: &mut Vec<libc::iovec>,
    items: impl Iterator<Item = &'a QueuedItem>,
    mut heads: &[u8],
    mut skip: usize,
) -> Batch {
    pieces.clear();
    let mut batch = Batch::default();
    for item in items {
        if pieces.len() + ITEM_PIECES > PIECES_MAX || batch.bytes >= SEND_BYTES_MAX {
            break;
        }

        // An item whose head is in `later_heads` waits for the next send.
        let Some(head) = heads.split_off(..item.head) else { break };
        if skip < head.len() {
            push_piece(pieces, &head[skip..]);
        }
        if let Some(payload) = &item.payload {
            for segment in payload.segments(skip.saturating_sub(head.len())) {
                push_piece(pieces, segment);
            }
        }

        // Only the first item can have left in part.
        batch.bytes += item.len() - std::mem::take(&mut skip);
        batch.items += 1;
    }
    batch
}

/// The end of the queue at some moment. The peer has `SLOW_READER_MS` to read up to there.
struct Watermark {
    /// Counted like `Sender::items_sent`.
    items: u64,
    set_at: Mono,
}

struct Encryption {
    /// The connection's first items, which were queued before the keys were known and leave in the clear.
    clear_items: u64,
    writer: Box<RecordWriter>,
}

/// A send for the ring.
pub(crate) struct PreparedSend {
    pub(crate) entry: squeue::Entry,
    batch: Batch,
}

impl PreparedSend {
    /// Whether it is likely to complete while it is submitted.
    pub(crate) fn is_short(&self) -> bool {
        self.batch.bytes <= SHORT_BYTES
    }
}

/// A connection's outgoing side.
pub(crate) struct Sender {
    queue: VecDeque<QueuedItem>,
    /// The heads of the first items, back to back from `heads_start` on. The kernel reads them, so they must not move.
    heads: Vec<u8>,
    heads_start: usize,
    /// Those of the other items. They take the place of `heads` when that is used up.
    later_heads: Vec<u8>,
    /// Bytes of the first item that have left already.
    front_sent: usize,
    /// Bytes of payload in the queue.
    payload_bytes: usize,
    /// Items that have left since the beginning.
    items_sent: u64,
    watermark: Watermark,
    pieces: Vec<libc::iovec>,
    message: libc::msghdr,
    encryption: Option<Encryption>,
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
            front_sent: 0,
            payload_bytes: 0,
            items_sent: 0,
            watermark: Watermark { items: 0, set_at: Mono(0) },
            pieces: Vec::with_capacity(PIECES_MAX),
            // SAFETY: msghdr is plain data, for which zero bytes are a valid (empty) value.
            message: unsafe { std::mem::zeroed() },
            encryption: None,
            is_switched: false,
        }
    }

    /// What is queued from now on is encrypted.
    pub(crate) fn encrypt(&mut self, cipher: Cipher) {
        let writer = Box::new(RecordWriter::new(cipher));
        self.encryption = Some(Encryption { clear_items: self.items_queued(), writer });
    }

    /// Items that have been queued since the beginning.
    fn items_queued(&self) -> u64 {
        self.items_sent + self.queue.len() as u64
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
        self.encryption.as_ref().map_or(&[], |encryption| encryption.writer.unsent())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.unsent_records().is_empty()
    }

    /// Frames and runs of bytes that wait, those included that are being sent.
    pub(crate) fn len(&self) -> usize {
        self.queue.len()
    }

    /// Bytes of payload that wait, those included that are being sent.
    pub(crate) fn payload_bytes(&self) -> usize {
        self.payload_bytes
    }

    /// Returns whether the peer reads too slowly. Each call sets a new watermark if the last one was reached.
    pub(crate) fn poll_overdue(&mut self, now: Mono) -> bool {
        if self.items_sent >= self.watermark.items {
            self.watermark = Watermark { items: self.items_queued(), set_at: now };
        }
        !self.queue.is_empty() && now >= self.watermark.set_at.plus_ms(SLOW_READER_MS)
    }

    fn push(&mut self, item: QueuedItem) {
        self.payload_bytes += item.payload.as_ref().map_or(0, IoBuf::len);
        self.queue.push_back(item);
    }

    pub(crate) fn push_frame(&mut self, frame: Frame) -> Result<(), Full> {
        if self.queue.len() >= SEND_QUEUE_FRAMES {
            return Err(Full);
        }

        let before = self.later_heads.len();
        frame.header.append_to(&frame.crcs, &mut self.later_heads);
        self.push(QueuedItem { head: self.later_heads.len() - before, payload: frame.payload });
        Ok(())
    }

    pub(crate) fn push_bytes(&mut self, bytes: IoBuf) -> Result<(), Full> {
        if self.queue.len() >= SEND_QUEUE_FRAMES {
            return Err(Full);
        }
        if !bytes.is_empty() {
            self.push(QueuedItem { head: 0, payload: Some(bytes) });
        }
        Ok(())
    }

    /// Sets `pieces` to what is next of the first `items`.
    #[inline]
    fn gather(&mut self, items: usize) -> Batch {
        if self.heads_start == self.heads.len() {
            self.heads_start = 0;
            self.heads.clear();
            self.heads.shrink_to(HEADS_KEPT_BYTES);
            std::mem::swap(&mut self.heads, &mut self.later_heads);
        }

        let heads = self.heads.get(self.heads_start..).unwrap_or(&[]);
        gather_pieces(&mut self.pieces, self.queue.iter().take(items), heads, self.front_sent)
    }

    /// Like `gather`, for an encrypted connection.
    fn gather_records(&mut self, clear_items: u64) -> Batch {
        if self.items_sent < clear_items {
            return self.gather((clear_items - self.items_sent) as usize);
        }
        if self.unsent_records().is_empty() {
            self.encrypt_batch();
        }

        self.pieces.clear();
        let unsent = std::ptr::from_ref(self.unsent_records());
        if !unsent.is_empty() {
            push_piece(&mut self.pieces, unsent);
        }
        Batch { items: 0, bytes: unsent.len() }
    }

    /// Copies the next items into records. They count as sent from then on.
    fn encrypt_batch(&mut self) {
        self.gather(usize::MAX);
        let Some(encryption) = self.encryption.as_mut().or_bug() else { return };

        // SAFETY: `gather` has just made the pieces from heads and payloads that this holds.
        let bytes = |piece: &libc::iovec| unsafe {
            std::slice::from_raw_parts(piece.iov_base.cast::<u8>(), piece.iov_len)
        };
        let taken = encryption.writer.fill(self.pieces.iter().map(bytes));
        self.advance_items(taken);
    }

    /// The next send, if anything is queued. It points into the sender, which must not move.
    pub(crate) fn prepare(&mut self, fd: RawFd) -> Option<PreparedSend> {
        let batch = match &self.encryption {
            Some(encryption) => self.gather_records(encryption.clear_items),
            None => self.gather(usize::MAX),
        };

        let entry = match self.pieces.as_slice() {
            [] => return None,
            [one] => {
                let base = one.iov_base.cast::<u8>().cast_const();
                opcode::Send::new(types::Fd(fd), base, one.iov_len as u32).flags(SEND_FLAGS).build()
            }
            many => {
                self.message.msg_iov = many.as_ptr().cast_mut();
                self.message.msg_iovlen = many.len();
                opcode::SendMsg::new(types::Fd(fd), &raw const self.message).flags(SEND_FLAGS as u32).build()
            }
        };
        Some(PreparedSend { entry, batch })
    }

    /// The bytes that a long send would pin, if it may be a zero-copy one.
    pub(crate) fn zero_copy_bytes(&self, send: &PreparedSend) -> Option<usize> {
        // The buffer of encrypted records is used again at once.
        if self.encryption.is_some() || send.batch.bytes < send.batch.items * ZERO_COPY_ITEM_BYTES_MIN {
            return None;
        }

        let mut payloads = self.queue.iter().take(send.batch.items).flat_map(|item| &item.payload);
        (!payloads.any(IoBuf::is_foreign)).then_some(self.front_sent + send.batch.bytes)
    }

    /// Makes a zero-copy send in place of `send`, and gives `memory` all the bytes that it points to.
    pub(crate) fn prepare_zero_copy(
        &mut self,
        fd: RawFd,
        send: &PreparedSend,
        memory: &mut PinnedMemory,
    ) -> squeue::Entry {
        let items = self.queue.iter().take(send.batch.items);
        let head_bytes: usize = items.clone().map(|item| item.head).sum();
        memory.heads.extend_from_slice(&self.heads[self.heads_start..][..head_bytes]);
        memory.payloads.extend(items.clone().filter_map(|item| item.payload.clone()));
        gather_pieces(&mut self.pieces, items, &memory.heads, self.front_sent);

        self.message.msg_iov = self.pieces.as_mut_ptr();
        self.message.msg_iovlen = self.pieces.len();
        opcode::SendMsgZc::new(types::Fd(fd), &raw const self.message)
            .ioprio(REPORT_USAGE)
            .flags(SEND_FLAGS as u32)
            .build()
    }

    /// `bytes` have left.
    pub(crate) fn advance(&mut self, bytes: usize) {
        match &mut self.encryption {
            Some(Encryption { writer, .. }) if !writer.unsent().is_empty() => writer.advance(bytes),
            _ => self.advance_items(bytes),
        }
    }

    #[inline]
    fn advance_items(&mut self, bytes: usize) {
        self.front_sent += bytes;
        while let Some(front) = self.queue.front() {
            let len = front.len();
            if self.front_sent < len {
                return;
            }

            self.front_sent -= len;
            if let Some(item) = self.queue.pop_front() {
                self.items_sent += 1;
                self.payload_bytes -= item.payload.as_ref().map_or(0, IoBuf::len);
                self.heads_start += item.head;
            }
        }

        holds(self.front_sent == 0);
        // Clearing rewinds the empty ring buffer, so the next items use memory that is in the cache.
        self.queue.clear();
        self.front_sent = 0;
        if self.is_switched {
            self.shrink_when_empty();
        }
    }
}

#[cfg(test)]
impl Sender {
    /// Does what the kernel does with the prepared send, and completes it.
    pub(crate) fn drain_into(&mut self, socket: &mut Vec<u8>) {
        let before = socket.len();
        for piece in &self.pieces {
            // SAFETY: the pieces of a send stay valid until `advance`.
            socket.extend_from_slice(unsafe {
                std::slice::from_raw_parts(piece.iov_base.cast(), piece.iov_len)
            });
        }

        self.advance(socket.len() - before);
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
        sender.prepare(0);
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
        assert!(sender.is_empty() && sender.prepare(0).is_none());
    }

    proptest::proptest! {
        #[test]
        fn frames_queued_during_a_send_follow_it_whole_and_in_order(
            steps in proptest::collection::vec((0usize..90, 1usize..20_000), 1..20),
        ) {
            let (mut sender, mut queued, mut sent) = (Sender::new(), Vec::new(), Vec::new());
            for (frames, most) in steps.into_iter().chain([(0, usize::MAX); 40]) {
                sender.prepare(0);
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

    /// For how long a peer is tolerated that takes a frame every `pause_ms`, of which `waiting` always wait.
    fn tolerated_for_ms(waiting: usize, pause_ms: u64) -> Option<u64> {
        let (mut sender, begin) = (Sender::new(), Mono(7));
        let mut now = begin;
        while now < begin.plus_ms(20 * SLOW_READER_MS) {
            while sender.len() < waiting {
                sender.push_frame(frame(4096)).unwrap();
            }
            assert_eq!(sender.payload_bytes(), waiting * 4096);
            if sender.poll_overdue(now) {
                return Some(now.since(begin) / 1_000_000);
            }
            now = now.plus_ms(pause_ms);
            sender.advance(HEADER_BYTES + 4096);
        }
        None
    }

    #[test]
    fn a_peer_that_takes_its_answers_in_drips_is_given_up_and_a_slow_one_is_not() {
        assert_eq!(tolerated_for_ms(1000, 1_000), Some(SLOW_READER_MS));
        assert_eq!(tolerated_for_ms(31, 1_000), Some(SLOW_READER_MS));
        assert_eq!(tolerated_for_ms(20, 1_000), None);
        assert_eq!(tolerated_for_ms(1000, 20), None);
        // Nothing waited for long: what begins to wait now has all its time.
        let mut sender = Sender::new();
        assert!(!sender.poll_overdue(Mono(0).plus_ms(SLOW_READER_MS)));
        sender.push_frame(frame(0)).unwrap();
        assert!(!sender.poll_overdue(Mono(0).plus_ms(3 * SLOW_READER_MS)));
        assert!(sender.poll_overdue(Mono(0).plus_ms(4 * SLOW_READER_MS)));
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
