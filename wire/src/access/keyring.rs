//! Whom a node lets in.

use super::{Key, KeyRole, Rights, Secret, SecretId, Verifier};
use crate::{ClusterId, Revision};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use thiserror::Error;

/// Which clients a cluster with a secret lets in.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Clients {
    /// Those with a key, and those without.
    #[default]
    Both,
    /// Only those with a key: the cluster is closed.
    Keys,
}

/// What an administrator has chosen.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Policy {
    /// Who is let in.
    pub clients: Clients,
    /// Data connections with a key are encrypted, too.
    #[serde(default)]
    pub encrypt: bool,
}

/// A node's file of secrets: all that it needs to reach the others before it has any metadata.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeSecrets {
    /// The cluster.
    pub cluster: ClusterId,
    /// The secrets that it accepts from other nodes, the newest last. There are several while the secret is being changed.
    pub held: Vec<Secret>,
    /// The one that it calls with. `None` until all nodes of an open cluster have the first one.
    pub calls_with: Option<SecretId>,
    /// Nodes without any secret are still let in.
    pub admits_keyless_nodes: bool,
    /// The policy as the node last read it from the metadata.
    pub policy: Policy,
    /// The revision of the last record that it follows: a copy of the metadata that is older is not believed.
    pub revision: Revision,
}

impl NodeSecrets {
    /// The secrets of the first node of a closed cluster.
    pub fn closed(cluster: ClusterId, secret: Secret) -> Self {
        Self {
            cluster,
            held: vec![secret],
            calls_with: Some(secret.id()),
            admits_keyless_nodes: false,
            policy: Policy { clients: Clients::Keys, encrypt: false },
            revision: Revision(0),
        }
    }

    /// Whether it lets in more nodes than those with one secret.
    pub fn is_amid_a_change(&self) -> bool {
        self.held.len() > 1 || self.admits_keyless_nodes
    }

    /// What the node, and root on its host, call with.
    pub fn key(&self) -> Option<Key> {
        let own = self.held.iter().find(|secret| Some(secret.id()) == self.calls_with);
        own.map(|secret| Key::new(self.cluster, *secret))
    }
}

/// A client's key, without its secrets.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NamedRights {
    /// Its name.
    pub name: String,
    /// What it allows.
    pub rights: Rights,
}

/// What the other side of a connection has proved.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Caller {
    /// Nothing.
    #[default]
    Keyless,
    /// The cluster's secret: it is a node, or root on one.
    Node,
    /// A join token. It may ask for the cluster's secret, and nothing else.
    Token,
    /// A client's key.
    Key(Arc<NamedRights>),
}

impl Caller {
    /// Whether it is less than an administrator.
    pub fn is_restricted(&self) -> bool {
        match self {
            Self::Keyless | Self::Node => false,
            Self::Token => true,
            Self::Key(key) => key.rights.role != KeyRole::Admin,
        }
    }
}

/// The secrets that a node accepts. The default is that of an open cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Keyring {
    /// What the node itself calls with.
    pub own: Option<Key>,
    /// The accepted secrets by their public names, and who calls with each.
    pub accepted: BTreeMap<SecretId, (Verifier, Caller)>,
    /// What holds for clients.
    pub policy: Policy,
    /// Nodes without any secret are let in.
    pub admits_keyless_nodes: bool,
    /// The node has had the metadata, and so knows all keys. Until then it lets in only the cluster's secret.
    pub is_complete: bool,
}

impl Default for Keyring {
    fn default() -> Self {
        Self {
            own: None,
            accepted: BTreeMap::new(),
            policy: Policy::default(),
            admits_keyless_nodes: true,
            is_complete: true,
        }
    }
}

impl Keyring {
    /// The keyring of a node which has just started.
    pub fn of(secrets: Option<&NodeSecrets>) -> Self {
        let Some(secrets) = secrets else { return Self::default() };
        let nodes = secrets.held.iter().map(|secret| (secret.id(), (secret.verifier(), Caller::Node)));
        Self {
            own: secrets.key(),
            accepted: nodes.collect(),
            policy: secrets.policy,
            admits_keyless_nodes: secrets.admits_keyless_nodes,
            is_complete: false,
        }
    }

    /// Whether the cluster has no secret.
    pub fn is_open(&self) -> bool {
        self.accepted.is_empty()
    }
}

/// Why a caller is refused. The number crosses the wire.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Error)]
#[repr(u8)]
#[non_exhaustive]
pub enum Denial {
    /// It has none, and the cluster is closed.
    #[error("the cluster lets nobody in without a key")]
    NoKey = 1,
    /// Its secret was revoked, replaced or suspended, or never was this cluster's.
    #[error("the cluster does not know this key: it was removed or changed, or is suspended")]
    UnknownKey = 2,
    /// Its key does not allow this.
    #[error("this key does not allow that")]
    NoRight = 3,
    /// It has a key, and the node has no secret.
    #[error("the cluster has no keys: it is open")]
    OpenCluster = 4,
    /// A proof was wrong: recorded and sent again, altered on the way, or made without the secret.
    #[error("the proof of the key has failed")]
    BadProof = 5,
    /// Its key was made for another cluster.
    #[error("the key is of another cluster")]
    OtherCluster = 6,
    /// The image is a clone, and its key may not read an ancestor.
    #[error(
        "it is a clone, and this key may not read its parent: allow that with --also-read, or flatten it"
    )]
    NoRightToParent = 7,
    /// The image has a name of a tenant that is suspended or removed.
    #[error("its tenant is suspended or removed")]
    Suspended = 8,
}

impl Denial {
    /// All of them, by their numbers.
    pub const ALL: [Self; 8] = [
        Self::NoKey,
        Self::UnknownKey,
        Self::NoRight,
        Self::OpenCluster,
        Self::BadProof,
        Self::OtherCluster,
        Self::NoRightToParent,
        Self::Suspended,
    ];

    /// The one with this number.
    #[doc(hidden)]
    pub fn from_number(number: u16) -> Option<Self> {
        Self::ALL.into_iter().find(|denial| *denial as u16 == number)
    }

    /// As a metric's label.
    #[doc(hidden)]
    pub fn label(self) -> &'static str {
        match self {
            Self::NoKey => "no_key",
            Self::UnknownKey => "unknown_key",
            Self::NoRight | Self::NoRightToParent | Self::Suspended => "no_right",
            Self::OpenCluster => "open_cluster",
            Self::BadProof => "bad_proof",
            Self::OtherCluster => "other_cluster",
        }
    }
}
