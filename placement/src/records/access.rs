//! The records of keys. A cluster without them is open.
//!
//! | key | value | written by |
//! |---|---|---|
//! | `/access` | [`Policy`](wire::access::Policy) | `cluster create`, `cluster secure` |
//! | `/keys/NAME` | [`KeyRecord`] | `key create` / `change` / `rm` |
//! | `/key-uses/NAME` | [`KeyUse`] | a node that the key connects to |
//! | `/secret-change` | [`SecretChange`] | whoever asks for it, then the leader |
//! | `/secrets/next` | the cluster's next secret, while it is handed out. Only nodes see it, and no backup has it | the leader |
//! | `/secrets-kept/NODE` | the revision of `/secret-change` that the node has written to its file | that node |

use super::users::Program;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use wire::NodeId;
use wire::access::{Rights, SecretId, Verifier};

/// The policy.
pub const ACCESS: &str = "/access";
/// Prefix of [`KeyRecord`] keys.
pub const KEYS: &str = "/keys/";
/// Prefix of [`KeyUse`] keys.
pub const KEY_USES: &str = "/key-uses/";
/// [`SecretChange`].
pub const SECRET_CHANGE: &str = "/secret-change";
/// Prefix of what only nodes see.
pub const SECRETS: &str = "/secrets/";
/// The next secret.
pub const NEXT_SECRET: &str = "/secrets/next";
/// Prefix of how far each node has followed a change.
pub const SECRETS_KEPT: &str = "/secrets-kept/";

/// Keys of one cluster.
pub const KEYS_MAX: usize = 16_384;
/// Keys whose usage fits into one record or reply. More take several.
pub const FEW_KEYS_MAX: usize = 1024;
/// Secrets of one key that hold side by side.
pub const KEY_SECRETS_MAX: usize = 4;
/// Pools and patterns of one key.
pub const KEY_PATTERNS_MAX: usize = 64;
/// A key's last use is recorded this often at most, in milliseconds.
pub const KEY_USE_EVERY_MS: u64 = 600_000;

/// Key of a client's key.
pub fn key_of(name: &str) -> String {
    format!("{KEYS}{name}")
}

/// Key of its last use.
pub fn use_of(name: &str) -> String {
    format!("{KEY_USES}{name}")
}

/// Key of how far a node has followed a change.
pub fn kept_by(node: NodeId) -> String {
    format!("{SECRETS_KEPT}{:010}", node.0)
}

/// A client's key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeyRecord {
    /// Its name.
    pub name: String,
    /// What it allows.
    pub rights: Rights,
    /// Its secrets, the newest last.
    pub secrets: Vec<KeySecret>,
}

/// One secret of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeySecret {
    /// What checks it.
    pub verifier: Verifier,
    /// When it was made, milliseconds since 1970: for people. Nothing expires.
    pub created_ms: u64,
}

/// When a key was last used, to within [`KEY_USE_EVERY_MS`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct KeyUse {
    /// Milliseconds since 1970.
    pub at_ms: u64,
    /// From where.
    pub from: SocketAddr,
}

/// How far a change of the cluster's secret is. The leader takes the next step when all nodes have kept this one, so any two
/// nodes are at most one step apart, and accept each other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum SecretStep {
    /// The leader is to draw a secret.
    Asked,
    /// Nodes accept it, too.
    Hold,
    /// They call with it.
    Call,
    /// They accept no other.
    Only,
    /// It is over.
    Done,
}

/// The latest change of the cluster's secret. An open cluster gets its first secret in the same way.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SecretChange {
    /// How far it is.
    pub step: SecretStep,
    /// The new secret, once it is drawn.
    #[serde(default)]
    pub secret: Option<SecretId>,
    /// Nodes that are down are not waited for. They have to join again.
    #[serde(default)]
    pub without_missing: bool,
    /// Another change follows, as this secret may reach others: the first one crosses the network unencrypted, and a node that
    /// is left out may still be connected.
    #[serde(default)]
    pub again: bool,
}

/// A client that is connected to a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Connected {
    /// From where.
    pub address: SocketAddr,
    /// Its program, if it has said so.
    pub program: Option<Program>,
    /// The name of its key; `None` also for the cluster's secret and for tokens.
    pub key: Option<String>,
    /// The secret that it has proved; `None`: it has no key.
    pub secret: Option<SecretId>,
}

/// What a restricted key may do with an image.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MayOpen {
    /// It may not read it.
    No,
    /// It is a clone, and the key may not read one of its ancestors.
    NotItsParent,
    /// Its tenant is suspended or removed.
    Suspended,
    /// Read it.
    Read,
    /// Change it, too.
    Write,
}
