//! Receiving on a raw connection. The service is lent the stream buffer itself, and nothing more is read until it lets go: a service
//! that cannot take more keeps the bytes, and so has the peer wait.

use crate::aligned::{STREAM_BYTES, STREAM_BYTES_MAX};
use reactor::invariant::holds;
use reactor::{ConnId, Event, IoBuf, NoBuffers};
use std::collections::VecDeque;

pub(crate) struct RawStream {
    buf: IoBuf,
    /// Bytes that have come and were not delivered.
    received: usize,
    was_filled: bool,
}

impl RawStream {
    pub(crate) fn new() -> Result<Self, NoBuffers> {
        Ok(Self { buf: IoBuf::heap(STREAM_BYTES)?, received: 0, was_filled: false })
    }

    /// The target of the next receive. `deliver` must have succeeded since the last one.
    pub(crate) fn target(&self) -> libc::iovec {
        holds(self.buf.is_unique() && self.received == 0);
        libc::iovec { iov_base: self.buf.as_ptr().cast(), iov_len: self.buf.len() }
    }

    pub(crate) fn on_received(&mut self, bytes: usize) {
        self.received = bytes;
    }

    /// Lends the service what has come. Fails for as long as the service has the buffer.
    pub(crate) fn deliver(&mut self, conn: ConnId, events: &mut VecDeque<Event>) -> Result<(), NoBuffers> {
        if self.received > 0 {
            events.push_back(Event::Bytes { conn, bytes: self.buf.slice(0, self.received) });
            self.was_filled = self.received == self.buf.len();
            self.received = 0;
        }
        if !self.buf.is_unique() {
            return Err(NoBuffers);
        }

        // The buffer bounds the service's batches, so it grows under load.
        if std::mem::take(&mut self.was_filled)
            && self.buf.len() < STREAM_BYTES_MAX
            && let Ok(longer) = IoBuf::heap(2 * self.buf.len())
        {
            self.buf = longer;
        }
        Ok(())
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
                stream.received = stream.target().iov_len.min(most);
                (0..2).for_each(|_| assert_eq!(stream.deliver(ConnId(1), &mut events), Err(NoBuffers)));
                assert_eq!(events.drain(..).count(), 1);
                assert_eq!(stream.deliver(ConnId(1), &mut events), Ok(()));
            }
            assert_eq!(stream.target().iov_len, size);
        }
    }
}
