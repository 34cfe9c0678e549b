//! `CopyObject` and `UploadPartCopy`.
//!
//! A copy shares its source's data, and reads it only for a digest that is not stored. The data is written again only if its
//! encryption changes, or if the leader cannot share it.

use crate::checksum::{ChecksumKind, Digests, NO_PARTS, VerifiedDigests, type_name};
use crate::context::{RequestContext, Target};
use crate::details::{self, QuotedEtag};
use crate::encryption::{self, COPY_SOURCE_KEY, Encryption};
use crate::endpoint::Endpoint;
use crate::error::{ErrorCode, Result, access_denied, ensure};
use crate::permissions::access_documents;
use crate::read::{COPY_SOURCE_CONDITIONS, Freshness, RangeSpec, check_preconditions};
use crate::request::{Request, check_key, decode};
use crate::response::{Response, with_keepalive};
use crate::time::Iso;
use crate::write::{Destination, NewPart, precheck_condition};
use crate::xml::XmlWriter;
use s3_gateway::ObjectWriter;
use s3_protocol::{
    BeginReply, BeginRequest, Checksum, Condition, CopySource, Details, Error, Etag, Object, ObjectName, Op,
    PART_BYTES_MAX, Part, PartCopy, PartsFrom, Placement, Reply, StoredVersion, UploadId, VersionId,
};
use std::ops::Range;
use std::rc::Rc;

const SOURCE_VERSION: &str = "x-amz-copy-source-version-id";

/// A version that the sender may read, and that meets the conditions.
struct Source {
    endpoint: Rc<Endpoint>,
    begin_reply: BeginReply,
    name: ObjectName,
    object: Object,
    /// The version that the request names, if it names one.
    version: Option<VersionId>,
    encryption: Encryption,
    /// The bytes to copy.
    range: Range<u64>,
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

async fn open_source(ctx: &RequestContext) -> Result<Source> {
    let header = ctx.request.header("x-amz-copy-source").unwrap_or("");
    let SourceName { bucket, key, version } = parse_source_name(header)?;

    let begin = BeginRequest {
        access_key: None,
        bucket: Some(bucket),
        documents: access_documents(),
        key: Some(key.clone()),
        version,
        upload: None,
    };
    let begin_reply = ctx.endpoint.begin(begin).await?;

    let bucket = begin_reply.bucket.as_ref().ok_or(Error::NoSuchBucket)?;
    let expected_owner = ctx.request.header("x-amz-source-expected-bucket-owner");
    let target = Target { begin_reply: &begin_reply, key: &key, version };
    if !ctx.is_allowed("GetObject", target) || expected_owner.is_some_and(|expected| expected != bucket.owner)
    {
        return Err(access_denied());
    }

    let is_marker = begin_reply.object.as_ref().is_some_and(|object| object.entry.is_marker);
    if is_marker && version.is_some() {
        return Err(ErrorCode::InvalidRequest.error("a delete marker cannot be copied"));
    }

    let object = ctx.find_object(target)?.clone();
    let freshness = check_preconditions(&ctx.request, &COPY_SOURCE_CONDITIONS, &object.entry)?;
    ensure(freshness == Freshness::Modified, ErrorCode::PreconditionFailed, "a condition does not hold")?;

    Ok(Source {
        endpoint: ctx.endpoint.clone(),
        name: ObjectName::new(bucket.id, key),
        encryption: Encryption::of_existing(ctx, &COPY_SOURCE_KEY, &object.details)?,
        range: 0..object.entry.size,
        begin_reply,
        object,
        version,
    })
}

/// Whether a stored checksum is the one that is wanted for the data as a whole.
fn fits(checksum: Option<&Checksum>, kind: ChecksumKind) -> bool {
    checksum.is_some_and(|checksum| checksum.algorithm == kind.algorithm && !checksum.is_composite)
}

impl Source {
    fn size(&self) -> u64 {
        self.range.end - self.range.start
    }

    fn to_message(&self) -> CopySource {
        let number = self.object.content.number;
        CopySource { name: self.name.clone(), number, offset: self.range.start, size: self.size() }
    }

    /// Whether the data can be shared with an object that is encrypted in this way. After a repair it may lack its key.
    fn can_be_shared(&self, encryption: &Encryption) -> bool {
        let details = &self.object.details;
        encryption.opens(details)
            && details.is_encrypted() == Placement::of(self.object.content.address).is_encrypted()
    }

    /// Asks the leader to share the data. Returns `None` if it has to be written again instead.
    async fn share<T: TryFrom<Reply, Error = Error>>(&self, op: Op) -> Result<Option<T>> {
        match self.endpoint.store.call(op).await {
            Ok(reply) => Ok(Some(reply)),
            // The data of a source that has been replaced meanwhile is kept for readers.
            Err(Error::TooMany | Error::Freed) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Reads the data and hashes it, and passes it on if there is a writer.
    async fn read(
        &self,
        kind: Option<ChecksumKind>,
        mut writer: Option<&mut ObjectWriter>,
    ) -> Result<VerifiedDigests> {
        let key = self.encryption.open_key(&self.endpoint, &self.object.details).await?;
        let mut reader = self.endpoint.store.reader_with_key(&self.begin_reply, self.range.clone(), key)?;

        let mut digests = Digests::new(kind);
        while let Some(piece) = reader.next().await? {
            digests.update(piece.as_ref());
            if let Some(writer) = &mut writer {
                writer.write(piece.as_ref()).await?;
            }
            // Other connections share the thread.
            tokio::task::yield_now().await;
        }
        digests.finish()
    }

    /// Writes the data again. `found` is what the leader has said of the target. The caller commits the writer.
    async fn rewrite(
        &self,
        destination: &Destination,
        found: &BeginReply,
        kind: Option<ChecksumKind>,
    ) -> Result<(ObjectWriter, VerifiedDigests)> {
        let mut writer =
            destination.open_writer(&self.endpoint.store, found, self.size()..=self.size()).await?;
        let digests = self.read(kind, Some(&mut writer)).await?;
        Ok((writer, destination.finish(digests)))
    }

    /// The stored digests of the range, if it is a whole object without parts, or exactly one part.
    async fn stored_digests(&self) -> Result<Option<VerifiedDigests>> {
        let entry = &self.object.entry;
        let whole = match entry.upload {
            Some(upload) => self.part_at_start(upload).await?,
            None => Some(Part {
                size: entry.size,
                etag: entry.etag,
                checksum: entry.checksum.clone(),
                ..Part::default()
            }),
        };

        let exact = whole.filter(|part| self.range == (part.offset..part.offset + part.size));
        Ok(exact.map(|part| VerifiedDigests { md5: part.etag.md5, checksum: part.checksum }))
    }

    async fn part_at_start(&self, upload: UploadId) -> Result<Option<Part>> {
        let first = async |from| -> Result<Option<Part>> {
            Ok(self.endpoint.store.call::<Vec<Part>>(Op::Parts { upload, from, limit: 1 }).await?.pop())
        };

        // By its offset a copied part is found only as one of its pieces.
        let Some(extent) = first(PartsFrom::Offset(self.range.start)).await? else { return Ok(None) };
        first(PartsFrom::After(extent.number.saturating_sub(1))).await
    }
}

fn result_xml(root: &'static str, etag: Etag, checksum: Option<&Checksum>, modified_ms: u64) -> XmlWriter {
    let mut xml = XmlWriter::new(root);
    xml.element("LastModified", Iso(modified_ms));
    xml.element("ETag", QuotedEtag(etag));
    xml.checksum(checksum, etag.parts);
    xml
}

fn object_response(etag: Etag, checksum: Option<&Checksum>, stored: &StoredVersion) -> Response {
    let mut xml = result_xml("CopyObjectResult", etag, checksum, stored.modified_ms);
    xml.optional("ChecksumType", checksum.map(type_name));
    Response::xml(xml).stored(stored)
}

/// A `CopyObject` that has been authorized.
struct ObjectCopy {
    source: Source,
    /// What the leader has said of the target.
    found: BeginReply,
    name: ObjectName,
    details: Details,
    condition: Condition,
    encryption: Encryption,
    requested_kind: Option<ChecksumKind>,
}

impl ObjectCopy {
    async fn run(self) -> Result<Response> {
        if self.source.can_be_shared(&self.encryption)
            && let Some(response) = self.share().await?
        {
            return Ok(response);
        }
        self.rewrite().await
    }

    async fn share(&self) -> Result<Option<Response>> {
        let Object { entry, details: source_details, .. } = &self.source.object;
        let checksum = match self.requested_kind {
            Some(kind) if !fits(entry.checksum.as_ref(), kind) => {
                self.source.read(Some(kind), None).await?.checksum
            }
            _ => entry.checksum.clone(),
        };

        let mut details = self.details.clone();
        details.set_header(Details::SEALED_KEY, source_details.header(Details::SEALED_KEY));
        let op = Op::Copy {
            source: self.source.to_message(),
            name: self.name.clone(),
            details,
            checksum: checksum.clone(),
            condition: self.condition.clone(),
        };

        let stored = self.source.share(op).await?;
        Ok(stored.map(|stored| object_response(entry.etag, checksum.as_ref(), &stored)))
    }

    async fn rewrite(self) -> Result<Response> {
        let Self { source, found, name, mut details, condition, encryption, requested_kind } = self;
        let kind = requested_kind.or(source.object.entry.checksum.as_ref().and_then(ChecksumKind::of));
        let key = encryption.create_key(&source.endpoint, &mut details).await?;

        let (writer, digests) =
            source.rewrite(&Destination { encryption, key, part: 0 }, &found, kind).await?;
        let stored =
            writer.commit(|extent| Op::Put { name, data: digests.data(extent), details, condition }).await?;
        Ok(object_response(digests.etag().0, digests.checksum.as_ref(), &stored))
    }
}

/// The details of the copy: those of the request, and of the source as far as the directives say so.
fn merge_details(
    ctx: &RequestContext,
    source: &Source,
    metadata: Directive,
    tagging: Directive,
) -> Result<Details> {
    let original = &source.object.details;
    let mut details = details::from_headers(ctx)?;

    if metadata == Directive::Copy {
        details.headers.retain(|(name, _)| !details::is_metadata(name));
        details
            .headers
            .extend(original.headers.iter().filter(|(name, _)| details::is_metadata(name)).cloned());
    }
    if tagging == Directive::Copy {
        let target =
            Target { begin_reply: &source.begin_reply, key: &source.name.key, version: source.version };
        if !original.tags.is_empty() && !ctx.is_allowed("GetObjectTagging", target) {
            return Err(ErrorCode::AccessDenied.error("to copy tags needs the right to read them"));
        }
        details.tags.clone_from(&original.tags);
    }
    Ok(details)
}

pub(crate) async fn object(ctx: &mut RequestContext) -> Result<Response> {
    let request = &ctx.request;
    if request.header("x-amz-copy-source-range").is_some() {
        return Err(ErrorCode::InvalidArgument.error("only a part can be a range's copy"));
    }
    let metadata = Directive::from_header(request, "x-amz-metadata-directive")?;
    let tagging = Directive::from_header(request, "x-amz-tagging-directive")?;
    let requested_kind = ChecksumKind::named_in(request, "x-amz-checksum-algorithm")?;

    let source = open_source(ctx).await?;
    let name = ctx.object_name()?;
    let changes_something = metadata == Directive::Replace
        || tagging == Directive::Replace
        || source.version.is_some()
        || requested_kind.is_some()
        || request.header(Details::STORAGE_CLASS).is_some()
        || encryption::is_requested(request)
        || matches!(source.encryption, Encryption::Customer { .. });
    ensure(
        source.name != name || changes_something,
        ErrorCode::InvalidRequest,
        "a copy of an object onto itself has to change something",
    )?;

    let details = merge_details(ctx, &source, metadata, tagging)?;
    let details = details::authorize(ctx, details)?;
    let encryption = match (Encryption::of_new_object(ctx)?, &source.encryption) {
        // Programs that rename an object or change its type know nothing of its encryption, and must not remove it.
        (Encryption::None, Encryption::Server) => Encryption::Server,
        (requested, _) => requested,
    };

    let source_version = source.begin_reply.shown_version(source.object.entry.version);
    let copy = ObjectCopy {
        source,
        found: ctx.begin_reply.clone(),
        name,
        details,
        condition: precheck_condition(ctx)?,
        encryption: encryption.clone(),
        requested_kind,
    };
    let response = with_keepalive(ctx.id.clone(), copy.run()).await?;
    Ok(response.optional_header(SOURCE_VERSION, source_version).encryption(&encryption))
}

/// Unlike the range of a download, that of a copy has to name both of its ends.
fn parse_source_range(text: &str) -> Option<Range<u64>> {
    match RangeSpec::parse(text)? {
        RangeSpec::Bounded { first, last } => Some(first..last.saturating_add(1)),
        RangeSpec::From { .. } | RangeSpec::Suffix { .. } => None,
    }
}

/// Returns the part's digests, or `None` if the data has to be written again.
async fn share_part(source: &Source, name: &ObjectName, part: &NewPart) -> Result<Option<VerifiedDigests>> {
    // Each upload has a key of its own.
    let is_plain = part.destination.key.is_none() && source.can_be_shared(&Encryption::None);
    if !is_plain || source.range.is_empty() {
        return Ok(None);
    }

    let digests = match (source.stored_digests().await?, part.checksum_kind) {
        (Some(stored), None) => VerifiedDigests { checksum: None, ..stored },
        (Some(stored), Some(kind)) if fits(stored.checksum.as_ref(), kind) => stored,
        _ => source.read(part.checksum_kind, None).await?,
    };

    let copy = PartCopy { source: source.to_message(), md5: digests.md5, checksum: digests.checksum.clone() };
    let op = Op::CopyPart { name: name.clone(), upload: part.upload, number: part.destination.part, copy };
    Ok(source.share::<()>(op).await?.map(|()| digests))
}

async fn copy_part(source: Source, found: BeginReply, name: ObjectName, part: NewPart) -> Result<Response> {
    let digests = match share_part(&source, &name, &part).await? {
        Some(digests) => digests,
        None => {
            let NewPart { upload, destination, checksum_kind } = part;
            let number = destination.part;
            let (writer, digests) = source.rewrite(&destination, &found, checksum_kind).await?;
            writer
                .commit::<()>(|extent| Op::PutPart { name, upload, number, data: digests.data(extent) })
                .await?;
            digests
        }
    };

    let etag = Etag { md5: digests.md5, parts: NO_PARTS };
    Ok(Response::xml(result_xml("CopyPartResult", etag, digests.checksum.as_ref(), found.now_ms)))
}

pub(crate) async fn part(ctx: &RequestContext) -> Result<Response> {
    let name = ctx.object_name()?;
    let part = NewPart::from_request(ctx).await?;
    let mut source = open_source(ctx).await?;

    // Clients copy large objects in parts unasked, and an upload cannot become encrypted after its creation.
    ensure(
        !matches!((&source.encryption, &part.destination.encryption), (Encryption::Server, Encryption::None)),
        ErrorCode::InvalidRequest,
        "the source is encrypted and the upload is not: ask for AES256, or give the bucket a default encryption",
    )?;

    if let Some(range) = ctx.request.parse_header("x-amz-copy-source-range", parse_source_range)? {
        ensure(range.end <= source.range.end, ErrorCode::InvalidRange, "the range is beyond the source")?;
        source.range = range;
    }
    ensure(source.size() <= PART_BYTES_MAX, ErrorCode::EntityTooLarge, "a part has at most 5 GiB")?;

    let encryption = part.destination.encryption.clone();
    let source_version = source.begin_reply.shown_version(source.object.entry.version);
    let response =
        with_keepalive(ctx.id.clone(), copy_part(source, ctx.begin_reply.clone(), name, part)).await?;
    Ok(response.optional_header(SOURCE_VERSION, source_version).encryption(&encryption))
}
