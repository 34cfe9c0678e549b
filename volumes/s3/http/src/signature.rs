//! Signatures of versions 4 and 2, in headers and in presigned URLs.

use crate::bounds::MemoCache;
use crate::error::{ErrorCode, Result, S3Error, ensure};
use crate::request::{Request, decode, encode, encode_path};
use crate::route::is_subresource;
use crate::time::{Iso, parse_http, parse_iso};
use base64::prelude::{BASE64_STANDARD, Engine};
use ring::digest::{SHA256, digest};
use ring::hmac::{self, HMAC_SHA1_FOR_LEGACY_USE_ONLY, HMAC_SHA256, Key};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::rc::Rc;
use subtle::ConstantTimeEq;

pub(crate) const ALGORITHM: &str = "AWS4-HMAC-SHA256";
pub(crate) const UNSIGNED: &str = "UNSIGNED-PAYLOAD";
const EMPTY_SHA256: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
/// How far a client's clock may be off, and so how long a request that was overheard can be repeated.
const SKEW_MS: u64 = 15 * 60 * 1000;
/// The longest lifetime of a presigned URL, in seconds.
pub const PRESIGNED_S_MAX: i64 = 7 * 24 * 60 * 60;
const SCOPE_BYTES_MAX: usize = 128;
pub(crate) const DAY_LENGTH: usize = "YYYYMMDD".len();
const TIMESTAMP_LENGTH: usize = "YYYYMMDDTHHMMSSZ".len();
/// Enough for most canonical requests, so that their buffer does not grow.
const USUAL_CANONICAL_BYTES: usize = 512;

/// Every comparison of signatures has to use this, so that its duration reveals nothing about the right one.
pub(crate) fn constant_time_eq(ours: &str, theirs: &str) -> bool {
    ours.as_bytes().ct_eq(theirs.as_bytes()).into()
}

pub(crate) fn mismatch() -> S3Error {
    ErrorCode::SignatureDoesNotMatch
        .error("the signature is wrong: check the secret key, and that no proxy changes the request")
}

fn sha256_hex(bytes: &[u8]) -> String {
    hex::encode(digest(&SHA256, bytes))
}

pub(crate) fn sign_v4(key: &Key, text: &str) -> String {
    hex::encode(hmac::sign(key, text.as_bytes()))
}

pub(crate) fn sign_v2(secret: &str, text: &str) -> String {
    let key = Key::new(HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.as_bytes());
    BASE64_STANDARD.encode(hmac::sign(&key, text.as_bytes()))
}

/// Derives the key of version 4 for the scope's day, region and service.
pub fn signing_key(secret: &str, scope: &str) -> Key {
    let mut key = Key::new(HMAC_SHA256, ["AWS4", secret].concat().as_bytes());
    for component in scope.split('/') {
        key = Key::new(HMAC_SHA256, hmac::sign(&key, component.as_bytes()).as_ref());
    }
    key
}

/// A credential of version 4: `ACCESS_KEY/DAY/REGION/SERVICE/aws4_request`, for `s3` or `sts`. Any region is accepted.
pub(crate) struct Credential<'a> {
    pub access_key: &'a str,
    /// All that follows the access key.
    pub scope: &'a str,
}

impl<'a> Credential<'a> {
    pub fn parse(credential: &'a str) -> Option<Self> {
        let (rest, service) = credential.strip_suffix("/aws4_request")?.rsplit_once('/')?;
        let (rest, _region) = rest.rsplit_once('/')?;
        let (access_key, day) = rest.rsplit_once('/')?;
        let scope = credential.get(access_key.len() + 1..)?;

        if !matches!(service, "s3" | "sts") || day.len() != DAY_LENGTH || scope.len() > SCOPE_BYTES_MAX {
            return None;
        }
        Some(Self { access_key, scope })
    }
}

#[derive(Clone, Copy, Debug)]
enum SignatureVersion<'a> {
    V2,
    V4 { scope: &'a str, signed_headers: &'a str },
}

/// What a request claims about its signer. None of it can be trusted until [`Self::verify`] succeeds.
#[derive(Debug)]
pub struct Authorization<'a> {
    pub(crate) access_key: &'a str,
    signature: &'a str,
    /// The date as it appears in the string to sign.
    date: Cow<'a, str>,
    signed_at_ms: u64,
    /// Only a presigned URL has an expiry.
    expires_ms: Option<u64>,
    version: SignatureVersion<'a>,
}

impl<'a> Authorization<'a> {
    /// Returns `None` for an anonymous request.
    pub fn parse(request: &'a Request) -> Result<Option<Self>> {
        let header = request.header("authorization").filter(|text| !text.is_empty());
        let has_query_v4 =
            request.has_parameter("X-Amz-Credential") || request.has_parameter("X-Amz-Signature");
        let has_query_v2 = request.has_parameter("AWSAccessKeyId") || request.has_parameter("Signature");

        let authorization = match (header, has_query_v4, has_query_v2) {
            (None, false, false) => return Ok(None),
            (Some(header), false, false) => Self::from_header(request, header)?,
            (None, true, false) => Self::from_query_v4(request).ok_or_else(|| {
                ErrorCode::AuthorizationQueryParametersError
                    .error("a parameter of the presigned URL is missing or invalid")
            })?,
            (None, false, true) => Self::from_query_v2(request).ok_or_else(|| {
                ErrorCode::AccessDenied.error("a presigned URL needs AWSAccessKeyId, Expires and Signature")
            })?,
            _ => return Err(ErrorCode::InvalidArgument.error("the request is signed in more than one way")),
        };

        if let SignatureVersion::V4 { scope, .. } = authorization.version {
            let is_same_day = scope.get(..DAY_LENGTH) == authorization.date.get(..DAY_LENGTH);
            ensure(
                is_same_day,
                ErrorCode::AuthorizationHeaderMalformed,
                "the credential is of another day than the request",
            )?;
        }
        Ok(Some(authorization))
    }

    fn from_header(request: &'a Request, header: &'a str) -> Result<Self> {
        match header.split_once(' ') {
            Some((ALGORITHM, fields)) => Self::from_header_v4(request, fields),
            Some(("AWS", credentials)) => Self::from_header_v2(request, credentials),
            Some(("AWS4-ECDSA-P256-SHA256", _)) => Err(S3Error::not_implemented("signature version 4A")),
            _ => Err(ErrorCode::InvalidArgument.error("the kind of Authorization is unknown")),
        }
    }

    fn from_header_v4(request: &'a Request, fields: &'a str) -> Result<Self> {
        let malformed = || {
            ErrorCode::AuthorizationHeaderMalformed.error("a field of Authorization is missing or invalid")
        };
        let field = |name| fields.split(',').find_map(|field| field.trim().strip_prefix(name));

        let credential = field("Credential=").and_then(Credential::parse).ok_or_else(malformed)?;
        let signed_headers = field("SignedHeaders=").ok_or_else(malformed)?;
        let signature = field("Signature=").ok_or_else(malformed)?;

        // The string to sign has the time without separators, whichever format the header has.
        let signed_at_ms = request_time_ms(request)?;
        let date = match request.header("x-amz-date") {
            Some(date) if date.len() == TIMESTAMP_LENGTH => Cow::Borrowed(date),
            _ => Cow::Owned(timestamp_v4(signed_at_ms)),
        };

        let version = SignatureVersion::V4 { scope: credential.scope, signed_headers };
        Ok(Self {
            access_key: credential.access_key,
            signature,
            date,
            signed_at_ms,
            expires_ms: None,
            version,
        })
    }

    fn from_header_v2(request: &'a Request, credentials: &'a str) -> Result<Self> {
        let Some((access_key, signature)) = credentials.rsplit_once(':') else {
            return Err(ErrorCode::InvalidArgument.error("Authorization lacks the signature"));
        };

        // `x-amz-date` is signed among the other `x-amz-*` headers, and leaves the line of the date empty.
        let date = match request.header("x-amz-date") {
            Some(_) => "",
            None => request.header("date").unwrap_or(""),
        };

        Ok(Self {
            access_key,
            signature,
            date: date.into(),
            signed_at_ms: request_time_ms(request)?,
            expires_ms: None,
            version: SignatureVersion::V2,
        })
    }

    fn from_query_v4(request: &'a Request) -> Option<Self> {
        if request.parameter("X-Amz-Algorithm")? != ALGORITHM {
            return None;
        }
        let Credential { access_key, scope } = Credential::parse(request.parameter("X-Amz-Credential")?)?;
        let signed_headers = request.parameter("X-Amz-SignedHeaders")?;
        let signature = request.parameter("X-Amz-Signature")?;

        let date = request.parameter("X-Amz-Date")?;
        let signed_at_ms = parse_iso(date)?;
        let expires_ms = match request.parameter("X-Amz-Expires")?.parse::<i64>().ok()? {
            lifetime_s @ 1..=PRESIGNED_S_MAX => signed_at_ms + lifetime_s as u64 * 1000,
            // A URL with any other lifetime counts as expired.
            _ => 0,
        };

        Some(Self {
            access_key,
            signature,
            date: date.into(),
            signed_at_ms,
            expires_ms: Some(expires_ms),
            version: SignatureVersion::V4 { scope, signed_headers },
        })
    }

    fn from_query_v2(request: &'a Request) -> Option<Self> {
        let expires = request.parameter("Expires")?;
        let expires_s: u64 = expires.parse().ok()?;

        Some(Self {
            access_key: request.parameter("AWSAccessKeyId")?,
            signature: request.parameter("Signature")?,
            date: expires.into(),
            // Such a URL does not say when it was signed.
            signed_at_ms: 0,
            expires_ms: Some(expires_s.saturating_mul(1000)),
            version: SignatureVersion::V2,
        })
    }

    pub(crate) fn is_presigned(&self) -> bool {
        self.expires_ms.is_some()
    }

    pub(crate) fn is_v4(&self) -> bool {
        matches!(self.version, SignatureVersion::V4 { .. })
    }

    /// Checks the time, and then the signature. For version 4 it returns the chain that verifies the body's chunks.
    pub fn verify(
        &self,
        request: &Request,
        secret: &str,
        now_ms: u64,
        keys: &MemoCache<Key>,
    ) -> Result<Option<SignatureChain>> {
        self.check_time(now_ms).map_err(|error| error.field("ServerTime", Iso(now_ms)))?;

        match self.version {
            SignatureVersion::V4 { scope, signed_headers } => {
                let chain = self.verify_v4(request, secret, scope, signed_headers, keys)?;
                Ok(Some(chain))
            }
            SignatureVersion::V2 => {
                self.verify_v2(request, secret)?;
                Ok(None)
            }
        }
    }

    fn check_time(&self, now_ms: u64) -> Result<()> {
        match self.expires_ms {
            Some(expires_ms) => {
                ensure(now_ms <= expires_ms, ErrorCode::AccessDenied, "Request has expired")?;
                ensure(
                    self.signed_at_ms <= now_ms + SKEW_MS,
                    ErrorCode::AccessDenied,
                    "Request is not valid yet",
                )
            }
            None => ensure(
                self.signed_at_ms.abs_diff(now_ms) <= SKEW_MS,
                ErrorCode::RequestTimeTooSkewed,
                "the request's time is more than 15 minutes off",
            ),
        }
    }

    fn verify_v4(
        &self,
        request: &Request,
        secret: &str,
        scope: &str,
        signed_headers: &str,
        keys: &MemoCache<Key>,
    ) -> Result<SignatureChain> {
        check_signed_headers(request, signed_headers)?;

        let key = keys.get_or_insert_with(&[secret, "\n", scope].concat(), |_| signing_key(secret, scope));
        let date_and_scope = [&self.date, "\n", scope].concat();

        let path = request.uri.path();
        let canonical = self.canonical_request(request, path, signed_headers);
        let string_to_sign = string_to_sign_v4(&date_and_scope, &canonical);
        let mut is_valid = constant_time_eq(&sign_v4(&key, &string_to_sign), self.signature);

        if !is_valid {
            // Browsers and proxies change which characters are escaped. The path still names the same key.
            let reencoded_path = encode_path(&decode(path)?).to_string();
            let canonical = self.canonical_request(request, &reencoded_path, signed_headers);
            let string_to_sign = string_to_sign_v4(&date_and_scope, &canonical);
            is_valid = constant_time_eq(&sign_v4(&key, &string_to_sign), self.signature);
        }

        if !is_valid {
            return Err(mismatch()
                .field("AWSAccessKeyId", self.access_key)
                .field("StringToSign", string_to_sign)
                .field("CanonicalRequest", String::from_utf8_lossy(&canonical)));
        }
        Ok(SignatureChain { key, date_and_scope, previous_signature: self.signature.to_owned() })
    }

    fn canonical_request(&self, request: &Request, path: &str, signed_headers: &str) -> Vec<u8> {
        let mut out = Vec::with_capacity(USUAL_CANONICAL_BYTES);
        write_line(&mut out, request.method.as_str());
        write_line(&mut out, path);
        write_canonical_query(&mut out, request);

        for name in signed_headers.split(';') {
            write_canonical_header(&mut out, request, name);
        }
        write_line(&mut out, "");
        write_line(&mut out, signed_headers);

        let default_hash = if self.is_presigned() { UNSIGNED } else { EMPTY_SHA256 };
        let payload_hash =
            request.header("x-amz-content-sha256").or(request.parameter("X-Amz-Content-Sha256"));
        out.extend_from_slice(payload_hash.unwrap_or(default_hash).as_bytes());
        out
    }

    fn verify_v2(&self, request: &Request, secret: &str) -> Result<()> {
        let content_md5 = request.header("content-md5").unwrap_or("");
        let content_type = request.header("content-type").unwrap_or("");
        let mut head = [request.method.as_str(), content_md5, content_type, &self.date, ""].join("\n");
        for (name, value) in &amz_headers_v2(request) {
            head.extend([name, ":", value, "\n"]);
        }
        if request.is_host_style {
            head.extend(["/", &request.bucket]);
        }
        head.push_str(request.uri.path());

        let query = signed_query_v2(request);
        let string_to_sign = [head.as_str(), &query].concat();
        if constant_time_eq(&sign_v2(secret, &string_to_sign), self.signature) {
            return Ok(());
        }

        // Some clients sign a bucket's path with a slash that they do not send.
        if request.key.is_empty() {
            let with_slash = [head.as_str(), "/", &query].concat();
            if constant_time_eq(&sign_v2(secret, &with_slash), self.signature) {
                return Ok(());
            }
        }

        Err(mismatch().field("AWSAccessKeyId", self.access_key).field("StringToSign", string_to_sign))
    }
}

fn request_time_ms(request: &Request) -> Result<u64> {
    let date = request.header("x-amz-date").or(request.header("date"));
    let time_ms = date.and_then(|text| parse_iso(text).or_else(|| parse_http(text)));
    time_ms.ok_or_else(|| ErrorCode::AccessDenied.error("a signed request needs a valid Date or x-amz-date"))
}

/// Requires that the host and the `x-amz-*` headers are signed. Otherwise whoever has a presigned URL could turn its upload
/// into a copy, or add a lock.
fn check_signed_headers(request: &Request, signed_headers: &str) -> Result<()> {
    let amz_headers =
        request.headers.keys().map(|name| name.as_str()).filter(|name| name.starts_with("x-amz-"));
    for name in amz_headers.chain(["host"]) {
        // The payload's hash is part of the canonical request anyway, and CloudFront adds its id on the way.
        let is_exempt = matches!(name, "x-amz-content-sha256" | "x-amz-cf-id");
        if !is_exempt && !signed_headers.split(';').any(|signed| signed == name) {
            return Err(ErrorCode::AccessDenied
                .error("a header is not signed")
                .field("HeadersNotSigned", name));
        }
    }

    let is_ascending = signed_headers.split(';').is_sorted_by(|left, right| left < right);
    ensure(is_ascending, ErrorCode::AuthorizationHeaderMalformed, "the signed headers are not in order")
}

/// A time as version 4 signs it: `YYYYMMDDTHHMMSSZ`.
pub(crate) fn timestamp_v4(time_ms: u64) -> String {
    Iso(time_ms).to_string().replace(['-', ':'], "").replace(".000", "")
}

pub(crate) fn string_to_sign_v4(date_and_scope: &str, canonical_request: &[u8]) -> String {
    [ALGORITHM, date_and_scope, &sha256_hex(canonical_request)].join("\n")
}

fn write_line(out: &mut Vec<u8>, line: &str) {
    out.extend_from_slice(line.as_bytes());
    out.push(b'\n');
}

fn write_canonical_query(out: &mut Vec<u8>, request: &Request) {
    let mut parameters: Vec<(Cow<str>, Cow<str>)> = Vec::new();
    for (name, value) in &request.query {
        if name != "X-Amz-Signature" {
            parameters.push((encode(name).into(), encode(value).into()));
        }
    }

    // The sort is stable and by name alone: the first of two parameters with one name counts, so their order has to be signed.
    parameters.sort_by(|(left, _), (right, _)| left.cmp(right));

    for (index, (name, value)) in parameters.iter().enumerate() {
        if index > 0 {
            out.push(b'&');
        }
        out.extend_from_slice(name.as_bytes());
        out.push(b'=');
        out.extend_from_slice(value.as_bytes());
    }
    out.push(b'\n');
}

/// Joins a header's values with commas, and reduces each run of whitespace in them to one space.
fn write_canonical_header(out: &mut Vec<u8>, request: &Request, name: &str) {
    out.extend_from_slice(name.as_bytes());
    out.push(b':');

    // Go's library signs this header when it repeats a request, and proxies take it away.
    if name == "expect" && !request.headers.contains_key(name) {
        out.extend_from_slice(b"100-continue");
    }

    for (value_index, value) in request.headers.get_all(name).iter().enumerate() {
        if value_index > 0 {
            out.push(b',');
        }

        let words = value.as_bytes().split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        for (word_index, word) in words.enumerate() {
            if word_index > 0 {
                out.push(b' ');
            }
            out.extend_from_slice(word);
        }
    }
    out.push(b'\n');
}

/// The `x-amz-*` headers that version 2 signs, including those in the query.
fn amz_headers_v2(request: &Request) -> BTreeMap<String, String> {
    let mut headers = BTreeMap::new();
    for name in request.headers.keys().filter(|name| name.as_str().starts_with("x-amz-")) {
        let values =
            request.headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
        headers.insert(name.to_string(), values.collect::<Vec<_>>().join(","));
    }

    for (name, value) in request.hoisted_headers() {
        headers.entry(name).or_insert_with(|| value.to_owned());
    }
    headers
}

/// Subresources that are newer than version 2 are signed too. If they were not, they could be added to any presigned URL.
fn is_signed_parameter_v2(name: &str) -> bool {
    is_subresource(name) || name.starts_with("response-") || matches!(name, "versionId" | "partNumber")
}

fn signed_query_v2(request: &Request) -> String {
    let mut parameters: Vec<_> =
        request.query.iter().filter(|(name, _)| is_signed_parameter_v2(name)).collect();
    parameters.sort_by_key(|(name, _)| name);

    let mut query = String::new();
    for (name, value) in parameters {
        query.push(if query.is_empty() { '?' } else { '&' });
        query.push_str(name);
        if !value.is_empty() {
            query.push('=');
            query.push_str(value);
        }
    }
    query
}

/// Verifies the signatures of a body's chunks. Each covers the one before, and the first covers that of the request.
#[derive(Clone)]
pub struct SignatureChain {
    /// The signing key.
    pub key: Rc<Key>,
    /// The date and the scope, in two lines.
    pub date_and_scope: String,
    pub previous_signature: String,
}

impl SignatureChain {
    pub(crate) fn verify_chunk(&mut self, sha256: &[u8], signature: &str) -> Result<()> {
        let digests = [EMPTY_SHA256, &hex::encode(sha256)].join("\n");
        self.verify_next("AWS4-HMAC-SHA256-PAYLOAD", &digests, signature)
    }

    pub(crate) fn verify_trailer(&mut self, lines: &str, signature: &str) -> Result<()> {
        self.verify_next("AWS4-HMAC-SHA256-TRAILER", &sha256_hex(lines.as_bytes()), signature)
    }

    fn verify_next(&mut self, algorithm: &str, digests: &str, signature: &str) -> Result<()> {
        let string_to_sign = [algorithm, &self.date_and_scope, &self.previous_signature, digests].join("\n");
        self.previous_signature = sign_v4(&self.key, &string_to_sign);

        if !constant_time_eq(&self.previous_signature, signature) {
            return Err(mismatch());
        }
        Ok(())
    }
}

/// The requests and signatures are the examples of AWS's documentation.
#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::request::tests::request;

    pub const SECRET: &str = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY";
    pub const SCOPE: &str = "20130524/us-east-1/s3/aws4_request";
    const NOW_MS: u64 = 1_369_353_600_000;
    const HOST: (&str, &str) = ("host", "examplebucket.s3.amazonaws.com");

    fn verify(request: &Request, now_ms: u64) -> Result<(), ErrorCode> {
        let authorization = Authorization::parse(request).map_err(|error| error.code)?.unwrap();
        authorization
            .verify(request, SECRET, now_ms, &MemoCache::default())
            .map(drop)
            .map_err(|error| error.code)
    }

    fn signed(line: &str, more: &[(&str, &str)], names: &str, signature: &str) -> Request {
        let header =
            format!("{ALGORITHM} Credential=KEY/{SCOPE},SignedHeaders={names},Signature={signature}");
        let usual = [HOST, ("x-amz-date", "20130524T000000Z"), ("x-amz-content-sha256", EMPTY_SHA256)];
        request(line, &[&usual, more, &[("authorization", &header)]].concat())
    }

    #[test]
    fn version_4_in_headers() {
        let names = "host;range;x-amz-content-sha256;x-amz-date";
        let signature = "f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41";
        let get = |line, range| signed(line, &[("range", range)], names, signature);
        assert_eq!(verify(&get("GET /test.txt", "bytes=0-9"), NOW_MS + SKEW_MS), Ok(()));
        assert_eq!(verify(&get("GET /t%65st.txt", "bytes=0-9"), NOW_MS), Ok(()));
        assert_eq!(
            verify(&get("GET /test.txt", "bytes=0-9"), NOW_MS + SKEW_MS + 1),
            Err(ErrorCode::RequestTimeTooSkewed)
        );
        assert_eq!(verify(&get("GET /test.txt", "bytes=0-8"), NOW_MS), Err(ErrorCode::SignatureDoesNotMatch));
        assert_eq!(
            verify(&get("GET //test.txt", "bytes=0-9"), NOW_MS),
            Err(ErrorCode::SignatureDoesNotMatch)
        );
        for (line, signature) in [
            ("GET /?lifecycle", "fea454ca298b7da1c68078a5d1bdbfbbe0d65c699e0f91ac7a200a0136783543"),
            ("GET /?prefix=J&max-keys=2", "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7"),
        ] {
            assert_eq!(
                verify(&signed(line, &[], "host;x-amz-content-sha256;x-amz-date", signature), NOW_MS),
                Ok(())
            );
        }
    }

    #[test]
    fn version_4_in_a_url() {
        let line = "GET /test.txt?X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Date=20130524T000000Z&X-Amz-Expires=86400\
            &X-Amz-Credential=AKIAIOSFODNN7EXAMPLE%2F20130524%2Fus-east-1%2Fs3%2Faws4_request&X-Amz-SignedHeaders=host\
            &X-Amz-Signature=aeeed9bbccd4d02ee5c0109b86d86835f995330da4c265957d157751f604d404";
        assert_eq!(verify(&request(line, &[HOST]), NOW_MS + 86_400_000), Ok(()));
        assert_eq!(verify(&request(line, &[HOST]), NOW_MS + 86_400_001), Err(ErrorCode::AccessDenied));
        assert_eq!(
            verify(&request(line, &[HOST, ("x-amz-copy-source", "a/b")]), NOW_MS),
            Err(ErrorCode::AccessDenied)
        );
    }

    #[test]
    fn version_2() {
        let host = ("host", "johnsmith.s3.amazonaws.com");
        let headers = [
            host,
            ("date", "Tue, 27 Mar 2007 19:36:42 +0000"),
            ("authorization", "AWS KEY:bWq2s1WEIj+Ydj0vQ697zp+IXMU="),
        ];
        assert_eq!(verify(&request("GET /photos/puppy.jpg", &headers), 1_175_024_202_000), Ok(()));
        let line = "GET /photos/puppy.jpg?AWSAccessKeyId=KEY&Signature=NpgCjnDzrM%2BWFzoENXmpNDUsSn8%3D&Expires=1175139620";
        assert_eq!(verify(&request(line, &[host]), 1_175_139_620_000), Ok(()));
        assert_eq!(verify(&request(line, &[host]), 1_175_139_621_000), Err(ErrorCode::AccessDenied));
        for more in ["&retention", "&x-amz-copy-source=a/b"] {
            assert_eq!(
                verify(&request(&[line, more].concat(), &[host]), 0),
                Err(ErrorCode::SignatureDoesNotMatch)
            );
        }
    }
}
