//! The side of a session that listens: whom a core lets in.

use super::proof::{self, SealedHello};
use super::{Accepted, Greeting, Identity};
use crate::invariant::{OrBug, holds};
use crate::{CloseReason, ConnId, Env, Frame, Mono, Protection};
use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use wire::access::{Caller, Clients, Denial, Keyring, SessionClaim};
use wire::control::Role;
use wire::release::NODE_UPGRADE_STEP;
use wire::{FrameKind, Release, Status};

/// Connections of one core that have not been let in yet. Honest peers leave that state within two round trips.
pub const WAITING_MAX: usize = 512;

/// The least time between two lines about callers below the floor, in milliseconds. They try again many times a second.
const TOO_OLD_LOG_MS: u64 = 10_000;

/// Refusals since they were last taken.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Denials {
    /// How many, by reason.
    pub counts: BTreeMap<Denial, u64>,
    /// The last one, and who got it.
    pub last: Option<(Denial, SocketAddr)>,
}

impl Denials {
    /// Counts a refusal.
    pub fn add(&mut self, denial: Denial, from: SocketAddr) {
        *self.counts.entry(denial).or_default() += 1;
        self.last = Some((denial, from));
    }

    /// Adds the refusals of another core.
    pub fn merge(&mut self, other: Self) {
        for (denial, count) in other.counts {
            *self.counts.entry(denial).or_default() += count;
        }
        self.last = other.last.or(self.last);
    }
}

/// The outcome of a frame from a peer that is not let in yet.
#[derive(Debug)]
pub enum HandshakeEvent {
    /// The proof continues.
    More,
    /// The owner closes the connection, after what is queued.
    Refused,
    /// It is not a hello. The owner closes the connection.
    Garbage,
    /// Who calls, and `Status::Ok` or why it is refused. The owner may have further reasons, and then calls `Gate::answer`.
    Hello(Greeting, Status),
}

/// Authenticates the connections that one core accepts.
#[derive(Debug, Default)]
pub struct Gate {
    /// The owner replaces it, and then has each connection `review`ed.
    pub keyring: Arc<Keyring>,
    /// The owner takes them, to count and log them.
    pub denials: Denials,
    /// The connections that are not let in yet, the oldest first.
    waiting: VecDeque<(ConnId, IpAddr)>,
    /// When a caller below the floor may be logged next.
    log_too_old_at: Mono,
}

impl Gate {
    /// A gate with this keyring.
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
        let surplus = if self.waiting.len() > WAITING_MAX { self.evict_waiting().or_bug() } else { None };
        holds(self.waiting.len() <= WAITING_MAX);

        (Accepted::new(conn, from, env.now()), surplus)
    }

    fn evict_waiting(&mut self) -> Option<ConnId> {
        let mut counts: BTreeMap<IpAddr, usize> = BTreeMap::new();
        for (_, from) in &self.waiting {
            *counts.entry(*from).or_default() += 1;
        }

        let most = counts.values().max();
        let at = self.waiting.iter().position(|(_, from)| counts.get(from) == most)?;
        self.waiting.remove(at).map(|(conn, _)| conn)
    }

    /// The owner forgets a connection. Bytes that were not a frame count as a failed proof, unless the cluster is open: they were
    /// altered, or are somebody else's. Returns whether they were counted.
    pub fn closed(&mut self, peer: &Accepted, reason: CloseReason) -> bool {
        if peer.role.is_none() {
            self.waiting.retain(|(conn, _)| *conn != peer.conn);
        }

        let is_bad_proof = matches!(reason, CloseReason::Protocol(_)) && !self.keyring.is_open();
        if is_bad_proof {
            self.denials.add(Denial::BadProof, peer.from);
        }
        is_bad_proof
    }

    /// Takes a frame of a peer that has no role yet.
    pub fn on_frame(
        &mut self,
        env: &mut dyn Env,
        peer: &mut Accepted,
        me: &Identity,
        frame: &Frame,
    ) -> HandshakeEvent {
        if let Some(ciphers) = &mut peer.ciphers {
            let Some(sealed) = SealedHello::open(frame, FrameKind::Proof, &mut ciphers.receive) else {
                return self.refuse(env, peer, Denial::BadProof);
            };
            peer.needs_encryption = sealed.encrypts || me.encrypts;
            return self.on_hello(env, peer, me, &sealed.hello, sealed.claim);
        }

        if frame.header.kind == FrameKind::Proof {
            self.on_handshake(env, peer, me, frame)
        } else {
            self.on_hello(env, peer, me, frame, SessionClaim::default())
        }
    }

    /// Answers the first frame of a proof.
    fn on_handshake(
        &mut self,
        env: &mut dyn Env,
        peer: &mut Accepted,
        me: &Identity,
        frame: &Frame,
    ) -> HandshakeEvent {
        let secret = frame.header.secret_id();
        let Some((verifier, _)) = self.keyring.accepted.get(&secret) else {
            return self.refuse_unknown_secret(env, peer, me, frame.header.cluster_tag());
        };
        let Some((reply, ciphers)) = proof::respond(env, verifier, frame) else {
            return self.refuse(env, peer, Denial::BadProof);
        };
        peer.secret = Some(secret);
        peer.ciphers = Some(Box::new(ciphers));

        // The cluster may have been open when it connected.
        env.protect(peer.conn, Protection::Pending);
        if env.send(peer.conn, reply).is_ok() { HandshakeEvent::More } else { HandshakeEvent::Refused }
    }

    fn refuse_unknown_secret(
        &mut self,
        env: &mut dyn Env,
        peer: &Accepted,
        me: &Identity,
        cluster_tag: u32,
    ) -> HandshakeEvent {
        let denial = if me.cluster.is_some_and(|own| own.tag() != cluster_tag) {
            Denial::OtherCluster
        } else if self.keyring.is_open() {
            Denial::OpenCluster
        } else if self.keyring.is_complete {
            Denial::UnknownKey
        } else {
            // The key may be good: this node has not read the metadata yet.
            return Self::send_refusal(env, peer, Status::NoMetadata, None);
        };
        self.refuse(env, peer, denial)
    }

    fn refuse(&mut self, env: &mut dyn Env, peer: &Accepted, denial: Denial) -> HandshakeEvent {
        self.denials.add(denial, peer.from);
        Self::send_refusal(env, peer, Status::DENIED, Some(denial))
    }

    fn send_refusal(
        env: &mut dyn Env,
        peer: &Accepted,
        status: Status,
        denial: Option<Denial>,
    ) -> HandshakeEvent {
        // If the queue is full, the peer only misses the reason for which its connection is closed.
        let _ = env.send(peer.conn, proof::refusal(status, denial));
        HandshakeEvent::Refused
    }

    fn on_hello(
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
        if status == Status::WrongCluster {
            return HandshakeEvent::Hello(greeting, status);
        }

        let role = greeting.hello.role;
        if status == Status::WrongVersion {
            self.log_too_old(env.now(), role, peer.from);
        }

        let mut caller = self.caller(peer, role);
        // A restricted key must not speak as another client's session.
        if caller.as_ref().is_ok_and(Caller::is_restricted) && claim.session() != greeting.hello.session {
            caller = Err(Denial::BadProof);
        }

        let status = match caller {
            // The cluster may have been closed while this node was down.
            Ok(Caller::Keyless) if role == Role::Client && !self.keyring.is_complete => Status::NoMetadata,
            Ok(caller) => {
                peer.caller = caller;
                status
            }
            Err(denial) => {
                self.denials.add(denial, peer.from);
                peer.denial = Some(denial);
                // The caller reads the denial. Any status but `Ok` would do.
                Status::WrongVersion
            }
        };
        HandshakeEvent::Hello(greeting, status)
    }

    /// The caller itself can only report an unsupported version, so the step to take is named here.
    fn log_too_old(&mut self, now: Mono, role: Role, from: SocketAddr) {
        if now < self.log_too_old_at {
            return;
        }
        self.log_too_old_at = now.plus_ms(TOO_OLD_LOG_MS);

        let floor = Release::FLOOR;
        match role {
            Role::Client => {
                tracing::warn!(%from, "refused a client older than {floor}: install this release on its host, and restart it");
            }
            Role::Node(node) => {
                tracing::error!(%from, "refused node {node}, which runs a release older than {floor}: {NODE_UPGRADE_STEP}");
            }
        }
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
        // A backup job's connection leaves the site.
        let is_of_backup =
            matches!(&peer.caller, Caller::Key(key) if key.rights.role == wire::access::KeyRole::Backup);
        peer.secret.is_some() && (peer.needs_encryption || self.keyring.policy.encrypt || is_of_backup)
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
        let mut ciphers = peer.ciphers.take();
        let encrypts = self.should_encrypt(peer);
        let answer = me.hello(caller.header.request, incarnation, status).and_then(|mut hello| {
            hello.header = hello.header.with_denial(peer.denial).with_restricted(peer.caller.is_restricted());
            let Some(ciphers) = &mut ciphers else { return Some(hello) };
            SealedHello { hello, encrypts, claim: SessionClaim::default() }
                .seal(FrameKind::ProofReply, &mut ciphers.send)
        });

        let is_sent = answer.is_some_and(|answer| env.send(peer.conn, answer).is_ok());
        if !is_sent || status != Status::Ok {
            return false;
        }

        self.waiting.retain(|(conn, _)| *conn != peer.conn);
        peer.role = Some(caller.hello.role);
        peer.session = caller.hello.session;
        peer.is_encrypted = encrypts;

        let protection = match ciphers {
            Some(ciphers) if encrypts => Protection::Encrypted(ciphers),
            _ => Protection::Clear,
        };
        env.protect(peer.conn, protection);
        true
    }

    /// After a change of the keyring: whether a connection may stay. Its caller's rights are brought up to date.
    pub fn review(&self, peer: &mut Accepted) -> bool {
        // A peer that is not let in yet is checked against the new keyring at its hello.
        let Some(role) = peer.role else { return true };

        let was_restricted = peer.caller.is_restricted();
        let Ok(caller) = self.caller(peer, role) else { return false };
        peer.caller = caller;
        peer.caller.is_restricted() == was_restricted && peer.is_encrypted == self.should_encrypt(peer)
    }
}
