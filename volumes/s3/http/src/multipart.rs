//! Creating, listing, completing and aborting multipart uploads. The data of parts passes through `write` and `copy`.

use crate::bounds::XML_BYTES_MAX;
use crate::checksum::{
    self, ChecksumHeader, ChecksumKind, ChecksumType, Digests, KINDS, NO_PARTS, type_name,
};
use crate::context::RequestContext;
use crate::details::{self, QuotedEtag};
use crate::encryption::Encryption;
use crate::error::{ErrorCode, Result, ensure};
use crate::request::{Request, encode_path};
use crate::response::{Response, with_keepalive};
use crate::time::Iso;
use crate::xml::{Element, XmlWriter, malformed, replace_forbidden};
use md5::{Digest, Md5};
use s3_protocol::{
    Algorithm, Checksum, Error, Etag, OBJECT_BYTES_MAX, Op, PAGE_MAX, PART_BYTES_MIN, PARTS_MAX, Part,
    PartsFrom, StoredVersion, Upload, UploadId,
};

pub(crate) fn part_number(request: &Request) -> Result<Option<u32>> {
    let number = request.parse_parameter("partNumber")?;
    if number.is_some_and(|number| !(1..=PARTS_MAX).contains(&number)) {
        return Err(ErrorCode::InvalidArgument.error("partNumber has to be from 1 to 10,000"));
    }
    Ok(number)
}

/// An id that cannot be parsed names no upload, and so leads to `NoSuchUpload`.
pub(crate) fn upload_id(request: &Request) -> Option<UploadId> {
    request.parameter("uploadId")?.parse().ok()
}

/// The upload that the request names, even if it has been completed.
fn find_upload(ctx: &RequestContext) -> Result<(UploadId, &Upload), Error> {
    let id = upload_id(&ctx.request).ok_or(Error::NoSuchUpload)?;
    let upload = ctx.begin_reply.upload.as_ref().ok_or(Error::NoSuchUpload)?;
    Ok((id, upload))
}

pub(crate) fn find_open_upload(ctx: &RequestContext) -> Result<(UploadId, &Upload), Error> {
    let (id, upload) = find_upload(ctx)?;
    if upload.outcome.is_some() {
        return Err(Error::NoSuchUpload);
    }
    Ok((id, upload))
}

/// Characters that XML forbids are replaced in the key: the client knows the key, and must be able to parse the rest.
pub(crate) fn write_bucket_and_key(xml: &mut XmlWriter, request: &Request) {
    xml.element("Bucket", &request.bucket);
    xml.element("Key", replace_forbidden(&request.key));
}

pub(crate) fn object_url(ctx: &RequestContext) -> String {
    let request = &ctx.request;
    let scheme = if ctx.endpoint.config.tls.is_some() { "https" } else { "http" };
    let host = request.header("host").unwrap_or("");
    let key = encode_path(&request.key);

    if request.is_host_style {
        format!("{scheme}://{host}/{key}")
    } else {
        format!("{scheme}://{host}/{}/{key}", request.bucket)
    }
}

/// The algorithm and type of a new upload's checksum. It has no value yet.
fn announced_checksum(
    kind: Option<ChecksumKind>,
    checksum_type: Option<ChecksumType>,
) -> Result<Option<Checksum>> {
    let is_composite = match (kind, checksum_type) {
        (None, None) => return Ok(None),
        (Some(kind), None) => kind.algorithm != Algorithm::Crc64Nvme,
        (Some(_), Some(ChecksumType::Composite)) => true,
        (Some(kind), Some(ChecksumType::FullObject)) if kind.is_crc() => false,
        _ => {
            return Err(
                ErrorCode::InvalidRequest.error("the type of the checksum does not go with its algorithm")
            );
        }
    };
    Ok(kind.map(|kind| Checksum { algorithm: kind.algorithm, is_composite, value: Vec::new() }))
}

pub(crate) async fn create(ctx: &mut RequestContext) -> Result<Response> {
    let details = details::from_headers(ctx)?;
    let mut details = details::authorize(ctx, details)?;
    let kind = ChecksumKind::named_in(&ctx.request, "x-amz-checksum-algorithm")?;
    let checksum = announced_checksum(kind, ChecksumType::requested(&ctx.request)?)?;

    let encryption = Encryption::of_new_object(ctx)?;
    encryption.create_key(&ctx.endpoint, &mut details).await?;

    let op = Op::CreateUpload { name: ctx.object_name()?, details, checksum: checksum.clone() };
    let id: UploadId = ctx.call(op).await?;

    let mut xml = XmlWriter::new("InitiateMultipartUploadResult");
    write_bucket_and_key(&mut xml, &ctx.request);
    xml.element("UploadId", id);
    Ok(Response::xml(xml)
        .optional_header("x-amz-checksum-algorithm", kind.map(|kind| kind.name))
        .checksum_type(checksum.as_ref())
        .encryption(&encryption))
}

pub(crate) async fn abort(ctx: &RequestContext) -> Result<Response> {
    let name = ctx.object_name()?;
    let (upload, _) = find_open_upload(ctx)?;

    ctx.call::<()>(Op::Abort { name, upload }).await?;
    Ok(Response::no_content())
}

/// Fetches up to `limit` parts whose numbers are above `after`.
pub(crate) async fn fetch_parts(
    ctx: &RequestContext,
    upload: UploadId,
    after: u32,
    limit: u32,
) -> Result<Vec<Part>> {
    ctx.call(Op::Parts { upload, from: PartsFrom::After(after), limit }).await
}

/// Fetches a page of parts, and writes the markers that say where it begins and ends.
pub(crate) async fn begin_parts_page(
    ctx: &RequestContext,
    xml: &mut XmlWriter,
    upload: UploadId,
    after: u32,
    limit: u32,
) -> Result<Vec<Part>> {
    let limit = limit.min(PAGE_MAX);
    let parts = if limit > 0 { fetch_parts(ctx, upload, after, limit).await? } else { Vec::new() };
    let last = parts.last().map_or(after, |part| part.number);
    let is_truncated = !parts.is_empty() && !fetch_parts(ctx, upload, last, 1).await?.is_empty();

    xml.element("PartNumberMarker", after);
    xml.element("NextPartNumberMarker", last);
    xml.element("MaxParts", limit);
    xml.element("IsTruncated", is_truncated);
    Ok(parts)
}

pub(crate) async fn list_parts(ctx: &RequestContext) -> Result<Response> {
    let owner = &ctx.bucket()?.owner;
    let (id, upload) = find_open_upload(ctx)?;
    let after = ctx.request.parse_parameter("part-number-marker")?.unwrap_or(0);
    let limit = ctx.request.parse_parameter("max-parts")?.unwrap_or(PAGE_MAX);

    let mut xml = XmlWriter::new("ListPartsResult");
    write_bucket_and_key(&mut xml, &ctx.request);
    xml.element("UploadId", id);
    xml.user("Initiator", owner);
    xml.user("Owner", owner);
    xml.element("StorageClass", details::storage_class(&upload.details));
    xml.checksum_algorithm_and_type(upload.entry.checksum.as_ref());

    let parts = begin_parts_page(ctx, &mut xml, id, after, limit).await?;
    for part in &parts {
        xml.open("Part");
        xml.element("PartNumber", part.number);
        xml.element("LastModified", Iso(part.modified_ms));
        xml.element("ETag", QuotedEtag(part.etag));
        xml.element("Size", part.size);
        xml.checksum(part.checksum.as_ref(), NO_PARTS);
        xml.close("Part");
    }
    Ok(Response::xml(xml).abort_time(upload.expiry.as_ref()))
}

/// A part as the client lists it in `CompleteMultipartUpload`.
pub struct CompletedPart {
    number: u32,
    md5: [u8; 16],
    checksum: Option<(Algorithm, String)>,
}

impl CompletedPart {
    fn parse(element: &Element) -> Result<Self> {
        let number = element.value("PartNumber")?.ok_or_else(|| malformed("a part has no PartNumber"))?;
        let etag = element.required("ETag")?.trim().trim_matches('"');
        let md5 = u128::from_str_radix(etag, 16).map_err(|_| Error::InvalidPart)?.to_be_bytes();

        let checksum = KINDS.iter().find_map(|kind| match element.text(kind.element) {
            None | Some("") => None,
            Some(text) => Some((kind.algorithm, text.to_owned())),
        });
        Ok(Self { number, md5, checksum })
    }

    fn matches(&self, part: &Part) -> bool {
        if part.etag.md5 != self.md5 {
            return false;
        }

        let Some((algorithm, expected)) = &self.checksum else { return true };
        let Some(stored) = &part.checksum else { return false };
        stored.algorithm == *algorithm && checksum::encode(stored, NO_PARTS) == *expected
    }
}

/// Parses the body of `CompleteMultipartUpload`.
pub fn parse(root: Element) -> Result<Vec<CompletedPart>> {
    root.check_children(&["Part*"])?;
    if !(1..=PARTS_MAX as usize).contains(&root.children.len()) {
        return Err(malformed("there have to be 1 to 10,000 parts"));
    }

    let parts = root.children.iter().map(CompletedPart::parse).collect::<Result<Vec<_>>>()?;
    let is_ascending = parts.is_sorted_by(|left, right| left.number < right.number);
    ensure(is_ascending, ErrorCode::InvalidPartOrder, "the parts are not in ascending order")?;
    Ok(parts)
}

/// Finds each listed part among the uploaded ones, which are sorted by number.
fn select_parts<'a>(listed: &[CompletedPart], uploaded: &'a [Part]) -> Result<Vec<&'a Part>> {
    let mut parts = Vec::with_capacity(listed.len());
    for wanted in listed {
        match uploaded.binary_search_by_key(&wanted.number, |part| part.number) {
            Ok(index) if wanted.matches(&uploaded[index]) => parts.push(&uploaded[index]),
            _ => {
                let error =
                    ErrorCode::InvalidPart.error("a part is missing, or has another ETag or checksum");
                return Err(error.field("PartNumber", wanted.number));
            }
        }
    }
    Ok(parts)
}

fn check_sizes(request: &Request, parts: &[&Part]) -> Result<()> {
    let are_large = parts.iter().rev().skip(1).all(|part| part.size >= PART_BYTES_MIN);
    ensure(are_large, ErrorCode::EntityTooSmall, "every part but the last needs at least 5 MiB")?;

    let size: u64 = parts.iter().map(|part| part.size).sum();
    ensure(size <= OBJECT_BYTES_MAX, ErrorCode::EntityTooLarge, "an object has at most 5 TiB")?;

    if let Some(expected) = request.numeric_header::<u64>("x-amz-mp-object-size")? {
        ensure(
            expected == size,
            ErrorCode::InvalidRequest,
            "the parts do not add up to x-amz-mp-object-size",
        )?;
    }
    Ok(())
}

/// Computes the object's checksum. One that the client sends is verified even if the upload had announced none.
fn object_checksum(
    request: &Request,
    announced: Option<&Checksum>,
    parts: &[&Part],
) -> Result<Option<Checksum>> {
    let sent = ChecksumHeader::find(request)?;
    let requested_type = ChecksumType::requested(request)?;
    let Some(kind) = announced.and_then(ChecksumKind::of).or(sent.map(|header| header.kind)) else {
        return Ok(None);
    };

    let looks_composite = !kind.is_crc() || sent.is_some_and(|header| header.value.contains('-'));
    let checksum_type = match (announced, requested_type) {
        (Some(announced), _) => ChecksumType::of(announced),
        (None, Some(requested)) => requested,
        (None, None) if looks_composite => ChecksumType::Composite,
        (None, None) => ChecksumType::FullObject,
    };

    let wrong_kind =
        || ErrorCode::InvalidRequest.error("the checksum is of another kind than the upload's or its parts'");
    if requested_type.is_some_and(|requested| requested != checksum_type)
        || sent.is_some_and(|header| header.kind != kind)
    {
        return Err(wrong_kind());
    }
    let combined = kind.combine(checksum_type, parts).ok_or_else(wrong_kind)?;

    if let Some(sent) = sent {
        // The client may leave out the number of parts.
        let matches = sent.value == checksum::encode(&combined, NO_PARTS)
            || sent.value == checksum::encode(&combined, parts.len() as u32);
        ensure(matches, ErrorCode::BadDigest, "the parts do not fit the object's checksum")?;
    }
    Ok(Some(combined))
}

fn multipart_etag(parts: &[CompletedPart]) -> Etag {
    let mut md5 = Md5::new();
    for part in parts {
        md5.update(part.md5);
    }
    Etag { md5: md5.finalize().into(), parts: parts.len() as u32 }
}

fn completion_xml(ctx: &RequestContext, etag: Etag, checksum: Option<&Checksum>) -> XmlWriter {
    let mut xml = XmlWriter::new("CompleteMultipartUploadResult");
    write_bucket_and_key(&mut xml, &ctx.request);
    xml.element("Location", object_url(ctx));
    xml.element("ETag", QuotedEtag(etag));
    xml.checksum(checksum, etag.parts);
    xml.optional("ChecksumType", checksum.map(type_name));
    xml
}

pub(crate) async fn complete(ctx: &mut RequestContext) -> Result<Response> {
    // The checksums among the headers are the object's, and not the body's.
    let digests = Digests::from_content_md5(&ctx.request, None)?;
    let root = Element::parse(&ctx.read_body(digests, XML_BYTES_MAX).await?)?;
    let listed = parse(root)?;

    let (id, upload) = find_upload(ctx)?;
    let etag = multipart_etag(&listed);

    // A retry with the same parts gets the same response.
    if let Some(stored) = &upload.outcome {
        if upload.entry.etag != etag {
            return Err(Error::NoSuchUpload.into());
        }
        let xml = completion_xml(ctx, etag, upload.entry.checksum.as_ref());
        return Ok(Response::xml(xml).stored(stored));
    }

    let encryption = Encryption::of_completion(ctx, &upload.details)?;
    let uploaded = ctx.endpoint.store.parts(id).await?;
    let parts = select_parts(&listed, &uploaded)?;
    check_sizes(&ctx.request, &parts)?;
    let checksum = object_checksum(&ctx.request, upload.entry.checksum.as_ref(), &parts)?;

    let xml = completion_xml(ctx, etag, checksum.as_ref());
    let op = Op::Complete {
        name: ctx.object_name()?,
        upload: id,
        parts: parts.iter().map(|part| (part.number, part.address)).collect(),
        etag,
        checksum,
        condition: details::write_condition(&ctx.request)?,
    };

    let store = ctx.endpoint.store.clone();
    let completion = async move {
        let stored: StoredVersion = store.call(op).await?;
        Ok(Response::xml(xml).stored(&stored))
    };
    Ok(with_keepalive(ctx.id.clone(), completion).await?.encryption(&encryption))
}
