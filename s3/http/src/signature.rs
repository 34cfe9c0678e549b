//! Signatures of versions 4 and 2, in headers and in presigned URLs.

use crate::bounds::Memo;
use crate::failure::{Code, Failure, Result};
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
const PRESIGNED_S_MAX: i64 = 7 * 24 * 60 * 60;
const SCOPE_BYTES_MAX: usize = 128;

pub(crate) fn hex(bytes: &[u8]) -> String {
    let digit = |nibble: u8| char::from(if nibble < 10 { b'0' + nibble } else { b'a' - 10 + nibble });
    let mut text = String::with_capacity(2 * bytes.len());
    text.extend(bytes.iter().flat_map(|byte| [digit(byte >> 4), digit(byte & 15)]));
    text
}

pub(crate) fn is_same(ours: &str, theirs: &str) -> bool {
    ours.as_bytes().ct_eq(theirs.as_bytes()).into()
}

pub(crate) fn mismatch() -> Failure {
    Code::SignatureDoesNotMatch
        .says("the signature is wrong: check the secret key, and that no proxy changes the request")
}

pub(crate) fn sign_v4(key: &Key, text: &str) -> String {
    hex(hmac::sign(key, text.as_bytes()).as_ref())
}

pub(crate) fn sign_v2(secret: &str, text: &str) -> String {
    BASE64_STANDARD
        .encode(hmac::sign(&Key::new(HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.as_bytes()), text.as_bytes()))
}

/// The key of version 4 for this day, region and service.
pub fn signing_key(secret: &str, scope: &str) -> Key {
    let first = Key::new(HMAC_SHA256, ["AWS4", secret].concat().as_bytes());
    scope
        .split('/')
        .fold(first, |key, step| Key::new(HMAC_SHA256, hmac::sign(&key, step.as_bytes()).as_ref()))
}

/// The access key and the scope of `KEY/DAY/REGION/s3/aws4_request`. Any region will do.
pub(crate) fn split_credential(credential: &str) -> Option<(&str, &str)> {
    let (rest, _region) = credential.strip_suffix("/s3/aws4_request")?.rsplit_once('/')?;
    let (access_key, day) = rest.rsplit_once('/')?;
    let scope = credential.get(access_key.len() + 1..)?;
    (day.len() == 8 && scope.len() <= SCOPE_BYTES_MAX).then_some((access_key, scope))
}

/// What a request says about who has signed it.
#[derive(Debug)]
pub struct Claim<'a> {
    pub(crate) access_key: &'a str,
    signature: &'a str,
    /// As it was signed.
    date: Cow<'a, str>,
    at_ms: u64,
    /// Of a presigned URL.
    pub(crate) until_ms: Option<u64>,
    /// The scope and the signed headers, which version 2 lacks.
    pub(crate) v4: Option<(&'a str, &'a str)>,
}

impl<'a> Claim<'a> {
    /// `None`: the request is anonymous.
    pub fn of(request: &'a Request) -> Result<Option<Self>> {
        let header = request.header("authorization").filter(|text| !text.is_empty());
        let has = |names: [&str; 2]| names.iter().any(|name| request.parameter(name).is_some());
        let claim = match (
            header,
            has(["X-Amz-Credential", "X-Amz-Signature"]),
            has(["AWSAccessKeyId", "Signature"]),
        ) {
            (None, false, false) => return Ok(None),
            (Some(header), false, false) => Self::of_header(request, header)?,
            (None, true, false) => Self::of_url_v4(request).ok_or_else(|| {
                Code::AuthorizationQueryParametersError
                    .says("a parameter of the presigned URL is missing or invalid")
            })?,
            (None, false, true) => Self::of_url_v2(request).ok_or_else(|| {
                Code::AccessDenied.says("a presigned URL needs AWSAccessKeyId, Expires and Signature")
            })?,
            _ => return Err(Code::InvalidArgument.says("the request is signed in more than one way")),
        };
        let is_of_its_day = claim.v4.is_none_or(|(scope, _)| scope.get(..8) == claim.date.get(..8));
        Code::AuthorizationHeaderMalformed
            .unless(is_of_its_day, "the credential is of another day than the request")?;
        Ok(Some(claim))
    }

    fn of_header(request: &'a Request, header: &'a str) -> Result<Self> {
        let (amz_date, date) = (request.header("x-amz-date"), request.header("date"));
        let at_ms = amz_date.or(date).and_then(|text| parse_iso(text).or_else(|| parse_http(text)));
        let at_ms =
            at_ms.ok_or_else(|| Code::AccessDenied.says("a signed request needs a valid Date or x-amz-date"));
        match header.split_once(' ') {
            Some((ALGORITHM, fields)) => {
                let field = |name| fields.split(',').find_map(|field| field.trim().strip_prefix(name));
                let found = (
                    field("Credential=").and_then(split_credential),
                    field("SignedHeaders="),
                    field("Signature="),
                );
                let (Some((access_key, scope)), Some(signed), Some(signature)) = found else {
                    return Err(Code::AuthorizationHeaderMalformed
                        .says("a field of Authorization is missing or invalid"));
                };
                let at_ms = at_ms?;
                let compact = || Iso(at_ms).to_string().replace(['-', ':'], "").replace(".000", "").into();
                let date = amz_date.filter(|text| text.len() == 16).map_or_else(compact, Cow::Borrowed);
                Ok(Self { access_key, signature, date, at_ms, until_ms: None, v4: Some((scope, signed)) })
            }
            Some(("AWS", rest)) => {
                let invalid = || Code::InvalidArgument.says("Authorization lacks the signature");
                let (access_key, signature) = rest.rsplit_once(':').ok_or_else(invalid)?;
                let date = date.filter(|_| amz_date.is_none()).unwrap_or_default().into();
                Ok(Self { access_key, signature, date, at_ms: at_ms?, until_ms: None, v4: None })
            }
            Some(("AWS4-ECDSA-P256-SHA256", _)) => Err(Failure::not_implemented("signature version 4A")),
            _ => Err(Code::InvalidArgument.says("the kind of Authorization is unknown")),
        }
    }

    fn of_url_v4(request: &'a Request) -> Option<Self> {
        let get = |name| request.parameter(name);
        get("X-Amz-Algorithm").filter(|name| *name == ALGORITHM)?;
        let (access_key, scope) = split_credential(get("X-Amz-Credential")?)?;
        let (date, seconds) = (get("X-Amz-Date")?, get("X-Amz-Expires")?.parse::<i64>().ok()?);
        let at_ms = parse_iso(date)?;
        let until_ms =
            Some(if (1..=PRESIGNED_S_MAX).contains(&seconds) { at_ms + seconds as u64 * 1000 } else { 0 });
        let v4 = Some((scope, get("X-Amz-SignedHeaders")?));
        Some(Self { access_key, signature: get("X-Amz-Signature")?, date: date.into(), at_ms, until_ms, v4 })
    }

    fn of_url_v2(request: &'a Request) -> Option<Self> {
        let get = |name| request.parameter(name);
        let (access_key, signature, date) = (get("AWSAccessKeyId")?, get("Signature")?, get("Expires")?);
        let until_ms = Some(date.parse::<u64>().ok()?.saturating_mul(1000));
        Some(Self { access_key, signature, date: date.into(), at_ms: 0, until_ms, v4: None })
    }

    /// Checks time and signature. Version 4 gives what the signatures of chunks follow from.
    pub fn verify(
        &self,
        request: &Request,
        secret: &str,
        now_ms: u64,
        keys: &Memo<Key>,
    ) -> Result<Option<Chain>> {
        let refusal = match self.until_ms {
            None if self.at_ms.abs_diff(now_ms) > SKEW_MS => {
                Code::RequestTimeTooSkewed.says("the request's time is more than 15 minutes off")
            }
            Some(until_ms) if until_ms < now_ms => Code::AccessDenied.says("Request has expired"),
            Some(_) if self.at_ms > now_ms + SKEW_MS => Code::AccessDenied.says("Request is not valid yet"),
            _ => match self.v4 {
                Some((scope, signed)) => {
                    return self.verify_v4(request, secret, scope, signed, keys).map(Some);
                }
                None => return self.verify_v2(request, secret).map(|()| None),
            },
        };
        Err(refusal.field("ServerTime", Iso(now_ms)))
    }

    fn verify_v4(
        &self,
        request: &Request,
        secret: &str,
        scope: &str,
        signed: &str,
        keys: &Memo<Key>,
    ) -> Result<Chain> {
        // Or whoever has a presigned URL could make a copy of it, or a lock.
        let names = request.headers.keys().map(|name| name.as_str());
        let mut needed = names
            .filter(|name| name.starts_with("x-amz-") && *name != "x-amz-content-sha256")
            .chain(["host"]);
        if let Some(name) =
            needed.find(|name| *name != "x-amz-cf-id" && !signed.split(';').any(|own| own == *name))
        {
            return Err(Code::AccessDenied.says("a header is not signed").field("HeadersNotSigned", name));
        }
        let is_ascending = signed.split(';').is_sorted_by(|a, b| a < b);
        Code::AuthorizationHeaderMalformed.unless(is_ascending, "the signed headers are not in order")?;
        let key = keys.get(&[secret, "\n", scope].concat(), |_| signing_key(secret, scope));
        let stamp = [&self.date, "\n", scope].concat();
        let attempt = |path: &str| {
            let canonical = self.canonical(request, path, signed);
            let text = [ALGORITHM, &stamp, &hex(digest(&SHA256, &canonical).as_ref())].join("\n");
            if is_same(&sign_v4(&key, &text), self.signature) { Ok(()) } else { Err((text, canonical)) }
        };
        // Browsers and proxies change which characters are escaped. The key is the same.
        let path = request.uri.path();
        if let Err((text, canonical)) = attempt(path)
            && attempt(&encode_path(&decode(path)?).to_string()).is_err()
        {
            let failure = mismatch().field("AWSAccessKeyId", self.access_key).field("StringToSign", text);
            return Err(failure.field("CanonicalRequest", String::from_utf8_lossy(&canonical)));
        }
        Ok(Chain { key, stamp, previous: self.signature.to_owned() })
    }

    fn canonical(&self, request: &Request, path: &str, signed: &str) -> Vec<u8> {
        let mut out = Vec::with_capacity(512);
        let mut add = |parts: &[&[u8]]| parts.iter().for_each(|part| out.extend_from_slice(part));
        add(&[request.method.as_str().as_bytes(), b"\n", path.as_bytes(), b"\n"]);
        let query = request.query.iter().filter(|(name, _)| name != "X-Amz-Signature");
        let mut query: Vec<(Cow<str>, Cow<str>)> =
            query.map(|it| (encode(&it.0).into(), encode(&it.1).into())).collect();
        // By name alone: the first of two with one name counts, so their order has to be signed.
        query.sort_by(|a, b| a.0.cmp(&b.0));
        for (index, (name, value)) in query.iter().enumerate() {
            add(&[if index > 0 { b"&" } else { b"" }, name.as_bytes(), b"=", value.as_bytes()]);
        }
        for name in signed.split(';') {
            // Go's library signs this header when it repeats a request, and proxies take it away.
            let is_taken = name == "expect" && !request.headers.contains_key(name);
            add(&[b"\n", name.as_bytes(), if is_taken { b":100-continue" } else { b":" }]);
            for (index, value) in request.headers.get_all(name).iter().enumerate() {
                add(&[if index > 0 { b"," } else { b"" }]);
                let words = value.as_bytes().split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
                words.enumerate().for_each(|(index, word)| add(&[if index > 0 { b" " } else { b"" }, word]));
            }
        }
        let usual = if self.until_ms.is_some() { UNSIGNED } else { EMPTY_SHA256 };
        let payload = request.header("x-amz-content-sha256").or(request.parameter("X-Amz-Content-Sha256"));
        add(&[b"\n\n", signed.as_bytes(), b"\n", payload.unwrap_or(usual).as_bytes()]);
        out
    }

    fn verify_v2(&self, request: &Request, secret: &str) -> Result<()> {
        let mut amz = BTreeMap::new();
        for name in request.headers.keys().filter(|name| name.as_str().starts_with("x-amz-")) {
            let values =
                request.headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
            amz.insert(name.to_string(), values.collect::<Vec<_>>().join(","));
        }
        for (name, value) in request.moved_headers() {
            amz.entry(name).or_insert_with(|| value.to_owned());
        }
        let header = |name| request.header(name).unwrap_or_default();
        let mut text =
            [request.method.as_str(), header("content-md5"), header("content-type"), &self.date, ""]
                .join("\n");
        text.extend(amz.iter().flat_map(|(name, value)| [name, ":", value, "\n"]));
        if request.is_host_style {
            text.extend(["/", &request.bucket]);
        }
        text.push_str(request.uri.path());
        // Subresources that are newer than this version count too. Left out, they could be added to any presigned URL.
        let counts = |name: &str| {
            is_subresource(name)
                || name.starts_with("response-")
                || ["versionId", "partNumber"].contains(&name)
        };
        let mut query: Vec<_> = request.query.iter().filter(|(name, _)| counts(name)).collect();
        query.sort_by_key(|(name, _)| name);
        let query = query.iter().enumerate().flat_map(|(index, (name, value))| {
            [if index > 0 { "&" } else { "?" }, name, if value.is_empty() { "" } else { "=" }, value]
        });
        let query: String = query.collect();
        let fits = |slash| is_same(&sign_v2(secret, &[&*text, slash, &query].concat()), self.signature);
        // Some sign a bucket with a slash that they do not send.
        if fits("") || (request.key.is_empty() && fits("/")) {
            return Ok(());
        }
        Err(mismatch().field("AWSAccessKeyId", self.access_key).field("StringToSign", text + &query))
    }
}

/// Each chunk's signature covers the one before.
#[derive(Clone)]
pub struct Chain {
    /// The signing key.
    pub key: Rc<Key>,
    /// The date and the scope, in two lines.
    pub stamp: String,
    /// The last signature.
    pub previous: String,
}

impl Chain {
    pub(crate) fn chunk(&mut self, sha256: &[u8], signature: &str) -> Result<()> {
        self.link("AWS4-HMAC-SHA256-PAYLOAD", &[EMPTY_SHA256, &hex(sha256)].join("\n"), signature)
    }

    pub(crate) fn trailer(&mut self, lines: &str, signature: &str) -> Result<()> {
        self.link("AWS4-HMAC-SHA256-TRAILER", &hex(digest(&SHA256, lines.as_bytes()).as_ref()), signature)
    }

    fn link(&mut self, kind: &str, digests: &str, signature: &str) -> Result<()> {
        self.previous = sign_v4(&self.key, &[kind, &self.stamp, &self.previous, digests].join("\n"));
        if is_same(&self.previous, signature) { Ok(()) } else { Err(mismatch()) }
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

    fn verify(request: &Request, now_ms: u64) -> Result<(), Code> {
        let claim = Claim::of(request).map_err(|failure| failure.code)?.unwrap();
        claim.verify(request, SECRET, now_ms, &Memo::default()).map(drop).map_err(|failure| failure.code)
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
            Err(Code::RequestTimeTooSkewed)
        );
        assert_eq!(verify(&get("GET /test.txt", "bytes=0-8"), NOW_MS), Err(Code::SignatureDoesNotMatch));
        assert_eq!(verify(&get("GET //test.txt", "bytes=0-9"), NOW_MS), Err(Code::SignatureDoesNotMatch));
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
        assert_eq!(verify(&request(line, &[HOST]), NOW_MS + 86_400_001), Err(Code::AccessDenied));
        assert_eq!(
            verify(&request(line, &[HOST, ("x-amz-copy-source", "a/b")]), NOW_MS),
            Err(Code::AccessDenied)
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
        assert_eq!(verify(&request(line, &[host]), 1_175_139_621_000), Err(Code::AccessDenied));
        for more in ["&retention", "&x-amz-copy-source=a/b"] {
            assert_eq!(
                verify(&request(&[line, more].concat(), &[host]), 0),
                Err(Code::SignatureDoesNotMatch)
            );
        }
    }
}
