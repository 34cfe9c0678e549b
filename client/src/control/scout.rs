//! Looks for a better node, on a second connection, while the control connection stays.
//!
//! Leaving a node costs a snapshot and the outcome of the transactions in flight, and the next may be no better. So the client first
//! has another node answer a request. If that is an overdue renewal, it also keeps the lease alive, unless that has lapsed.

use crate::identity::{ClientIdentity, Plane};
use reactor::session::Link;
use reactor::{Backoff, Env, Event, Frame, Mono, frames};
use std::net::SocketAddr;
use wire::FrameKind;
use wire::control::{ControlMsg, MetaReply, MetaRequest};

/// How long one node is tried. It grows, since no node answers while the store has no quorum.
const ATTEMPT: Backoff = Backoff { min_ms: 250, max_ms: 6_000 };
/// The attempts after which that time doubles.
const ATTEMPTS_PER_DOUBLING: u32 = 4;
/// How long the present node may still take once another has answered, in milliseconds. Voters differ by less after an election.
const GRACE_MS: u64 = 350;
/// A connection carries one request.
const TICKET: u64 = 1;

struct ScoutAttempt {
    link: Link,
    addr: SocketAddr,
    request: MetaRequest,
}

#[derive(Default)]
pub(super) struct Scout {
    attempt: Option<ScoutAttempt>,
    attempts: u32,
    /// The node that has answered.
    found: Option<SocketAddr>,
    /// The end of the attempt, or of the grace after it.
    due_at: Mono,
}

impl Scout {
    pub(super) fn due_at(&self) -> Mono {
        self.due_at
    }

    /// Continues with the search among these addresses. Returns the one to move to.
    pub(super) fn poll(
        &mut self,
        env: &mut dyn Env,
        addrs: &[SocketAddr],
        request: MetaRequest,
    ) -> Option<SocketAddr> {
        if env.now() < self.due_at {
            return None;
        }
        self.end_attempt(env);
        self.due_at = env.now().plus_ms(ATTEMPT.pause_ms(self.attempts / ATTEMPTS_PER_DOUBLING));
        if self.found.is_some() {
            return self.found.take();
        }

        let addr = *addrs.get(self.attempts as usize % addrs.len().max(1))?;
        self.attempts = self.attempts.saturating_add(1);

        let mut link = Link::default();
        link.connect(env, addr);
        self.attempt = Some(ScoutAttempt { link, addr, request });
        None
    }

    /// The present node has made progress, so what was found before is no reason to leave it.
    pub(super) fn reset(&mut self, env: &mut dyn Env) {
        self.end_attempt(env);
        *self = Self::default();
    }

    pub(super) fn take_found(&mut self) -> Option<SocketAddr> {
        self.found.take()
    }

    pub(super) fn has_found(&self) -> bool {
        self.found.is_some()
    }

    pub(super) fn end_attempt(&mut self, env: &mut dyn Env) {
        if let Some(mut attempt) = self.attempt.take() {
            attempt.link.close(env);
        }
    }

    /// Takes an event if it is of the scout's connection. Returns whether it did.
    #[inline]
    pub(super) fn intercept(
        &mut self,
        env: &mut dyn Env,
        event: &Event,
        identity: &mut ClientIdentity,
    ) -> bool {
        let Some(ScoutAttempt { link, .. }) = &mut self.attempt else { return false };
        match event {
            Event::Connected { conn } if link.conn() == Some(*conn) => {
                identity.greet(env, link, Plane::Control)
            }
            Event::Frame { conn, frame } if link.conn() == Some(*conn) => self.on_frame(env, frame, identity),
            Event::Closed { conn, .. } if link.conn() == Some(*conn) => self.attempt = None,
            _ => return false,
        }
        true
    }

    #[cold]
    fn on_frame(&mut self, env: &mut dyn Env, frame: &Frame, identity: &ClientIdentity) {
        let Some(ScoutAttempt { link, addr, request }) = &mut self.attempt else { return };
        if matches!(frame.header.kind, FrameKind::Hello | FrameKind::ProofReply) {
            if let Some(Ok(greeting)) = link.answered(env, &identity.on(Plane::Control), None, frame)
                && greeting.header.group() == identity.group()
                && let Some(conn) = link.ready()
                && let Some(frame) =
                    frames::control(&ControlMsg::Meta { ticket: TICKET, request: request.clone() })
            {
                // A request that finds no room ends like one that gets no answer.
                let _ = env.send(conn, frame);
            }
            return;
        }

        let msg = frames::bytes_of(frame).and_then(|bytes| ControlMsg::decode(bytes).ok());
        if let Some(ControlMsg::MetaReply {
            reply: MetaReply::Lease { .. } | MetaReply::Range { .. }, ..
        }) = msg
            && link.ready().is_some()
        {
            self.found = Some(*addr);
            // If the client has to stay for now, this node is asked again.
            self.attempts = self.attempts.saturating_sub(1);
            self.due_at = env.now().plus_ms(GRACE_MS);
            self.end_attempt(env);
        }
    }
}
