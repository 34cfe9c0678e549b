//! A copy of the metadata for a program that reads it again and again. One client keeps it up to date by a watch; others, on any
//! thread, read it in place of the nodes. It has what the first one's key sees.

use super::{Cluster, FOLLOW_LIMIT, TURN};
use crate::Error;
use client::AdminDone;
use placement::{USERS, access, key, layers, users_of};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::ImageId;
use wire::access::Rights;
use wire::control::{Change, KeyValue};

/// What changes when somebody acts, or a node comes or goes. Reports change all the time.
const EVENTFUL: [&str; 8] = [
    key::IMAGES,
    layers::LAYERS,
    layers::SNAPSHOTS,
    layers::OPTIONS,
    key::POOLS,
    key::NODES,
    key::LIVE,
    access::KEYS,
];
/// The pause before a node whose own copy lags is asked again.
const LAG_PAUSE: Duration = Duration::from_millis(5);

#[derive(Default)]
struct Contents {
    items: BTreeMap<String, KeyValue>,
    events: u64,
    is_filled: bool,
}

/// See the module. Clones are the same copy.
#[derive(Clone, Default)]
pub struct Mirror(Arc<Mutex<Contents>>);

impl Mirror {
    fn contents(&self) -> MutexGuard<'_, Contents> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a prefix is one of stored keys, not a question to a node.
    pub(super) fn holds(prefix: &str) -> bool {
        !prefix.starts_with(access::ASK) && !prefix.starts_with(USERS)
    }

    /// The first keys with a prefix.
    pub fn below(&self, prefix: &str, most: usize) -> Vec<KeyValue> {
        let contents = self.contents();
        let items = contents.items.range(prefix.to_owned()..).take_while(|(key, _)| key.starts_with(prefix));
        items.take(most).map(|(_, item)| item.clone()).collect()
    }

    /// A number that grows when images, pools, nodes or keys change.
    pub fn events(&self) -> u64 {
        self.contents().events
    }

    fn apply(&self, changes: Vec<Change>) {
        let mut contents = self.contents();
        for change in changes {
            let (name, item) = match change {
                Change::Put(item) => (item.key.clone(), Some(item)),
                Change::Delete { key } => (key, None),
            };
            contents.events += u64::from(EVENTFUL.iter().any(|prefix| name.starts_with(prefix)));
            match item {
                Some(item) => contents.items.insert(name, item),
                None => contents.items.remove(&name),
            };
        }
        contents.is_filled = true;
    }
}

impl Cluster {
    /// What the client has to say, apart from the news for its mirror.
    pub(super) fn next_admin(&mut self) -> Option<AdminDone> {
        loop {
            match (self.client.next_admin()?, &self.feeds) {
                (AdminDone::Watch { ticket, changes, .. }, Some((own, mirror))) if ticket == *own => {
                    mirror.apply(changes)
                }
                (done, _) => return Some(done),
            }
        }
    }

    /// Copies the keys with these prefixes, in place of an earlier copy. It stays up to date while this client works.
    pub fn follow(&mut self, prefixes: &[&str]) -> Result<Mirror, Error> {
        let (mirror, deadline) = (Mirror::default(), Deadline::after(FOLLOW_LIMIT));
        self.feeds = Some((self.client.watch(prefixes), mirror.clone()));
        while !mirror.contents().is_filled {
            if deadline.passed() {
                return Err(Error::timed_out("a copy of the metadata", FOLLOW_LIMIT));
            }
            self.keep_up(TURN)?;
        }
        Ok(mirror)
    }

    /// Takes the news that come within this time, or the first of them.
    pub fn keep_up(&mut self, wait: Duration) -> Result<(), Error> {
        self.turn(wait)?;
        while self.next_admin().is_some() {}
        Ok(())
    }

    /// Returns when the copy has all that was committed before the call. That also shows that the key holds, and the voters answer.
    pub fn catch_up(&mut self) -> Result<(), Error> {
        let (wanted, deadline) = (self.first_keys(key::CLUSTER, 1)?.0, Deadline::after(FOLLOW_LIMIT));
        // A node answers this from its own copy, after it has sent that copy's changes.
        while self.first_keys(&users_of(ImageId(0)), 1)?.0 < wanted {
            if deadline.passed() {
                return Err(Error::timed_out("a node's copy of the metadata", FOLLOW_LIMIT));
            }
            self.pause(LAG_PAUSE)?;
        }
        Ok(())
    }

    /// From now on it reads a copy of all keys, which was made with these rights. Such a client is not for changes.
    pub fn read_from(&mut self, mirror: Mirror, rights: Rights) {
        self.source = Some((mirror, rights));
    }
}
