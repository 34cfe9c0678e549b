//! Downloads, with their conditions and ranges.

use crate::answer::{Answer, Body, Chunk};
use crate::call::Call;
use crate::checksum::type_of;
use crate::details::{KEPT, Quoted, parse_match};
use crate::failure::{Code, Failure, Result};
use crate::lock::{hold_name, mode_name};
use crate::multipart::{part_number, parts_after};
use crate::request::{Request, header};
use crate::time::{self, Iso, parse_http};
use crate::xml::Xml;
use bytes::Buf;
use futures_util::stream::{self, StreamExt};
use hyper::Method;
use hyper::header::{HeaderName, HeaderValue};
use s3_protocol::{Entry, Error, Object, Op, PAGE_MAX, Part, PartsFrom, make};
use std::ops::Range;

/// The headers of a download's conditions, and of those on the source of a copy.
type Conditions = [&'static str; 4];
const OWN: Conditions = ["if-match", "if-unmodified-since", "if-none-match", "if-modified-since"];
pub(crate) const OF_SOURCE: Conditions = [
    "x-amz-copy-source-if-match",
    "x-amz-copy-source-if-unmodified-since",
    "x-amz-copy-source-if-none-match",
    "x-amz-copy-source-if-modified-since",
];

/// False: the client has this version already. A condition on the ETag outweighs one on the time.
pub(crate) fn is_wanted(
    request: &Request,
    [same, unmodified, other, modified]: Conditions,
    entry: &Entry,
) -> Result<bool> {
    let fits = |name| request.header(name).map(|text| parse_match(text).fits(entry.etag));
    let is_newer =
        |name| request.header(name).and_then(parse_http).map(|ms| entry.modified_ms / 1000 > ms / 1000);
    if fits(same).map(|fits| !fits).or_else(|| is_newer(unmodified)) == Some(true) {
        return Err(Error::PreconditionFailed.into());
    }
    Ok(fits(other).map(|fits| !fits).or_else(|| is_newer(modified)).unwrap_or(true))
}

/// The first and the last byte of `bytes=A-B`, each if it is named.
pub(crate) fn parse_range(text: &str) -> Option<(Option<u64>, Option<u64>)> {
    let number = |text: &str| match text {
        "" => Some(None),
        _ => text.bytes().all(|byte| byte.is_ascii_digit()).then(|| Some(text.parse().unwrap_or(u64::MAX))),
    };
    let (first, last) = text.strip_prefix("bytes=")?.trim().split_once('-')?;
    Some((number(first)?, number(last)?))
}

/// `None`: all of it, as HTTP wants for a range that is invalid. Several ranges count as that, as with AWS.
pub fn range(text: &str, size: u64) -> Result<Option<Range<u64>>> {
    let range = match parse_range(text) {
        Some((Some(first), last)) if last.is_none_or(|last| first <= last) => {
            first..last.map_or(size, |last| last.saturating_add(1).min(size))
        }
        Some((None, Some(count))) => size.saturating_sub(count)..size,
        _ => return Ok(None),
    };
    if range.is_empty() {
        let failure =
            Code::InvalidRange.says("the range is beyond the object").field("ActualObjectSize", size);
        return Err(failure.header("content-range", format_args!("bytes */{size}")));
    }
    Ok(Some(range))
}

/// Counted from 1, whatever numbers the parts were uploaded with.
async fn nth_part(call: &Call, entry: &Entry, nth: u32) -> Result<Part> {
    Code::InvalidPart.unless(nth <= entry.etag.parts.max(1), "the object has no such part")?;
    let Some(upload) = entry.upload else {
        return Ok(make!(Part { size: entry.size, checksum: entry.checksum.clone() }));
    };
    let after = |number| call.ask::<Vec<Part>>(Op::Parts { upload, from: PartsFrom::After(number), most: 1 });
    let part = if after(entry.etag.parts).await?.is_empty() {
        after(nth - 1).await?.pop()
    } else {
        call.endpoint.store.parts(upload).await?.into_iter().nth(nth as usize - 1)
    };
    Ok(part.ok_or(Error::Freed)?)
}

/// The headers that say what a version is.
fn describe(call: &Call, object: &Object) -> Result<Answer> {
    let (entry, details) = (&object.entry, &object.details);
    let mut answer =
        Answer::new(200).fixed("accept-ranges", "bytes").fixed("content-type", "binary/octet-stream");
    for (name, value) in &details.headers {
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::from_bytes(value)) {
            answer.headers.insert(name, value);
        }
    }
    for (name, value) in &call.request.query {
        if let Some(name) = name.strip_prefix("response-").filter(|name| KEPT.contains(name)) {
            Code::InvalidRequest
                .unless(call.signer.is_some(), "only a signed request can override headers")?;
            let (name, value) = header(name, value)?;
            answer.headers.insert(name, value);
        }
    }
    let may = |action| call.may(action, call.target());
    let retention = details.retention.filter(|_| may("GetObjectRetention"));
    Ok(answer
        .with("etag", Quoted(entry.etag))
        .with("last-modified", time::http(entry.modified_ms))
        .version("x-amz-version-id", &call.begun, entry.version)
        .expiry(object.expiry.as_ref())
        .maybe(
            "x-amz-tagging-count",
            Some(details.tags.len()).filter(|count| *count > 0 && may("GetObjectTagging")),
        )
        .maybe("x-amz-object-lock-mode", retention.map(|it| mode_name(it.mode)))
        .maybe("x-amz-object-lock-retain-until-date", retention.map(|it| Iso(it.until_ms)))
        .maybe(
            "x-amz-object-lock-legal-hold",
            details.legal_hold.filter(|_| may("GetObjectLegalHold")).map(hold_name),
        ))
}

pub(crate) async fn get(call: &Call) -> Result<Answer> {
    let (request, object) = (&call.request, call.object()?);
    let (entry, mut answer) = (&object.entry, describe(call, object)?);
    if !is_wanted(request, OWN, entry)? {
        answer.headers.remove("content-type");
        return Ok(answer.status(304));
    }
    let is_unchanged = |text: &str| {
        parse_match(text).fits(entry.etag) || parse_http(text) == Some(entry.modified_ms / 1000 * 1000)
    };
    let asked = request.header("range").filter(|_| request.header("if-range").is_none_or(is_unchanged));
    let (range, checksum) = match (part_number(request)?, asked) {
        (Some(_), Some(_)) => return Err(Code::InvalidRequest.says("there is both a range and a partNumber")),
        (Some(nth), None) => {
            let part = Box::pin(nth_part(call, entry, nth)).await?;
            answer = answer.maybe("x-amz-mp-parts-count", entry.upload.map(|_| entry.etag.parts));
            (Some(part.offset..part.offset + part.size), part.checksum)
        }
        (None, asked) => match asked.map_or(Ok(None), |text| range(text, entry.size))? {
            None => (None, entry.checksum.clone()),
            some => (some, None),
        },
    };
    if checksum.is_some()
        && request.header("x-amz-checksum-mode").is_some_and(|mode| mode.eq_ignore_ascii_case("ENABLED"))
    {
        answer = answer
            .checksum(checksum.as_ref(), entry.etag.parts)
            .maybe("x-amz-checksum-type", entry.checksum.as_ref().map(type_of));
    }
    if let Some(Range { start, end }) = range.clone().filter(|range| !range.is_empty()) {
        answer = answer
            .status(206)
            .with("content-range", format_args!("bytes {start}-{}/{}", end - 1, entry.size));
    }
    let range = range.unwrap_or(0..entry.size);
    answer.headers.insert("content-length", (range.end - range.start).into());
    if request.method == Method::GET && !range.is_empty() {
        answer.body = download(call, range).await?;
    }
    Ok(answer)
}

/// Reads the first piece, so that an object that cannot be read gets an error and no `200`.
async fn download(call: &Call, range: Range<u64>) -> Result<Body> {
    let length = range.end - range.start;
    let mut reader = call.endpoint.store.reader(&call.begun, range)?;
    let first = reader.next().await?.ok_or(Error::Io)?;
    call.endpoint.counts.sent(first.remaining());
    let rest = ((first.remaining() as u64) < length).then(|| {
        let pieces = stream::unfold(
            (reader, call.endpoint.clone(), call.id.clone()),
            async |(mut reader, endpoint, id)| {
                let piece = reader.next().await.transpose()?;
                match &piece {
                    Ok(piece) => endpoint.counts.sent(piece.remaining()),
                    Err(error) => {
                        endpoint.counts.cut();
                        tracing::warn!(request = id, %error, "an S3 download is cut");
                    }
                }
                Some((piece.map(Chunk::Data), (reader, endpoint, id)))
            },
        );
        pieces.boxed_local()
    });
    Ok(Body { first: Some(Chunk::Data(first)), rest })
}

pub(crate) async fn attributes(call: &Call) -> Result<Answer> {
    let (request, entry) = (&call.request, &call.object()?.entry);
    let lines = request.headers.get_all("x-amz-object-attributes");
    let wanted: Vec<_> =
        lines.iter().flat_map(|line| line.to_str().unwrap_or_default().split(',')).map(str::trim).collect();
    Code::InvalidRequest.unless(!wanted.is_empty(), "x-amz-object-attributes is missing")?;
    let mut xml = Xml::new("GetObjectAttributesResponse");
    for name in std::collections::BTreeSet::from_iter(wanted) {
        match (name, entry.upload) {
            ("ETag", _) => xml.put(name, entry.etag),
            ("ObjectSize", _) => xml.put(name, entry.size),
            ("StorageClass", _) => xml.put(name, "STANDARD"),
            ("Checksum", _) => xml.each(name, &entry.checksum, |xml, it| {
                xml.checksum(Some(it), entry.etag.parts).put("ChecksumType", type_of(it))
            }),
            ("ObjectParts", None) => continue,
            ("ObjectParts", Some(upload)) => {
                let number = |name| request.read(name, |text| text.parse::<u32>().ok());
                let (after, most) = (
                    number("x-amz-part-number-marker")?.unwrap_or(0),
                    number("x-amz-max-parts")?.unwrap_or(PAGE_MAX),
                );
                let parts = parts_after(
                    call,
                    xml.raw("<ObjectParts>").put("PartsCount", entry.etag.parts),
                    upload,
                    after,
                    most,
                )
                .await?;
                xml.each("Part", &parts, |xml, part| {
                    xml.put("PartNumber", part.number)
                        .put("Size", part.size)
                        .checksum(entry.checksum.as_ref().and(part.checksum.as_ref()), 0)
                });
                xml.raw("</ObjectParts>")
            }
            _ => return Err(Failure::not_implemented(format_args!("the attribute {name}"))),
        };
    }
    let answer = Answer::xml(xml).with("last-modified", time::http(entry.modified_ms));
    Ok(answer.version("x-amz-version-id", &call.begun, entry.version))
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
            assert_eq!(range(&format!("bytes={text}"), 10), Ok(Some(found)), "{text}");
        }
        for text in ["bytes=4-2", "bytes=-", "bytes=0-1,3-4", "lines=1-2", "bytes=+1-2"] {
            assert_eq!(range(text, 10), Ok(None), "{text}");
        }
        for (text, size) in [("bytes=10-", 10), ("bytes=-0", 10), ("bytes=0-", 0)] {
            assert_eq!(range(text, size).unwrap_err().code, Code::InvalidRange, "{text}");
        }
    }

    #[test]
    fn the_etag_outweighs_the_time() {
        let entry = make!(Entry { modified_ms: 1_000_999 });
        let (etag, before, then) = (
            &*Quoted(entry.etag).to_string(),
            &*time::http(999_000).to_string(),
            &*time::http(1_000_000).to_string(),
        );
        let wanted = |headers: &[(&str, &str)]| is_wanted(&request("GET /b/k", headers), OWN, &entry).ok();
        assert_eq!(wanted(&[("if-unmodified-since", before)]), None);
        assert_eq!(wanted(&[("if-unmodified-since", before), ("if-match", etag)]), Some(true));
        assert_eq!(wanted(&[("if-modified-since", then)]), Some(false));
        assert_eq!(wanted(&[("if-modified-since", then), ("if-none-match", "\"other\"")]), Some(true));
        assert_eq!(wanted(&[("if-modified-since", before), ("if-none-match", etag)]), Some(false));
    }
}
