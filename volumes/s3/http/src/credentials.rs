//! Finds the secret of an access key, whether that is stored or temporary.
//!
//! A temporary key is stored nowhere. Its token names the parent key, the end and the session policy, and is authenticated with the
//! parent's secret, from which its own secret is derived too. So it costs the store nothing, works at every gateway, and ends with
//! its parent.

use crate::context::Signer;
use crate::error::{ErrorCode, Result, S3Error, ensure};
use crate::signature::constant_time_eq;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use ring::hmac::{self, HMAC_SHA256};
use s3_protocol::{AccessKey, BeginReply, Error};
use serde_json::{Value, json};

pub(crate) const TOKEN_HEADER: &str = "x-amz-security-token";
/// This many bytes give a secret of 40 characters, as AWS's have.
const SECRET_BYTES: usize = 30;

/// What a temporary key's token says.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Session {
    /// The temporary key's own id.
    pub access_key: String,
    pub expires_ms: u64,
    /// The policy that narrows the parent's rights.
    pub policy: Option<String>,
}

/// A token has the form `CLAIMS.MAC`, both in base64. None of it can be trusted before its MAC is verified.
pub struct SessionToken<'a> {
    claims: &'a str,
    mac: &'a str,
    parent: String,
    session: Session,
}

/// The secret and the token of a new temporary key.
pub(crate) struct IssuedCredentials {
    pub secret: String,
    pub token: String,
}

/// The time of its creation tells a parent from a later key with the same id and secret.
fn derive(parent: &AccessKey, purpose: &str, claims: &str) -> String {
    let key = hmac::Key::new(HMAC_SHA256, parent.secret.as_bytes());
    let message = format!("drystone session {purpose}\n{}\n{claims}", parent.created_ms);
    BASE64_URL_SAFE_NO_PAD.encode(&hmac::sign(&key, message.as_bytes()).as_ref()[..SECRET_BYTES])
}

impl Session {
    pub fn issue(&self, parent: &AccessKey) -> IssuedCredentials {
        let claims = json!({"parent": parent.id, "id": self.access_key, "expires_ms": self.expires_ms, "policy": self.policy});
        let claims = BASE64_URL_SAFE_NO_PAD.encode(claims.to_string());

        let mac = derive(parent, "token", &claims);
        IssuedCredentials { secret: derive(parent, "secret", &claims), token: format!("{claims}.{mac}") }
    }
}

fn invalid_token() -> S3Error {
    ErrorCode::InvalidToken.error("the session token is malformed, or is not that of this access key")
}

impl<'a> SessionToken<'a> {
    pub fn parse(text: &'a str) -> Option<Self> {
        let (claims, mac) = text.split_once('.')?;
        let fields: Value = serde_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(claims).ok()?).ok()?;

        let policy = match fields.get("policy")? {
            Value::Null => None,
            text => Some(text.as_str()?.to_owned()),
        };
        let session = Session {
            access_key: fields.get("id")?.as_str()?.to_owned(),
            expires_ms: fields.get("expires_ms")?.as_u64()?,
            policy,
        };
        Some(Self { claims, mac, parent: fields.get("parent")?.as_str()?.to_owned(), session })
    }
}

/// The access key that a request names, and its token if it is temporary.
pub(crate) struct Credentials<'a> {
    access_key: &'a str,
    token: Option<SessionToken<'a>>,
}

/// Credentials that exist. The request's signature is yet to be verified with their secret.
pub(crate) struct KnownCredentials {
    key: AccessKey,
    session: Option<Session>,
    pub secret: String,
}

impl<'a> Credentials<'a> {
    /// An empty token counts as none.
    pub fn new(access_key: &'a str, token: Option<&'a str>) -> Result<Self> {
        let Some(text) = token.filter(|text| !text.is_empty()) else {
            return Ok(Self { access_key, token: None });
        };

        match SessionToken::parse(text) {
            Some(token) if token.session.access_key == access_key => {
                Ok(Self { access_key, token: Some(token) })
            }
            _ => Err(invalid_token()),
        }
    }

    /// The id of the key that the leader has to look up.
    pub fn stored_key(&self) -> String {
        self.token.as_ref().map_or(self.access_key, |token| &token.parent).to_owned()
    }

    /// Takes the stored key out of the leader's reply, and verifies the token with it.
    pub fn resolve(self, begin_reply: &mut BeginReply) -> Result<KnownCredentials> {
        let key = begin_reply.access_key.take().ok_or(Error::NoSuchAccessKey)?;
        let Some(token) = self.token else {
            return Ok(KnownCredentials { secret: key.secret.clone(), key, session: None });
        };

        if !constant_time_eq(&derive(&key, "token", token.claims), token.mac) {
            return Err(invalid_token());
        }
        let is_current = begin_reply.now_ms < token.session.expires_ms;
        ensure(is_current, ErrorCode::ExpiredToken, "the session token has expired")?;

        let secret = derive(&key, "secret", token.claims);
        Ok(KnownCredentials { key, session: Some(token.session), secret })
    }
}

impl KnownCredentials {
    /// The caller has verified the signature.
    pub fn into_signer(self, auth_type: &'static str, is_v4: bool) -> Signer {
        Signer { key: self.key, session: self.session, auth_type, is_v4 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const END_MS: u64 = 5000;

    fn parent() -> AccessKey {
        AccessKey { id: "P".into(), secret: "secret".into(), created_ms: 7, ..AccessKey::default() }
    }

    fn issue() -> IssuedCredentials {
        Session { access_key: "T".into(), expires_ms: END_MS, policy: Some("{}".into()) }.issue(&parent())
    }

    fn secret_of(id: &str, token: &str, stored: Option<AccessKey>, now_ms: u64) -> Result<String, ErrorCode> {
        let mut reply = BeginReply { access_key: stored, now_ms, ..BeginReply::default() };
        let known = Credentials::new(id, Some(token)).and_then(|credentials| credentials.resolve(&mut reply));
        known.map(|known| known.secret).map_err(|error| error.code)
    }

    #[test]
    fn a_token_lasts_until_its_end_or_its_parents() {
        let IssuedCredentials { secret, token } = issue();
        let successor = AccessKey { created_ms: 8, ..parent() };

        assert_eq!(secret_of("T", &token, Some(parent()), END_MS - 1), Ok(secret));
        assert_eq!(secret_of("T", &token, Some(parent()), END_MS), Err(ErrorCode::ExpiredToken));
        assert_eq!(secret_of("T", &token, None, 0), Err(ErrorCode::InvalidAccessKeyId));
        assert_eq!(secret_of("T", &token, Some(successor), 0), Err(ErrorCode::InvalidToken));
        assert_eq!(secret_of("P", &token, Some(parent()), 0), Err(ErrorCode::InvalidToken));
    }

    #[test]
    fn no_character_of_a_token_can_be_changed() {
        let token = issue().token;
        for index in 0..token.len() {
            let mut altered = token.clone();
            altered.replace_range(index..=index, if &token[index..=index] == "A" { "B" } else { "A" });
            assert_eq!(secret_of("T", &altered, Some(parent()), 0), Err(ErrorCode::InvalidToken), "{index}");
        }
    }
}
