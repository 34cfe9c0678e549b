//! The side of a session that listens: whom a core lets in.

use super::proof::{self, Sealed};
use super::{Accepted, Greeting, Identity};
use crate::{CloseReason, ConnId, Env, Frame, Protection};
use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use wire::access::{Caller, Clients, Denial, Keyring, SessionClaim};
use wire::control::Role;
use wire::{FrameKind, Status};

/// Connections of one core that have not been let in yet. Honest peers leave that state within two round trips.
pub const WAITING_MAX: usize = 512;

/// Refusals since they were last taken.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Denials {
    /// How many, by reason.
    pub counts: BTreeMap<Denial, u64>,
    /// The last one, and who got it.
    pub last: Option<(Denial, SocketAddr)>,
}

impl Denials {
    /// Counts one.
    pub fn add(&mut self, denial: Denial, from: SocketAddr) {
        *self.counts.entry(denial).or_default() += 1;
        self.last = Some((denial, from));
    }

    /// Counts those of another core, too.
    pub fn merge(&mut self, other: Self) {
        other.counts.into_iter().for_each(|(denial, count)| *self.counts.entry(denial).or_default() += count);
        self.last = other.last.or(self.last);
    }
}

/// What a frame of a peer that is not let in yet comes to.
#[derive(Debug)]
pub enum HandshakeEvent {
    /// The proof goes on.
    More,
    /// The owner closes the connection, after what is queued.
    Refused,
    /// It is no hello. The owner closes the connection.
    Garbage,
    /// Who calls, and `Status::Ok` or why it is refused. The owner may have further reasons, and then calls `Gate::answer`.
    Hello(Greeting, Status),
}

#[derive(Debug, Default)]
pub struct Gate {
    /// The owner replaces it, and then has each connection `review`ed.
    pub keyring: Arc<Keyring>,
    /// The owner takes them, to count and log them.
    pub denials: Denials,
    /// The oldest first.
    waiting: VecDeque<(ConnId, IpAddr)>,
}

impl Gate {
    /// One with this keyring.
    pub fn new(keyring: Arc<Keyring>) -> Self {
        Self { keyring, ..Self::default() }
    }

    /// Takes `Event::Accepted`. When too many wait, the owner has to close the returned connection: the oldest of the address
    /// with the most. So peers that say nothing keep nobody out.
    pub fn accept(
        &mut self,
        env: &mut dyn Env,
        conn: ConnId,
        from: SocketAddr,
    ) -> (Accepted, Option<ConnId>) {
        if !self.keyring.is_open() {
            env.protect(conn, Protection::Pending);
        }
        self.waiting.push_back((conn, from.ip()));
        let surplus = if self.waiting.len() > WAITING_MAX { self.take_surplus() } else { None };
        (Accepted::new(conn, from, env.now()), surplus)
    }

    fn take_surplus(&mut self) -> Option<ConnId> {
        let mut counts: BTreeMap<IpAddr, usize> = BTreeMap::new();
        self.waiting.iter().for_each(|(_, from)| *counts.entry(*from).or_default() += 1);
        let most = counts.values().max();
        let at = self.waiting.iter().position(|(_, from)| counts.get(from) == most)?;
        self.waiting.remove(at).map(|(conn, _)| conn)
    }

    /// The owner forgets a connection. Bytes that were no frame count as a failed proof, unless the cluster is open: they were
    /// altered, or are somebody else's. Returns whether they were counted.
    pub fn closed(&mut self, peer: &Accepted, reason: CloseReason) -> bool {
        if peer.role.is_none() {
            self.waiting.retain(|(conn, _)| *conn != peer.conn);
        }
        let counts = matches!(reason, CloseReason::Protocol(_)) && !self.keyring.is_open();
        if counts {
            self.denials.add(Denial::BadProof, peer.from);
        }
        counts
    }

    /// Takes a frame of a peer that has no role yet.
    pub fn hear(
        &mut self,
        env: &mut dyn Env,
        peer: &mut Accepted,
        me: &Identity,
        frame: &Frame,
    ) -> HandshakeEvent {
        if let Some(ciphers) = &mut peer.ciphers {
            return match Sealed::open(frame, FrameKind::Proof, &mut ciphers.receive) {
                Some(Sealed { hello, encrypts, claim }) => {
                    peer.needs_encryption = encrypts || me.encrypts;
                    self.hear_hello(env, peer, me, &hello, claim)
                }
                None => self.refuse(env, peer, Denial::BadProof),
            };
        }
        if frame.header.kind != FrameKind::Proof {
            return self.hear_hello(env, peer, me, frame, SessionClaim::default());
        }
        let (secret, tag) = proof::named(frame);
        let Some((verifier, _)) = self.keyring.accepted.get(&secret) else {
            return match () {
                _ if me.cluster.is_some_and(|own| own.tag() != tag) => {
                    self.refuse(env, peer, Denial::OtherCluster)
                }
                _ if self.keyring.is_open() => self.refuse(env, peer, Denial::OpenCluster),
                _ if self.keyring.is_complete => self.refuse(env, peer, Denial::UnknownKey),
                _ => {
                    let _ = env.send(peer.conn, proof::refusal(Status::NoMetadata, None));
                    HandshakeEvent::Refused
                }
            };
        };
        let Some((reply, ciphers)) = proof::respond(env, verifier, frame) else {
            return self.refuse(env, peer, Denial::BadProof);
        };
        (peer.secret, peer.ciphers) = (Some(secret), Some(Box::new(ciphers)));
        // The cluster may have been open when it connected.
        env.protect(peer.conn, Protection::Pending);
        if env.send(peer.conn, reply).is_ok() { HandshakeEvent::More } else { HandshakeEvent::Refused }
    }

    fn refuse(&mut self, env: &mut dyn Env, peer: &Accepted, denial: Denial) -> HandshakeEvent {
        self.denials.add(denial, peer.from);
        let _ = env.send(peer.conn, proof::refusal(Status::DENIED, Some(denial)));
        HandshakeEvent::Refused
    }

    fn hear_hello(
        &mut self,
        env: &mut dyn Env,
        peer: &mut Accepted,
        me: &Identity,
        frame: &Frame,
        claim: SessionClaim,
    ) -> HandshakeEvent {
        let Some((greeting, status)) = me.check_caller(frame) else {
            return if self.keyring.is_open() {
                HandshakeEvent::Garbage
            } else {
                self.refuse(env, peer, Denial::NoKey)
            };
        };
        let (role, session) = (greeting.hello.role, greeting.hello.session);
        let caller = self.caller(peer, role).and_then(|caller| match caller.is_restricted() {
            true if claim.session() != session => Err(Denial::BadProof),
            _ => Ok(caller),
        });
        let status = match caller {
            _ if status == Status::WrongCluster => status,
            // The cluster may have been closed while this node was down.
            Ok(Caller::Keyless) if role == Role::Client && !self.keyring.is_complete => Status::NoMetadata,
            Ok(caller) => {
                peer.caller = caller;
                status
            }
            Err(denial) => {
                self.denials.add(denial, peer.from);
                peer.denial = Some(denial);
                // Programs that know no keys then say that they are too old.
                Status::WrongVersion
            }
        };
        HandshakeEvent::Hello(greeting, status)
    }

    /// Who a peer is by today's keyring, if it may have this role.
    fn caller(&self, peer: &Accepted, role: Role) -> Result<Caller, Denial> {
        let Some(secret) = peer.secret else {
            let is_admitted = match role {
                Role::Client => self.keyring.policy.clients == Clients::Both,
                Role::Node(_) => self.keyring.admits_keyless_nodes,
            };
            return if is_admitted { Ok(Caller::Keyless) } else { Err(Denial::NoKey) };
        };
        match (self.keyring.accepted.get(&secret), role) {
            (None, _) => Err(Denial::UnknownKey),
            (Some((_, caller)), Role::Client) | (Some((_, caller @ Caller::Node)), _) => Ok(caller.clone()),
            (Some(_), Role::Node(_)) => Err(Denial::NoRight),
        }
    }

    fn should_encrypt(&self, peer: &Accepted) -> bool {
        peer.secret.is_some() && (peer.needs_encryption || self.keyring.policy.encrypt)
    }

    /// Answers a hello. Returns whether the caller is let in; if not, the owner closes the connection after what is queued.
    pub fn answer(
        &mut self,
        env: &mut dyn Env,
        peer: &mut Accepted,
        me: &Identity,
        caller: &Greeting,
        incarnation: u64,
        status: Status,
    ) -> bool {
        let (mut ciphers, encrypts) = (peer.ciphers.take(), self.should_encrypt(peer));
        let answer = me.hello(caller.header.request, incarnation, status).and_then(|mut hello| {
            hello.header = hello.header.with_denial(peer.denial).with_restricted(peer.caller.is_restricted());
            let Some(ciphers) = &mut ciphers else { return Some(hello) };
            Sealed { hello, encrypts, claim: SessionClaim::default() }
                .seal(FrameKind::ProofReply, &mut ciphers.send)
        });
        if answer.is_none_or(|answer| env.send(peer.conn, answer).is_err()) || status != Status::Ok {
            return false;
        }
        self.waiting.retain(|(conn, _)| *conn != peer.conn);
        (peer.role, peer.session) = (Some(caller.hello.role), caller.hello.session);
        (peer.features, peer.is_encrypted) = (caller.header.flags, encrypts);
        env.protect(peer.conn, ciphers.filter(|_| encrypts).map_or(Protection::Clear, Protection::Encrypted));
        true
    }

    /// After a change of the keyring: whether a connection may stay. Its caller's rights are brought up to date.
    pub fn review(&self, peer: &mut Accepted) -> bool {
        let Some(role) = peer.role else { return true };
        let was_restricted = peer.caller.is_restricted();
        let Ok(caller) = self.caller(peer, role) else { return false };
        peer.caller = caller;
        peer.caller.is_restricted() == was_restricted && peer.is_encrypted == self.should_encrypt(peer)
    }
}
