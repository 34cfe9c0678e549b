//! A thread of `drystone map watch` that never waits for the cluster or a device: it follows the sizes of mapped images, and publishes the
//! metrics of ublk devices for `drystone attach`.

use crate::Error;
use crate::device::Backend;
use crate::record::Store;
use admin::cluster::service_addresses;
use collections::{SortedMap, SortedSet};
use drystone::{AdminDone, AdminTicket, Change, Client, Options};
use placement::{Image, ImageState, key};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::Deadline;
use support_os::process::spawn_thread;
use wire::ImageId;

/// How often metrics are published.
const TURN: Duration = Duration::from_millis(250);

#[derive(Default)]
struct Followed {
    /// The images that devices use.
    wanted: SortedSet<ImageId>,
    /// Their records, by their keys.
    images: SortedMap<String, Image>,
}

#[derive(Clone, Default)]
pub struct Monitor(Arc<Mutex<Followed>>);

/// A client, and the images that it watches.
struct Watcher {
    client: Client,
    watched: SortedSet<ImageId>,
    ticket: Option<AdminTicket>,
}

impl Monitor {
    /// Starts the thread, for this cluster or else that of the service. It ends with `stop`.
    pub fn start(cluster: Option<String>, store: Store, stop: Stop) -> Result<Self, Error> {
        let monitor = Self::default();
        let own = monitor.clone();
        spawn_thread("monitor", move || {
            let (mut client, mut published) = (None, Vec::new());
            while !stop.is_requested() {
                client = client.or_else(|| connect(&cluster.clone().or_else(|| store.service_cluster())?));
                client = client.and_then(|client| own.follow(client));
                if client.is_none() {
                    std::thread::park_timeout(TURN);
                }
                let usages = attach_devices::usages();
                if usages != published && store.keep_usages(&usages).is_ok() {
                    published = usages;
                }
            }
        })?;
        Ok(monitor)
    }

    fn followed(&self) -> MutexGuard<'_, Followed> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Follows these images from the next turn on, and no others.
    pub fn set_images(&self, images: SortedSet<ImageId>) {
        self.followed().wanted = images;
    }

    /// The size of the image that a device is.
    pub fn size_bytes(&self, backend: &Backend) -> Option<u64> {
        let followed = self.followed();
        let image = followed.images.get(&key::image(backend.image()?))?;
        (image.state() == ImageState::Ready).then(|| image.disk_bytes())
    }

    /// Takes changes for one turn, and returns the client unless it has failed or is rejected.
    fn follow(&self, mut watcher: Watcher) -> Option<Watcher> {
        let Watcher { client, watched, ticket } = &mut watcher;
        let wanted = self.followed().wanted.clone();
        if wanted != *watched {
            let keys = Vec::from_iter(wanted.iter().map(|image| key::image(*image)));
            *ticket = Some(client.watch(&Vec::from_iter(keys.iter().map(String::as_str))));
            *watched = wanted;
            // A new watch tells of no removal before it.
            self.followed().images.clear();
        }

        let turn = Deadline::after(TURN);
        while !turn.passed() {
            client.poll(Some(turn.remaining())).ok()?;
            while let Some(AdminDone::Watch { ticket: of_watch, changes, .. }) = client.next_admin() {
                if Some(of_watch) != *ticket {
                    continue;
                }

                let images = &mut self.followed().images;
                for change in changes {
                    match change {
                        Change::Put(item) => {
                            images.extend(serde_json::from_str(&item.value).map(|image| (item.key, image)))
                        }
                        Change::Delete { key } => drop(images.remove(&key)),
                    }
                }
            }
        }

        if client.rejection().is_some() {
            // The next client's watch begins with the records of the new metadata.
            self.followed().images.clear();
            return None;
        }
        Some(watcher)
    }
}

fn connect(cluster: &str) -> Option<Watcher> {
    let addresses = service_addresses(cluster).ok()?;
    let mut client = Client::new(&addresses.current(), Options::default()).ok()?;
    client.follow(&addresses);
    Some(Watcher { client, watched: SortedSet::new(), ticket: None })
}
