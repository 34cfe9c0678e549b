//! An object's metadata and conditions in the headers of requests and responses.

use crate::acl;
use crate::context::RequestContext;
use crate::error::{ErrorCode, Result};
use crate::lock::{self, parse_hold, parse_mode};
use crate::request::{Request, encode};
use crate::response::Response;
use crate::tags;
use crate::time::{self, parse_http, parse_iso};
use s3_protocol::{BeginReply, Condition, Details, Etag, EtagMatch, Expiry, StoredVersion, VersionId};
use std::fmt;

/// The headers that are stored with an object, besides `x-amz-meta-*`. A download can override each.
pub(crate) const STORED_HEADERS: [&str; 6] = [
    "content-type",
    "content-encoding",
    "content-language",
    "content-disposition",
    "cache-control",
    "expires",
];
pub(crate) const STANDARD: &str = "STANDARD";
/// These are only labels. Those that make clients restore an object before they read it are not among them.
pub(crate) const STORAGE_CLASSES: [&str; 6] =
    [STANDARD, "REDUCED_REDUNDANCY", "STANDARD_IA", "ONEZONE_IA", "INTELLIGENT_TIERING", "GLACIER_IR"];
/// The limit on the names and values of all `x-amz-meta-*` together.
const METADATA_BYTES_MAX: usize = 2 << 10;
/// The limit on all stored headers together.
const HEADERS_BYTES_MAX: usize = 8 << 10;

pub(crate) struct QuotedEtag(pub Etag);

impl fmt::Display for QuotedEtag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.0)
    }
}

/// `aws-chunked` is the framing of the request, and not an encoding of the object.
fn strip_aws_chunked(content_encoding: &[u8]) -> Vec<u8> {
    let codings = content_encoding.split(|byte| *byte == b',');
    let codings: Vec<_> = codings.filter(|coding| coding.trim_ascii() != b"aws-chunked").collect();
    codings.join(&b',').trim_ascii().to_vec()
}

fn headers_to_store(request: &Request) -> Result<Vec<(String, Vec<u8>)>> {
    let mut headers = Vec::new();
    let mut metadata_bytes = 0;
    let mut total_bytes = 0;

    for name in request.headers.keys().map(|name| name.as_str()) {
        let metadata_name = name.strip_prefix("x-amz-meta-");
        if metadata_name.is_none() && !STORED_HEADERS.contains(&name) {
            continue;
        }

        let values: Vec<_> = request.headers.get_all(name).iter().map(|value| value.as_bytes()).collect();
        let mut value = values.join(&b',');
        if name == "content-encoding" {
            value = strip_aws_chunked(&value);
            if value.is_empty() {
                continue;
            }
        }

        if let Some(metadata_name) = metadata_name {
            metadata_bytes += metadata_name.len() + value.len();
        }
        total_bytes += name.len() + value.len();
        headers.push((name.to_owned(), value));
    }

    if metadata_bytes > METADATA_BYTES_MAX || total_bytes > HEADERS_BYTES_MAX {
        return Err(ErrorCode::MetadataTooLarge
            .error("an object has at most 2 KiB of metadata, and 8 KiB of headers"));
    }
    Ok(headers)
}

/// Whether a stored header is the client's description of the data, which a copy inherits.
pub(crate) fn is_metadata(name: &str) -> bool {
    name != Details::STORAGE_CLASS && !Details::is_internal(name)
}

pub(crate) fn storage_class(details: &Details) -> &str {
    details.header(Details::STORAGE_CLASS).and_then(|class| str::from_utf8(class).ok()).unwrap_or(STANDARD)
}

/// Reads the metadata, storage class, tags and locks of a new object.
pub(crate) fn from_headers(ctx: &RequestContext) -> Result<Details> {
    let request = &ctx.request;
    let mode = request.parse_header("x-amz-object-lock-mode", parse_mode)?;
    let until_ms = request.parse_header("x-amz-object-lock-retain-until-date", parse_iso)?;

    let headers = headers_to_store(request)?;
    let tags = match request.header("x-amz-tagging") {
        Some(text) => tags::from_header(text)?,
        None => Vec::new(),
    };
    let retention = lock::validate_retention(ctx, mode, until_ms)?;
    let legal_hold = request.parse_header("x-amz-object-lock-legal-hold", parse_hold)?;

    let mut details = Details { headers, tags, retention, legal_hold };
    let class =
        request.header(Details::STORAGE_CLASS).filter(|class| !class.is_empty() && *class != STANDARD);
    details.set_header(Details::STORAGE_CLASS, class.map(str::as_bytes));
    Ok(details)
}

/// Checks that the sender may create an object with these details, and returns them with its ACL.
pub(crate) fn authorize(ctx: &mut RequestContext, details: Details) -> Result<Details> {
    let has_tags = !details.tags.is_empty();
    let has_retention = details.retention.is_some();
    let has_hold = details.legal_hold.is_some();

    // The policy's conditions find the details in the context.
    ctx.requested = details;
    ctx.authorize("PutObject")?;
    if has_tags {
        ctx.authorize("PutObjectTagging")?;
    }
    if has_retention {
        ctx.authorize("PutObjectRetention")?;
    }
    if has_hold {
        ctx.authorize("PutObjectLegalHold")?;
    }

    let is_public = acl::is_new_object_public(ctx)?;
    ctx.requested.set_public(is_public);
    if has_retention || has_hold {
        lock::check_lockable(ctx)?;
    }
    Ok(std::mem::take(&mut ctx.requested))
}

/// Removes the quotes, and the mark of a weak ETag, which proxies add when they compress.
fn bare_etag(etag: &str) -> &str {
    etag.trim().trim_start_matches("W/").trim_matches('"')
}

pub(crate) fn parse_match(text: &str) -> EtagMatch {
    if bare_etag(text) == "*" {
        return EtagMatch::Any;
    }
    EtagMatch::OneOf(text.split(',').map(|etag| bare_etag(etag).to_owned()).collect())
}

/// Parses a time in either format into seconds since 1970.
pub(crate) fn parse_time_s(text: &str) -> Option<u64> {
    parse_http(text).or_else(|| parse_iso(text)).map(|ms| ms / 1000)
}

/// Reads the condition of a write or a deletion.
pub(crate) fn write_condition(request: &Request) -> Result<Condition> {
    Ok(Condition {
        matches: request.header("if-match").map(parse_match),
        matches_not: request.header("if-none-match").map(parse_match),
        size: request.numeric_header("x-amz-if-match-size")?,
        modified_s: request.parse_header("x-amz-if-match-last-modified-time", parse_time_s)?,
    })
}

impl Response {
    /// Names the version that was read, unless the bucket has never had versioning.
    pub fn version(self, header: &'static str, begin_reply: &BeginReply, version: VersionId) -> Self {
        self.optional_header(header, begin_reply.shown_version(version))
    }

    pub fn expiry(self, expiry: Option<&Expiry>) -> Self {
        let Some(expiry) = expiry else { return self };

        let date = time::http(expiry.at_ms);
        let rule = encode(&expiry.rule);
        self.header("x-amz-expiration", format_args!("expiry-date=\"{date}\", rule-id=\"{rule}\""))
    }

    pub fn abort_time(self, expiry: Option<&Expiry>) -> Self {
        let Some(expiry) = expiry else { return self };

        self.header("x-amz-abort-date", time::http(expiry.at_ms)).header("x-amz-abort-rule-id", &expiry.rule)
    }

    /// Describes the version that was written.
    pub fn stored(mut self, stored: &StoredVersion) -> Self {
        if stored.version != VersionId::NULL {
            self = self.header("x-amz-version-id", stored.version);
        }
        self.expiry(stored.expiry.as_ref())
    }
}
