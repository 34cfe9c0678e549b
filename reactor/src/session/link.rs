//! The side of a session that connects.

use super::{Greeting, Identity, Refusal, Wait};
use crate::{ConnId, Env, Frame, Framing, Mono, frames};
use std::net::SocketAddr;
use wire::{FrameKind, Header, NodeId, Status};

/// How far a link is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stage {
    /// No connection.
    Down {
        /// When the next one may be made.
        retry_at: Mono,
    },
    /// The transport is connecting.
    Connecting(ConnId),
    /// The hello is sent and not answered.
    Greeting(ConnId),
    /// Ready.
    Up(ConnId),
    /// Closed by this side; `Event::Closed` follows. What still arrives does not count, as something before it may be missing.
    Closing(ConnId),
}

/// A pause that doubles with each failure.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    /// The first one, in milliseconds.
    pub min_ms: u64,
    /// The longest.
    pub max_ms: u64,
}

impl Backoff {
    /// The pause after this many earlier failures.
    pub fn pause_ms(self, failures: u32) -> u64 {
        self.min_ms.saturating_mul(1 << failures.min(32)).min(self.max_ms)
    }
}

/// How long a peer may be silent.
#[derive(Clone, Copy, Debug)]
pub struct Patience {
    /// Until it is pinged, in milliseconds.
    pub ping_after_ms: u64,
    /// From the ping until it is disconnected.
    pub answer_ms: u64,
}

/// An outgoing connection, and those that follow it. The owner passes on the events of `conn`.
#[derive(Debug)]
pub struct Link {
    stage: Stage,
    /// Connections that have ended since the last success. What a success is the owner knows, and resets this.
    pub failures: u32,
    last_heard: Mono,
    pinged: Option<Wait>,
}

impl Default for Link {
    fn default() -> Self {
        Self { stage: Stage::Down { retry_at: Mono(0) }, failures: 0, last_heard: Mono(0), pinged: None }
    }
}

impl Link {
    /// How far it is.
    #[inline]
    pub fn stage(&self) -> Stage {
        self.stage
    }

    /// Its connection, at any stage.
    #[inline]
    pub fn conn(&self) -> Option<ConnId> {
        match self.stage {
            Stage::Down { .. } => None,
            Stage::Connecting(c) | Stage::Greeting(c) | Stage::Up(c) | Stage::Closing(c) => Some(c),
        }
    }

    /// Its connection, if that is ready.
    #[inline]
    pub fn ready(&self) -> Option<ConnId> {
        if let Stage::Up(conn) = self.stage { Some(conn) } else { None }
    }

    /// Starts a connection. One that it had before must have been closed.
    pub fn connect(&mut self, env: &mut dyn Env, addr: SocketAddr) -> ConnId {
        let conn = env.connect(addr, Framing::Frames);
        self.stage = Stage::Connecting(conn);
        self.heard(env.now());
        conn
    }

    /// Takes `Event::Connected`, and says hello. False when the connection was closed meanwhile: it says nothing then,
    /// and `incarnation` is unused.
    pub fn connected(&mut self, env: &mut dyn Env, me: &Identity, incarnation: u64) -> bool {
        let Stage::Connecting(conn) = self.stage else { return false };
        self.stage = Stage::Greeting(conn);
        self.heard(env.now());
        if me.hello(0, incarnation, Status::Ok).is_none_or(|hello| env.send(conn, hello).is_err()) {
            self.close(env);
        }
        true
    }

    /// Takes the answer to the hello, which must come from `node` if that is given. The link is then up, or closing after
    /// a refusal. `None` when the frame decides nothing.
    pub fn answered(
        &mut self,
        env: &mut dyn Env,
        me: &Identity,
        node: Option<NodeId>,
        frame: &Frame,
    ) -> Option<Result<Greeting, Refusal>> {
        let Stage::Greeting(conn) = self.stage else { return None };
        self.heard(env.now());
        let answer = me.check_answer(frame, node);
        match answer {
            Ok(_) => self.stage = Stage::Up(conn),
            Err(_) => self.close(env),
        }
        Some(answer)
    }

    /// Closes the connection, if there is one and that has not been done.
    pub fn close(&mut self, env: &mut dyn Env) {
        if let Stage::Connecting(conn) | Stage::Greeting(conn) | Stage::Up(conn) = self.stage {
            env.close(conn, false);
            self.stage = Stage::Closing(conn);
        }
    }

    /// Lets go of a connection that is no longer needed, after what is queued has been sent. The link is down at once,
    /// and the connection's remaining events are not its own.
    pub fn release(&mut self, env: &mut dyn Env) {
        match self.stage {
            Stage::Up(conn) => env.close(conn, true),
            _ => self.close(env),
        }
        self.stage = Stage::Down { retry_at: Mono(0) };
    }

    /// Takes `Event::Closed`, and counts a failure.
    pub fn closed(&mut self, retry_at: Mono) {
        self.stage = Stage::Down { retry_at };
        self.failures = self.failures.saturating_add(1);
    }

    /// The same, to be retried after a pause that is shortened at random: all who were connected to a node lose it in the
    /// same moment, and would otherwise come back together each time. Returns when that is.
    pub fn back_off(&mut self, env: &mut dyn Env, pause_ms: u64) -> Mono {
        let retry_at = env.now().plus_ns(env.shortened_ns(pause_ms));
        self.closed(retry_at);
        retry_at
    }

    /// Notes a sign of life.
    #[inline]
    pub fn heard(&mut self, now: Mono) {
        self.last_heard = now;
        self.pinged = None;
    }

    /// Closes a connection whose hello has been unanswered for longer than this.
    pub fn expire_hello(&mut self, env: &mut dyn Env, timeout_ms: u64) {
        if matches!(self.stage, Stage::Greeting(_)) && env.now() > self.last_heard.plus_ms(timeout_ms) {
            self.close(env);
        }
    }

    /// Pings a silent peer, and disconnects one that stays silent. `late`: this side did not run for a while.
    pub fn watch(&mut self, env: &mut dyn Env, patience: Patience, late: bool) {
        let (Stage::Greeting(conn) | Stage::Up(conn)) = self.stage else { return };
        let now = env.now();
        match self.pinged.as_mut().map(|wait| wait.is_over(now, patience.answer_ms, late)) {
            Some(true) => self.close(env),
            None if now >= self.last_heard.plus_ms(patience.ping_after_ms) => {
                self.pinged = Some(Wait::new(now));
                // Refused when the queue is full: then the frames in it serve as well.
                let _ = env.send(conn, frames::bare(Header::new(FrameKind::Ping, 0)));
            }
            Some(false) | None => {}
        }
    }
}
