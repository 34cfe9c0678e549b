//! The keys and the signatures of AWS Signature Version 4.

use ring::{digest, hmac};
use std::time::Duration;

pub(crate) const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// The characters of a timestamp that name the day.
const DAY_CHARS: usize = "YYYYMMDD".len();

/// Formats seconds since 1970 like `20130524T000000Z`.
pub fn timestamp(seconds: u64) -> String {
    let epoch = jiff::civil::date(1970, 1, 1).at(0, 0, 0, 0);
    epoch.saturating_add(Duration::from_secs(seconds)).strftime("%Y%m%dT%H%M%SZ").to_string()
}

/// The SHA-256 of these bytes, in lower-case hexadecimal digits.
pub fn sha256_hex(bytes: impl AsRef<[u8]>) -> String {
    hex::encode(digest::digest(&digest::SHA256, bytes.as_ref()))
}

/// An access key, with the region and the time for which it signs.
#[derive(Clone)]
pub struct Signer {
    key_id: String,
    secret: String,
    region: String,
    seconds: u64,
    timestamp: String,
    day: SigningDay,
}

/// What stays the same for a day. Deriving it costs several times as much as a signature.
#[derive(Clone)]
struct SigningDay {
    scope: String,
    key: hmac::Key,
}

impl SigningDay {
    fn derive(secret: &str, region: &str, timestamp: &str) -> Self {
        let scope = format!("{}/{region}/s3/aws4_request", &timestamp[..DAY_CHARS]);

        let mut key = hmac::Key::new(hmac::HMAC_SHA256, format!("AWS4{secret}").as_bytes());
        for part in scope.split('/') {
            key = hmac::Key::new(hmac::HMAC_SHA256, hmac::sign(&key, part.as_bytes()).as_ref());
        }
        Self { scope, key }
    }
}

impl Signer {
    /// The time is in seconds since 1970.
    pub fn new(key_id: &str, secret: &str, region: &str, seconds: u64) -> Self {
        let timestamp = timestamp(seconds);
        let day = SigningDay::derive(secret, region, &timestamp);
        Self { key_id: key_id.into(), secret: secret.into(), region: region.into(), seconds, timestamp, day }
    }

    /// Signs for another time from now on. This is cheap enough to call before every request.
    pub fn set_time(&mut self, seconds: u64) {
        if seconds == self.seconds {
            return;
        }

        self.seconds = seconds;
        self.timestamp = timestamp(seconds);
        if !self.day.scope.starts_with(&self.timestamp[..DAY_CHARS]) {
            self.day = SigningDay::derive(&self.secret, &self.region, &self.timestamp);
        }
    }

    pub(crate) fn timestamp(&self) -> &str {
        &self.timestamp
    }

    /// The key's identifier and the scope, as a request names them.
    pub fn credential(&self) -> String {
        [&self.key_id, "/", &self.day.scope].concat()
    }

    /// Signs a text as it is, such as the policy of a browser's form.
    pub fn sign(&self, text: &str) -> String {
        hex::encode(hmac::sign(&self.day.key, text.as_bytes()))
    }

    pub(crate) fn sign_request(&self, canonical_request: &str) -> String {
        self.sign_digests(ALGORITHM, &[&sha256_hex(canonical_request)])
    }

    /// Each signature of a streamed body covers the previous one, beginning with that of the request.
    pub(crate) fn sign_chunk(&self, previous: &str, chunk: &[u8]) -> String {
        self.sign_digests("AWS4-HMAC-SHA256-PAYLOAD", &[previous, &sha256_hex(""), &sha256_hex(chunk)])
    }

    pub(crate) fn sign_trailer(&self, previous: &str, name: &str, value: &str) -> String {
        self.sign_digests("AWS4-HMAC-SHA256-TRAILER", &[previous, &sha256_hex(format!("{name}:{value}\n"))])
    }

    fn sign_digests(&self, algorithm: &str, digests: &[&str]) -> String {
        let lines = [&[algorithm, &self.timestamp, &self.day.scope], digests].concat();
        self.sign(&lines.join("\n"))
    }
}
