//! One service's sessions, the links that lead to them, and tickets for downloads. Each stands for a key, and lives in memory only.

use admin_cluster::Error;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;
use wire::access::Key;

/// How a session's token begins.
pub(crate) const SESSION_PREFIX: &str = "dss1-";
pub(crate) const LINK_LIFETIME: Duration = Duration::from_secs(5 * 60);
pub(crate) const DOWNLOAD_LIFETIME: Duration = Duration::from_secs(60);
const SESSION_IDLE_TIMEOUT: Duration = Duration::from_secs(30 * 60);
const SESSION_LIFETIME: Duration = Duration::from_secs(24 * 3600);
const TOKEN_RANDOM_BYTES: usize = 32;

// All kinds count together.
const TICKETS_PER_KEY_MAX: usize = 64;
const TICKETS_MAX: usize = 1024;

/// A SHA-256 that stands for a secret in maps. Their comparisons do not take constant time, and would leak the secret itself.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Digest(pub [u8; SHA256_OUTPUT_LEN]);

impl Digest {
    pub fn of(text: &str) -> Self {
        let mut bytes = [0; SHA256_OUTPUT_LEN];
        bytes.copy_from_slice(digest(&SHA256, text.as_bytes()).as_ref());
        Self(bytes)
    }

    pub fn to_base64(self) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(self.0)
    }

    pub fn of_key(key: Option<Key>) -> Self {
        match key {
            Some(key) => Self::of(&key.reveal()),
            None => Self::of(""),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum TokenKind {
    Link,
    Session,
    Download,
}

impl TokenKind {
    pub fn lifetime(self) -> Duration {
        match self {
            Self::Link => LINK_LIFETIME,
            Self::Session => SESSION_LIFETIME,
            Self::Download => DOWNLOAD_LIFETIME,
        }
    }

    pub fn new_token(self) -> Result<String, Error> {
        let prefix = if self == Self::Session { SESSION_PREFIX } else { "" };
        let secret = BASE64_URL_SAFE_NO_PAD.encode(support_os::random_bytes::<TOKEN_RANDOM_BYTES>()?);
        Ok(format!("{prefix}{secret}"))
    }
}

/// What a token stands for.
#[derive(Clone, Copy)]
pub(crate) struct Ticket {
    kind: TokenKind,
    /// In a cluster without keys, a ticket has none either.
    pub key: Option<Key>,
    owner: Digest,
    expires: Instant,
    last_used: Instant,
    /// When the cluster was last asked about a ticket that is shared with other services. `None` if it is not shared.
    pub checked: Option<Instant>,
}

impl Ticket {
    pub fn new(kind: TokenKind, key: Option<Key>, lifetime: Duration, now: Instant) -> Self {
        Self { kind, key, owner: Digest::of_key(key), expires: now + lifetime, last_used: now, checked: None }
    }

    fn is_valid(&self, now: Instant) -> bool {
        now < self.expires && now < self.last_used + SESSION_IDLE_TIMEOUT
    }
}

#[derive(Default)]
pub(crate) struct Sessions {
    /// The tickets, by the digests of their tokens.
    tickets: BTreeMap<Digest, Ticket>,
    /// The tokens that have ended here, and that other services may still accept.
    pub withdrawn: BTreeSet<Digest>,
}

impl Sessions {
    /// Creates a ticket that only this service knows, and returns its token.
    pub fn issue(&mut self, kind: TokenKind, key: Option<Key>, now: Instant) -> Result<String, Error> {
        let token = kind.new_token()?;
        self.insert(&token, Ticket::new(kind, key, kind.lifetime(), now));
        Ok(token)
    }

    pub fn insert(&mut self, token: &str, ticket: Ticket) {
        let token_digest = Digest::of(token);
        if !self.tickets.contains_key(&token_digest)
            && let Some(victim) = self.owner_to_evict(ticket.owner)
        {
            self.evict_least_recently_used(victim);
        }
        self.tickets.insert(token_digest, ticket);
    }

    /// A key at its own limit gives up one of its tickets. At the total limit, the key that has most does.
    fn owner_to_evict(&self, requester: Digest) -> Option<Digest> {
        let mut counts = BTreeMap::<Digest, usize>::new();
        for ticket in self.tickets.values() {
            *counts.entry(ticket.owner).or_default() += 1;
        }

        if counts.get(&requester).is_some_and(|count| *count >= TICKETS_PER_KEY_MAX) {
            return Some(requester);
        }
        if self.tickets.len() < TICKETS_MAX {
            return None;
        }

        let (owner, _) = counts.into_iter().max_by_key(|(_, count)| *count)?;
        Some(owner)
    }

    /// Downloads go first, so that many of them end no session.
    fn evict_least_recently_used(&mut self, owner: Digest) {
        let owned = self.tickets.iter().filter(|(_, ticket)| ticket.owner == owner);
        if let Some((&token_digest, _)) =
            owned.min_by_key(|(_, ticket)| (ticket.kind != TokenKind::Download, ticket.last_used))
        {
            self.revoke(token_digest);
        }
    }

    /// Returns the token's ticket if it is valid and of this kind. That uses a link up, and keeps a session alive.
    pub fn redeem(&mut self, kind: TokenKind, token: &str, now: Instant) -> Option<Ticket> {
        let token_digest = Digest::of(token);
        let ticket = self.tickets.get_mut(&token_digest)?;
        if ticket.kind != kind || !ticket.is_valid(now) {
            return None;
        }

        match kind {
            TokenKind::Link => self.tickets.remove(&token_digest),
            TokenKind::Session | TokenKind::Download => {
                ticket.last_used = now;
                Some(*ticket)
            }
        }
    }

    pub fn revoke(&mut self, token_digest: Digest) {
        let was_shared = self.tickets.remove(&token_digest).is_some_and(|ticket| ticket.checked.is_some());
        if was_shared && self.withdrawn.len() < TICKETS_MAX {
            self.withdrawn.insert(token_digest);
        }
    }

    pub fn revoke_all_of(&mut self, owner: Digest) {
        for token_digest in self.tokens_where(|ticket| ticket.owner == owner) {
            self.revoke(token_digest);
        }
    }

    pub fn shared_sessions(&self) -> Vec<Digest> {
        self.tokens_where(|ticket| ticket.kind == TokenKind::Session && ticket.checked.is_some())
    }

    fn tokens_where(&self, holds: impl Fn(&Ticket) -> bool) -> Vec<Digest> {
        self.tickets.iter().filter(|(_, ticket)| holds(ticket)).map(|(token, _)| *token).collect()
    }

    pub fn sweep(&mut self, now: Instant) {
        self.tickets.retain(|_, ticket| ticket.is_valid(now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_works_once_and_a_session_while_it_is_used() {
        let mut sessions = Sessions::default();
        let start = Instant::now();
        let link = sessions.issue(TokenKind::Link, None, start).unwrap();
        let late = sessions.issue(TokenKind::Link, None, start).unwrap();
        let busy = sessions.issue(TokenKind::Session, None, start).unwrap();
        let idle = sessions.issue(TokenKind::Session, None, start).unwrap();
        let mut redeems = |kind, token: &str, minutes: u64| {
            sessions.redeem(kind, token, start + Duration::from_secs(60 * minutes)).is_some()
        };

        assert!(!redeems(TokenKind::Session, &link, 0));
        assert!(!redeems(TokenKind::Link, &busy, 0));

        assert!(redeems(TokenKind::Link, &link, 4));
        assert!(!redeems(TokenKind::Link, &link, 4));
        assert!(!redeems(TokenKind::Link, &late, 5));

        for step in 1..72 {
            assert!(redeems(TokenKind::Session, &busy, 20 * step));
        }
        assert!(!redeems(TokenKind::Session, &idle, 30));
        assert!(!redeems(TokenKind::Session, &busy, 24 * 60));
    }

    #[test]
    fn one_key_displaces_only_its_own_sessions() {
        let mut sessions = Sessions::default();
        let now = Instant::now();
        let key = Some(Key::with_tag(1, wire::access::Secret::new([1; 32])));
        let other = sessions.issue(TokenKind::Session, key, now).unwrap();

        for _ in 0..2 * TICKETS_MAX {
            sessions.issue(TokenKind::Session, None, now).unwrap();
        }

        assert_eq!(sessions.tickets.len(), TICKETS_PER_KEY_MAX + 1);
        assert_eq!(sessions.redeem(TokenKind::Session, &other, now).unwrap().key, key);
    }
}
