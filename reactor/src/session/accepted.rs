//! One connection on the side that listens. The core's `Gate` moves it on.

use super::Ciphers;
use crate::{ConnId, Mono};
use std::net::SocketAddr;
use wire::SessionId;
use wire::access::{Caller, Denial, SecretId};
use wire::control::Role;

/// How long an accepted connection may take to say hello, in milliseconds.
const HELLO_TIMEOUT_MS: u64 = 5_000;

/// A connection that a peer has opened.
#[derive(Debug)]
pub struct Accepted {
    pub(super) conn: ConnId,
    pub(super) from: SocketAddr,
    pub(super) since: Mono,
    pub(super) role: Option<Role>,
    pub(super) session: SessionId,
    pub(super) caller: Caller,
    pub(super) secret: Option<SecretId>,
    /// From the first step of the proof until the hello is answered.
    pub(super) ciphers: Option<Box<Ciphers>>,
    /// One of the two sides always wants encryption on this kind of connection.
    pub(super) needs_encryption: bool,
    pub(super) is_encrypted: bool,
    /// What the answer to its hello is to say.
    pub(super) denial: Option<Denial>,
}

impl Accepted {
    pub(super) fn new(conn: ConnId, from: SocketAddr, now: Mono) -> Self {
        Self {
            conn,
            from,
            since: now,
            role: None,
            session: SessionId(0),
            caller: Caller::Keyless,
            secret: None,
            ciphers: None,
            needs_encryption: false,
            is_encrypted: false,
            denial: None,
        }
    }

    /// The peer's role; `None` until it is let in. Until then its frames go to `Gate::on_frame`.
    #[inline]
    pub fn role(&self) -> Option<Role> {
        self.role
    }

    /// The peer's address.
    pub fn from(&self) -> SocketAddr {
        self.from
    }

    /// Who the peer has proved to be.
    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// The secret that the peer has named in its proof.
    pub fn secret(&self) -> Option<SecretId> {
        self.secret
    }

    /// The peer's running instance; 0 until it is let in.
    pub fn session(&self) -> SessionId {
        self.session
    }

    /// Whether the peer has taken too long to say hello.
    pub fn is_overdue(&self, now: Mono) -> bool {
        self.role.is_none() && now > self.since.plus_ms(HELLO_TIMEOUT_MS)
    }
}
