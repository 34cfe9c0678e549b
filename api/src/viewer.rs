//! A thread for each key in use. It stays connected with that key, so it knows whether the key holds and whether the cluster
//! answers. Once the key reads, it also keeps a copy of all metadata that the key sees.

use crate::answer::Refusal;
use admin::access::lacks_keys;
use admin::cluster::{Cluster, Contact, Mirror, decode};
use admin::{Error, Kind};
use placement::access::{ACCESS, ASK_CALLERS, Connected};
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

/// How long the cluster may take to answer before it counts as lost.
pub(crate) const ANSWER_LIMIT: Duration = Duration::from_secs(2);
/// How long an answer of the cluster vouches for a key.
const VOUCHES: Duration = Duration::from_millis(250);
/// The longest sleep of the thread.
const TURN: Duration = Duration::from_millis(20);
/// Nodes that a further client is told of. It greets them all.
const CONTACTS_MAX: usize = 3;

pub(crate) const NO_KEYS: &str = "the cluster has no keys; `drystone cluster secure` brings them in";

/// Who calls.
#[derive(Clone, PartialEq, Serialize, JsonSchema)]
pub(crate) struct Who {
    pub cluster: ClusterId,
    /// The key's name, as the audit trail has it. Null without a key, and for a user's key, which is not told.
    pub key: Option<String>,
    #[serde(flatten)]
    pub rights: Rights,
    /// Whether it may change anything.
    pub may_change: bool,
    /// Why it may not.
    pub why_not: Option<String>,
}

/// What a key sees, as of one answer of the cluster.
#[derive(Clone)]
pub(crate) struct Sight {
    pub who: Who,
    pub mirror: Mirror,
    /// The mirror has all keys, not only those of nodes.
    is_whole: bool,
}

impl Sight {
    /// The control addresses of some nodes that are up.
    pub fn contacts(&self) -> Option<String> {
        let live = self
            .mirror
            .below(key::LIVE, CONTACTS_MAX)
            .into_iter()
            .filter_map(|item| key::parse_node(&item.key));
        let nodes = live.flat_map(|node| self.mirror.below(&key::node(node), 1));
        let all =
            Vec::from_iter(nodes.filter_map(|item| Some(decode::<Node>(&item).ok()?.control.to_string())));
        (!all.is_empty()).then(|| all.join(","))
    }
}

/// When the cluster was asked, and what came of it.
type Look = Option<(Instant, Result<Sight, Refusal>)>;

#[derive(Default)]
struct Wishes {
    look: AtomicBool,
    whole: AtomicBool,
}

/// See the module. The thread ends when this is dropped, when the key is refused, and when its first look fails.
pub(crate) struct Viewer {
    wishes: Arc<Wishes>,
    looks: watch::Receiver<Look>,
}

impl Viewer {
    /// `admission` is given back once the cluster has accepted the key.
    pub fn start(contact: Contact, key: Option<Key>, admission: OwnedSemaphorePermit) -> Result<Self, Error> {
        let (wishes, (tell, looks)) = (Arc::<Wishes>::default(), watch::channel(None));
        let wished = wishes.clone();
        support_os::process::thread("api-viewer", move || {
            let began = Instant::now();
            if let Err(refusal) = run(&contact, key, &wished, &tell, admission) {
                tell.send_replace(Some((began, Err(refusal))));
            }
        })?;
        Ok(Self { wishes, looks })
    }

    pub fn has_ended(&self) -> bool {
        self.looks.has_changed().is_err()
    }

    /// What the key sees now, with all that was committed before `changed`.
    pub async fn sight(&self, changed: Instant, is_whole: bool) -> Result<Sight, Refusal> {
        let since = Instant::now().checked_sub(VOUCHES).map_or(changed, |lately| lately.max(changed));
        let will_do = |look: &Look| {
            look.as_ref().is_some_and(|(at, seen)| {
                *at >= since && seen.as_ref().map_or(true, |it| it.is_whole || !is_whole)
            })
        };
        let mut looks = self.looks.clone();
        if !will_do(&looks.borrow()) {
            self.wishes.whole.fetch_or(is_whole, SeqCst);
            self.wishes.look.store(true, SeqCst);
        }
        let came = timeout(ANSWER_LIMIT, looks.wait_for(will_do)).await.map(|look| look.is_ok());
        match (came, &*looks.borrow()) {
            (Ok(true), Some((_, seen))) | (Ok(false), Some((_, seen @ Err(_)))) => seen.clone(),
            (Ok(_), _) => Err(Refusal::broken()),
            (Err(_), _) => Err(Refusal::new(Kind::Unreachable, "the cluster does not answer")
                .hint("more than half of the voters must be running, and within reach of this service")),
        }
    }
}

/// A client that gives up on a request after the usual limit.
pub(crate) fn impatient(contact: &Contact) -> Result<Cluster, Error> {
    let options = client::Options { admin_timeout_ms: ANSWER_LIMIT.as_millis() as u64, ..Default::default() };
    contact.client_of(&contact.addresses()?, options)
}

fn run(
    contact: &Contact,
    key: Option<Key>,
    wishes: &Wishes,
    tell: &watch::Sender<Look>,
    admission: OwnedSemaphorePermit,
) -> Result<(), Refusal> {
    let (began, cluster) = (Instant::now(), &mut impatient(contact)?);
    let mut sight = first_look(cluster, key, false)?;
    drop(admission);
    tell.send_replace(Some((began, Ok(sight.clone()))));
    while !tell.is_closed() {
        if !wishes.look.swap(false, SeqCst) {
            cluster.keep_up(TURN)?;
            continue;
        }
        let began = Instant::now();
        match look(cluster, key, &mut sight, wishes.whole.load(SeqCst)) {
            Err(refusal) if refusal.is_unknown() => return Err(refusal),
            seen => drop(tell.send_replace(Some((began, seen.map(|()| sight.clone()))))),
        }
    }
    Ok(())
}

fn look(cluster: &mut Cluster, key: Option<Key>, sight: &mut Sight, is_whole: bool) -> Result<(), Refusal> {
    cluster.catch_up()?;
    if cluster.rights()? != sight.who.rights || is_whole && !sight.is_whole {
        *sight = first_look(cluster, key, is_whole)?;
    }
    check_access(&sight.mirror, key)
}

/// Nodes let a caller without a key do nearly anything until a cluster is closed. Here that ends with the first key.
fn check_access(mirror: &Mirror, key: Option<Key>) -> Result<(), Refusal> {
    match (mirror.below(ACCESS, 1).iter().any(|item| item.key == ACCESS), key) {
        (true, None) => Err(no_key()),
        (false, Some(_)) => Err(Refusal::unknown(NO_KEYS).hint("send no key")),
        _ => Ok(()),
    }
}

fn no_key() -> Refusal {
    Refusal::unknown("this request has no key")
        .hint("send the header `Authorization: Bearer KEY`, or log in with `drystone console`")
}

fn first_look(cluster: &mut Cluster, key: Option<Key>, is_whole: bool) -> Result<Sight, Refusal> {
    let id = cluster
        .id()
        .map_err(Refusal::from)
        .map_err(|why| if why.is_unknown() && key.is_none() { no_key() } else { why })?;
    let rights = cluster.rights()?;
    let prefixes: &[&str] = if is_whole { &["/"] } else { &[ACCESS, key::NODES, key::LIVE] };
    let mirror = cluster.follow(prefixes)?;
    cluster.catch_up()?;
    check_access(&mirror, key)?;
    // A node that has no secret yet may have let the client in without its key.
    if key.is_some_and(|key| !key.is_of(id))
        || key.is_some() && rights.role == KeyRole::Admin && lacks_keys(cluster)?
    {
        return Err(Refusal::unknown("the cluster does not know this key"));
    }
    let name = match key.filter(|_| rights.role != KeyRole::User) {
        Some(key) => {
            let callers = cluster.range_part(ASK_CALLERS)?.0;
            let mut callers = callers.iter().filter_map(|item| decode::<Connected>(item).ok());
            let own = callers.find(|one| one.secret == Some(key.secret().id()));
            own.map(|own| own.key.unwrap_or("root on a node".to_owned()))
        }
        None => None,
    };
    let why_not = match rights.role {
        _ if key.is_none() => Some(NO_KEYS),
        KeyRole::Admin => None,
        KeyRole::User => rights.read_only.then_some("this key is read-only"),
        _ => Some("this key is a monitor's"),
    };
    let who = Who {
        cluster: id,
        key: name,
        rights,
        may_change: why_not.is_none(),
        why_not: why_not.map(str::to_owned),
    };
    Ok(Sight { who, mirror, is_whole })
}
