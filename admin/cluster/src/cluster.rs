//! A blocking connection to a cluster. The client runs on the caller's thread, and every wait polls it until the reply is there.
//!
//! This file sets the connection up. `metadata` reads and changes keys, `edit` changes images, and `image_io` opens them.

mod addresses;
mod clock;
mod edit;
mod flush;
mod image_io;
pub mod layers;
mod metadata;
mod mirror;
pub mod names;
mod resolved_names;
mod usage_report;
pub(crate) mod user_query;

pub use addresses::{addresses, service_addresses};
pub use clock::Validity;
pub use drystone::DEFAULT_CONTROL_PORT;
pub use image_io::OpenImage;
pub use metadata::{KeyPage, Members, decode};
pub use mirror::Mirror;
pub use resolved_names::ResolvedNames;

use crate::Error;
use client::{AdminDone, Options};
use drystone::{Client, Hosting, KeySource, NodeAddresses};
use meta::txn::edit::Edit;
use meta::txn::{self, PoolSpec};
use placement::{Image, ImagePools, ImageState, PgRecord, Pool, Settings, key};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::{ClusterId, ImageId, PoolId, Revision};

/// Port of a node's pages when the configuration names none.
pub const DEFAULT_HTTP_PORT: u16 = 7780;
/// The longest sleep in one poll of the client. Any event ends it earlier.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a copy of the metadata may lag behind a change. This is longer than a client takes to find another node.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// Objects in one window of a list of blocks: up to 2 TiB of an image, in about a GiB of memory.
const WINDOW_OBJECTS: usize = 1 << 24;

/// Parses an IP address, with or without brackets.
pub fn ip_address(text: &str) -> Result<IpAddr, String> {
    if let Ok(address) = text.trim_matches(['[', ']']).parse() {
        return Ok(address);
    }

    let is_host_name = text.contains(|c: char| c.is_ascii_alphabetic())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c));
    if is_host_name {
        Err(format!("'{text}' is a host name, and nodes need IP addresses: `getent hosts {text}` shows it"))
    } else {
        Err(format!("'{text}' is not an IP address"))
    }
}

/// How a cluster is reached.
#[derive(Clone, Debug, Default)]
pub struct Contact {
    /// The control addresses of any of the cluster's nodes, in the syntax of [`addresses`].
    pub cluster: Option<String>,
    /// The transport, unless the environment chooses it.
    pub transport: Option<net_rdma::Choice>,
    /// The caller's key.
    pub key: KeySource,
    /// The token of this host's node, which gives access to the metrics pages of its cluster.
    pub metrics_token: Option<crate::scrape::NodeToken>,
}

impl Contact {
    /// Resolves the control addresses.
    pub fn addresses(&self) -> Result<Vec<SocketAddr>, Error> {
        addresses(self.cluster.as_deref().ok_or(Error::NoCluster)?)
    }

    /// Resolves the control addresses for a service, which keeps them: see [`service_addresses`].
    pub fn service_addresses(&self) -> Result<NodeAddresses, Error> {
        service_addresses(self.cluster.as_deref().ok_or(Error::NoCluster)?)
    }

    /// Creates a client, which connects with its first request.
    pub fn connect(&self) -> Result<Cluster, Error> {
        self.connect_with(&self.addresses()?, Options::default())
    }

    /// Creates a client of a single node, for queries that only that node can answer.
    pub fn connect_to_node(&self, control: SocketAddr, timeout: Duration) -> Result<Cluster, Error> {
        let options = Options { admin_timeout_ms: timeout.as_millis() as u64, ..Options::default() };
        self.connect_with(&[control], options)
    }

    /// Creates a client of the nodes at `addresses`, with this contact's key and transport.
    pub fn connect_with(&self, addresses: &[SocketAddr], options: Options) -> Result<Cluster, Error> {
        self.connect_hosted(addresses, options, Hosting::default())
    }

    pub fn connect_hosted(
        &self,
        addresses: &[SocketAddr],
        options: Options,
        mut hosting: Hosting,
    ) -> Result<Cluster, Error> {
        self.key.check().map_err(|error| Error::refused("use the key", error.to_string()))?;

        if let Some(transport) = self.transport {
            hosting.transport = transport;
        }
        let client =
            Client::with_key(addresses, options, hosting, self.key.clone()).map_err(|error| match error {
                drystone::CoreError::RingSetup(_) | drystone::CoreError::RingEnter(_) => {
                    Error::NoRing(error.to_string())
                }
                _ => Error::Client(error.to_string()),
            })?;

        Ok(Cluster {
            contact: self.clone(),
            client,
            watching: false,
            was_answered: false,
            committed: Revision(0),
            mirror_feed: None,
            mirror_source: None,
            cancelled: Arc::default(),
            tracking: None,
            scan_count: 0,
            window_objects: WINDOW_OBJECTS,
            ignores_limits: false,
        })
    }
}

/// A connection to a cluster.
pub struct Cluster {
    /// How to create further clients of the same cluster.
    pub contact: Contact,
    /// How many objects a transfer lists at a time. Fewer take less memory, and more scans.
    pub window_objects: usize,
    /// The images that are opened from now on are exempt from their I/O limits.
    pub ignores_limits: bool,
    client: Client,
    /// Whether `wait_for_change` has set up its watch.
    watching: bool,
    /// Whether any request has had a reply. Only then does the client know whether its key is restricted.
    was_answered: bool,
    committed: Revision,
    mirror_feed: Option<mirror::MirrorFeed>,
    mirror_source: Option<mirror::MirrorSource>,
    cancelled: Arc<AtomicBool>,
    tracking: Option<resolved_names::NameTracking>,
    scan_count: u64,
}

impl Cluster {
    /// Creates a further client for the same work: it is cancelled together with this one.
    pub fn connect_again(&self) -> Result<Self, Error> {
        let mut other = self.contact.connect()?;
        other.cancelled = self.cancelled.clone();
        other.window_objects = self.window_objects;
        Ok(other)
    }

    /// Creates a client of the cluster at these control addresses.
    pub fn at(addresses: &[SocketAddr]) -> Result<Self, Error> {
        Self::with_options(addresses, Options::default())
    }

    pub fn with_options(addresses: &[SocketAddr], options: Options) -> Result<Self, Error> {
        let texts: Vec<String> = addresses.iter().map(SocketAddr::to_string).collect();
        let contact = Contact { cluster: Some(texts.join(",")), ..Contact::default() };
        contact.connect_with(addresses, options)
    }

    pub fn id(&mut self) -> Result<ClusterId, Error> {
        match self.value::<placement::Cluster>(key::CLUSTER)? {
            Some(record) => Ok(record.id),
            None => Err(Error::not_found("key", key::CLUSTER)),
        }
    }

    /// The name from `cluster rename`. It is only for display, so a value that is not text counts as none.
    pub fn name(&mut self) -> Result<Option<String>, Error> {
        Ok(self.item(meta::CLUSTER_NAME)?.and_then(|item| decode(&item).ok()))
    }

    /// The only lease that a restricted key may keep.
    pub(crate) fn own_lease(&self) -> u64 {
        self.client.session().0
    }

    /// Has the audit trail record the address of the API's caller with the following changes.
    pub fn set_caller(&mut self, caller: Option<IpAddr>) {
        self.client.set_caller(caller);
    }

    /// Makes every wait fail from the moment that `flag` is set.
    pub fn set_cancel_flag(&mut self, flag: Arc<AtomicBool>) {
        self.cancelled = flag;
    }

    /// Runs one turn of the client's loop, sleeping for at most `timeout`.
    fn poll(&mut self, timeout: Duration) -> Result<(), Error> {
        if self.cancelled.load(Ordering::Relaxed) {
            return Err(Error::Interrupted);
        }

        self.client.poll(Some(timeout)).map_err(|error| Error::Client(error.to_string()))?;
        Ok(())
    }

    /// See `Client::enable_at_most_once`.
    pub fn enable_at_most_once(&mut self) {
        self.client.enable_at_most_once();
    }

    /// Keeps polling the client for `duration`.
    pub fn pause(&mut self, duration: Duration) -> Result<(), Error> {
        let deadline = Deadline::after(duration);
        while !deadline.passed() {
            self.poll(deadline.remaining())?;
        }
        Ok(())
    }

    fn wait_for_admin(&mut self) -> Result<AdminDone, Error> {
        loop {
            if let Some(done) = self.next_admin() {
                return Ok(done);
            }
            self.poll(POLL_INTERVAL)?;
        }
    }

    pub fn pools(&mut self) -> Result<Vec<Pool>, Error> {
        self.list(key::POOLS)
    }

    /// Creates a pool, if the registered nodes can hold it.
    pub fn create_pool(&mut self, spec: &PoolSpec) -> Result<Pool, Error> {
        self.change("the list of pools", &txn::reads_create_pool(), |keys| txn::create_pool(keys, spec))
    }

    /// The cluster-wide settings, or their defaults if none were ever stored.
    pub fn settings(&mut self) -> Result<Settings, Error> {
        Ok(self.value(key::SETTINGS)?.unwrap_or_default())
    }

    pub fn images(&mut self) -> Result<Vec<Image>, Error> {
        self.list(key::IMAGES)
    }

    pub fn image_by_id(&mut self, id: ImageId) -> Result<Image, Error> {
        let image = self.value(&key::image(id))?;
        image.ok_or_else(|| Error::not_found("image", format!("number {id}")))
    }

    /// Whether a pool lies on a slice that takes no more data.
    pub fn is_full(&mut self, pool: PoolId) -> Result<bool, Error> {
        let full_slices = self.keys(&[key::LIVE.to_owned()])?.view()?.full();
        if full_slices.is_empty() {
            return Ok(false);
        }

        let pgs: Vec<PgRecord> = self.list(&key::pgs_of(pool))?;
        Ok(pgs.iter().any(|pg| pg.acting.iter().any(|slice| full_slices.contains(slice))))
    }

    /// Whether one of an image's pools does.
    pub fn is_any_full(&mut self, pools: ImagePools) -> Result<bool, Error> {
        for pool in pools.iter() {
            if self.is_full(pool)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Creates an image of zeroes.
    pub fn create_image(&mut self, name: &str, pool: &str, size_bytes: u64) -> Result<Image, Error> {
        self.edit(Edit::Create {
            pool: pool.to_owned(),
            name: name.to_owned(),
            size_bytes,
            labels: Vec::new(),
        })
    }

    /// Removes an image and its snapshots from the metadata. The primaries then erase the data that no clone needs.
    pub fn remove_image(&mut self, image: &Image) -> Result<(), Error> {
        let from_trash = image.state() == ImageState::Trashed;
        match self.edit(Edit::Remove { image: image.id, from_trash }) {
            // Somebody else has finished the same removal.
            Err(Error::Plan(txn::AdminError::NotFound { .. })) => Ok(()),
            result => result,
        }
    }
}
