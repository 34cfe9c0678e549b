//! A thread of `drystone map watch` that never waits for the cluster or a device: it follows the records of mapped images, and publishes
//! the metrics of ublk devices for `drystone attach`.

use crate::Error;
use crate::device::Backend;
use crate::record::Store;
use admin_cluster::cluster::{Contact, service_addresses};
use drystone::{AdminDone, AdminTicket, Change, Client, Hosting, Options};
use placement::layers::{Snapshot, snapshot_key};
use placement::{Image, ImageState, key};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::process::spawn_thread;

/// How often metrics are published.
const TURN: Duration = Duration::from_millis(250);

#[derive(Default)]
struct Followed {
    /// The keys of the images and snapshots that devices use.
    wanted: BTreeSet<String>,
    /// Those of which the next two tell.
    known: BTreeSet<String>,
    images: BTreeMap<String, Image>,
    snapshots: BTreeMap<String, Snapshot>,
}

impl Followed {
    fn start_again(&mut self, known: BTreeSet<String>) {
        self.known = known;
        self.images.clear();
        self.snapshots.clear();
    }

    fn apply(&mut self, change: Change) {
        match change {
            Change::Put(item) if item.key.starts_with(key::IMAGES) => {
                self.images.extend(serde_json::from_str(&item.value).map(|image| (item.key, image)));
            }
            Change::Put(item) => {
                self.snapshots.extend(serde_json::from_str(&item.value).map(|snapshot| (item.key, snapshot)));
            }
            Change::Delete { key } => {
                self.images.remove(&key);
                self.snapshots.remove(&key);
            }
        }
    }
}

/// The keys of a device's image, and of its snapshot.
fn keys_of(backend: &Backend) -> Option<(String, Option<String>)> {
    let (image, layer) = backend.source()?;
    Some((key::image(image), layer.map(|layer| snapshot_key(image, layer))))
}

/// Dropping it ends the thread.
pub struct Monitor(Arc<Mutex<Followed>>);

/// A client, and the keys that it watches.
struct Watcher {
    client: Client,
    watched: BTreeSet<String>,
    ticket: Option<AdminTicket>,
    has_answered: bool,
}

fn locked(followed: &Mutex<Followed>) -> MutexGuard<'_, Followed> {
    followed.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Monitor {
    /// Starts the thread, for the contact's cluster or else that of the service. Only one of a process `publishes`.
    pub fn start(contact: Contact, store: Store, publishes: bool) -> Result<Self, Error> {
        let monitor = Self(Arc::default());
        let followed = Arc::downgrade(&monitor.0);
        spawn_thread("monitor", move || {
            let mut watcher = None;
            let mut published = Vec::new();
            while let Some(followed) = followed.upgrade() {
                watcher = watcher.or_else(|| connect(&contact, &store));
                watcher = watcher.and_then(|watcher: Watcher| watcher.follow(&followed));
                if watcher.is_none() {
                    std::thread::park_timeout(TURN);
                }

                let usages = if publishes { attach_devices::usages() } else { Vec::new() };
                if usages != published && store.keep_usages(&usages).is_ok() {
                    published = usages;
                }
            }
        })?;
        Ok(monitor)
    }

    /// Follows what these devices are from the next turn on, and nothing else.
    pub fn set_devices<'a>(&self, backends: impl Iterator<Item = &'a Backend>) {
        let keys = backends.filter_map(keys_of).flat_map(|(image, snapshot)| [Some(image), snapshot]);
        locked(&self.0).wanted = keys.flatten().collect();
    }

    /// The size of the image that a device is.
    pub fn size_bytes(&self, backend: &Backend) -> Option<u64> {
        let followed = locked(&self.0);
        let image = followed.images.get(&key::image(backend.image()?))?;
        (image.state() == ImageState::Ready).then(|| image.disk_bytes())
    }

    /// Whether a device's image or snapshot seems to have been removed, or to have lost this name.
    pub fn misses(&self, backend: &Backend, name: &str) -> bool {
        let followed = locked(&self.0);
        let Some((image, snapshot)) = keys_of(backend) else { return false };
        if !followed.known.contains(snapshot.as_ref().unwrap_or(&image)) {
            return false;
        }

        let Some(image) = followed.images.get(&image) else { return true };
        let Some(snapshot) = snapshot else { return image.name != name };
        let snapshot = followed.snapshots.get(&snapshot).filter(|snapshot| !snapshot.hidden);
        snapshot.is_none_or(|snapshot| format!("{}@{}", image.name, snapshot.name) != name)
    }
}

impl Watcher {
    /// Takes changes for one turn, and returns itself unless its client has failed or is rejected.
    fn follow(mut self, followed: &Mutex<Followed>) -> Option<Self> {
        let wanted = locked(followed).wanted.clone();
        if wanted != self.watched {
            self.ticket = Some(self.client.watch(&Vec::from_iter(wanted.iter().map(String::as_str))));
            self.watched = wanted;
            self.has_answered = false;
            // A new watch tells of no removal before it.
            locked(followed).start_again(BTreeSet::new());
        }

        let turn = Deadline::after(TURN);
        while !turn.passed() {
            self.client.poll(Some(turn.remaining())).ok()?;
            while let Some(AdminDone::Watch { ticket, changes, .. }) = self.client.next_admin() {
                if Some(ticket) != self.ticket {
                    continue;
                }

                let mut followed = locked(followed);
                if !std::mem::replace(&mut self.has_answered, true) {
                    followed.start_again(self.watched.clone());
                }
                for change in changes {
                    followed.apply(change);
                }
            }
        }

        if self.client.rejection().is_some() {
            // The next client's watch begins with the records of the new metadata.
            locked(followed).start_again(BTreeSet::new());
            return None;
        }
        Some(self)
    }
}

fn connect(contact: &Contact, store: &Store) -> Option<Watcher> {
    let addresses = service_addresses(&contact.cluster.clone().or_else(|| store.service_cluster())?).ok()?;
    let key = contact.key.clone();
    let mut client =
        Client::with_key(&addresses.current(), Options::default(), Hosting::default(), key).ok()?;
    client.follow(&addresses);
    Some(Watcher { client, watched: BTreeSet::new(), ticket: None, has_answered: false })
}
