//! Secrets, what is derived from them, and a key as text.

use super::NodeSecrets;
use crate::pages::BearerToken;
use crate::{ClusterId, SessionId};
use curve25519_dalek::MontgomeryPoint;
use ring::hmac;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use thiserror::Error;

/// Bytes of a secret, and of all that is derived from it.
pub const SECRET_BYTES: usize = 32;
const KEY_PREFIX: &str = "dsk1-";

type Bytes = [u8; SECRET_BYTES];

/// HMAC-SHA-256. Each use has its own label.
fn derive(key: &[u8], label: &str) -> Bytes {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), label.as_bytes());
    tag.as_ref().try_into().unwrap_or_default()
}

fn number(bytes: Bytes) -> u64 {
    u64::from_le_bytes(bytes.first_chunk().copied().unwrap_or_default())
}

fn from_hex<const N: usize>(text: &str) -> Result<[u8; N], KeyError> {
    let mut bytes = [0; N];
    hex::decode_to_slice(text, &mut bytes).map_err(|_| KeyError::Malformed)?;
    Ok(bytes)
}

/// Stores a type as the text that `$text` gives and `FromStr` reads.
macro_rules! as_text {
    ($type:ty, $text:expr) => {
        impl From<$type> for String {
            fn from(value: $type) -> Self {
                $text(&value)
            }
        }

        impl TryFrom<String> for $type {
            type Error = KeyError;
            fn try_from(text: String) -> Result<Self, KeyError> {
                text.parse()
            }
        }
    };
}

/// Random bytes that only their owner knows. It has no `Display`, and `Debug` shows its identity alone.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Secret(Bytes);

as_text!(Secret, Secret::reveal);

impl Secret {
    /// The bytes must come from a generator that is fit for keys.
    pub fn new(random: Bytes) -> Self {
        Self(random)
    }

    /// As hexadecimal digits.
    pub fn reveal(&self) -> String {
        hex::encode(self.0)
    }

    /// Its public name.
    pub fn id(&self) -> SecretId {
        SecretId(number(derive(&self.0, "drystone id")))
    }

    /// The pre-shared key of the handshake, by which a node proves itself.
    pub fn shared_key(&self) -> Bytes {
        derive(&self.0, "drystone shared key")
    }

    /// The X25519 key by which the caller proves itself.
    pub fn private_key(&self) -> Bytes {
        derive(&self.0, "drystone private key")
    }

    /// The token that shows the names in pages of metrics. It gives no other access.
    pub fn metrics_token(&self) -> BearerToken {
        BearerToken(hex::encode(derive(&self.0, "drystone-metrics-token")))
    }

    /// What stands for a name in pages that are read without that token.
    pub fn pseudonym(&self, name: &str) -> String {
        format!("hidden-{:016x}", number(derive(&self.0, &format!("drystone-pseudonym {name}"))))
    }

    /// What nodes keep of it.
    pub fn verifier(&self) -> Verifier {
        let public_key = MontgomeryPoint::mul_base_clamped(self.private_key()).to_bytes();
        Verifier { id: self.id(), public_key, shared_key: self.shared_key() }
    }
}

impl FromStr for Secret {
    type Err = KeyError;
    fn from_str(text: &str) -> Result<Self, KeyError> {
        from_hex(text).map(Self)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Secret({})", self.id())
    }
}

/// The public name of a secret, as 16 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(into = "String", try_from = "String")]
pub struct SecretId(pub u64);

as_text!(SecretId, SecretId::to_string);

impl fmt::Display for SecretId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for SecretId {
    type Err = KeyError;
    fn from_str(text: &str) -> Result<Self, KeyError> {
        from_hex(text).map(u64::from_be_bytes).map(Self)
    }
}

/// What a node needs to check a secret. Its holder cannot call with it, but could pose as the cluster to that caller, so it
/// is not shown.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Verifier {
    /// The secret's public name.
    pub id: SecretId,
    /// The public half of [`Secret::private_key`].
    pub public_key: Bytes,
    /// [`Secret::shared_key`].
    pub shared_key: Bytes,
}

as_text!(Verifier, |all: &Verifier| format!(
    "{}-{}-{}",
    all.id,
    hex::encode(all.public_key),
    hex::encode(all.shared_key)
));

impl FromStr for Verifier {
    type Err = KeyError;
    fn from_str(text: &str) -> Result<Self, KeyError> {
        let (id, keys) = text.split_once('-').ok_or(KeyError::Malformed)?;
        let (public_key, shared_key) = keys.split_once('-').ok_or(KeyError::Malformed)?;
        Ok(Self { id: id.parse()?, public_key: from_hex(public_key)?, shared_key: from_hex(shared_key)? })
    }
}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Verifier({})", self.id)
    }
}

/// The random number that a client's session is derived from. Sessions are public, and name leases and connections; only
/// who knows the claim can say hello as that session.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SessionClaim(pub u64);

impl SessionClaim {
    /// The session.
    pub fn session(self) -> SessionId {
        SessionId(number(derive(&self.0.to_le_bytes(), "drystone session")))
    }
}

/// Why a text is not a key. It never repeats the text.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[non_exhaustive]
pub enum KeyError {
    /// There is nothing but comments and spaces.
    #[error("it is empty")]
    Empty,
    /// It is cut, or something else.
    #[error("a key has 78 characters and begins with {KEY_PREFIX}: was all of it copied?")]
    Malformed,
    /// It is a join token.
    #[error("that is a token for `drystone cluster join`: `drystone key create` makes keys")]
    Token,
}

/// A secret that opens one cluster. As text it is `dsk1-CLUSTER-SECRET`, with the first eight digits of the cluster's identity.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Key {
    cluster: u32,
    secret: Secret,
}

impl Key {
    /// Of this cluster.
    #[doc(hidden)]
    pub fn new(cluster: ClusterId, secret: Secret) -> Self {
        Self { cluster: cluster.tag(), secret }
    }

    /// Of the cluster whose identity begins with these bits.
    #[doc(hidden)]
    pub fn with_tag(cluster: u32, secret: Secret) -> Self {
        Self { cluster, secret }
    }

    /// The first bits of its cluster's identity.
    #[doc(hidden)]
    pub fn tag(&self) -> u32 {
        self.cluster
    }

    /// Whether it was made for this cluster.
    #[doc(hidden)]
    pub fn is_of(&self, cluster: ClusterId) -> bool {
        *self == Self::new(cluster, self.secret)
    }

    #[doc(hidden)]
    pub fn secret(&self) -> Secret {
        self.secret
    }

    /// As text, for a file or a variable.
    pub fn reveal(&self) -> String {
        format!("{KEY_PREFIX}{:08x}-{}", self.cluster, self.secret.reveal())
    }
}

/// Reads a key, which may stand in quotes and among comments and empty lines, or a node's file of secrets.
impl FromStr for Key {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        // A file's text also comes in variables, in requests and from users of the library, with its byte order mark.
        let text = text.trim_start_matches('\u{feff}');
        if let Ok(node) = serde_json::from_str::<NodeSecrets>(text) {
            return node.key().ok_or(KeyError::Empty);
        }

        let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        let line = lines.next().ok_or(KeyError::Empty)?.trim_matches(['"', '\'']).to_lowercase();
        if line.starts_with("ds1-") || line.starts_with("ds2-") {
            return Err(KeyError::Token);
        }

        let parts = line.strip_prefix(KEY_PREFIX).and_then(|rest| rest.split_once('-'));
        let (cluster, secret) = parts.filter(|_| lines.next().is_none()).ok_or(KeyError::Malformed)?;
        Ok(Self { cluster: u32::from_be_bytes(from_hex(cluster)?), secret: secret.parse()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key() -> Key {
        Key::new(ClusterId(0xab << 96), Secret::new([7; SECRET_BYTES]))
    }

    #[test]
    fn a_key_is_read_as_people_save_it() {
        let text = key().reveal();
        assert_eq!(text.len(), 78);
        for saved in [
            format!("{text}\n"),
            format!("\u{feff}# backup\r\n\r\n  {text} \r\n"),
            format!("\"{}\"", text.to_uppercase()),
        ] {
            assert_eq!(saved.parse(), Ok(key()), "{saved}");
        }
        for (saved, error) in [
            ("# nothing\n", KeyError::Empty),
            (&text[..77], KeyError::Malformed),
            (&format!("{text}\n{text}"), KeyError::Malformed),
            (&text.replace("07", "ü"), KeyError::Malformed),
            ("ds1-000000ab-0123456789abcdef", KeyError::Token),
        ] {
            assert_eq!(saved.parse::<Key>(), Err(error), "{saved}");
        }
    }

    #[test]
    fn debug_output_shows_no_secret() {
        let (secret, verifier) = (key().secret, key().secret.verifier());
        let shown = format!("{:?} {verifier:?}", key());
        assert!(!shown.contains("0707") && !shown.contains("7, 7") && shown.len() < 100, "{shown}");
        assert!(!String::from(verifier).contains(&secret.reveal()));
    }

    /// Stored verifiers depend on it. The digits are those of Python's `hmac` and of `openssl pkey`.
    #[test]
    fn what_is_derived_stays_as_it_is() {
        let verifier = key().secret.verifier();
        assert_eq!(
            String::from(verifier),
            "3ebf8ca6fdcb9efd-d787a473c92f1e008a40b233f1f887c7429d4152d785988555ae0473f435a763-\
             6bad3d50f202178327bd966acdf7e2fdd46574a6f26258e7bd4e4de96cee6b98"
        );
        assert_eq!(String::from(verifier).parse(), Ok(verifier));
    }
}
