//! The side of a session that listens.

use super::{Greeting, Identity};
use crate::{Frame, Mono};
use wire::control::Role;
use wire::{SessionId, Status};

/// How long an accepted connection may take to say hello, in milliseconds.
const HELLO_TIMEOUT_MS: u64 = 5_000;

/// A connection that a peer has opened.
#[derive(Debug)]
pub struct Accepted {
    since: Mono,
    role: Option<Role>,
    session: SessionId,
    features: u8,
}

impl Accepted {
    /// One that has just been accepted.
    pub fn new(now: Mono) -> Self {
        Self { since: now, role: None, session: SessionId(0), features: 0 }
    }

    /// Who the peer is; `None` until it is let in. Until then its frames go to `Identity::check_caller`.
    #[inline]
    pub fn role(&self) -> Option<Role> {
        self.role
    }

    /// The peer's running instance; 0 until it is let in.
    pub fn session(&self) -> SessionId {
        self.session
    }

    /// Whether the peer knows a feature, given as a flag of the header.
    pub fn knows(&self, feature: u8) -> bool {
        self.features & feature != 0
    }

    /// Whether the peer has taken too long to say hello.
    pub fn is_overdue(&self, now: Mono) -> bool {
        self.role.is_none() && now > self.since.plus_ms(HELLO_TIMEOUT_MS)
    }

    /// The answer to a hello, for the owner to send; `None` when memory is short. `Status::Ok` lets the caller in; after
    /// any other the owner closes the connection.
    pub fn answer(
        &mut self,
        me: &Identity,
        caller: &Greeting,
        incarnation: u64,
        status: Status,
    ) -> Option<Frame> {
        if status == Status::Ok {
            self.role = Some(caller.hello.role);
            self.session = caller.hello.session;
            self.features = caller.header.flags;
        }
        me.hello(caller.header.request, incarnation, status)
    }
}
