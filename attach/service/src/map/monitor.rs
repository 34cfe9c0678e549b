//! A thread of `drystone map watch` that never waits for the cluster or a device: it follows the sizes of images, and publishes the
//! metrics of ublk devices for `drystone attach`.

use crate::Error;
use crate::device::Backend;
use crate::record::Store;
use admin::cluster::service_addresses;
use drystone::{AdminDone, Change, Client, Options};
use placement::{Image, ImageState, key};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::Deadline;
use support_os::process::spawn_thread;

/// How often metrics are published.
const TURN: Duration = Duration::from_millis(250);

/// The cluster's images, by their keys.
#[derive(Clone, Default)]
pub struct Monitor(Arc<Mutex<BTreeMap<String, Image>>>);

impl Monitor {
    /// Starts the thread, for this cluster or else that of the service. It ends with `stop`.
    pub fn start(cluster: Option<String>, store: Store, stop: Stop) -> Result<Self, Error> {
        let monitor = Self::default();
        let own = monitor.clone();
        spawn_thread("monitor", move || {
            let (mut client, mut published) = (None, Vec::new());
            while !stop.is_requested() {
                client = client.or_else(|| watch(&cluster.clone().or_else(|| store.service_cluster())?));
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

    /// The size of the image that a device is.
    pub fn size_bytes(&self, backend: &Backend) -> Option<u64> {
        let images = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let image =
            images.values().find(|image| backend.is_of(image.id) && image.state() == ImageState::Ready);
        image.map(|image| image.disk_bytes())
    }

    /// Takes changes for one turn, and returns the client unless it has failed or is rejected.
    fn follow(&self, mut client: Client) -> Option<Client> {
        let turn = Deadline::after(TURN);
        while !turn.passed() {
            client.poll(Some(turn.remaining())).ok()?;
            while let Some(AdminDone::Watch { changes, .. }) = client.next_admin() {
                let mut images = self.0.lock().unwrap_or_else(PoisonError::into_inner);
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
            // The next client's watch begins with all images of the new metadata.
            self.0.lock().unwrap_or_else(PoisonError::into_inner).clear();
            return None;
        }
        Some(client)
    }
}

fn watch(cluster: &str) -> Option<Client> {
    let addresses = service_addresses(cluster).ok()?;
    let mut client = Client::new(&addresses.current(), Options::default()).ok()?;
    client.follow(&addresses);
    client.watch(&[key::IMAGES]);
    Some(client)
}
