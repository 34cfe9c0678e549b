//! The side of a session that connects.

use super::proof::{self, SealedHello};
use super::{Ciphers, Greeting, Identity, Refusal, Wait};
use crate::{ConnId, Env, Frame, Framing, Mono, Protection, frames};
use snow::HandshakeState;
use std::net::SocketAddr;
use wire::access::{Denial, Key};
use wire::{FrameKind, Header, NodeId, Status};

/// The peer has not proved that it knows this side's key.
const BAD_PROOF: Refusal = Refusal::Denied(Denial::BadProof, None);

/// The state of a link's connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LinkStage {
    /// No connection.
    Down {
        /// When the next one may be made.
        retry_at: Mono,
    },
    /// The transport is connecting.
    Connecting(ConnId),
    /// The hello, or the proof before it, is sent and not answered.
    Greeting(ConnId),
    /// Ready.
    Up(ConnId),
    /// Closed by this side; `Event::Closed` follows. What still arrives does not count, as something before it may be missing.
    Closing(ConnId),
}

/// How long a peer may be silent.
#[derive(Clone, Copy, Debug)]
pub struct Keepalive {
    /// Until it is pinged, in milliseconds.
    pub ping_after_ms: u64,
    /// From the ping until it is disconnected.
    pub answer_ms: u64,
}

/// How far the proof of a secret is.
#[derive(Debug)]
enum ProofStage {
    /// The handshake has begun. The hello with this incarnation is next.
    Handshake(Box<HandshakeState>, u64),
    /// The hello is sent.
    Hello(Box<Ciphers>),
}

/// An outgoing connection, and those that follow it. The owner passes on the events of `conn`.
#[derive(Debug)]
pub struct Link {
    stage: LinkStage,
    /// Connections that have ended since the last success. What a success is the owner knows, and resets this.
    pub failures: u32,
    last_activity: Mono,
    pinged: Option<Wait>,
    /// The key that the connection was made with.
    key: Option<Key>,
    proving: Option<ProofStage>,
}

impl Default for Link {
    fn default() -> Self {
        let stage = LinkStage::Down { retry_at: Mono(0) };
        Self { stage, failures: 0, last_activity: Mono(0), pinged: None, key: None, proving: None }
    }
}

impl Link {
    /// The state of its connection.
    #[inline]
    pub fn stage(&self) -> LinkStage {
        self.stage
    }

    /// Its connection, at any stage.
    #[inline]
    pub fn conn(&self) -> Option<ConnId> {
        match self.stage {
            LinkStage::Down { .. } => None,
            LinkStage::Connecting(c) | LinkStage::Greeting(c) | LinkStage::Up(c) | LinkStage::Closing(c) => {
                Some(c)
            }
        }
    }

    /// Its connection, if that is ready.
    #[inline]
    pub fn ready(&self) -> Option<ConnId> {
        if let LinkStage::Up(conn) = self.stage { Some(conn) } else { None }
    }

    /// Starts a connection. One that it had before must have been closed.
    pub fn connect(&mut self, env: &mut dyn Env, addr: SocketAddr) -> ConnId {
        let conn = env.connect(addr, Framing::Frames);
        self.stage = LinkStage::Connecting(conn);
        self.record_activity(env.now());
        conn
    }

    /// Takes `Event::Connected`, and says hello or begins the proof. False when the connection was closed meanwhile: it says nothing then,
    /// and `incarnation` is unused.
    pub fn connected(&mut self, env: &mut dyn Env, me: &Identity, incarnation: u64) -> bool {
        let LinkStage::Connecting(conn) = self.stage else { return false };
        self.stage = LinkStage::Greeting(conn);
        self.record_activity(env.now());
        self.key = me.key;
        self.proving = None;

        let first = match me.key {
            None => me.hello(0, incarnation, Status::Ok),
            Some(key) => proof::begin(env, key).map(|(first, noise)| {
                env.protect(conn, Protection::Pending);
                self.proving = Some(ProofStage::Handshake(noise, incarnation));
                first
            }),
        };
        self.send_or_close(env, conn, first);
        true
    }

    fn send_or_close(&mut self, env: &mut dyn Env, conn: ConnId, frame: Option<Frame>) {
        if frame.is_none_or(|frame| env.send(conn, frame).is_err()) {
            self.close(env);
        }
    }

    /// The connection, if it was made with another key than this one. The owner replaces it before nodes drop the old key.
    pub fn outdated(&self, key: Option<Key>) -> Option<ConnId> {
        let (LinkStage::Greeting(conn) | LinkStage::Up(conn)) = self.stage else { return None };
        (self.key != key).then_some(conn)
    }

    /// Takes a frame of the proof or the answer to the hello, which must come from `node` if that is given. The link is then up, or closing after
    /// a refusal. `None` when the frame decides nothing.
    pub fn answered(
        &mut self,
        env: &mut dyn Env,
        me: &Identity,
        node: Option<NodeId>,
        frame: &Frame,
    ) -> Option<Result<Greeting, Refusal>> {
        // Frames may still arrive on a connection that this side has closed.
        let LinkStage::Greeting(conn) = self.stage else { return None };
        self.record_activity(env.now());

        let header = &frame.header;
        let is_refused = header.kind == FrameKind::ProofReply && header.status != Status::Ok;
        let answer = match self.proving.take() {
            None => me.check_answer(frame, node),
            Some(_) if is_refused => match header.denial() {
                Some(denial) => Err(Refusal::Denied(denial, None)),
                None => Err(Refusal::Refused(header.status)),
            },
            Some(ProofStage::Handshake(mut noise, incarnation)) => {
                if let Some(ciphers) = proof::finish(&mut noise, frame) {
                    self.send_sealed_hello(env, conn, me, incarnation, ciphers);
                    return None;
                }
                Err(BAD_PROOF)
            }
            Some(ProofStage::Hello(ciphers)) => Self::open_answer(env, conn, me, node, frame, ciphers),
        };

        match answer {
            Ok(_) => self.stage = LinkStage::Up(conn),
            Err(_) => self.close(env),
        }
        Some(answer)
    }

    fn send_sealed_hello(
        &mut self,
        env: &mut dyn Env,
        conn: ConnId,
        me: &Identity,
        incarnation: u64,
        mut ciphers: Ciphers,
    ) {
        let frame = me.hello(0, incarnation, Status::Ok).and_then(|hello| {
            let sealed = SealedHello { hello, encrypts: me.encrypts, claim: me.claim };
            sealed.seal(FrameKind::Proof, &mut ciphers.send)
        });

        self.proving = Some(ProofStage::Hello(Box::new(ciphers)));
        self.send_or_close(env, conn, frame);
    }

    /// Decrypts and checks the answer to the hello, and gives the connection the protection that was agreed.
    fn open_answer(
        env: &mut dyn Env,
        conn: ConnId,
        me: &Identity,
        node: Option<NodeId>,
        frame: &Frame,
        mut ciphers: Box<Ciphers>,
    ) -> Result<Greeting, Refusal> {
        let answer =
            SealedHello::open(frame, FrameKind::ProofReply, &mut ciphers.receive).ok_or(BAD_PROOF)?;
        if me.encrypts && !answer.encrypts {
            return Err(BAD_PROOF);
        }
        let greeting = me.check_answer(&answer.hello, node)?;

        let protection = if answer.encrypts { Protection::Encrypted(ciphers) } else { Protection::Clear };
        env.protect(conn, protection);
        Ok(greeting)
    }

    /// Closes the connection, if there is one and that has not been done.
    pub fn close(&mut self, env: &mut dyn Env) {
        if let LinkStage::Connecting(conn) | LinkStage::Greeting(conn) | LinkStage::Up(conn) = self.stage {
            env.close(conn, false);
            self.stage = LinkStage::Closing(conn);
        }
    }

    /// Lets go of a connection that is no longer needed, after what is queued has been sent. The link is down at once,
    /// and the connection's remaining events are not its own.
    pub fn release(&mut self, env: &mut dyn Env) {
        match self.stage {
            LinkStage::Up(conn) => env.close(conn, true),
            _ => self.close(env),
        }
        self.stage = LinkStage::Down { retry_at: Mono(0) };
    }

    /// Takes `Event::Closed`, and counts a failure.
    pub fn closed(&mut self, retry_at: Mono) {
        self.stage = LinkStage::Down { retry_at };
        self.failures = self.failures.saturating_add(1);
    }

    /// Like `closed`, with a retry after a pause that is shortened at random: all who were connected to a node lose it in the
    /// same moment, and would otherwise come back together each time. Returns when that is.
    pub fn back_off(&mut self, env: &mut dyn Env, pause_ms: u64) -> Mono {
        let retry_at = env.now().plus_ns(env.shortened_ns(pause_ms));
        self.closed(retry_at);
        retry_at
    }

    /// Notes a sign of life.
    #[inline]
    pub fn record_activity(&mut self, now: Mono) {
        self.last_activity = now;
        self.pinged = None;
    }

    /// Closes a connection whose hello has been unanswered for longer than this.
    pub fn expire_hello(&mut self, env: &mut dyn Env, timeout_ms: u64) {
        if matches!(self.stage, LinkStage::Greeting(_)) && env.now() > self.last_activity.plus_ms(timeout_ms)
        {
            self.close(env);
        }
    }

    /// Pings a silent peer, and disconnects one that stays silent. `late`: this side did not run for a while.
    pub fn poll_keepalive(&mut self, env: &mut dyn Env, keepalive: Keepalive, late: bool) {
        let (LinkStage::Greeting(conn) | LinkStage::Up(conn)) = self.stage else { return };
        let now = env.now();

        if let Some(wait) = &mut self.pinged {
            if wait.is_over(now, keepalive.answer_ms, late) {
                self.close(env);
            }
        } else if now >= self.last_activity.plus_ms(keepalive.ping_after_ms) {
            self.pinged = Some(Wait::new(now));
            // A proof must not be interrupted, and serves as the ping. So do the frames of a queue that is too full for one.
            if self.proving.is_none() {
                let _ = env.send(conn, frames::bare(Header::new(FrameKind::Ping, 0)));
            }
        }
    }
}
