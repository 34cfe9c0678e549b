//! A local copy of the metadata, for programs that read it often. One client keeps it up to date through a watch, and others, on
//! any thread, read it instead of asking the nodes. It holds what the key of the watching client may see below some prefixes. All else
//! is still read from the nodes.

use super::{CATCH_UP_TIMEOUT, Cluster, POLL_INTERVAL};
use crate::Error;
use client::{AdminDone, AdminTicket};
use placement::{USERS, access, key, layers, users_of};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::ImageId;
use wire::access::Rights;
use wire::control::{Change, KeyValue};
use wire::query::Query;
use wire::subscription::{is_covered, minimal_cover};

/// The prefixes that change only when somebody acts, or a node comes or goes. Reports are left out: they change all the time.
const EVENT_PREFIXES: [&str; 8] = [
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
struct MirrorState {
    items: BTreeMap<String, KeyValue>,
    prefixes: Vec<String>,
    events: u64,
    /// The last answer to `Query::ImageChanges`.
    image_changes: Option<u64>,
    is_filled: bool,
}

/// A mirror that a client keeps up to date, and the watch that delivers the changes.
pub(super) struct MirrorFeed {
    ticket: AdminTicket,
    mirror: Mirror,
}

/// A mirror that a client reads instead of asking the nodes, and the rights of the key that fills it.
pub(super) struct MirrorSource {
    pub mirror: Mirror,
    pub rights: Rights,
}

/// A shared handle to a local copy of the metadata.
#[derive(Clone, Default)]
pub struct Mirror(Arc<Mutex<MirrorState>>);

impl Mirror {
    fn contents(&self) -> MutexGuard<'_, MirrorState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether it has all keys with a prefix. Some prefixes name no stored keys, but are queries that a node answers.
    pub fn holds(&self, prefix: &str) -> bool {
        let is_query = prefix.starts_with(wire::query::QUERIES) || prefix.starts_with(USERS);
        !is_query && is_covered(prefix, &self.contents().prefixes)
    }

    /// Returns the first `limit` keys with a prefix.
    pub fn below(&self, prefix: &str, limit: usize) -> Vec<KeyValue> {
        let contents = self.contents();
        let items = contents.items.range(prefix.to_owned()..).take_while(|(key, _)| key.starts_with(prefix));
        items.take(limit).map(|(_, item)| item.clone()).collect()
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

            if EVENT_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
                contents.events += 1;
            }
            match item {
                Some(item) => contents.items.insert(name, item),
                None => contents.items.remove(&name),
            };
        }
        contents.is_filled = true;
    }
}

impl Cluster {
    /// Returns the client's next completion. Changes for the mirror are applied on the way, and not returned.
    pub(super) fn next_admin(&mut self) -> Option<AdminDone> {
        loop {
            match (self.client.next_admin()?, &self.mirror_feed) {
                (AdminDone::Watch { ticket, changes, .. }, Some(feed)) if ticket == feed.ticket => {
                    feed.mirror.apply(changes)
                }
                (done, _) => return Some(done),
            }
        }
    }

    /// Mirrors the keys with these prefixes, replacing any earlier mirror. It stays up to date while this client is polled.
    pub fn start_mirror(&mut self, prefixes: &[&str]) -> Result<Mirror, Error> {
        let mirror = Mirror::default();
        mirror.contents().prefixes =
            minimal_cover(prefixes.iter().map(|prefix| (*prefix).to_owned()).collect());
        let deadline = Deadline::after(CATCH_UP_TIMEOUT);
        let ticket = self.client.watch(prefixes);
        self.mirror_feed = Some(MirrorFeed { ticket, mirror: mirror.clone() });

        while !mirror.contents().is_filled {
            if deadline.passed() {
                return Err(Error::timed_out("a copy of the metadata", CATCH_UP_TIMEOUT));
            }
            self.poll_mirror(POLL_INTERVAL)?;
        }
        Ok(mirror)
    }

    /// Mirrors `of_state` and what else is read often, which is not the images: nodes select and search those.
    pub fn start_mirror_for_reads(&mut self, of_state: &[String]) -> Result<Mirror, Error> {
        let others = [
            key::CLUSTER,
            meta::CLUSTER_NAME,
            access::KEYS,
            access::KEY_USES,
            placement::tenants::TENANTS,
            placement::tenants::SUSPENDED,
            placement::quotas::QUOTAS,
        ];
        self.start_mirror(&Vec::from_iter(of_state.iter().map(String::as_str).chain(others)))
    }

    /// Counts an event of the mirror if any image has changed since the last call, although the mirror may not hold images.
    pub fn poll_image_changes(&mut self, mirror: &Mirror) -> Result<(), Error> {
        let changes = self.value(Query::ImageChanges.key())?;
        let mut contents = mirror.contents();
        contents.events += u64::from(changes != contents.image_changes);
        contents.image_changes = changes;
        Ok(())
    }

    /// Waits at most `wait` for changes, and applies those that have arrived.
    pub fn poll_mirror(&mut self, wait: Duration) -> Result<(), Error> {
        self.poll(wait)?;
        while self.next_admin().is_some() {}
        Ok(())
    }

    /// Waits until the mirror has all that was committed before the call. Success also shows that the key is still valid, and that
    /// the voters answer.
    pub fn catch_up(&mut self) -> Result<(), Error> {
        let wanted = self.read_page(key::CLUSTER, 1)?.revision;
        let deadline = Deadline::after(CATCH_UP_TIMEOUT);

        // A node answers this query from its own copy, after it has sent that copy's changes.
        while self.read_page(&users_of(ImageId(0)), 1)?.revision < wanted {
            if deadline.passed() {
                return Err(Error::timed_out("a node's copy of the metadata", CATCH_UP_TIMEOUT));
            }
            self.pause(LAG_PAUSE)?;
        }
        Ok(())
    }

    /// Whether the keys with a prefix are read from a mirror.
    pub(crate) fn mirrors(&self, prefix: &str) -> bool {
        self.mirror_source.as_ref().is_some_and(|source| source.mirror.holds(prefix))
    }

    /// Serves later reads from a mirror, which is filled with `rights`. The client must then make no changes.
    pub fn read_from(&mut self, mirror: Mirror, rights: Rights) {
        self.mirror_source = Some(MirrorSource { mirror, rights });
    }
}
