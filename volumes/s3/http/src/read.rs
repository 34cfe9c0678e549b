//! Downloads, with their conditions and ranges.

use crate::checksum::{NO_PARTS, type_name};
use crate::context::RequestContext;
use crate::details::{QuotedEtag, STORED_HEADERS, parse_match, storage_class};
use crate::encryption::Encryption;
use crate::endpoint::Endpoint;
use crate::error::{ErrorCode, Result, S3Error, ensure};
use crate::lock::{hold_name, mode_name};
use crate::multipart::{begin_parts_page, fetch_parts, part_number};
use crate::request::{Request, header};
use crate::response::{Body, Chunk, Response};
use crate::time::{self, Iso, parse_http};
use crate::xml::XmlWriter;
use bytes::Buf;
use futures_util::stream::{self, StreamExt};
use hyper::header::{HeaderName, HeaderValue};
use hyper::{Method, StatusCode};
use s3_crypto::DataKey;
use s3_gateway::ObjectReader;
use s3_protocol::{Checksum, Details, Entry, Error, Object, PAGE_MAX, UploadId};
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;

/// The names of the headers that make a read conditional.
pub(crate) struct ConditionHeaders {
    if_match: &'static str,
    if_unmodified_since: &'static str,
    if_none_match: &'static str,
    if_modified_since: &'static str,
}

const DOWNLOAD_CONDITIONS: ConditionHeaders = ConditionHeaders {
    if_match: "if-match",
    if_unmodified_since: "if-unmodified-since",
    if_none_match: "if-none-match",
    if_modified_since: "if-modified-since",
};

pub(crate) const COPY_SOURCE_CONDITIONS: ConditionHeaders = ConditionHeaders {
    if_match: "x-amz-copy-source-if-match",
    if_unmodified_since: "x-amz-copy-source-if-unmodified-since",
    if_none_match: "x-amz-copy-source-if-none-match",
    if_modified_since: "x-amz-copy-source-if-modified-since",
};

/// How an object compares with the version that the client knows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Freshness {
    Modified,
    NotModified,
}

/// Returns `None` if the request has neither condition. The ETag outweighs the time, and an invalid time is ignored.
fn freshness(request: &Request, etag_header: &str, time_header: &str, entry: &Entry) -> Option<Freshness> {
    let is_modified = match request.header(etag_header) {
        Some(etags) => !parse_match(etags).matches(entry.etag),
        None => {
            let since_ms = parse_http(request.header(time_header)?)?;
            entry.modified_ms / 1000 > since_ms / 1000
        }
    };
    Some(if is_modified { Freshness::Modified } else { Freshness::NotModified })
}

/// Fails if the client insists on another version. Otherwise says whether it has this version already.
pub(crate) fn check_preconditions(
    request: &Request,
    headers: &ConditionHeaders,
    entry: &Entry,
) -> Result<Freshness> {
    if freshness(request, headers.if_match, headers.if_unmodified_since, entry) == Some(Freshness::Modified) {
        return Err(Error::PreconditionFailed.into());
    }

    let cached = freshness(request, headers.if_none_match, headers.if_modified_since, entry);
    Ok(cached.unwrap_or(Freshness::Modified))
}

/// A single byte range of HTTP.
pub(crate) enum RangeSpec {
    /// `bytes=FIRST-LAST`, where `first <= last`.
    Bounded { first: u64, last: u64 },
    /// `bytes=FIRST-`
    From { first: u64 },
    /// `bytes=-LENGTH`
    Suffix { length: u64 },
}

impl RangeSpec {
    pub fn parse(text: &str) -> Option<Self> {
        match text.strip_prefix("bytes=")?.trim().split_once('-')? {
            ("", length) => Some(Self::Suffix { length: parse_position(length)? }),
            (first, "") => Some(Self::From { first: parse_position(first)? }),
            (first, last) => {
                let first = parse_position(first)?;
                let last = parse_position(last)?;
                if first <= last { Some(Self::Bounded { first, last }) } else { None }
            }
        }
    }
}

fn parse_position(text: &str) -> Option<u64> {
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    // A number that overflows is valid, and beyond every object.
    Some(text.parse().unwrap_or(u64::MAX))
}

/// Applies a `Range` header to an object's size. An invalid range gives `None`, which means the whole object, as HTTP wants.
/// Several ranges count as invalid, as with AWS.
pub fn resolve_range(text: &str, size: u64) -> Result<Option<Range<u64>>> {
    let range = match RangeSpec::parse(text) {
        Some(RangeSpec::Bounded { first, last }) => first..last.saturating_add(1).min(size),
        Some(RangeSpec::From { first }) => first..size,
        Some(RangeSpec::Suffix { length }) => size.saturating_sub(length)..size,
        None => return Ok(None),
    };

    if range.is_empty() {
        let error =
            ErrorCode::InvalidRange.error("the range is beyond the object").field("ActualObjectSize", size);
        return Err(error.header("content-range", format_args!("bytes */{size}")));
    }
    Ok(Some(range))
}

/// The `Range` header, unless `If-Range` names another version.
fn range_header<'a>(request: &'a Request, entry: &Entry) -> Option<&'a str> {
    let range = request.header("range")?;
    let Some(validator) = request.header("if-range") else { return Some(range) };

    let whole_second_ms = entry.modified_ms / 1000 * 1000;
    let is_unchanged =
        parse_match(validator).matches(entry.etag) || parse_http(validator) == Some(whole_second_ms);
    if is_unchanged { Some(range) } else { None }
}

/// The bytes of an object that a download asks for.
struct Selection {
    /// Without a range, the whole object is sent.
    range: Option<Range<u64>>,
    /// The checksum of exactly these bytes, if one is stored.
    checksum: Option<Checksum>,
}

fn select_range(entry: &Entry, header: Option<&str>) -> Result<Selection> {
    if let Some(text) = header
        && let Some(range) = resolve_range(text, entry.size)?
    {
        return Ok(Selection { range: Some(range), checksum: None });
    }
    Ok(Selection { range: None, checksum: entry.checksum.clone() })
}

/// Parts are counted from 1, whatever numbers they were uploaded with.
async fn select_part(ctx: &RequestContext, entry: &Entry, position: u32) -> Result<Selection> {
    let part_count = entry.etag.parts;
    ensure(position <= part_count.max(1), ErrorCode::InvalidPart, "the object has no such part")?;
    let Some(upload) = entry.upload else {
        return Ok(Selection { range: Some(0..entry.size), checksum: entry.checksum.clone() });
    };

    // If no part has a number above their count, each part's number is its position.
    let is_consecutive = fetch_parts(ctx, upload, part_count, 1).await?.is_empty();
    let part = if is_consecutive {
        fetch_parts(ctx, upload, position - 1, 1).await?.pop()
    } else {
        ctx.endpoint.store.parts(upload).await?.into_iter().nth(position as usize - 1)
    };

    let part = part.ok_or(Error::Freed)?;
    Ok(Selection { range: Some(part.offset..part.offset + part.size), checksum: part.checksum })
}

/// Builds a response with the headers that describe a version.
fn describe(ctx: &RequestContext, object: &Object) -> Result<Response> {
    let mut response = Response::ok()
        .static_header("accept-ranges", "bytes")
        .static_header("content-type", "binary/octet-stream");

    for (name, value) in &object.details.headers {
        // A stored header that HTTP cannot carry is left out, so that the object stays readable. That includes the internal ones.
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::from_bytes(value)) {
            response.headers.insert(name, value);
        }
    }

    for (parameter, value) in &ctx.request.query {
        if let Some(name) = parameter.strip_prefix("response-")
            && STORED_HEADERS.contains(&name)
        {
            ensure(
                ctx.signer.is_some(),
                ErrorCode::InvalidRequest,
                "only a signed request can override headers",
            )?;
            let (name, value) = header(name, value)?;
            response.headers.insert(name, value);
        }
    }

    let response = response
        .header("etag", QuotedEtag(object.entry.etag))
        .header("last-modified", time::http(object.entry.modified_ms))
        .version("x-amz-version-id", &ctx.begin_reply, object.entry.version)
        .expiry(object.expiry.as_ref());
    Ok(add_tags_and_locks(ctx, &object.details, response))
}

/// Each of these headers needs a permission of its own.
fn add_tags_and_locks(ctx: &RequestContext, details: &Details, mut response: Response) -> Response {
    if !details.tags.is_empty() && ctx.is_allowed("GetObjectTagging", ctx.target()) {
        response = response.header("x-amz-tagging-count", details.tags.len());
    }

    if let Some(retention) = details.retention
        && ctx.is_allowed("GetObjectRetention", ctx.target())
    {
        response = response
            .header("x-amz-object-lock-mode", mode_name(retention.mode))
            .header("x-amz-object-lock-retain-until-date", Iso(retention.until_ms));
    }

    if let Some(is_on) = details.legal_hold
        && ctx.is_allowed("GetObjectLegalHold", ctx.target())
    {
        response = response.header("x-amz-object-lock-legal-hold", hold_name(is_on));
    }
    response
}

fn wants_checksum(request: &Request) -> bool {
    request.header("x-amz-checksum-mode").is_some_and(|mode| mode.eq_ignore_ascii_case("ENABLED"))
}

/// Serves `GetObject` and `HeadObject`.
pub(crate) async fn get(ctx: &RequestContext) -> Result<Response> {
    let request = &ctx.request;
    let object = ctx.object()?;
    let entry = &object.entry;

    let encryption = Encryption::of_download(ctx, &object.details)?;
    let mut response = describe(ctx, object)?.encryption(&encryption);
    if check_preconditions(request, &DOWNLOAD_CONDITIONS, entry)? == Freshness::NotModified {
        response.headers.remove("content-type");
        return Ok(response.status(StatusCode::NOT_MODIFIED));
    }

    let Selection { range, checksum } = match (part_number(request)?, range_header(request, entry)) {
        (Some(_), Some(_)) => {
            return Err(ErrorCode::InvalidRequest.error("there is both a range and a partNumber"));
        }
        (Some(position), None) => {
            if entry.upload.is_some() {
                response = response.header("x-amz-mp-parts-count", entry.etag.parts);
            }
            Box::pin(select_part(ctx, entry, position)).await?
        }
        (None, header) => select_range(entry, header)?,
    };

    if checksum.is_some() && wants_checksum(request) {
        response =
            response.checksum(checksum.as_ref(), entry.etag.parts).checksum_type(entry.checksum.as_ref());
    }
    if let Some(range) = &range
        && !range.is_empty()
    {
        response = response
            .status(StatusCode::PARTIAL_CONTENT)
            .header("content-range", format_args!("bytes {}-{}/{}", range.start, range.end - 1, entry.size));
    }

    let range = range.unwrap_or(0..entry.size);
    response.headers.insert("content-length", (range.end - range.start).into());
    if request.method == Method::GET && !range.is_empty() {
        let key = encryption.open_key(&ctx.endpoint, &object.details).await?;
        response.body = start_download(ctx, range, key).await?;
    }
    Ok(response)
}

/// The rest of a download whose status has been sent.
struct Download {
    reader: ObjectReader,
    endpoint: Rc<Endpoint>,
    request_id: String,
}

impl Download {
    async fn next(&mut self) -> Option<Result<Chunk, Error>> {
        let piece = self.endpoint.store.unless_closed(std::pin::pin!(self.reader.next())).await;

        // The end of a closed store's download is not a fault of the cluster.
        let Some(piece) = piece else { return Some(Err(Error::Denied)) };
        match piece {
            Ok(None) => None,
            Ok(Some(piece)) => {
                self.endpoint.counters.record_sent(piece.remaining());
                Some(Ok(Chunk::Data(piece)))
            }
            Err(error) => {
                self.endpoint.counters.record_cut_download();
                tracing::warn!(request = self.request_id, %error, "an S3 download is cut");
                Some(Err(error))
            }
        }
    }
}

/// Reads the first piece, so that an object that cannot be read gets an error and no `200`.
async fn start_download(ctx: &RequestContext, range: Range<u64>, key: Option<DataKey>) -> Result<Body> {
    let length = range.end - range.start;
    let mut reader = ctx.endpoint.store.reader_with_key(&ctx.begin_reply, range, key)?;

    let first = reader.next().await?.ok_or(Error::Io)?;
    ctx.endpoint.counters.record_sent(first.remaining());
    if first.remaining() as u64 >= length {
        return Ok(Body { first: Some(Chunk::Data(first)), rest: None, log_entry: None });
    }

    let download = Download { reader, endpoint: ctx.endpoint.clone(), request_id: ctx.id.clone() };
    let rest = stream::unfold(download, async |mut download| {
        let chunk = download.next().await?;
        Some((chunk, download))
    });
    Ok(Body { first: Some(Chunk::Data(first)), rest: Some(rest.boxed_local()), log_entry: None })
}

async fn write_object_parts(
    ctx: &RequestContext,
    xml: &mut XmlWriter,
    entry: &Entry,
    upload: UploadId,
) -> Result<()> {
    let after = ctx.request.numeric_header("x-amz-part-number-marker")?.unwrap_or(0);
    let limit = ctx.request.numeric_header("x-amz-max-parts")?.unwrap_or(PAGE_MAX);

    xml.open("ObjectParts");
    xml.element("PartsCount", entry.etag.parts);
    let parts = begin_parts_page(ctx, xml, upload, after, limit).await?;
    for part in &parts {
        xml.open("Part");
        xml.element("PartNumber", part.number);
        xml.element("Size", part.size);
        if entry.checksum.is_some() {
            xml.checksum(part.checksum.as_ref(), NO_PARTS);
        }
        xml.close("Part");
    }
    xml.close("ObjectParts");
    Ok(())
}

pub(crate) async fn attributes(ctx: &RequestContext) -> Result<Response> {
    let Object { entry, details, .. } = ctx.object()?;
    Encryption::of_download(ctx, details)?;

    let mut names = BTreeSet::new();
    for line in ctx.request.headers.get_all("x-amz-object-attributes") {
        // A line that is not text gives an empty name, which is refused below.
        names.extend(line.to_str().unwrap_or("").split(',').map(str::trim));
    }
    ensure(!names.is_empty(), ErrorCode::InvalidRequest, "x-amz-object-attributes is missing")?;

    let mut xml = XmlWriter::new("GetObjectAttributesResponse");
    for name in names {
        match name {
            "ETag" => {
                xml.element(name, entry.etag);
            }
            "ObjectSize" => {
                xml.element(name, entry.size);
            }
            "StorageClass" => {
                xml.element(name, storage_class(details));
            }
            "Checksum" => {
                if let Some(checksum) = &entry.checksum {
                    xml.open(name);
                    xml.checksum(Some(checksum), entry.etag.parts);
                    xml.element("ChecksumType", type_name(checksum));
                    xml.close(name);
                }
            }
            "ObjectParts" => {
                if let Some(upload) = entry.upload {
                    write_object_parts(ctx, &mut xml, entry, upload).await?;
                }
            }
            _ => return Err(S3Error::not_implemented(format_args!("the attribute {name}"))),
        }
    }

    let response = Response::xml(xml).header("last-modified", time::http(entry.modified_ms));
    Ok(response.version("x-amz-version-id", &ctx.begin_reply, entry.version))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::tests::request;

    #[test]
    fn ranges_end_with_the_object_and_invalid_ones_mean_all() {
        for (text, found) in
            [("2-4", 2..5), ("2-", 2..10), ("-3", 7..10), ("-30", 0..10), ("9-99999999999999999999", 9..10)]
        {
            assert_eq!(resolve_range(&format!("bytes={text}"), 10), Ok(Some(found)), "{text}");
        }
        for text in ["bytes=4-2", "bytes=-", "bytes=0-1,3-4", "lines=1-2", "bytes=+1-2"] {
            assert_eq!(resolve_range(text, 10), Ok(None), "{text}");
        }
        for (text, size) in [("bytes=10-", 10), ("bytes=-0", 10), ("bytes=0-", 0)] {
            assert_eq!(resolve_range(text, size).unwrap_err().code, ErrorCode::InvalidRange, "{text}");
        }
    }

    #[test]
    fn the_etag_outweighs_the_time() {
        let entry = Entry { modified_ms: 1_000_999, ..Entry::default() };
        let etag = &*QuotedEtag(entry.etag).to_string();
        let before = &*time::http(999_000).to_string();
        let then = &*time::http(1_000_000).to_string();
        let wanted = |headers: &[(&str, &str)]| {
            let freshness = check_preconditions(&request("GET /b/k", headers), &DOWNLOAD_CONDITIONS, &entry);
            Some(freshness.ok()? == Freshness::Modified)
        };

        assert_eq!(wanted(&[("if-unmodified-since", before)]), None);
        assert_eq!(wanted(&[("if-unmodified-since", before), ("if-match", etag)]), Some(true));
        assert_eq!(wanted(&[("if-modified-since", then)]), Some(false));
        assert_eq!(wanted(&[("if-modified-since", then), ("if-none-match", "\"other\"")]), Some(true));
        assert_eq!(wanted(&[("if-modified-since", before), ("if-none-match", etag)]), Some(false));
    }
}
