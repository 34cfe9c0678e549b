//! `CopyObject` and `UploadPartCopy`. The bytes pass through the gateway.

use crate::checksum::{ChecksumKind, Digests, NO_PARTS, VerifiedDigests, type_name};
use crate::context::{RequestContext, Target};
use crate::details;
use crate::error::{ErrorCode, Result, access_denied, ensure};
use crate::permissions::PUBLIC_ACCESS_BLOCK;
use crate::read::{COPY_SOURCE_CONDITIONS, Freshness, RangeSpec, check_preconditions};
use crate::request::{Request, check_key, decode};
use crate::response::{Response, with_keepalive};
use crate::time::Iso;
use crate::write::{NewPart, open_writer, precheck_condition};
use crate::xml::XmlWriter;
use s3_gateway::{ObjectReader, ObjectWriter};
use s3_protocol::{BeginReply, BeginRequest, Error, Object, Op, POLICY, StoredVersion, VersionId};
use std::ops::Range;

const SOURCE_VERSION: &str = "x-amz-copy-source-version-id";

/// A version that the sender may read, and that meets the conditions.
struct CopySource {
    begin_reply: BeginReply,
    object: Object,
    version: Option<VersionId>,
}

/// Whether a copy takes its metadata or tags from the source, or from the request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Directive {
    Copy,
    Replace,
}

impl Directive {
    fn from_header(request: &Request, name: &str) -> Result<Self> {
        let directive = request.parse_header(name, |text| match text {
            "COPY" => Some(Self::Copy),
            "REPLACE" => Some(Self::Replace),
            _ => None,
        })?;
        Ok(directive.unwrap_or(Self::Copy))
    }
}

/// The contents of `x-amz-copy-source`.
struct SourceName {
    bucket: String,
    key: String,
    version: Option<VersionId>,
}

fn parse_source_name(text: &str) -> Result<SourceName> {
    let invalid = || {
        ErrorCode::InvalidArgument.error("x-amz-copy-source has to be BUCKET/KEY, perhaps with ?versionId=")
    };

    let (path, version) = match text.split_once("?versionId=") {
        Some((path, version)) => (path, Some(version.parse().map_err(|_| invalid())?)),
        None => (text, None),
    };
    let path = decode(path)?;
    let path = path.strip_prefix('/').unwrap_or(&path);

    let (bucket, key) = path.split_once('/').ok_or_else(invalid)?;
    if key.is_empty() {
        return Err(invalid());
    }
    check_key(key)?;

    Ok(SourceName { bucket: bucket.to_owned(), key: key.to_owned(), version })
}

async fn open_source(ctx: &RequestContext) -> Result<CopySource> {
    let header = ctx.request.header("x-amz-copy-source").unwrap_or("");
    let SourceName { bucket, key, version } = parse_source_name(header)?;

    let begin = BeginRequest {
        access_key: None,
        bucket: Some(bucket),
        documents: vec![POLICY.to_owned(), PUBLIC_ACCESS_BLOCK.to_owned()],
        key: Some(key.clone()),
        version,
        upload: None,
    };
    let begin_reply = ctx.endpoint.begin(begin).await?;

    let owner = &begin_reply.bucket.as_ref().ok_or(Error::NoSuchBucket)?.owner;
    let expected_owner = ctx.request.header("x-amz-source-expected-bucket-owner");
    let target = Target { begin_reply: &begin_reply, key: &key, version };
    if !ctx.is_allowed("GetObject", target) || expected_owner.is_some_and(|expected| expected != owner) {
        return Err(access_denied());
    }

    let is_marker = begin_reply.object.as_ref().is_some_and(|object| object.entry.is_marker);
    if is_marker && version.is_some() {
        return Err(ErrorCode::InvalidRequest.error("a delete marker cannot be copied"));
    }

    let object = ctx.find_object(target)?.clone();
    let freshness = check_preconditions(&ctx.request, &COPY_SOURCE_CONDITIONS, &object.entry)?;
    ensure(freshness == Freshness::Modified, ErrorCode::PreconditionFailed, "a condition does not hold")?;

    Ok(CopySource { begin_reply, object, version })
}

async fn copy_data(
    mut reader: ObjectReader,
    writer: &mut ObjectWriter,
    kind: Option<ChecksumKind>,
) -> Result<VerifiedDigests> {
    let mut digests = Digests::new(kind);
    while let Some(piece) = reader.next().await? {
        digests.update(piece.as_ref());
        writer.write(piece.as_ref()).await?;
        // Other connections share the thread.
        tokio::task::yield_now().await;
    }
    digests.finish()
}

fn result_xml(root: &'static str, digests: &VerifiedDigests, modified_ms: u64) -> XmlWriter {
    let mut xml = XmlWriter::new(root);
    xml.element("LastModified", Iso(modified_ms));
    xml.element("ETag", digests.etag());
    xml.checksum(digests.checksum.as_ref(), NO_PARTS);
    xml
}

pub(crate) async fn object(ctx: &mut RequestContext) -> Result<Response> {
    let request = &ctx.request;
    if request.header("x-amz-copy-source-range").is_some() {
        return Err(ErrorCode::InvalidArgument.error("only a part can be a range's copy"));
    }
    let metadata = Directive::from_header(request, "x-amz-metadata-directive")?;
    let tagging = Directive::from_header(request, "x-amz-tagging-directive")?;
    let requested_kind = ChecksumKind::named_in(request, "x-amz-checksum-algorithm")?;

    let CopySource { begin_reply, object: source, version } = open_source(ctx).await?;
    let entry = source.entry;

    let is_same_bucket = begin_reply.bucket.as_ref().is_some_and(|bucket| bucket.name == request.bucket);
    let changes_something = metadata == Directive::Replace
        || tagging == Directive::Replace
        || version.is_some()
        || requested_kind.is_some()
        || request.header("x-amz-storage-class").is_some();
    if is_same_bucket && entry.key == request.key && !changes_something {
        return Err(
            ErrorCode::InvalidRequest.error("a copy of an object onto itself has to change something")
        );
    }

    let mut details = details::from_headers(ctx)?;
    if metadata == Directive::Copy {
        details.headers = source.details.headers;
    }
    if tagging == Directive::Copy {
        let target = Target { begin_reply: &begin_reply, key: &entry.key, version };
        if !source.details.tags.is_empty() && !ctx.is_allowed("GetObjectTagging", target) {
            return Err(ErrorCode::AccessDenied.error("to copy tags needs the right to read them"));
        }
        details.tags = source.details.tags;
    }
    let details = details::authorize(ctx, details)?;

    let name = ctx.object_name()?;
    let condition = precheck_condition(ctx)?;
    let kind = requested_kind.or(entry.checksum.as_ref().and_then(ChecksumKind::of));
    let mut writer = open_writer(ctx, entry.size, entry.size).await?;
    let reader = ctx.endpoint.store.reader(&begin_reply, 0..entry.size)?;

    let copy = async move {
        let digests = copy_data(reader, &mut writer, kind).await?;
        let stored: StoredVersion =
            writer.commit(|extent| Op::Put { name, data: digests.data(extent), details, condition }).await?;

        let mut xml = result_xml("CopyObjectResult", &digests, stored.modified_ms);
        xml.optional("ChecksumType", digests.checksum.as_ref().map(type_name));
        Ok(Response::xml(xml).stored(&stored))
    };
    let response = with_keepalive(ctx.id.clone(), copy).await?;
    Ok(response.version(SOURCE_VERSION, &begin_reply, entry.version))
}

/// Unlike the range of a download, that of a copy has to name both of its ends.
fn parse_source_range(text: &str) -> Option<Range<u64>> {
    match RangeSpec::parse(text)? {
        RangeSpec::Bounded { first, last } => Some(first..last.saturating_add(1)),
        RangeSpec::From { .. } | RangeSpec::Suffix { .. } => None,
    }
}

pub(crate) async fn part(ctx: &RequestContext) -> Result<Response> {
    let name = ctx.object_name()?;
    let NewPart { upload, number, checksum_kind } = NewPart::from_request(ctx)?;
    let source = open_source(ctx).await?;
    let entry = &source.object.entry;

    let range = ctx.request.parse_header("x-amz-copy-source-range", parse_source_range)?;
    let range = range.unwrap_or(0..entry.size);
    ensure(range.end <= entry.size, ErrorCode::InvalidRange, "the range is beyond the source")?;

    let length = range.end - range.start;
    let mut writer = open_writer(ctx, length, length).await?;
    let reader = ctx.endpoint.store.reader(&source.begin_reply, range)?;
    let now_ms = source.begin_reply.now_ms;

    let copy = async move {
        let digests = copy_data(reader, &mut writer, checksum_kind).await?;
        writer
            .commit::<()>(|extent| Op::PutPart { name, upload, number, data: digests.data(extent) })
            .await?;
        Ok(Response::xml(result_xml("CopyPartResult", &digests, now_ms)))
    };
    let response = with_keepalive(ctx.id.clone(), copy).await?;
    Ok(response.version(SOURCE_VERSION, &source.begin_reply, entry.version))
}
