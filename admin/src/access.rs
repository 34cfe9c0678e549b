//! Who is let in and who is connected, as commands show it; and what they never show.

pub(crate) mod key_file;

use crate::Error;
use crate::cluster::{Cluster, Contact, decode};
use meta::txn::access::unfinished_change;
use meta::txn::{Keys, some_of};
use meta::view::View;
use placement::access::{ASK_CALLERS, ASK_SECRETS, Connected, KEYS, SECRETS, SecretStep};
use placement::{Node, key};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::Duration;
use support_os::process::ask_each;
use wire::access::{Clients, Denial, KeyRole, Rights, SECRET_BYTES, Secret};
use wire::control::{Compare, KeyValue, MetaRequest, Write};
use wire::{NodeId, Revision};

/// How long a node may take to name its clients, connecting included.
const NODE_LIMIT: Duration = Duration::from_secs(2);
/// How long a client may need to take a secret from its file, or to be forgotten when it has ended.
pub(crate) const TAKING_LIMIT: Duration = Duration::from_secs(2);
/// Nodes asked at a time.
const THREADS_MAX: usize = 32;
/// What stands in the place of a verifier.
const HIDDEN: &str = "hidden";

/// A random secret.
pub fn new_secret() -> Result<Secret, Error> {
    Ok(Secret::new(support_os::random_bytes::<SECRET_BYTES>()?))
}

/// Why the cluster has refused the caller, if that is what has failed.
pub fn denial_of(error: &Error) -> Option<Denial> {
    if let Error::Admin { source, .. } = error { source.denial() } else { None }
}

/// Refuses a caller who may not administer keys: it sees none, and would be told that there are none. The node judges the
/// transaction, whose comparison never holds.
pub(crate) fn check_administrator(cluster: &mut Cluster) -> Result<(), Error> {
    let never = Compare::ModRevision { key: key::CLUSTER.to_owned(), revision: Revision(0) };
    let writes = vec![Write::Delete { key: KEYS.to_owned() }];
    cluster.attempt(MetaRequest::Txn { compares: vec![never], writes }).map_err(|error| match error {
        Error::Admin { source, .. } if source.denial() == Some(Denial::NoRight) => Error::Admin {
            what: "administer keys, which needs root on a node or an administrator's key".into(),
            source,
        },
        other => other,
    })
}

/// Whether the cluster has keys that this caller does not see.
pub fn lacks_keys(cluster: &mut Cluster) -> Result<bool, Error> {
    match check_administrator(cluster) {
        Err(error) if denial_of(&error).is_some() => Ok(true),
        checked => checked.map(|()| false),
    }
}

/// A key of the metadata as it may be shown: without verifiers and secrets.
pub fn hide_secrets(mut item: KeyValue) -> KeyValue {
    fn hide(value: &mut Value) {
        match value {
            Value::Array(all) => all.iter_mut().for_each(hide),
            Value::Object(fields) => fields.iter_mut().for_each(|(name, field)| match name.as_str() {
                "verifier" => *field = HIDDEN.into(),
                _ => hide(field),
            }),
            _ => {}
        }
    }
    let is_below = |prefixes: [&str; 2]| prefixes.iter().any(|prefix| item.key.starts_with(prefix));
    if is_below([SECRETS, ASK_SECRETS]) {
        item.value = Value::from(HIDDEN).to_string();
    } else if is_below([KEYS, key::JOIN_TOKENS]) && item.value.contains("verifier") {
        let mut value = serde_json::from_str(&item.value).unwrap_or(Value::from(HIDDEN));
        hide(&mut value);
        item.value = value.to_string();
    }
    item
}

/// What a key allows, in words.
pub fn rights_in_words(rights: &Rights) -> String {
    let Rights { role, pools, images, read_only, also_read } = rights;
    match role {
        KeyRole::Admin => "everything".to_owned(),
        KeyRole::Monitor => "sees the cluster's state".to_owned(),
        _ => {
            let list =
                |words: &str, all: &[String]| (!all.is_empty()).then(|| words.to_owned() + &all.join(", "));
            format!(
                "{} {} in {}{}",
                if *read_only { "reads" } else { "reads and changes" },
                list("", images).unwrap_or("all images".into()),
                list("pool ", pools).unwrap_or("all pools".into()),
                list("; reads ", also_read).unwrap_or_default()
            )
        }
    }
}

/// Which clients are let in.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum LetIn {
    /// Everybody: the cluster has no secret.
    Open,
    /// Those with a key, and those without.
    Both,
    /// Only those with a key.
    Keys,
}

/// A change of the cluster's secret that is in progress.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Changing {
    /// How far it is.
    pub step: SecretStep,
    /// The nodes that it waits for.
    pub awaited: Vec<NodeId>,
    /// Those of them that are down.
    pub down: Vec<NodeId>,
}

impl Changing {
    /// Whom it waits for, and what ends that.
    pub fn waits_for(&self) -> String {
        match (self.down.as_slice(), self.awaited.as_slice()) {
            ([], []) => "the leader of the metadata".to_owned(),
            ([], awaited) => {
                format!("node(s) {}, which are up: if that lasts, their logs say why", some_of(awaited))
            }
            (down, _) => format!(
                "node(s) {}: start them, or leave them out with `drystone cluster secure --new-secret --without-missing`",
                some_of(down)
            ),
        }
    }
}

/// Who is let in.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct AccessStatus {
    /// Which clients.
    pub clients: LetIn,
    /// Data connections are encrypted.
    pub encrypt: bool,
    /// A change of the secret, while it lasts.
    pub secret_change: Option<Changing>,
    /// The nodes that the last one has left out.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub left_out: Vec<NodeId>,
}

impl AccessStatus {
    /// From `reads_access`, and the nodes.
    pub fn of(keys: &Keys, view: &View) -> Self {
        let policy = view.access.policy.map(|(policy, _)| policy);
        let secret_change = unfinished_change(keys).ok().flatten().map(|change| {
            let awaited = view.awaited_by_secret_change();
            let down = awaited.iter().copied().filter(|node| !view.live().contains_key(node)).collect();
            Changing { step: change.step, awaited, down }
        });
        let clients = match policy.map(|policy| policy.clients) {
            None => LetIn::Open,
            Some(Clients::Both) => LetIn::Both,
            Some(Clients::Keys) => LetIn::Keys,
        };
        let encrypt = policy.is_some_and(|policy| policy.encrypt);
        Self { clients, encrypt, secret_change, left_out: view.left_out_by_secret_change() }
    }

    /// What to do about the nodes that are left out, if there are any.
    pub(crate) fn left_out_note(&self) -> Option<String> {
        (!self.left_out.is_empty()).then(|| left_out(&self.left_out))
    }

    /// What `status` says of it.
    pub fn notes(&self) -> impl Iterator<Item = String> {
        let notice = match self.clients {
            LetIn::Open => {
                Some("whoever reaches a node may do anything: `drystone cluster secure` brings in keys")
            }
            LetIn::Both => {
                Some("clients without a key are still let in: `drystone cluster secure --finish` ends that")
            }
            LetIn::Keys => None,
        };
        let waits = |change: &Changing| format!("a change of the secret waits for {}", change.waits_for());
        notice
            .map(str::to_owned)
            .into_iter()
            .chain(self.secret_change.as_ref().map(waits))
            .chain(self.left_out_note())
    }
}

pub(crate) fn left_out(nodes: &[NodeId]) -> String {
    format!(
        "node(s) {} are left out of the new secret: on each, run `drystone cluster join HOST --token TOKEN` with a new token",
        some_of(nodes)
    )
}

/// The clients of the nodes that are up.
#[derive(Clone, Debug, Default)]
pub struct Callers {
    /// Each program once for each secret that it uses. This process is among them.
    pub connected: Vec<Connected>,
    /// Nodes that are up, and have not named all of theirs.
    pub silent: Vec<NodeId>,
    /// Nodes whose version knows no keys.
    pub old: Vec<NodeId>,
    /// Nodes that are down.
    pub down: Vec<NodeId>,
}

impl Callers {
    /// Asks every node that is up.
    pub fn ask(cluster: &mut Cluster) -> Result<Self, Error> {
        let view = cluster.keys(&[key::NODES, key::LIVE].map(str::to_owned))?.view()?;
        let (live, down): (Vec<&Node>, _) =
            view.nodes().values().partition(|node| view.live().contains_key(&node.id));
        let mut callers = Self { down: down.iter().map(|node| node.id).collect(), ..Self::default() };
        let (contact, mut seen) = (&cluster.contact, BTreeSet::new());
        for (node, answer) in live.iter().zip(ask_each(&live, THREADS_MAX, |node| ask_node(contact, node))) {
            let (found, more) = answer.unwrap_or((Vec::new(), true));
            // One that knows the question names at least who asks.
            if !node.is_at_least(0, 4) || found.is_empty() && !more {
                callers.old.push(node.id);
            } else if more {
                callers.silent.push(node.id);
            }
            callers
                .connected
                .extend(found.into_iter().filter(|one| seen.insert((described(one), one.secret))));
        }
        Ok(callers)
    }

    /// The same, of those with one key.
    pub(crate) fn with_key(cluster: &mut Cluster, name: &str) -> Result<Self, Error> {
        let mut callers = Self::ask(cluster)?;
        callers.connected.retain(|one| one.key.as_deref() == Some(name));
        Ok(callers)
    }

    /// Those that fit, without this process.
    pub fn others(&self, fits: impl Fn(&Connected) -> bool) -> Vec<Connected> {
        let is_own = |one: &Connected| one.program.as_ref().is_some_and(crate::users::is_own_program);
        self.connected.iter().filter(|one| fits(one) && !is_own(one)).cloned().collect()
    }

    /// Says that the list may lack some.
    pub fn gap(&self) -> Option<String> {
        let nodes = [&self.silent[..], &self.old].concat();
        (!nodes.is_empty()).then(|| format!("node(s) {} did not name all their clients", some_of(&nodes)))
    }
}

fn ask_node(contact: &Contact, node: &Node) -> Result<(Vec<Connected>, bool), Error> {
    let (items, more) = contact.of_node(node.control, NODE_LIMIT)?.range_part(ASK_CALLERS)?;
    Ok((items.iter().map(decode).collect::<Result<_, _>>()?, more))
}

/// A client in words.
pub fn described(client: &Connected) -> String {
    crate::error::client_in_words(client.program.as_ref(), client.address)
}

/// The first few of some clients.
pub fn some_clients(all: &[Connected]) -> String {
    some_of(&Vec::from_iter(all.iter().map(described)))
}
