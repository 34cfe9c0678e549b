//! Sending: frames wait in a bounded queue and leave gathered, many per system call.

use io_uring::{opcode, squeue, types};
use reactor::{Frame, Full, IoBuf, Mono, SEND_QUEUE_FRAMES};
use std::collections::VecDeque;
use std::os::fd::RawFd;

/// Pieces in one send: two per frame, so up to 64 frames.
const PIECES_MAX: usize = 128;
/// Bytes in one send, roughly: what a socket's buffer takes before it makes us wait anyway.
const SEND_BYTES_MAX: usize = 1 << 20;
/// A send of at most so many bytes practically always fits a socket's buffer.
const SHORT_BYTES: usize = 32 * 1024;
/// How long a peer may take, in milliseconds, until all has left that waited for it at one time. One that takes a little
/// now and then keeps our memory, and acknowledges enough for the kernel to bear with it. As long as over RDMA
/// (`net-rdma`, link/stall.rs); it does not get shorter where much waits, as there are honest networks that slow.
pub(crate) const SLOW_MS: u64 = 30_000;
/// Encoded headers kept for reuse by one core: as many as frames are under way at full depth.
const HEADS_KEPT: usize = 4096;

/// Recycled memory for encoded headers, shared by a core's connections.
#[derive(Default)]
pub(crate) struct Heads(Vec<Vec<u8>>);

impl Heads {
    fn take(&mut self) -> Vec<u8> {
        self.0.pop().unwrap_or_default()
    }

    fn give(&mut self, head: Vec<u8>) {
        if head.capacity() > 0 && self.0.len() < HEADS_KEPT {
            self.0.push(head);
        }
    }
}

/// One frame, or one run of raw bytes (then without a head).
struct Item {
    head: Vec<u8>,
    payload: Option<IoBuf>,
}

impl Item {
    fn len(&self) -> usize {
        self.head.len() + self.payload.as_ref().map_or(0, IoBuf::len)
    }
}

/// A connection's outgoing side.
pub(crate) struct Sender {
    queue: VecDeque<Item>,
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
}

impl Sender {
    pub(crate) fn new() -> Self {
        Self {
            queue: VecDeque::new(),
            done: 0,
            payload: 0,
            left: 0,
            due: (0, Mono(0)),
            pieces: Vec::with_capacity(PIECES_MAX),
            // SAFETY: msghdr is plain data, for which zero bytes are a valid (empty) value.
            message: unsafe { std::mem::zeroed() },
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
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

    pub(crate) fn push_frame(&mut self, heads: &mut Heads, frame: Frame) -> Result<(), Full> {
        if self.queue.len() >= SEND_QUEUE_FRAMES {
            return Err(Full);
        }
        let mut head = heads.take();
        frame.header.encode_into(&frame.crcs, &mut head);
        self.push(Item { head, payload: frame.payload });
        Ok(())
    }

    pub(crate) fn push_bytes(&mut self, bytes: IoBuf) -> Result<(), Full> {
        if self.queue.len() >= SEND_QUEUE_FRAMES {
            return Err(Full);
        }
        if !bytes.is_empty() {
            self.push(Item { head: Vec::new(), payload: Some(bytes) });
        }
        Ok(())
    }

    /// The next send of what is queued, and whether it is short; it points into this, which must stay where
    /// it is.
    pub(crate) fn next(&mut self, fd: RawFd) -> Option<(squeue::Entry, bool)> {
        self.pieces.clear();
        let mut skip = self.done;
        let mut bytes = 0;
        for item in &self.queue {
            if self.pieces.len() + 2 > PIECES_MAX || bytes >= SEND_BYTES_MAX {
                break;
            }
            let payload = item.payload.as_ref().map_or((std::ptr::null_mut(), 0), |b| (b.as_ptr(), b.len()));
            for (base, len) in [(item.head.as_ptr().cast_mut(), item.head.len()), payload] {
                let part = skip.min(len);
                skip -= part;
                if part < len {
                    let base = base.wrapping_add(part).cast();
                    self.pieces.push(libc::iovec { iov_base: base, iov_len: len - part });
                    bytes += len - part;
                }
            }
        }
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
    pub(crate) fn advance(&mut self, heads: &mut Heads, bytes: usize) {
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
                heads.give(item.head);
            }
        }
        // Back to its beginning: what is queued next finds memory that is in the cache.
        self.queue.clear();
        self.done = 0;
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
        let (mut sender, mut heads) = (Sender::new(), Heads::default());
        for payload in [4096, 0, 8192] {
            sender.push_frame(&mut heads, frame(payload)).unwrap();
        }
        assert_eq!(lens(&mut sender), [HEADER_BYTES, 4096, HEADER_BYTES, HEADER_BYTES, 8192]);
        sender.advance(&mut heads, 10);
        assert_eq!(lens(&mut sender), [HEADER_BYTES - 10, 4096, HEADER_BYTES, HEADER_BYTES, 8192]);
        sender.advance(&mut heads, HEADER_BYTES - 10 + 96);
        assert_eq!(lens(&mut sender), [4000, HEADER_BYTES, HEADER_BYTES, 8192]);
        sender.advance(&mut heads, 4000 + 2 * HEADER_BYTES + 8191);
        assert_eq!(lens(&mut sender), [1]);
        sender.advance(&mut heads, 1);
        assert!(sender.is_empty() && sender.next(0).is_none());
        assert_eq!(heads.0.len(), 3, "headers' memory is kept for reuse");
    }

    /// For how long a peer is borne with that takes a frame every `pause_ms`, of which `waiting` always wait.
    fn borne_with_for_ms(waiting: usize, pause_ms: u64) -> Option<u64> {
        let (mut sender, mut heads, begin) = (Sender::new(), Heads::default(), Mono(7));
        let mut now = begin;
        while now < begin.plus_ms(20 * SLOW_MS) {
            while sender.len() < waiting {
                sender.push_frame(&mut heads, frame(4096)).unwrap();
            }
            assert_eq!(sender.payload(), waiting * 4096);
            if sender.is_too_slow(now) {
                return Some(now.since(begin) / 1_000_000);
            }
            now = now.plus_ms(pause_ms);
            sender.advance(&mut heads, HEADER_BYTES + 4096);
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
        let (mut sender, mut heads) = (Sender::new(), Heads::default());
        assert!(!sender.is_too_slow(Mono(0).plus_ms(SLOW_MS)));
        sender.push_frame(&mut heads, frame(0)).unwrap();
        assert!(!sender.is_too_slow(Mono(0).plus_ms(3 * SLOW_MS)));
        assert!(sender.is_too_slow(Mono(0).plus_ms(4 * SLOW_MS)));
    }

    #[test]
    fn one_send_is_bounded_and_so_is_the_queue() {
        let (mut sender, mut heads) = (Sender::new(), Heads::default());
        for _ in 0..SEND_QUEUE_FRAMES {
            sender.push_frame(&mut heads, frame(100)).unwrap();
        }
        assert_eq!(sender.push_frame(&mut heads, frame(0)), Err(Full));
        assert_eq!(lens(&mut sender).len(), PIECES_MAX);
    }
}
