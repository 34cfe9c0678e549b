//! What has come from a client and was not taken yet.

use reactor::IoBuf;
use std::collections::VecDeque;

/// Received bytes, in the buffers that they came in. A transport reads on when those are given up, so whoever waits for
/// more bytes has to take what is here.
#[derive(Default)]
pub struct Inbox {
    bufs: VecDeque<IoBuf>,
    /// Bytes of the first buffer that were taken.
    taken: usize,
    /// Never given up, so that the transport reads no more.
    kept: Option<IoBuf>,
}

impl Inbox {
    /// Adds what has come.
    pub fn push(&mut self, bytes: IoBuf) {
        if !bytes.is_empty() {
            self.bufs.push_back(bytes);
        }
    }

    /// Whether everything was taken.
    pub fn is_empty(&self) -> bool {
        self.bufs.is_empty()
    }

    /// Whether the transport should read on.
    pub(crate) fn wants_more(&self) -> bool {
        self.bufs.is_empty() && self.kept.is_none()
    }

    /// The buffer that came last, for `stop_reading`.
    pub(crate) fn newest(&self) -> Option<IoBuf> {
        self.bufs.back().cloned()
    }

    /// Keeps the transport from reading past this buffer. It would take the end of the stream for the client's end, and drop
    /// the answers that a client with a half-closed connection still waits for.
    pub(crate) fn stop_reading(&mut self, newest: Option<IoBuf>) {
        self.kept = newest;
    }

    /// Forgets what is here.
    pub fn clear(&mut self) {
        self.bufs.clear();
        self.taken = 0;
    }

    /// Hands over at most `most` bytes, piece by piece; returns how many.
    fn pass(&mut self, most: usize, mut to: impl FnMut(&[u8])) -> usize {
        let mut done = 0;
        while done < most
            && let Some(first) = self.bufs.front()
        {
            let rest = first.as_slice().get(self.taken..).unwrap_or(&[]);
            let piece = rest.get(..most - done).unwrap_or(rest);
            to(piece);
            done += piece.len();
            if piece.len() == rest.len() {
                self.bufs.pop_front();
                self.taken = 0;
            } else {
                self.taken += piece.len();
            }
        }
        done
    }

    /// Fills as much of `into` as there is; returns how much.
    pub fn take(&mut self, into: &mut [u8]) -> usize {
        let mut at = 0;
        self.pass(into.len(), |piece| {
            if let Some(place) = into.get_mut(at..at + piece.len()) {
                place.copy_from_slice(piece);
            }
            at += piece.len();
        })
    }

    /// Takes bytes that nobody wants; returns how many there were.
    pub fn skip(&mut self, most: usize) -> usize {
        self.pass(most, |_| {})
    }

    /// Takes until `gathered` has `wanted` bytes. False when they have not all come.
    pub fn gather(&mut self, gathered: &mut Vec<u8>, wanted: usize) -> bool {
        self.pass(wanted.saturating_sub(gathered.len()), |piece| gathered.extend_from_slice(piece));
        gathered.len() >= wanted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_taken_once_and_in_order_across_buffers() {
        let mut inbox = Inbox::default();
        for part in [&b"abc"[..], b"", b"defgh"] {
            inbox.push(IoBuf::copy_of(part).unwrap());
        }
        let mut gathered = Vec::new();
        assert!(inbox.gather(&mut gathered, 2) && gathered == b"ab");
        assert_eq!(inbox.skip(2), 2);
        let mut rest = [0; 8];
        assert_eq!(inbox.take(&mut rest), 4);
        assert_eq!(&rest[..4], b"efgh");
        assert!(inbox.is_empty() && !inbox.gather(&mut gathered, 3));
    }
}
