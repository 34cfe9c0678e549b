//! TLS beneath a connection. The cryptography is behind two traits; `Tunnel` moves bytes between them and the transport.

use crate::inbox::Inbox;
use crate::limits::PIECE_BYTES;
use crate::outbox::{self, Outbox, Piece};
use reactor::{ConnId, Env, Full, IoBuf};
use thiserror::Error;

/// Most bytes of content in one record of TLS.
const RECORD_BYTES: usize = 16 << 10;
/// Records are queued once they have this many bytes: with one more they still fit a buffer of 128 KiB.
const BATCH_BYTES: usize = 6 * RECORD_BYTES + RECORD_BYTES / 2;

/// Why a connection's TLS cannot continue.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum TlsError {
    /// The client has named a user who has no key.
    #[error("its user has no key here")]
    UnknownUser,
    /// The client has named this user, and has not proved that it has the key.
    #[error("it does not have the key of user {0:?}")]
    WrongKey(String),
    /// The key that it has proved is no longer valid.
    #[error("its key was removed or changed")]
    Revoked,
    /// Anything else, in the words of the library.
    #[error("{0}")]
    Failed(String),
}

/// The server's side of TLS.
pub trait TlsServer {
    /// Begins a session, whose client speaks first.
    fn accept(&self) -> Result<Box<dyn TlsSession>, TlsError>;
}

/// One connection's TLS. It does no I/O.
pub trait TlsSession: Send {
    /// Takes bytes that have come from the client. `read` follows until it gives nothing.
    fn feed(&mut self, records: &[u8]);
    /// Decrypts into a buffer, and says how many bytes: 0 when more have to come, `None` when the client has ended the session.
    /// Gives nothing before the client has proved its key.
    fn read(&mut self, into: &mut [u8]) -> Result<Option<usize>, TlsError>;
    /// Encrypts all of these bytes.
    fn write(&mut self, plain: &[u8]) -> Result<(), TlsError>;
    /// Tells the client that nothing follows.
    fn end(&mut self);
    /// What is to be sent. Whoever sends it empties it.
    fn outgoing(&mut self) -> &mut Vec<u8>;
    /// Whether the client has proved its key.
    fn is_established(&self) -> bool;
    /// Whether the key that the client has chosen is no longer valid.
    fn is_revoked(&self) -> bool;
}

/// What lies between a connection and its inbox and outbox.
pub(crate) struct Tunnel {
    pub(crate) session: Box<dyn TlsSession>,
    /// The transport's buffers whose content is in the inbox still. Keeping them has the client wait, as the inbox does without TLS.
    held: Vec<IoBuf>,
    /// Nothing more is decrypted.
    ended: bool,
}

impl Tunnel {
    pub(crate) fn new(session: Box<dyn TlsSession>) -> Self {
        Self { session, held: Vec::new(), ended: false }
    }

    /// Decrypts what has come into the inbox, in buffers that `buffer` gives.
    pub(crate) fn receive(
        &mut self,
        records: IoBuf,
        inbox: &mut Inbox,
        mut buffer: impl FnMut(usize) -> Option<IoBuf>,
    ) -> Result<(), TlsError> {
        if self.ended {
            return Ok(());
        }
        // These bytes may complete a record that has begun before them.
        let room = (records.len() + RECORD_BYTES).min(PIECE_BYTES);
        self.session.feed(records.as_slice());
        self.held.push(records);
        loop {
            let mut plain = buffer(room).ok_or_else(|| TlsError::Failed("out of memory".to_owned()))?;
            let filled = self.fill(plain.as_mut_slice().unwrap_or_default())?;
            plain.truncate(filled);
            inbox.push(plain);
            if filled < room {
                return Ok(());
            }
        }
    }

    fn fill(&mut self, into: &mut [u8]) -> Result<usize, TlsError> {
        let mut filled = 0;
        while let Some(rest) = into.get_mut(filled..).filter(|rest| !rest.is_empty()) {
            match self.session.read(rest)? {
                Some(0) => break,
                Some(len) => filled += len,
                None => {
                    self.ended = true;
                    break;
                }
            }
        }
        Ok(filled)
    }

    /// Takes nothing more from the client.
    pub(crate) fn stop(&mut self) {
        self.ended = true;
    }

    /// Lets the transport read on if the inbox wants more. False when it does, and no more will come.
    pub(crate) fn read_on(&mut self, inbox: &Inbox) -> bool {
        if inbox.wants_more() {
            self.held.clear();
        }
        !(self.ended && inbox.wants_more())
    }

    /// Encrypts all of the outbox and hands it over in order. With `last` nothing will follow.
    pub(crate) fn drain(
        &mut self,
        out: &mut Outbox,
        last: bool,
        mut to: impl FnMut(&[u8]) -> Result<(), Full>,
    ) -> Result<(), Full> {
        let session = &mut *self.session;
        let mut pass = |outgoing: &mut Vec<u8>, least: usize| {
            if outgoing.len() < least {
                return Ok(());
            }
            let passed = to(outgoing);
            outgoing.clear();
            passed
        };
        let drained = out.drain(|piece| {
            let plain = match &piece {
                Piece::Small(bytes) => *bytes,
                Piece::Large(buf) => buf.as_slice(),
            };
            plain.chunks(RECORD_BYTES).try_for_each(|record| {
                session.write(record).map_err(|_| Full)?;
                pass(session.outgoing(), BATCH_BYTES)
            })
        });
        drained.inspect_err(|Full| out.clear())?;
        if last {
            session.end();
        }
        pass(session.outgoing(), 1)
    }

    /// The same, onto a connection.
    pub(crate) fn send(
        &mut self,
        env: &mut dyn Env,
        conn: ConnId,
        out: &mut Outbox,
        last: bool,
    ) -> Result<(), Full> {
        self.drain(out, last, |records| env.send_bytes(conn, outbox::copy(env, records).ok_or(Full)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Inverts every byte. A zero from the client ends the session.
    #[derive(Default)]
    struct Inverted {
        incoming: Vec<u8>,
        outgoing: Vec<u8>,
    }

    impl TlsSession for Inverted {
        fn feed(&mut self, records: &[u8]) {
            self.incoming.extend(records);
        }
        fn read(&mut self, into: &mut [u8]) -> Result<Option<usize>, TlsError> {
            let len = self.incoming.iter().take(into.len()).take_while(|byte| **byte != 0).count();
            self.incoming.drain(..len).zip(into).for_each(|(byte, place)| *place = !byte);
            Ok((len > 0 || self.incoming.is_empty()).then_some(len))
        }
        fn write(&mut self, plain: &[u8]) -> Result<(), TlsError> {
            self.outgoing.extend(plain.iter().map(|byte| !byte));
            Ok(())
        }
        fn end(&mut self) {
            self.outgoing.push(0);
        }
        fn outgoing(&mut self) -> &mut Vec<u8> {
            &mut self.outgoing
        }
        fn is_established(&self) -> bool {
            true
        }
        fn is_revoked(&self) -> bool {
            false
        }
    }

    /// The transport's own handle: it reads on when that is the only one.
    fn receive(tunnel: &mut Tunnel, inbox: &mut Inbox, records: &[u8]) -> IoBuf {
        let given = IoBuf::copy_of(records).unwrap();
        tunnel.receive(given.clone(), inbox, |len| IoBuf::heap(len).ok()).unwrap();
        given
    }

    #[test]
    fn the_client_waits_until_all_that_was_decrypted_is_taken() {
        let (mut tunnel, mut inbox) = (Tunnel::new(Box::<Inverted>::default()), Inbox::default());
        let given = receive(&mut tunnel, &mut inbox, &[!1, !2, !3]);
        let mut taken = Vec::new();
        assert!(inbox.gather(&mut taken, 2) && tunnel.read_on(&inbox) && !given.is_unique());
        assert!(inbox.gather(&mut taken, 3) && tunnel.read_on(&inbox) && given.is_unique());
        assert_eq!(taken, [1, 2, 3]);
    }

    #[test]
    fn the_end_of_a_session_counts_when_nothing_is_left_to_take_or_to_answer() {
        for waits_for_answers in [false, true] {
            let (mut tunnel, mut inbox) = (Tunnel::new(Box::<Inverted>::default()), Inbox::default());
            let given = receive(&mut tunnel, &mut inbox, &[!1, 0]);
            assert!(tunnel.read_on(&inbox));
            inbox.stop_reading(inbox.newest().filter(|_| waits_for_answers));
            assert_eq!(inbox.skip(9), 1);
            assert_eq!((tunnel.read_on(&inbox), given.is_unique()), (waits_for_answers, !waits_for_answers));
            assert!(receive(&mut tunnel, &mut inbox, &[!2]).is_unique() && inbox.is_empty());
        }
    }

    #[test]
    fn a_long_answer_leaves_in_order_and_in_batches() {
        let (mut tunnel, mut out) = (Tunnel::new(Box::<Inverted>::default()), Outbox::default());
        out.small.push(1);
        out.payload(IoBuf::copy_of(&vec![2; 1 << 20]).unwrap());
        out.small.push(3);
        let mut sent = Vec::new();
        let collect = |batch: &[u8]| {
            assert!(batch.len() <= BATCH_BYTES + RECORD_BYTES);
            sent.extend_from_slice(batch);
            Ok(())
        };
        tunnel.drain(&mut out, true, collect).unwrap();
        assert!(out.is_empty() && sent == [&[!1][..], &vec![!2; 1 << 20], &[!3, 0]].concat());
    }
}
