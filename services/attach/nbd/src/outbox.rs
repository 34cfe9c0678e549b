//! What is to be sent to a client: small messages side by side, large payloads in their buffers.

use crate::limits::PIECE_BYTES;
use reactor::{ConnId, Env, Full, IoBuf};

/// Payloads up to this many bytes are copied after their header: cheaper than one more piece to send.
const COPY_BYTES_MAX: usize = 16 << 10;

/// Bytes to be sent with the end of this turn.
#[derive(Default)]
pub struct Outbox {
    /// Messages, and small payloads.
    pub small: Vec<u8>,
    /// Large payloads, each with the length that `small` had when it came.
    large: Vec<(usize, IoBuf)>,
}

impl Outbox {
    /// Appends a payload.
    pub fn payload(&mut self, payload: IoBuf) {
        if payload.len() <= COPY_BYTES_MAX {
            self.small.extend_from_slice(payload.as_slice());
        } else {
            self.large.push((self.small.len(), payload));
        }
    }

    /// Whether there is nothing to send.
    pub fn is_empty(&self) -> bool {
        self.small.is_empty() && self.large.is_empty()
    }

    /// Forgets everything.
    pub fn clear(&mut self) {
        self.small.clear();
        self.large.clear();
    }

    /// Hands over everything in order.
    pub fn drain(&mut self, mut to: impl FnMut(Piece<'_>) -> Result<(), Full>) -> Result<(), Full> {
        let mut at = 0;
        for (until, payload) in self.large.drain(..) {
            if let Some(piece) = self.small.get(at..until).filter(|piece| !piece.is_empty()) {
                to(Piece::Small(piece))?;
            }
            to(Piece::Large(payload))?;
            at = until;
        }
        if let Some(piece) = self.small.get(at..).filter(|piece| !piece.is_empty()) {
            to(Piece::Small(piece))?;
        }
        self.small.clear();
        Ok(())
    }

    /// Queues everything on a connection. Refused when the client does not take what was sent before.
    pub fn send(&mut self, env: &mut dyn Env, conn: ConnId) -> Result<(), Full> {
        self.drain(|piece| match piece {
            Piece::Large(buf) => env.send_bytes(conn, buf),
            // A longer buffer would come from the heap.
            Piece::Small(bytes) => bytes.chunks(PIECE_BYTES).try_for_each(|chunk| {
                let buf = copy(env, chunk).ok_or(Full)?;
                env.send_bytes(conn, buf)
            }),
        })
    }
}

/// A part of what is to be sent.
pub enum Piece<'a> {
    /// To be copied.
    Small(&'a [u8]),
    /// As it is.
    Large(IoBuf),
}

/// From the arena; where that is exhausted, from the heap: an answer frees more than it takes.
pub(crate) fn copy(env: &dyn Env, bytes: &[u8]) -> Option<IoBuf> {
    let Ok(mut buf) = env.alloc(bytes.len()) else { return IoBuf::copy_of(bytes).ok() };
    buf.as_mut_slice()?.copy_from_slice(bytes);
    Some(buf)
}
