//! Admitting hosts: tokens, node numbers, names.
//!
//! The token of an open cluster guards against mistakes, not attackers: whoever reaches a control port can read it. That of a
//! cluster with a secret is a secret itself. A host proves it to get the cluster's, and only its verifier is stored.

use super::votes::Roster;
use super::{AdminError, Keys, put, reads_map};
use placement::access::ACCESS;
use placement::key;
use placement::layout::{LAYOUT, Location};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use thiserror::Error;
use wire::access::{Key, Secret, Verifier};
use wire::control::{MetaRequest, Write};
use wire::{ClusterId, NodeId};

/// Tokens that are kept. Beyond that, those that expire first are deleted.
const TOKENS_MAX: usize = 256;
const NEW_TOKEN: &str = "`drystone cluster token` on a host of the cluster prints a new one";

/// What admits a host. Its text has the first eight digits of the cluster's identity.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Token {
    /// `ds1-CLUSTER-NUMBER`, of an open cluster.
    Open {
        /// Those digits.
        cluster: u32,
        /// A random number.
        number: u64,
    },
    /// `ds2-CLUSTER-SECRET`, of a cluster with a secret.
    Secret(Key),
}

fn tag_of(cluster: ClusterId) -> u32 {
    (cluster.0 >> 96) as u32
}

impl Token {
    /// From a random secret, of the kind that the cluster takes.
    pub fn new(cluster: ClusterId, has_secret: bool, secret: Secret) -> Self {
        match has_secret {
            true => Self::Secret(Key::new(cluster, secret)),
            false => Self::Open { cluster: tag_of(cluster), number: secret.id().0 },
        }
    }

    /// Whether it was made for this cluster.
    pub fn is_of(self, id: ClusterId) -> bool {
        match self {
            Self::Open { cluster, .. } => cluster == tag_of(id),
            Self::Secret(key) => key.is_of(id),
        }
    }

    /// Where its `Grant` is kept.
    pub fn key(self) -> String {
        match self {
            Self::Open { number, .. } => format!("{}{number:016x}", key::JOIN_TOKENS),
            Self::Secret(key) => format!("{}{}", key::JOIN_TOKENS, key.secret().id()),
        }
    }

    /// What its `Grant` keeps of it.
    pub fn verifier(self) -> Option<Verifier> {
        if let Self::Secret(key) = self { Some(key.secret().verifier()) } else { None }
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Open { cluster, number } => write!(f, "ds1-{cluster:08x}-{number:016x}"),
            Self::Secret(key) => write!(f, "ds2-{:08x}-{}", key.tag(), key.secret().reveal()),
        }
    }
}

impl std::str::FromStr for Token {
    type Err = JoinError;

    fn from_str(text: &str) -> Result<Self, JoinError> {
        let text = text.trim().to_lowercase();
        let parse = || {
            let (kind, rest) = text.split_once('-')?;
            let (cluster, rest) = rest.split_once('-')?;
            let cluster = u32::from_str_radix(cluster, 16).ok()?;
            Some(match kind {
                "ds1" => Self::Open { cluster, number: u64::from_str_radix(rest, 16).ok()? },
                _ => Self::Secret(Key::with_tag(cluster, rest.parse().ok()?)),
            })
        };
        parse().filter(|token| token.to_string() == text).ok_or(JoinError::Malformed)
    }
}

/// What a token allows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Grant {
    /// Until when, by the cluster's date.
    pub expires_ms: u64,
    /// The cluster ends it after this many milliseconds, so its reader needs no clock: see `expiry`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lasts_ms: Option<u64>,
    /// How many more hosts; `None`: any number.
    pub uses_left: Option<u32>,
    /// In a cluster with a secret: what checks the token, which itself is not kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verifier: Option<Verifier>,
}

/// A host's name and address: no two that join may share either.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Identity {
    /// Its failure domain.
    pub host: String,
    /// Its control address.
    pub control: SocketAddr,
}

/// A host that asks to join.
#[derive(Clone, Debug)]
pub struct Applicant {
    /// Who it is.
    pub identity: Identity,
    /// What admits it.
    pub token: Token,
    /// The number that it asks for.
    pub number: Option<NodeId>,
    /// The nodes of this cluster whose disks it brings.
    pub disk_owners: Vec<NodeId>,
    /// Where it stands, as `layout::set_nodes` takes that.
    pub labels: Location,
}

/// Why a host is not admitted.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum JoinError {
    /// Not a token.
    #[error("a token has 29 characters and begins with ds1-, or 77 and ds2-: was all of it copied?")]
    Malformed,
    /// The cluster that was reached is this one, if it says so.
    #[error(
        "the token is of another cluster than the one at this address{}: check the address",
        .0.map(|id| format!(" ({id})")).unwrap_or_default()
    )]
    OtherCluster(Option<ClusterId>),
    /// The host has no token, or one of the time when the cluster was open.
    #[error(
        "the cluster has a secret, and this host gets it only with a token that begins with ds2-: {NEW_TOKEN}"
    )]
    NeedsSecret,
    /// It was never made, or has been deleted.
    #[error("the cluster does not know this token: {NEW_TOKEN}")]
    Unknown,
    /// Its time is over.
    #[error("the token has expired: {NEW_TOKEN}")]
    Expired,
    /// It has admitted as many hosts as it was made for.
    #[error("the token has been used up: {NEW_TOKEN}")]
    UsedUp,
    /// Another node has the same name, address or number.
    #[error(
        "node {node} ({} at {}) has this {what} already: choose another with {flag}. If that node is gone for good, run \
         `drystone node rm {node}` on a host of the cluster first", other.host, other.control
    )]
    InUse {
        /// `name`, `address` or `number`.
        what: &'static str,
        /// The flag that sets it.
        flag: &'static str,
        /// The other node.
        node: NodeId,
        /// Who that is.
        other: Identity,
    },
    /// Records of a forgotten node still name the number.
    #[error("number {0} was that of a node that has been removed: choose a new one, or leave --id out")]
    NumberSpent(NodeId),
    /// The other nodes' files name the voter's old address.
    #[error(
        "node {0} is a metadata voter, which the others look for at {1}: give this host that address, and move it later"
    )]
    VoterMoved(NodeId, SocketAddr),
}

/// Stores a token. Reads `key::JOIN_TOKENS`.
pub fn issue(keys: &Keys, token: Token, grant: Grant) -> Result<MetaRequest, AdminError> {
    let mut old: Vec<&String> = keys.names(key::JOIN_TOKENS).collect();
    old.sort_by_cached_key(|name| keys.get::<Grant>(name).ok().flatten().map(|grant| grant.expires_ms));
    let surplus = old.into_iter().rev().skip(TOKENS_MAX - 1).map(|name| Write::Delete { key: name.clone() });
    Ok(MetaRequest::Txn {
        compares: Vec::new(),
        writes: surplus.chain([put(token.key(), &grant)?]).collect(),
    })
}

/// What `admit` needs to know.
pub fn reads_admit(token: Token) -> Vec<String> {
    [reads_map(), vec![key::CLUSTER.to_owned(), ACCESS.to_owned(), token.key()]].concat()
}

/// Keeps a number from being given out. For guarded transactions.
pub(super) fn spend_number(keys: &Keys, node: NodeId) -> Result<Write, AdminError> {
    put(key::LAST_NODE.to_owned(), &keys.get(key::LAST_NODE)?.unwrap_or(node).max(node))
}

/// Gives a host its number. It gets a known one when it repeats a join that was cut off, or when it is a node that is down and was
/// reinstalled: it then brings that node's disks, or its name and number.
pub fn admit(
    keys: &Keys,
    roster: &Roster,
    new: &Applicant,
    now_ms: u64,
) -> Result<(NodeId, MetaRequest), AdminError> {
    let view = keys.view()?;
    if let Some(cluster) = view.cluster().filter(|cluster| !new.token.is_of(cluster.id)) {
        return Err(JoinError::OtherCluster(Some(cluster.id)).into());
    }
    if keys.items.contains_key(ACCESS) && new.token.verifier().is_none() {
        return Err(JoinError::NeedsSecret.into());
    }
    let grant: Option<Grant> = keys.get(&new.token.key())?;
    let mut grant = grant.filter(|grant| grant.verifier == new.token.verifier()).ok_or(JoinError::Unknown)?;
    if grant.lasts_ms.is_none() && now_ms >= grant.expires_ms {
        return Err(JoinError::Expired.into());
    }
    let mut known: BTreeMap<NodeId, Identity> = BTreeMap::new();
    for name in keys.names(key::JOINED) {
        known.extend(key::parse_node(name).zip(keys.get(name)?));
    }
    known.extend(
        view.nodes()
            .values()
            .map(|node| (node.id, Identity { host: node.host.clone(), control: node.control })),
    );

    let Identity { host, control } = &new.identity;
    let repeats = |node: &NodeId| !view.nodes().contains_key(node) && known.get(node) == Some(&new.identity);
    let is_own = |(node, other): &(&NodeId, &Identity)| {
        let returns = new.disk_owners.contains(node) || new.number.is_some() && other.host == *host;
        new.number.is_none_or(|number| number == **node)
            && !view.live().contains_key(node)
            && (returns || repeats(node))
    };
    let own = known.iter().find(is_own).map(|(node, _)| *node);
    for (&node, other) in &known {
        let (what, flag) = match Some(node) == own {
            true if roster.has(node) && other.control != *control => {
                return Err(JoinError::VoterMoved(node, other.control).into());
            }
            false if other.host == *host => ("name", "--host"),
            false if other.control == *control => ("address", "--address"),
            false if new.number == Some(node) => ("number", "--id"),
            _ => continue,
        };
        return Err(JoinError::InUse { what, flag, node, other: other.clone() }.into());
    }
    let spent =
        || view.disks().map(|disk| disk.node).chain(view.out().iter().copied()).chain(roster.members());
    let node = match (own, new.number) {
        (Some(own), _) => own,
        (None, Some(number)) if spent().any(|node| node == number) => {
            return Err(JoinError::NumberSpent(number).into());
        }
        (None, Some(number)) => number,
        (None, None) => {
            let last = spent().chain(known.keys().copied()).chain(keys.get(key::LAST_NODE)?).max();
            NodeId(last.map_or(1, |last| last.0.saturating_add(1)))
        }
    };
    if let Some(left) = grant.uses_left.as_mut().filter(|_| !repeats(&node)) {
        *left = left.checked_sub(1).ok_or(JoinError::UsedUp)?;
    }
    let mut writes = vec![
        put(new.token.key(), &grant)?,
        put(key::joined(node), &new.identity)?,
        spend_number(keys, node)?,
    ];
    if !new.labels.is_empty() {
        // In the same transaction, so that no pool ever sees the host without them. The guard covers what they were checked against.
        let admitted = keys.after(&MetaRequest::Txn { compares: Vec::new(), writes: writes.clone() });
        if let Some(MetaRequest::Txn { writes: labels, .. }) =
            super::layout::set_nodes(&admitted, &[node.to_string()], &new.labels)?
        {
            let is_label = |write: &Write| matches!(write, Write::Put { key, .. } | Write::Delete { key } if key.starts_with(LAYOUT));
            writes.extend(labels.into_iter().filter(is_label));
        }
    }
    let compares = [new.token.key(), key::node(node), ACCESS.to_owned()].map(|name| keys.unchanged(name));
    Ok((node, keys.guarded(compares.to_vec(), writes)))
}
