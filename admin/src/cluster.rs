//! A connection to a cluster: metadata requests answered before they return, images opened,
//! and the changes of pools and images as transactions on the keys of `placement::map`.
//!
//! The client lives in this thread; waiting means letting it work until the answer is there.

mod clock;
mod edit;

pub mod layers;
mod meanings;
mod mirror;
pub mod names;

pub use meanings::Meanings;
pub use mirror::Mirror;

use crate::Error;
use client::{
    AdminDone, AdminError, ImageHandle, ImageScan, IoDone, IoError, Op, OpenMode, Options, ScanResult,
    ScanWindow, SubmitError,
};
use drystone::{Client, Hosting, KeySource};
use meta::txn::edit::Edit;
use meta::txn::snapshots::LayerError;
use meta::txn::{self, Keys, PoolSpec};
use placement::{Image, ImageState, Pool, Settings, key};
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::control::{Change, Compare, KeyValue, MetaReply, MetaRequest, VoterInfo, Write};
use wire::{ClusterId, ImageId, NodeId, PgId, PoolId, Revision};

/// Port of the control core when the configuration names none.
pub const DEFAULT_CONTROL_PORT: u16 = 7700;
/// Keys asked for in one request: an answer of this many small records fits a control frame.
const RANGE_ITEMS: u32 = 1000;
/// How often a compare-and-swap is tried: a platform may create hundreds of images at once.
const SWAP_TRIES: u32 = 50;
/// The pause before the next try is random, and up to this much longer each time.
const SWAP_BACKOFF: Duration = Duration::from_millis(20);
/// One sleep of the client while waiting; it wakes earlier when something comes.
const TURN: Duration = Duration::from_millis(200);
/// How often a watch makes a read: only a request fails when the key is refused.
const WATCH_READ_PAUSE: Duration = Duration::from_secs(5);
/// Longest wait for a change: also notices what changes without a key being written.
const CHANGE_WAIT: Duration = Duration::from_millis(100);

/// How long a client's picture of an image may lag behind a change: longer than it takes to find another node.
const FOLLOW_LIMIT: Duration = Duration::from_secs(30);

/// Objects in one window of a list of blocks: up to 2 TiB of an image, in about a GiB of memory.
const WINDOW_OBJECTS: usize = 1 << 24;

/// Parses an IP address.
pub fn ip_address(text: &str) -> Result<IpAddr, String> {
    let is_name = text.contains(|c: char| c.is_ascii_alphabetic())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c));
    text.trim_matches(['[', ']']).parse().map_err(|_| match is_name {
        true => {
            format!("'{text}' is a host name, and nodes need IP addresses: `getent hosts {text}` shows it")
        }
        false => format!("'{text}' is not an IP address"),
    })
}

/// How a cluster is reached.
#[derive(Clone, Debug, Default)]
pub struct Contact {
    /// Control addresses of any of its nodes, as `addresses` takes them.
    pub cluster: Option<String>,
    /// The transport, unless the environment chooses it.
    pub transport: Option<net_rdma::Choice>,
    /// The caller's key.
    pub key: KeySource,
    /// The token of this host's node, for the pages of its cluster.
    pub metrics_token: Option<crate::scrape::NodeToken>,
}

impl Contact {
    /// The control addresses, resolved.
    pub fn addresses(&self) -> Result<Vec<SocketAddr>, Error> {
        addresses(self.cluster.as_deref().ok_or(Error::NoCluster)?)
    }

    /// A client. Connecting happens with the first request.
    pub fn connect(&self) -> Result<Cluster, Error> {
        self.client_of(&self.addresses()?, Options::default())
    }

    /// A client of one node, for what only that node knows.
    pub fn of_node(&self, control: SocketAddr, limit: Duration) -> Result<Cluster, Error> {
        self.client_of(
            &[control],
            Options { admin_timeout_ms: limit.as_millis() as u64, ..Options::default() },
        )
    }

    /// A client of these nodes, with this key and transport.
    pub fn client_of(&self, addresses: &[SocketAddr], options: Options) -> Result<Cluster, Error> {
        self.hosted_client_of(addresses, options, Hosting::default())
    }

    pub(crate) fn hosted_client_of(
        &self,
        addresses: &[SocketAddr],
        options: Options,
        mut hosting: Hosting,
    ) -> Result<Cluster, Error> {
        self.key.check().map_err(|error| Error::refused("use the key", error.to_string()))?;
        hosting.transport = self.transport.unwrap_or(hosting.transport);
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
            feeds: None,
            source: None,
            cut: Arc::default(),
            tracking: None,
            window_objects: WINDOW_OBJECTS,
        })
    }
}

/// A connection to a cluster.
pub struct Cluster {
    /// For further clients of the same cluster.
    pub contact: Contact,
    /// How many objects a transfer lists at a time. Fewer take less memory, and more scans.
    pub window_objects: usize,
    client: Client,
    /// A watch on everything that a status is made of, once somebody waited for a change.
    watching: bool,
    was_answered: bool,
    committed: Revision,
    /// The copy that it keeps up to date, with the ticket of that watch.
    feeds: Option<(client::AdminTicket, Mirror)>,
    /// The copy that it reads in place of the nodes, and the rights that this was made with.
    source: Option<(Mirror, wire::access::Rights)>,
    cut: Arc<AtomicBool>,
    tracking: Option<meanings::Tracking>,
}

/// Resolves `HOST[:PORT][,…]`.
pub fn addresses(text: &str) -> Result<Vec<SocketAddr>, Error> {
    let mut all = Vec::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let found = match ip_address(part) {
            Ok(ip) => Ok(vec![SocketAddr::new(ip, DEFAULT_CONTROL_PORT)].into_iter()),
            Err(_) if part.contains(':') => part.to_socket_addrs(),
            Err(_) => (part, DEFAULT_CONTROL_PORT).to_socket_addrs(),
        };
        let found =
            found.map_err(|error| Error::Address { text: part.to_string(), why: error.to_string() })?;
        all.extend(found);
    }
    if all.is_empty() { Err(Error::NoCluster) } else { Ok(all) }
}

/// Who keeps the metadata, as the leader sees it.
#[derive(Clone, Debug)]
pub struct Members {
    /// All members, by number.
    pub members: Vec<VoterInfo>,
    /// Who is to vote when the change in progress is complete; empty without one.
    pub target: Vec<NodeId>,
    /// No change is in progress, and every voter that can be heard knows so.
    pub settled: bool,
}

/// An image that is open.
#[derive(Clone, Copy, Debug)]
pub struct OpenImage {
    /// For operations.
    pub handle: ImageHandle,
    /// Its size in bytes when it was opened.
    pub size_bytes: u64,
}

impl Cluster {
    /// A client of the cluster with these control addresses.
    pub fn at(addresses: &[SocketAddr]) -> Result<Self, Error> {
        Self::with_options(addresses, Options::default())
    }

    /// As `at`, with other options.
    pub fn with_options(addresses: &[SocketAddr], options: Options) -> Result<Self, Error> {
        let all: Vec<String> = addresses.iter().map(SocketAddr::to_string).collect();
        Contact { cluster: Some(all.join(",")), ..Contact::default() }.client_of(addresses, options)
    }

    /// The cluster's identity.
    pub fn id(&mut self) -> Result<ClusterId, Error> {
        let found = self.value::<placement::Cluster>(key::CLUSTER)?.map(|found| found.id);
        found.ok_or(Error::not_found("key", key::CLUSTER))
    }

    /// The only lease that a restricted key may keep.
    pub(crate) fn own_lease(&self) -> u64 {
        self.client.session().0
    }

    /// From the moment that this flag is set, every wait fails.
    pub fn cut_off_by(&mut self, cut: Arc<AtomicBool>) {
        self.cut = cut;
    }

    fn turn(&mut self, wait: Duration) -> Result<(), Error> {
        if self.cut.load(Ordering::Relaxed) {
            return Err(Error::Interrupted);
        }
        self.client.poll(Some(wait)).map(|_| ()).map_err(|error| Error::Client(error.to_string()))
    }

    fn admin(&mut self) -> Result<AdminDone, Error> {
        loop {
            if let Some(done) = self.next_admin() {
                return Ok(done);
            }
            self.turn(TURN)?;
        }
    }

    fn meta(&mut self, what: &str, request: MetaRequest) -> Result<MetaReply, Error> {
        match self.ask(what, request)? {
            MetaReply::Failed { status } => {
                let source = AdminError::NoAnswer { last: wire::Status::from_u8(status) };
                Err(Error::Admin { what: what.to_string(), source })
            }
            reply => Ok(reply),
        }
    }

    fn ask(&mut self, what: &str, request: MetaRequest) -> Result<MetaReply, Error> {
        let failed = |source| Error::Admin { what: what.to_string(), source };
        let ticket = self.client.meta(request);
        loop {
            match self.admin()? {
                AdminDone::Meta { ticket: done, result } if done == ticket => {
                    self.was_answered |= result.is_ok();
                    return result.map_err(failed);
                }
                _ => continue,
            }
        }
    }

    /// All keys with a prefix.
    pub fn range(&mut self, prefix: &str) -> Result<Vec<KeyValue>, Error> {
        match self.first_keys(prefix, RANGE_ITEMS)? {
            (_, items, false) => Ok(items),
            // More than one answer holds: a subscription's snapshot comes in as many parts as it takes.
            (revision, ..) => self.long_range(prefix, revision),
        }
    }

    /// The revision, the first keys with a prefix, and whether there are more.
    fn first_keys(&mut self, prefix: &str, limit: u32) -> Result<(Revision, Vec<KeyValue>, bool), Error> {
        // No key is that long. Whoever wants such a name is told what is wrong with it.
        if prefix.len() > consensus::bounds::KEY_BYTES_MAX {
            return Ok((Revision(0), Vec::new(), false));
        }
        if let Some((mirror, _)) = self.source.as_ref().filter(|_| Mirror::holds(prefix)) {
            return Ok((Revision(0), mirror.below(prefix, if limit == 1 { 1 } else { usize::MAX }), false));
        }
        let what = format!("read metadata below {prefix}");
        match self.meta(&what, MetaRequest::Range { prefix: prefix.to_owned(), limit })? {
            MetaReply::Range { revision, items, more } => Ok((revision, items, more)),
            _ => Err(malformed(&what, prefix)),
        }
    }

    /// All keys with a prefix as of one revision, from the copy of the node that is asked.
    pub fn copy_of(&mut self, prefix: &str) -> Result<(Revision, Vec<KeyValue>), Error> {
        let mut copy = Default::default();
        self.watching = false;
        self.watch(prefix, |revision, changes| {
            let put =
                |change: &Change| if let Change::Put(item) = change { Some(item.clone()) } else { None };
            copy = (revision, changes.iter().filter_map(put).collect());
            Ok(false)
        })?;
        self.client.watch(&[]);
        Ok(copy)
    }

    /// What one answer holds of the keys with a prefix, and whether there is more.
    pub fn range_part(&mut self, prefix: &str) -> Result<(Vec<KeyValue>, bool), Error> {
        self.first_keys(prefix, u32::MAX).map(|(_, items, more)| (items, more))
    }

    /// From the node's own copy, once that has reached a revision.
    fn long_range(&mut self, prefix: &str, wanted: Revision) -> Result<Vec<KeyValue>, Error> {
        let deadline = Deadline::after(FOLLOW_LIMIT);
        while !deadline.passed() {
            match self.copy_of(prefix)? {
                (revision, items) if revision >= wanted => return Ok(items),
                _ => self.pause(SWAP_BACKOFF)?,
            }
        }
        Err(Error::timed_out(format!("the metadata below {prefix}"), FOLLOW_LIMIT))
    }

    /// Who keeps the metadata.
    pub fn voters(&mut self) -> Result<Members, Error> {
        match self.meta("ask for the metadata voters", MetaRequest::Voters)? {
            MetaReply::Voters { members, target, settled } => Ok(Members { members, target, settled }),
            _ => Err(malformed("ask for the metadata voters", "")),
        }
    }

    /// Asks for a change of them; the inner error is the leader's refusal.
    pub fn change_voters(
        &mut self,
        what: &str,
        request: MetaRequest,
    ) -> Result<Result<(), wire::Status>, Error> {
        match self.ask(what, request)? {
            MetaReply::Applied { .. } => Ok(Ok(())),
            MetaReply::Failed { status } => Ok(Err(wire::Status::from_u8(status))),
            _ => Err(malformed(what, "")),
        }
    }

    /// A transaction: `Applied` or `CompareFailed`.
    pub fn txn(&mut self, compares: Vec<Compare>, writes: Vec<Write>) -> Result<MetaReply, Error> {
        match self.meta("change metadata", MetaRequest::Txn { compares, writes })? {
            reply @ (MetaReply::Applied { .. } | MetaReply::CompareFailed { .. }) => Ok(reply),
            _ => Err(malformed("change metadata", "")),
        }
    }

    /// Hands `news` the current values of a prefix and then every change, until it says `false` or the cluster refuses the key.
    pub fn watch(
        &mut self,
        prefix: &str,
        mut news: impl FnMut(Revision, &[Change]) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        let (ticket, mut next_read) = (self.client.watch(&[prefix]), Deadline::after(WATCH_READ_PAUSE));
        loop {
            match self.next_admin() {
                Some(AdminDone::Watch { ticket: of, revision, changes }) if of == ticket => {
                    if !news(revision, &changes)? {
                        return Ok(());
                    }
                }
                Some(AdminDone::Meta { result: Err(source), .. }) if source.denial().is_some() => {
                    return Err(Error::Admin { what: format!("watch {prefix}"), source });
                }
                Some(_) => {}
                None if next_read.passed() => {
                    next_read = Deadline::after(WATCH_READ_PAUSE);
                    self.client.meta(MetaRequest::Range { prefix: key::CLUSTER.to_owned(), limit: 1 });
                }
                None => self.turn(TURN)?,
            }
        }
    }

    /// Sleeps until the state of nodes or placement groups changes, or a moment has passed: the next read
    /// may show something new.
    pub fn wait_for_change(&mut self) -> Result<(), Error> {
        if !self.watching && self.source.is_none() {
            self.watching = true;
            self.client.watch(&[key::LIVE, key::STATS, key::PGS]);
        }
        while self.client.next_admin().is_some() {}
        self.turn(CHANGE_WAIT)?;
        Ok(())
    }

    /// Looks again after each change until `look` has a result. `look` is told whether `limit` is over, and then has to end it.
    pub fn wait_until<T>(
        &mut self,
        limit: Duration,
        mut look: impl FnMut(&mut Self, bool) -> Result<Option<T>, Error>,
    ) -> Result<T, Error> {
        let deadline = Deadline::after(limit);
        loop {
            match look(self, deadline.passed())? {
                Some(found) => return Ok(found),
                None => self.wait_for_change()?,
            }
        }
    }

    /// A key's value, decoded, and its revision; `None` when it does not exist.
    pub fn get<T: DeserializeOwned>(&mut self, key: &str) -> Result<Option<(T, Revision)>, Error> {
        self.item(key)?.map(|item| Ok((decode(&item)?, item.mod_revision))).transpose()
    }

    /// The same without the revision.
    pub fn value<T: DeserializeOwned>(&mut self, key: &str) -> Result<Option<T>, Error> {
        self.item(key)?.as_ref().map(decode).transpose()
    }

    /// A key is the first of its prefix.
    fn item(&mut self, key: &str) -> Result<Option<KeyValue>, Error> {
        Ok(self.first_keys(key, 1)?.1.into_iter().find(|item| item.key == key))
    }

    /// All values with a prefix, decoded.
    pub fn list<T: DeserializeOwned>(&mut self, prefix: &str) -> Result<Vec<T>, Error> {
        self.range(prefix)?.iter().map(decode).collect()
    }

    /// The same of keys that name placement groups.
    pub fn by_pg<T: DeserializeOwned>(
        &mut self,
        prefix: &str,
        pg_of: fn(&str) -> Option<PgId>,
    ) -> Result<BTreeMap<PgId, T>, Error> {
        let items = self.range(prefix)?;
        items
            .iter()
            .filter_map(|item| Some((pg_of(&item.key)?, item)))
            .map(|(pg, item)| Ok((pg, decode(item)?)))
            .collect()
    }

    /// All pools.
    pub fn pools(&mut self) -> Result<Vec<Pool>, Error> {
        self.list(key::POOLS)
    }

    /// Creates a pool, if the registered nodes can hold it.
    pub fn create_pool(&mut self, spec: &PoolSpec) -> Result<Pool, Error> {
        self.change("the list of pools", &txn::reads_create_pool(), |keys| txn::create_pool(keys, spec))
    }

    /// What is set for the whole cluster.
    pub fn settings(&mut self) -> Result<Settings, Error> {
        Ok(self.value(key::SETTINGS)?.unwrap_or_default())
    }

    /// All images.
    pub fn images(&mut self) -> Result<Vec<Image>, Error> {
        self.list(key::IMAGES)
    }

    /// An image by number.
    pub fn image_by_id(&mut self, id: ImageId) -> Result<Image, Error> {
        let image = self.value(&key::image(id))?;
        image.ok_or_else(|| Error::not_found("image", format!("number {id}")))
    }

    /// Whether a pool lies on a slice that takes no more data.
    pub fn is_full(&mut self, pool: PoolId) -> Result<bool, Error> {
        let full = self.keys(&[key::LIVE.to_owned()])?.view()?.full();
        let is_hit = |record: &placement::PgRecord| record.acting.iter().any(|slice| full.contains(slice));
        Ok(!full.is_empty() && self.list(&key::pgs_of(pool))?.iter().any(is_hit))
    }

    /// Creates an image of zeroes.
    pub fn create_image(&mut self, name: &str, pool: &str, size_bytes: u64) -> Result<Image, Error> {
        let (pool, name) = (pool.to_owned(), name.to_owned());
        self.edit(Edit::Create { pool, name, size_bytes, labels: Vec::new() })
    }

    /// Makes an image larger while it is being filled, and has the open one follow.
    pub(crate) fn grow_import(
        &mut self,
        image: &Image,
        open: &mut OpenImage,
        size_bytes: u64,
    ) -> Result<(), Error> {
        self.edit::<Image>(Edit::GrowImport { image: image.clone(), size_bytes })?;
        let deadline = Deadline::after(FOLLOW_LIMIT);
        loop {
            match self.client.info(open.handle) {
                Some(info) if info.removed => break,
                Some(info) if info.size_bytes >= size_bytes => {
                    open.size_bytes = info.size_bytes;
                    return Ok(());
                }
                Some(_) if !deadline.passed() => self.turn(TURN.min(deadline.left()))?,
                _ => break,
            }
        }
        Err(Error::Changed { what: format!("image {}", image.name) })
    }

    /// Forgets an image with its snapshots; primaries erase what no clone needs.
    pub(crate) fn forget_image(&mut self, image: &Image) -> Result<(), Error> {
        let from_trash = image.state() == ImageState::Trashed;
        match self.edit(Edit::Remove { image: image.id, from_trash }) {
            // Somebody else has finished the same removal.
            Err(Error::Plan(txn::AdminError::NotFound { .. })) => Ok(()),
            result => result,
        }
    }

    /// The keys below these prefixes, read in their order.
    pub fn keys(&mut self, prefixes: &[String]) -> Result<Keys, Error> {
        let (mut keys, mut seen) = (Keys::default(), std::collections::BTreeSet::new());
        // A key may vouch for those that are read after it, so it must not be read again later.
        for prefix in prefixes.iter().filter(|prefix| seen.insert(*prefix)) {
            let items = self.range(prefix)?;
            keys.add(MetaReply::Range { revision: Revision(0), items, more: false })?;
        }
        Ok(keys)
    }

    /// Whether a transaction was applied. An answer is lost when the node that was asked gives its vote away: then the keys tell.
    fn commit(&mut self, request: MetaRequest) -> Result<bool, Error> {
        let MetaRequest::Txn { compares, writes } = request else {
            return Err(malformed("change metadata", ""));
        };
        match self.txn(compares, writes.clone()) {
            Err(Error::Admin { source: AdminError::OutcomeUnknown, .. }) => self.was_made(writes),
            Ok(MetaReply::Applied { revision }) => {
                self.committed = revision;
                Ok(true)
            }
            reply => reply.map(|_| false),
        }
    }

    /// Whether the keys are as these writes leave them.
    fn was_made(&mut self, writes: Vec<Write>) -> Result<bool, Error> {
        for write in writes {
            let is_made = match write {
                Write::Put { key, value, .. } => {
                    let made = self.item(&key)?.filter(|item| item.value == value);
                    made.inspect(|item| self.committed = item.mod_revision).is_some()
                }
                Write::Delete { key } => self.item(&key)?.is_none(),
                Write::DeletePrefix { prefix } => self.range(&prefix)?.is_empty(),
            };
            if !is_made {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Makes a request that may come to nothing: the caller reads what has become of it.
    pub fn attempt(&mut self, request: MetaRequest) -> Result<(), Error> {
        match self.ask("change metadata", request) {
            Err(Error::Admin { source: AdminError::OutcomeUnknown, .. }) => Ok(()),
            reply => reply.map(drop),
        }
    }

    /// Lets the client work for this long.
    pub fn pause(&mut self, time: Duration) -> Result<(), Error> {
        let deadline = Deadline::after(time);
        while !deadline.passed() {
            self.turn(deadline.left())?;
        }
        Ok(())
    }

    /// Reads, plans a transaction from what was read, and commits it; again when somebody else was faster. Images are changed
    /// by `edit`.
    pub fn change<T>(
        &mut self,
        what: &str,
        reads: &[String],
        plan: impl Fn(&Keys) -> Result<(T, MetaRequest), txn::AdminError>,
    ) -> Result<T, Error> {
        self.retry(what, |cluster| {
            let (value, request) = plan(&cluster.keys(reads)?)?;
            Ok(cluster.commit(request)?.then_some(value))
        })
    }

    /// Repeats a compare-and-swap until it has a result.
    fn retry<T>(
        &mut self,
        what: &str,
        once: impl Fn(&mut Self) -> Result<Option<T>, Error>,
    ) -> Result<T, Error> {
        for tried in 0..SWAP_TRIES {
            if let Some(value) = once(self)? {
                return Ok(value);
            }
            let share = f64::from(support_os::random_u128()? as u8) / 256.0;
            self.pause((SWAP_BACKOFF * tried).mul_f64(share))?;
        }
        Err(Error::Changed { what: what.to_string() })
    }

    /// As `change`, of a transaction without a result.
    pub fn apply(
        &mut self,
        what: &str,
        reads: &[String],
        plan: impl Fn(&Keys) -> Result<MetaRequest, txn::AdminError>,
    ) -> Result<(), Error> {
        self.change(what, reads, |keys| plan(keys).map(|request| ((), request)))
    }

    /// The revision of the last `change` or `edit`.
    pub fn committed(&self) -> Revision {
        self.committed
    }

    /// Asks all primaries about one image's own layers, through any open image. Nothing else may be in flight. It waits for
    /// PGs that are down until `gives_up`; after that this connection is good for metadata and scans only.
    pub fn scan(
        &mut self,
        via: OpenImage,
        scan: ImageScan,
        window: Option<ScanWindow>,
        gives_up: impl Fn() -> bool,
    ) -> Result<ScanResult, Error> {
        let submitted = match window {
            Some(window) => self.client.survey_window(via.handle, scan, window, 0),
            None => self.client.survey(via.handle, scan, 0),
        };
        let ticket = submitted.map_err(|error| match error {
            SubmitError::ImageRemoved => Error::Scan(IoError::ImageRemoved),
            error => Error::Client(error.to_string()),
        })?;
        while !gives_up() {
            if let Some(done) = self.next_io_until(Deadline::after(TURN))? {
                let findings = self.client.findings(&done);
                if done.ticket == ticket {
                    return findings.map_err(Error::Scan);
                }
            }
        }
        Err(Error::Scan(IoError::TimedOut))
    }

    /// Opens an image or snapshot. One in the trash can only be read.
    pub fn open(&mut self, name: &str, mode: OpenMode) -> Result<OpenImage, Error> {
        let name = &self.without_pool(name)?;
        let mode = match mode {
            OpenMode::Removal | OpenMode::Maintenance => mode,
            _ if !name.starts_with(placement::layers::TRASH) => mode,
            OpenMode::ReadOnly => OpenMode::Maintenance,
            _ => return Err(Error::Plan(LayerError::Trashed(name.clone()).into())),
        };
        let ticket = self.client.open(name, mode);
        loop {
            match self.admin()? {
                AdminDone::Opened { ticket: done, result } if done == ticket => {
                    let handle = result.map_err(|source| match source {
                        AdminError::NotFound => Error::not_found("image", name),
                        source => Error::Admin { what: format!("open image {name}"), source },
                    })?;
                    let size_bytes = self.client.info(handle).map_or(0, |info| info.size_bytes);
                    return Ok(OpenImage { handle, size_bytes });
                }
                _ => continue,
            }
        }
    }

    /// Opens this very image: another one may have its name by now.
    pub fn open_exactly(&mut self, image: &Image, mode: OpenMode) -> Result<OpenImage, Error> {
        let open = self.open(&image.name, mode)?;
        match self.id_of(open) == Some(image.id) {
            true => Ok(open),
            false => Err(Error::not_found("image", format!("{} with number {}", image.name, image.id))),
        }
    }

    /// Closes an image.
    pub fn close(&mut self, image: OpenImage) {
        self.client.close(image.handle);
    }

    /// The number of an open image: its name may be another one's by now.
    pub fn id_of(&self, image: OpenImage) -> Option<ImageId> {
        self.client.info(image.handle).map(|info| info.id)
    }

    /// The length of an open image as a disk.
    pub fn disk_bytes(&self, image: OpenImage) -> u64 {
        let info = self.client.info(image.handle).filter(|info| info.size_bytes == image.size_bytes);
        info.map_or(image.size_bytes, |info| info.disk_bytes)
    }

    /// Whether operations are in flight.
    pub fn is_busy(&self) -> bool {
        self.client.is_busy()
    }

    /// Submits an operation.
    pub fn submit(&mut self, image: OpenImage, op: Op, user: u64) -> Result<(), (SubmitError, Op)> {
        self.client.submit(image.handle, op, user).map(|_| ())
    }

    /// The next completed operation, waiting for it at most until the deadline.
    pub fn next_io_until(&mut self, deadline: Deadline) -> Result<Option<IoDone>, Error> {
        loop {
            match self.client.next_io() {
                Some(done) => return Ok(Some(done)),
                None if deadline.passed() => return Ok(None),
                None => self.turn(TURN.min(deadline.left()))?,
            }
        }
    }

    /// The next completed operation; waits when there is none.
    pub fn next_io(&mut self) -> Result<IoDone, Error> {
        loop {
            if let Some(done) = self.client.next_io() {
                return Ok(done);
            }
            self.turn(TURN)?;
        }
    }
}

fn malformed(what: &str, key: &str) -> Error {
    Error::Admin { what: what.to_string(), source: AdminError::Malformed { key: key.to_string() } }
}

/// Decodes a key's value.
pub fn decode<T: DeserializeOwned>(item: &KeyValue) -> Result<T, Error> {
    serde_json::from_str(&item.value)
        .map_err(|error| Error::Schema { key: item.key.clone(), problem: error.to_string() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_resolved_or_named_in_the_error() {
        let two = addresses("127.0.0.1:7700, localhost:7701").unwrap();
        assert!(two.contains(&"127.0.0.1:7700".parse().unwrap()) && two.len() >= 2);
        assert_eq!(
            addresses("10.0.0.1,fd00::1").unwrap(),
            addresses("10.0.0.1:7700,[fd00::1]:7700").unwrap()
        );
        assert!(matches!(addresses(""), Err(Error::NoCluster)));
        let error = addresses("127.0.0.1:7700,nonsense:x").unwrap_err();
        assert!(error.to_string().contains("nonsense"), "{error}");
    }
}
