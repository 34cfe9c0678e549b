//! A *viewer* is a thread for each key in use. It stays connected with that key, so it knows whether the key is valid and
//! whether the cluster replies. Once the key is used for a read, it also mirrors the metadata that reads need often.

use crate::answer::ApiError;
use admin_cluster::access::lacks_keys;
use admin_cluster::cluster::{Cluster, Contact, Mirror, decode};
use admin_cluster::operation::{Definition, RequiredRole};
use admin_cluster::{Error, Kind};
use meta::CLUSTER_NAME;
use placement::access::{ACCESS, Connected};
use placement::{Node, key};
use schemars::JsonSchema;
use serde::Serialize;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::{Instant, timeout};
use wire::ClusterId;
use wire::access::{Key, KeyRole, Rights};
use wire::query::Query;

/// How long the cluster may take to reply before it counts as unreachable.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a key counts as valid after the cluster was asked about it.
const VIEW_TTL: Duration = Duration::from_millis(250);
/// How often the thread looks for requests to refresh.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How many nodes a worker's client is told of. It greets them all.
const CONTACTS_MAX: usize = 3;

pub(crate) const NO_KEYS: &str = "the cluster has no keys; `drystone cluster secure` brings them in";

/// The caller's identity and rights.
#[derive(Clone, PartialEq, Serialize, JsonSchema)]
#[schemars(rename = "Who")]
pub(crate) struct CallerIdentity {
    pub cluster: ClusterId,
    /// The cluster's name. Null if it has none.
    pub cluster_name: Option<String>,
    /// The key's name, as in the audit trail. It is null without a key, and for a user's key, whose name is not disclosed.
    pub key: Option<String>,
    #[serde(flatten)]
    pub rights: Rights,
    /// Whether the caller may change anything.
    pub may_change: bool,
    /// The reason, if the caller may change nothing.
    pub why_not: Option<String>,
    /// The routes of the operations that the key's role allows. Its pools and images limit them further.
    pub operations: Vec<&'static str>,
}

/// How much of the metadata a mirror holds. A larger scope includes the smaller one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MirrorScope {
    /// The access policy and the nodes, which is enough to check a key and to connect.
    Minimal,
    /// What reads need.
    Full,
}

/// What a key sees, as of one reply of the cluster.
#[derive(Clone)]
pub(crate) struct KeyView {
    pub identity: CallerIdentity,
    pub mirror: Mirror,
    scope: MirrorScope,
}

impl KeyView {
    /// The control addresses of some nodes that are up.
    pub fn live_nodes(&self) -> Option<String> {
        let mut addresses = Vec::new();
        for lease in self.mirror.below(key::LIVE, CONTACTS_MAX) {
            let Some(id) = key::parse_node(&lease.key) else { continue };

            // A node whose record cannot be decoded is skipped, since any other will do.
            if let Some(record) = self.mirror.below(&key::node(id), 1).first()
                && let Ok(node) = decode::<Node>(record)
            {
                addresses.push(node.control.to_string());
            }
        }

        if addresses.is_empty() { None } else { Some(addresses.join(",")) }
    }
}

/// The result of asking the cluster once.
struct Refresh {
    began: Instant,
    result: Result<KeyView, ApiError>,
}

impl Refresh {
    fn satisfies(&self, not_before: Instant, scope: MirrorScope) -> bool {
        let covers_scope = match &self.result {
            Ok(view) => view.scope >= scope,
            Err(_) => true,
        };
        self.began >= not_before && covers_scope
    }
}

/// What requests want from the viewer's thread.
#[derive(Default)]
struct ViewerRequests {
    refresh: AtomicBool,
    /// Once this is set, it stays set.
    full_mirror: AtomicBool,
}

/// The handle of a viewer's thread. The thread ends when this is dropped, when the key is refused, and when it cannot load its
/// first view.
pub(crate) struct Viewer {
    requests: Arc<ViewerRequests>,
    latest: watch::Receiver<Option<Refresh>>,
}

impl Viewer {
    /// The permit is released once the cluster has accepted the key, or the thread has failed.
    pub fn start(contact: Contact, key: Option<Key>, permit: OwnedSemaphorePermit) -> Result<Self, Error> {
        let requests = Arc::new(ViewerRequests::default());
        let (publisher, latest) = watch::channel(None);

        let thread_requests = requests.clone();
        support_os::process::spawn_thread("api-viewer", move || {
            let began = Instant::now();
            if let Err(error) = run(&contact, key, &thread_requests, &publisher, permit) {
                publisher.send_replace(Some(Refresh { began, result: Err(error) }));
            }
        })?;

        Ok(Self { requests, latest })
    }

    pub fn has_ended(&self) -> bool {
        self.latest.has_changed().is_err()
    }

    /// What the key sees now, including all that was committed before `last_change`.
    pub async fn view(&self, last_change: Instant, scope: MirrorScope) -> Result<KeyView, ApiError> {
        let not_before = match Instant::now().checked_sub(VIEW_TTL) {
            Some(oldest_valid) => oldest_valid.max(last_change),
            None => last_change,
        };
        let is_usable = |latest: &Option<Refresh>| {
            latest.as_ref().is_some_and(|refresh| refresh.satisfies(not_before, scope))
        };

        let mut latest = self.latest.clone();
        if !is_usable(&latest.borrow()) {
            if scope == MirrorScope::Full {
                self.requests.full_mirror.store(true, SeqCst);
            }
            self.requests.refresh.store(true, SeqCst);
        }

        let has_thread_ended = match timeout(REPLY_TIMEOUT, latest.wait_for(is_usable)).await {
            Ok(waited) => waited.is_err(),
            Err(_) => {
                return Err(ApiError::new(Kind::Unreachable, "the cluster does not answer")
                    .hint("more than half of the voters must be running, and within reach of this service"));
            }
        };

        // The last error of a thread that has ended still counts. Its last view is too old to be trusted.
        match latest.borrow().as_ref().map(|refresh| &refresh.result) {
            Some(Err(error)) => Err(error.clone().for_stranger()),
            Some(Ok(view)) if !has_thread_ended => Ok(view.clone()),
            _ => Err(ApiError::internal()),
        }
    }
}

/// Makes a client that gives up on a request after [`REPLY_TIMEOUT`].
pub(crate) fn connect_with_timeout(contact: &Contact) -> Result<Cluster, Error> {
    let options =
        client::Options { admin_timeout_ms: REPLY_TIMEOUT.as_millis() as u64, ..Default::default() };
    contact.connect_with(&contact.addresses()?, options)
}

fn run(
    contact: &Contact,
    key: Option<Key>,
    requests: &ViewerRequests,
    publisher: &watch::Sender<Option<Refresh>>,
    permit: OwnedSemaphorePermit,
) -> Result<(), ApiError> {
    let began = Instant::now();
    let mut cluster = connect_with_timeout(contact)?;
    let mut view = load_view(&mut cluster, key, MirrorScope::Minimal)?;
    drop(permit);
    publisher.send_replace(Some(Refresh { began, result: Ok(view.clone()) }));

    while !publisher.is_closed() {
        if !requests.refresh.swap(false, SeqCst) {
            cluster.poll_mirror(POLL_INTERVAL)?;
            continue;
        }

        let began = Instant::now();
        let scope = if requests.full_mirror.load(SeqCst) { MirrorScope::Full } else { MirrorScope::Minimal };
        let result = match refresh_view(&mut cluster, key, &mut view, scope) {
            Ok(()) => Ok(view.clone()),
            Err(error) if error.is_unauthorized() => return Err(error),
            Err(error) => Err(error),
        };
        publisher.send_replace(Some(Refresh { began, result }));
    }
    Ok(())
}

fn refresh_view(
    cluster: &mut Cluster,
    key: Option<Key>,
    view: &mut KeyView,
    scope: MirrorScope,
) -> Result<(), ApiError> {
    cluster.catch_up()?;

    if cluster.rights()? != view.identity.rights || scope > view.scope {
        *view = load_view(cluster, key, scope)?;
    }
    if view.scope == MirrorScope::Full {
        cluster.poll_image_changes(&view.mirror)?;
    }
    view.identity.cluster_name = cluster_name(&view.mirror);
    check_access(&view.mirror, key)
}

fn cluster_name(mirror: &Mirror) -> Option<String> {
    let item = mirror.below(CLUSTER_NAME, 1).pop().filter(|item| item.key == CLUSTER_NAME)?;
    decode(&item).ok()
}

fn allowed_operations(key: Option<Key>, rights: &Rights) -> Vec<&'static str> {
    if key.is_none() {
        return Vec::new();
    }

    let is_allowed = |operation: &&Definition| {
        let role = match operation.role {
            _ if operation.connects_out => RequiredRole::Administrator,
            // For lesser keys these only show something, or make the temporary snapshots of an export.
            RequiredRole::Anyone | RequiredRole::Reader => RequiredRole::User,
            role => role,
        };
        role.allows(rights)
    };
    admin_transfer::all_operations().filter(is_allowed).map(|operation| operation.route).collect()
}

/// Nodes let a caller without a key do nearly anything until a cluster is closed. The API requires a key as soon as the
/// cluster has one.
fn check_access(mirror: &Mirror, key: Option<Key>) -> Result<(), ApiError> {
    let cluster_has_keys = mirror.below(ACCESS, 1).iter().any(|item| item.key == ACCESS);

    if cluster_has_keys && key.is_none() {
        return Err(no_key());
    }
    if !cluster_has_keys && key.is_some() {
        return Err(ApiError::unauthorized(NO_KEYS).hint("send no key"));
    }
    Ok(())
}

fn no_key() -> ApiError {
    ApiError::unauthorized("this request has no key")
        .hint("send the header `Authorization: Bearer KEY`, or log in with `drystone console`")
}

fn load_view(cluster: &mut Cluster, key: Option<Key>, scope: MirrorScope) -> Result<KeyView, ApiError> {
    let id = match cluster.id().map_err(ApiError::from) {
        Ok(id) => id,
        Err(error) if error.is_unauthorized() && key.is_none() => return Err(no_key()),
        Err(error) => return Err(error),
    };
    let rights = cluster.rights()?;

    let mirror = match scope {
        MirrorScope::Full => cluster.start_mirror_for_reads(&admin_cluster::state::reads_summary())?,
        MirrorScope::Minimal => cluster.start_mirror(&[ACCESS, CLUSTER_NAME, key::NODES, key::LIVE])?,
    };
    cluster.catch_up()?;
    check_access(&mirror, key)?;

    let mut name = None;
    if let Some(key) = key {
        // A node that has no secret yet may have let the client in without its key.
        if !key.is_of(id) || (rights.role == KeyRole::Admin && lacks_keys(cluster)?) {
            return Err(ApiError::unknown_key());
        }
        if !rights.role.is_tenant() {
            name = key_name(cluster, key)?;
        }
    }

    let why_not = read_only_reason(key, &rights);
    let identity = CallerIdentity {
        cluster: id,
        cluster_name: cluster_name(&mirror),
        key: name,
        operations: allowed_operations(key, &rights),
        rights,
        may_change: why_not.is_none(),
        why_not: why_not.map(str::to_owned),
    };
    Ok(KeyView { identity, mirror, scope })
}

/// Finds the key's name among the clients that are connected to the cluster.
pub(crate) fn key_name(cluster: &mut Cluster, key: Key) -> Result<Option<String>, Error> {
    let callers = cluster.first_page(Query::Callers.key())?.items;
    for item in &callers {
        // The name is only for display, so a record that cannot be decoded is skipped.
        let Ok(caller) = decode::<Connected>(item) else { continue };
        if caller.secret == Some(key.secret().id()) {
            return Ok(Some(caller.key.unwrap_or_else(|| "root on a node".to_owned())));
        }
    }
    Ok(None)
}

fn read_only_reason(key: Option<Key>, rights: &Rights) -> Option<&'static str> {
    if key.is_none() {
        return Some(NO_KEYS);
    }

    match rights.role {
        KeyRole::User | KeyRole::Client if rights.read_only => Some("this key is read-only"),
        KeyRole::Admin | KeyRole::User | KeyRole::Client => None,
        KeyRole::Monitor => Some("this key is a monitor's"),
        KeyRole::Backup => Some("this key is a backup job's"),
    }
}
