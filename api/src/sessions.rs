//! Sessions, and the links that lead to them. Each stands for a key, and lives in memory only.

use admin::Error;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use wire::access::Key;

/// How a session's token begins.
pub(crate) const SESSION_PREFIX: &str = "dss1-";
/// How long a link lasts.
pub(crate) const LINK_LIFE: Duration = Duration::from_secs(5 * 60);
/// How long a session lasts: without a request, and at all.
const SESSION_LIFE: (Duration, Duration) = (Duration::from_secs(30 * 60), Duration::from_secs(24 * 3600));
/// Sessions and links: of one key, and of all.
const TICKETS_MAX: (usize, usize) = (64, 1024);

/// Stands for a secret in tables, whose comparisons take longer the more is equal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Digest([u8; 32]);

impl Digest {
    pub fn of(text: &str) -> Self {
        Self(
            ring::digest::digest(&ring::digest::SHA256, text.as_bytes())
                .as_ref()
                .try_into()
                .unwrap_or_default(),
        )
    }

    pub fn text(&self) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(self.0)
    }

    pub fn of_key(key: Option<Key>) -> Self {
        Self::of(&key.map(|key| key.reveal()).unwrap_or_default())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Link,
    Session,
}

struct Ticket {
    purpose: Purpose,
    key: Option<Key>,
    owner: Digest,
    made: Instant,
    used: Instant,
}

impl Ticket {
    fn holds(&self, now: Instant) -> bool {
        match self.purpose {
            Purpose::Link => now < self.made + LINK_LIFE,
            Purpose::Session => now < self.used + SESSION_LIFE.0 && now < self.made + SESSION_LIFE.1,
        }
    }
}

/// See the module.
#[derive(Default)]
pub(crate) struct Sessions(BTreeMap<Digest, Ticket>);

impl Sessions {
    /// The token of a new one. At a bound it takes the place of one of the key that has most.
    pub fn issue(&mut self, purpose: Purpose, key: Option<Key>, now: Instant) -> Result<String, Error> {
        let owner = Digest::of_key(key);
        let mut counts = BTreeMap::<Digest, usize>::new();
        self.0.values().for_each(|ticket| *counts.entry(ticket.owner).or_default() += 1);
        let greediest =
            counts.iter().max_by_key(|(_, count)| **count).filter(|_| self.0.len() >= TICKETS_MAX.1);
        let yields = counts.get_key_value(&owner).filter(|(_, count)| **count >= TICKETS_MAX.0).or(greediest);
        let own = self.0.iter().filter(|(_, ticket)| yields.is_some_and(|(owner, _)| ticket.owner == *owner));
        if let Some(oldest) = own.min_by_key(|(_, ticket)| ticket.used).map(|(name, _)| *name) {
            self.0.remove(&oldest);
        }
        let prefix = if purpose == Purpose::Session { SESSION_PREFIX } else { "" };
        let token = format!("{prefix}{}", BASE64_URL_SAFE_NO_PAD.encode(support_os::random_bytes::<32>()?));
        self.0.insert(Digest::of(&token), Ticket { purpose, key, owner, made: now, used: now });
        Ok(token)
    }

    /// The key that a token stands for. A link is used up by this.
    pub fn redeem(&mut self, purpose: Purpose, token: &str, now: Instant) -> Option<Option<Key>> {
        let ticket =
            self.0.get_mut(&Digest::of(token)).filter(|it| it.purpose == purpose && it.holds(now))?;
        ticket.used = now;
        let key = ticket.key;
        if purpose == Purpose::Link {
            self.end(token);
        }
        Some(key)
    }

    pub fn end(&mut self, token: &str) {
        self.0.remove(&Digest::of(token));
    }

    pub fn end_all_of(&mut self, owner: Digest) {
        self.0.retain(|_, ticket| ticket.owner != owner);
    }

    pub fn sweep(&mut self, now: Instant) {
        self.0.retain(|_, ticket| ticket.holds(now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_works_once_and_a_session_while_it_is_used() {
        let (mut all, start) = (Sessions::default(), Instant::now());
        let at = |minutes: u64| start + Duration::from_secs(60 * minutes);
        let [link, late] = [(); 2].map(|()| all.issue(Purpose::Link, None, start).unwrap());
        let [busy, idle] = [(); 2].map(|()| all.issue(Purpose::Session, None, start).unwrap());
        let mut holds = |purpose, token: &str, minutes| all.redeem(purpose, token, at(minutes)).is_some();
        assert!(!holds(Purpose::Session, &link, 0) && !holds(Purpose::Link, &busy, 0));
        assert!(
            holds(Purpose::Link, &link, 4)
                && !holds(Purpose::Link, &link, 4)
                && !holds(Purpose::Link, &late, 5)
        );
        assert!((1..72).all(|turn| holds(Purpose::Session, &busy, 20 * turn)));
        assert!(!holds(Purpose::Session, &idle, 30) && !holds(Purpose::Session, &busy, 24 * 60));
    }

    #[test]
    fn one_key_displaces_only_its_own_sessions() {
        let (mut all, now) = (Sessions::default(), Instant::now());
        let key = Some(Key::with_tag(1, wire::access::Secret::new([1; 32])));
        let other = all.issue(Purpose::Session, key, now).unwrap();
        (0..2 * TICKETS_MAX.1).for_each(|_| drop(all.issue(Purpose::Session, None, now)));
        assert_eq!((all.0.len(), all.redeem(Purpose::Session, &other, now)), (TICKETS_MAX.0 + 1, Some(key)));
    }
}
