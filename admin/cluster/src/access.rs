//! Reports the access policy and the connected clients, and redacts secrets from metadata that is shown.

use crate::Error;
use crate::cluster::{Cluster, Contact, decode};
use meta::problems::{SecretChangeWait, left_out_of_secret};
use meta::txn::access::unfinished_change;
use meta::txn::{Keys, listed, plural, some_of};
use meta::view::View;
use placement::access::{Connected, KEYS, SECRETS, SecretStep};
use placement::{Node, key};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::Duration;
use support_os::process::parallel_map;
use wire::access::{Clients, Denial, SECRET_BYTES, Secret};
use wire::control::{Compare, KeyValue, MetaRequest, Write};
use wire::query::Query;
use wire::{NodeId, Revision};

/// How long a node may take to list its clients, including the time to connect.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a client may need to reload its key file, or to be forgotten after it has exited.
pub const KEY_RELOAD_TIMEOUT: Duration = Duration::from_secs(2);
/// The most nodes that are queried concurrently.
const THREADS_MAX: usize = 32;
/// The placeholder for a redacted secret or verifier.
const HIDDEN: &str = "hidden";

pub fn new_secret() -> Result<Secret, Error> {
    Ok(Secret::new(support_os::random_bytes::<SECRET_BYTES>()?))
}

/// Why the cluster has refused the caller, if that is what has failed.
pub fn denial_of(error: &Error) -> Option<Denial> {
    if let Error::Admin { source, .. } = error { source.denial() } else { None }
}

/// Refuses a caller who may not administer keys. Such a caller sees no keys, and would otherwise be told that none exist.
pub fn check_administrator(cluster: &mut Cluster) -> Result<(), Error> {
    // The node checks the right to this transaction, but never applies it: the comparison cannot hold.
    let never = Compare::ModRevision { key: key::CLUSTER.to_owned(), revision: Revision(0) };
    let writes = vec![Write::Delete { key: KEYS.to_owned() }];

    match cluster.attempt(MetaRequest::Txn { compares: vec![never], writes }) {
        Err(Error::Admin { source, .. }) if source.denial() == Some(Denial::NoRight) => Err(Error::Admin {
            what: "administer keys, which needs root on a node or an administrator's key".into(),
            source,
        }),
        result => result,
    }
}

/// Whether the cluster has keys that this caller does not see.
pub fn lacks_keys(cluster: &mut Cluster) -> Result<bool, Error> {
    match check_administrator(cluster) {
        Ok(()) => Ok(false),
        Err(error) if denial_of(&error).is_some() => Ok(true),
        Err(error) => Err(error),
    }
}

/// Replaces the secrets and verifiers in a metadata item, so that it may be shown.
pub fn redact_secrets(mut item: KeyValue) -> KeyValue {
    let is_secret = item.key.starts_with(SECRETS) || item.key.starts_with(Query::Secrets.key());
    let is_credential = item.key.starts_with(KEYS) || item.key.starts_with(key::JOIN_TOKENS);

    if is_secret {
        item.value = Value::from(HIDDEN).to_string();
    } else if is_credential && item.value.contains("verifier") {
        // In a value that is not JSON the verifier cannot be located, so all of it is hidden.
        let mut value = serde_json::from_str(&item.value).unwrap_or(Value::from(HIDDEN));
        redact_verifiers(&mut value);
        item.value = value.to_string();
    }
    item
}

fn redact_verifiers(value: &mut Value) {
    match value {
        Value::Array(elements) => {
            for element in elements {
                redact_verifiers(element);
            }
        }
        Value::Object(fields) => {
            for (name, field) in fields {
                if name == "verifier" {
                    *field = HIDDEN.into();
                } else {
                    redact_verifiers(field);
                }
            }
        }
        _ => {}
    }
}

/// Which clients the cluster admits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "LetIn")]
pub enum ClientAdmission {
    /// Every client is admitted, because the cluster has no secret.
    Open,
    /// Clients are admitted with or without a key.
    Both,
    /// Only clients with a key are admitted.
    Keys,
}

/// A change of the cluster's secret that is in progress.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[schemars(rename = "Changing")]
pub struct SecretChangeStatus {
    /// The step that the change has reached.
    pub step: SecretStep,
    /// The nodes that have yet to complete this step.
    pub awaited: Vec<NodeId>,
    /// The awaited nodes that are down.
    pub down: Vec<NodeId>,
}

impl SecretChangeStatus {
    /// Describes what the change is waiting for, and how to unblock it.
    pub fn waits_for(&self) -> String {
        let SecretChangeWait { whom, remedy } = SecretChangeWait::new(&self.awaited, &self.down);
        format!("{whom}: {remedy}")
    }
}

/// The cluster's access policy.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct AccessStatus {
    /// Which clients are admitted.
    pub clients: ClientAdmission,
    /// Whether data connections are encrypted.
    pub encrypt: bool,
    /// The change of the cluster's secret that is in progress, if any.
    pub secret_change: Option<SecretChangeStatus>,
    /// The nodes that the last change of the secret left out. They have to join again.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub left_out: Vec<NodeId>,
}

impl AccessStatus {
    /// `keys` must hold the prefixes of `reads_access`, and `view` the nodes.
    pub fn of(keys: &Keys, view: &View) -> Self {
        // An unreadable record of the change must not keep the rest of the status from being shown.
        let mut secret_change = None;
        if let Ok(Some(change)) = unfinished_change(keys) {
            let awaited = view.awaited_by_secret_change();
            let down = awaited.iter().copied().filter(|node| !view.live().contains_key(node)).collect();
            secret_change = Some(SecretChangeStatus { step: change.step, awaited, down });
        }

        let policy = view.access.policy.map(|(policy, _)| policy);
        let clients = match policy.map(|policy| policy.clients) {
            None => ClientAdmission::Open,
            Some(Clients::Both) => ClientAdmission::Both,
            Some(Clients::Keys) => ClientAdmission::Keys,
        };
        let encrypt = policy.is_some_and(|policy| policy.encrypt);

        Self { clients, encrypt, secret_change, left_out: view.left_out_by_secret_change() }
    }

    /// What to do about the nodes that are left out, if there are any.
    pub fn left_out_note(&self) -> Option<String> {
        if self.left_out.is_empty() {
            return None;
        }
        Some(describe_left_out(&self.left_out))
    }
}

pub fn describe_left_out(nodes: &[NodeId]) -> String {
    left_out_of_secret(nodes).to_string()
}

/// The clients of the nodes that are up.
#[derive(Clone, Debug, Default)]
pub struct ConnectedClients {
    /// One entry for each program and secret that it uses, including this process.
    pub connected: Vec<Connected>,
    /// Nodes that are up, but did not list all their clients.
    pub silent: Vec<NodeId>,
    pub down: Vec<NodeId>,
}

impl ConnectedClients {
    /// Asks every node that is up.
    pub fn query(cluster: &mut Cluster) -> Result<Self, Error> {
        let view = cluster.keys(&[key::NODES, key::LIVE].map(str::to_owned))?.view()?;
        let (live, down): (Vec<&Node>, _) =
            view.nodes().values().partition(|node| view.live().contains_key(&node.id));
        let mut callers = Self { down: down.iter().map(|node| node.id).collect(), ..Self::default() };

        let contact = &cluster.contact;
        let replies = parallel_map(&live, THREADS_MAX, |node| query_node(contact, node));

        let mut seen = BTreeSet::new();
        for (node, reply) in live.iter().zip(replies) {
            // A failed query counts as an incomplete list, which is reported below.
            let reply = reply.unwrap_or(NodeClients { clients: Vec::new(), is_complete: false });

            if !reply.is_complete {
                callers.silent.push(node.id);
            }

            for client in reply.clients {
                if seen.insert((describe_connected(&client), client.secret)) {
                    callers.connected.push(client);
                }
            }
        }
        Ok(callers)
    }

    /// Asks every node that is up for the clients that use the key `name`.
    pub fn with_key(cluster: &mut Cluster, name: &str) -> Result<Self, Error> {
        let mut callers = Self::query(cluster)?;
        callers.connected.retain(|client| client.key.as_deref() == Some(name));
        Ok(callers)
    }

    /// The clients that match `predicate`, except this process.
    pub fn other_processes(&self, predicate: impl Fn(&Connected) -> bool) -> Vec<Connected> {
        let is_own = |client: &Connected| client.program.as_ref().is_some_and(crate::users::is_own_program);
        self.connected.iter().filter(|client| predicate(client) && !is_own(client)).cloned().collect()
    }

    /// A note for the user if the list may be incomplete.
    pub fn incomplete_note(&self) -> Option<String> {
        let nodes = &self.silent;
        if nodes.is_empty() {
            return None;
        }
        Some(format!(
            "{} did not name all {} clients",
            listed(nodes, "node", "nodes"),
            plural(nodes.len(), "its", "their")
        ))
    }
}

struct NodeClients {
    clients: Vec<Connected>,
    is_complete: bool,
}

fn query_node(contact: &Contact, node: &Node) -> Result<NodeClients, Error> {
    let page = contact.connect_to_node(node.control, NODE_TIMEOUT)?.first_page(Query::Callers.key())?;
    let clients = page.items.iter().map(decode).collect::<Result<_, _>>()?;
    Ok(NodeClients { clients, is_complete: !page.has_more })
}

pub fn describe_connected(client: &Connected) -> String {
    crate::error::describe_client(client.program.as_ref(), client.address)
}

/// Describes the first few clients of a list.
pub fn summarize_clients(clients: &[Connected]) -> String {
    let descriptions: Vec<String> = clients.iter().map(describe_connected).collect();
    some_of(&descriptions)
}
