//! Receiving on a raw connection. The service is lent the stream buffer itself, and nothing more is read until it lets go: a service
//! that cannot take more keeps the bytes, and so has the peer wait.

use crate::recv::{Parsed, STREAM_BYTES, STREAM_BYTES_MAX};
use reactor::{ConnId, Event, IoBuf};
use std::collections::VecDeque;

pub(crate) struct RawStream {
    buf: IoBuf,
    /// Bytes that have come and were not delivered.
    pub(crate) received: usize,
    was_filled: bool,
}

impl RawStream {
    /// `None` without memory.
    pub(crate) fn new() -> Option<Self> {
        Some(Self { buf: IoBuf::heap(STREAM_BYTES).ok()?, received: 0, was_filled: false })
    }

    /// Where the next receive puts what comes. Only after `Parsed::Hungry`.
    pub(crate) fn place(&self) -> libc::iovec {
        debug_assert!(self.buf.is_unique() && self.received == 0);
        libc::iovec { iov_base: self.buf.as_ptr().cast(), iov_len: self.buf.len() }
    }

    pub(crate) fn deliver(&mut self, conn: ConnId, events: &mut VecDeque<Event>) -> Parsed {
        if self.received > 0 {
            self.was_filled = self.received == self.buf.len();
            events.push_back(Event::Bytes {
                conn,
                bytes: self.buf.slice(0, std::mem::take(&mut self.received)),
            });
        }
        if !self.buf.is_unique() {
            return Parsed::Starved;
        }

        // The service's batches are no longer than this buffer.
        if std::mem::take(&mut self.was_filled)
            && self.buf.len() < STREAM_BYTES_MAX
            && let Ok(longer) = IoBuf::heap(2 * self.buf.len())
        {
            self.buf = longer;
        }
        Parsed::Hungry
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_read_while_the_service_has_the_buffer_which_grows_when_it_was_filled() {
        for (most, size) in [(usize::MAX, STREAM_BYTES_MAX), (60_000, STREAM_BYTES)] {
            let mut stream = RawStream::new().unwrap();
            let mut events = VecDeque::new();
            for _ in 0..5 {
                stream.received = stream.place().iov_len.min(most);
                (0..2).for_each(|_| assert_eq!(stream.deliver(ConnId(1), &mut events), Parsed::Starved));
                assert_eq!(events.drain(..).count(), 1);
                assert_eq!(stream.deliver(ConnId(1), &mut events), Parsed::Hungry);
            }
            assert_eq!(stream.place().iov_len, size);
        }
    }
}
