//! What headers say about an object, in both directions.

use crate::access::check_acl;
use crate::answer::Answer;
use crate::call::Call;
use crate::failure::{Code, Result};
use crate::lock::{self, hold_name, parse_mode};
use crate::request::{Request, encode};
use crate::time::{self, parse_http, parse_iso};
use s3_protocol::{Begun, Condition, Details, Etag, Expiry, Match, Stored, VersionId, Versioning, make};
use std::fmt;

/// Kept with an object besides `x-amz-meta-*`. A download can override each.
pub(crate) const KEPT: [&str; 6] = [
    "content-type",
    "content-encoding",
    "content-language",
    "content-disposition",
    "cache-control",
    "expires",
];
/// Of the names and values of `x-amz-meta-*`.
const METADATA_BYTES_MAX: usize = 2 << 10;
/// Of all that are kept.
const HEADERS_BYTES_MAX: usize = 8 << 10;

/// An ETag in its quotes.
pub(crate) struct Quoted(pub Etag);

impl fmt::Display for Quoted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.0)
    }
}

fn kept_headers(request: &Request) -> Result<Vec<(String, Vec<u8>)>> {
    let (mut kept, mut metadata_bytes, mut bytes) = (Vec::new(), 0, 0);
    for name in request.headers.keys().map(|name| name.as_str()) {
        let own = name.strip_prefix("x-amz-meta-");
        if own.is_none() && !KEPT.contains(&name) {
            continue;
        }
        let values: Vec<_> = request.headers.get_all(name).iter().map(|value| value.as_bytes()).collect();
        let mut value = values.join(&b',');
        if name == "content-encoding" {
            let codings: Vec<_> =
                value.split(|byte| *byte == b',').filter(|it| it.trim_ascii() != b"aws-chunked").collect();
            value = codings.join(&b',').trim_ascii().to_vec();
            if value.is_empty() {
                continue;
            }
        }
        metadata_bytes += own.map_or(0, |own| own.len() + value.len());
        bytes += name.len() + value.len();
        kept.push((name.to_owned(), value));
    }
    let fits = metadata_bytes <= METADATA_BYTES_MAX && bytes <= HEADERS_BYTES_MAX;
    Code::MetadataTooLarge.unless(fits, "an object has at most 2 KiB of metadata, and 8 KiB of headers")?;
    Ok(kept)
}

/// Of a new object.
pub(crate) fn of_headers(call: &Call) -> Result<Details> {
    let request = &call.request;
    let mode = request.read("x-amz-object-lock-mode", parse_mode)?;
    let until_ms = request.read("x-amz-object-lock-retain-until-date", parse_iso)?;
    let hold = |text: &str| [true, false].into_iter().find(|is_on| hold_name(*is_on) == text);
    Ok(make!(Details {
        headers: kept_headers(request)?,
        tags: request.header("x-amz-tagging").map_or(Ok(Vec::new()), crate::tags::of_header)?,
        retention: lock::retention(call, mode, until_ms)?,
        legal_hold: request.read("x-amz-object-lock-legal-hold", hold)?,
    }))
}

/// Gives them back if the sender may make an object with them.
pub(crate) fn allowed(call: &mut Call, details: Details) -> Result<Details> {
    call.asked = details;
    let (has_retention, has_hold) = (call.asked.retention.is_some(), call.asked.legal_hold.is_some());
    let needed = [
        ("PutObject", true),
        ("PutObjectTagging", !call.asked.tags.is_empty()),
        ("PutObjectRetention", has_retention),
        ("PutObjectLegalHold", has_hold),
    ];
    needed.iter().filter(|(_, is_needed)| *is_needed).try_for_each(|(action, _)| call.allow(action))?;
    check_acl(call)?;
    if has_retention || has_hold {
        lock::check_lockable(call)?;
    }
    Ok(std::mem::take(&mut call.asked))
}

pub(crate) fn parse_match(text: &str) -> Match {
    // Proxies that compress make an ETag weak.
    let bare = |tag: &str| tag.trim().trim_start_matches("W/").trim_matches('"').to_owned();
    if bare(text) == "*" { Match::Any } else { Match::OneOf(text.split(',').map(bare).collect()) }
}

pub(crate) fn parse_second(text: &str) -> Option<u64> {
    parse_http(text).or_else(|| parse_iso(text)).map(|ms| ms / 1000)
}

/// Of a change.
pub(crate) fn condition(request: &Request) -> Result<Condition> {
    Ok(make!(Condition {
        matches: request.header("if-match").map(parse_match),
        matches_not: request.header("if-none-match").map(parse_match),
        size: request.read("x-amz-if-match-size", |text| text.parse().ok())?,
        modified_s: request.read("x-amz-if-match-last-modified-time", parse_second)?,
    }))
}

impl Answer {
    /// Of a version that was read. A bucket that never had versions names none.
    pub fn version(self, header: &'static str, begun: &Begun, version: VersionId) -> Self {
        let has_versions = begun.bucket.as_ref().is_some_and(|bucket| bucket.versioning != Versioning::Off);
        self.maybe(header, has_versions.then_some(version))
    }

    pub fn expiry(self, expiry: Option<&Expiry>) -> Self {
        let text = |it: &Expiry| {
            format!("expiry-date=\"{}\", rule-id=\"{}\"", time::http(it.at_ms), encode(&it.rule))
        };
        self.maybe("x-amz-expiration", expiry.map(text))
    }

    pub fn abort_time(self, expiry: Option<&Expiry>) -> Self {
        self.maybe("x-amz-abort-date", expiry.map(|it| time::http(it.at_ms)))
            .maybe("x-amz-abort-rule-id", expiry.map(|it| &it.rule))
    }

    pub fn stored(self, stored: &Stored) -> Self {
        self.maybe("x-amz-version-id", Some(stored.version).filter(|it| *it != VersionId::NULL))
            .expiry(stored.expiry.as_ref())
    }
}
