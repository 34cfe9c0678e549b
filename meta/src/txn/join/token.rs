//! Join tokens, and what the cluster stores of them.
//!
//! The token of an open cluster guards against mistakes, not attackers: whoever reaches a control port can read it. That of a
//! cluster with a secret is a secret itself. A host proves it to get the cluster's, and only its verifier is stored.

use super::JoinError;
use placement::key;
use serde::{Deserialize, Serialize};
use std::fmt;
use wire::ClusterId;
use wire::access::{Key, Secret, Verifier};

/// What admits a host. Its text has the first eight digits of the cluster's identity.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Token {
    /// `ds1-CLUSTER-NUMBER`, of an open cluster.
    Open {
        /// The first eight digits of the cluster's identity.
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
    /// Makes a token from a random secret, of the kind that the cluster takes.
    pub fn new(cluster: ClusterId, has_secret: bool, secret: Secret) -> Self {
        if has_secret {
            Self::Secret(Key::new(cluster, secret))
        } else {
            Self::Open { cluster: tag_of(cluster), number: secret.id().0 }
        }
    }

    /// Reads the fields of a token, without checking their exact form.
    fn parse_fields(text: &str) -> Option<Self> {
        let (kind, rest) = text.split_once('-')?;
        let (cluster, rest) = rest.split_once('-')?;
        let cluster = u32::from_str_radix(cluster, 16).ok()?;

        if kind == "ds1" {
            Some(Self::Open { cluster, number: u64::from_str_radix(rest, 16).ok()? })
        } else {
            Some(Self::Secret(Key::with_tag(cluster, rest.parse().ok()?)))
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
        match Self::parse_fields(&text) {
            // Writing it out again catches a wrong prefix and missing digits.
            Some(token) if token.to_string() == text => Ok(token),
            _ => Err(JoinError::Malformed),
        }
    }
}

/// What a token allows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Grant {
    /// When the token expires, by the cluster's date.
    pub expires_ms: u64,
    /// The cluster ends it after this many milliseconds, so its reader needs no clock: see `expiry`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lasts_ms: Option<u64>,
    /// How many more hosts it admits; `None` for any number.
    pub uses_left: Option<u32>,
    /// In a cluster with a secret: what checks the token, which itself is not kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verifier: Option<Verifier>,
}
