//! Copies of objects, and into parts. The bytes pass through the gateway.

use crate::answer::{Answer, patiently};
use crate::call::{Call, PUBLIC_BLOCK, Target, denied};
use crate::checksum::{Digests, Kind, Sums, type_of};
use crate::details;
use crate::failure::{Code, Result};
use crate::read::{OF_SOURCE, is_wanted, parse_range};
use crate::request::{check_key, decode};
use crate::time::Iso;
use crate::write::{early_condition, new_part, writer};
use crate::xml::Xml;
use s3_gateway::{Reader, Writer};
use s3_protocol::{Begin, Begun, Error, Object, Op, POLICY, Stored, VersionId, make};

const SOURCE_VERSION: &str = "x-amz-copy-source-version-id";

/// A version that the sender may read, and that meets the conditions.
struct Source {
    begun: Begun,
    object: Object,
    version: Option<VersionId>,
}

async fn source(call: &Call) -> Result<Source> {
    let invalid =
        || Code::InvalidArgument.says("x-amz-copy-source has to be BUCKET/KEY, perhaps with ?versionId=");
    let text = call.request.header("x-amz-copy-source").unwrap_or_default();
    let (path, version) = match text.split_once("?versionId=") {
        Some((path, version)) => (path, Some(version.parse().map_err(|_| invalid())?)),
        None => (text, None),
    };
    let path = decode(path)?;
    let (bucket, key) = path
        .strip_prefix('/')
        .unwrap_or(&path)
        .split_once('/')
        .filter(|it| !it.1.is_empty())
        .ok_or_else(invalid)?;
    check_key(key)?;
    let documents = vec![POLICY.to_owned(), PUBLIC_BLOCK.to_owned()];
    let begun = call
        .endpoint
        .begin(make!(Begin { bucket: Some(bucket.into()), documents, key: Some(key.into()), version }))
        .await?;
    let owner = &begun.bucket.as_ref().ok_or(Error::NoSuchBucket)?.owner;
    let target = Target { begun: &begun, key, version };
    if !call.may("GetObject", target)
        || call.request.header("x-amz-source-expected-bucket-owner").is_some_and(|it| it != owner)
    {
        return Err(denied());
    }
    let is_marker = begun.object.as_ref().is_some_and(|object| object.entry.is_marker);
    Code::InvalidRequest.unless(!is_marker || version.is_none(), "a delete marker cannot be copied")?;
    let object = call.found(target)?.clone();
    Code::PreconditionFailed
        .unless(is_wanted(&call.request, OF_SOURCE, &object.entry)?, "a condition does not hold")?;
    Ok(Source { begun, object, version })
}

async fn pump(mut reader: Reader, writer: &mut Writer, kind: Option<Kind>) -> Result<Sums> {
    let mut digests = Digests::new(kind);
    while let Some(piece) = reader.next().await? {
        digests.update(piece.as_ref());
        writer.write(piece.as_ref()).await?;
        // Other connections share the thread.
        tokio::task::yield_now().await;
    }
    digests.finish()
}

fn result(root: &'static str, sums: &Sums, modified_ms: u64) -> Xml {
    let mut xml = Xml::new(root);
    xml.put("LastModified", Iso(modified_ms)).put("ETag", sums.etag()).checksum(sums.checksum.as_ref(), 0);
    xml
}

pub(crate) async fn object(call: &mut Call) -> Result<Answer> {
    let request = &call.request;
    Code::InvalidArgument
        .unless(request.header("x-amz-copy-source-range").is_none(), "only a part can be a range's copy")?;
    let replaces =
        |name| request.read(name, |text| ["COPY", "REPLACE"].contains(&text).then_some(text == "REPLACE"));
    let (new_headers, new_tags) = (
        replaces("x-amz-metadata-directive")? == Some(true),
        replaces("x-amz-tagging-directive")? == Some(true),
    );
    let asked_kind = Kind::named(request, "x-amz-checksum-algorithm")?;
    let Source { begun, object: Object { entry, details: old, .. }, version } = source(call).await?;
    let is_itself =
        entry.key == request.key && begun.bucket.as_ref().is_some_and(|bucket| bucket.name == request.bucket);
    let changes = new_headers
        || new_tags
        || version.is_some()
        || asked_kind.is_some()
        || request.header("x-amz-storage-class").is_some();
    Code::InvalidRequest
        .unless(!is_itself || changes, "a copy of an object onto itself has to change something")?;
    let mut details = details::of_headers(call)?;
    if !new_headers {
        details.headers = old.headers;
    }
    if !new_tags {
        let may_see = old.tags.is_empty()
            || call.may("GetObjectTagging", Target { begun: &begun, key: &entry.key, version });
        Code::AccessDenied.unless(may_see, "to copy tags needs the right to read them")?;
        details.tags = old.tags;
    }
    let details = details::allowed(call, details)?;
    let (name, condition) = (call.name()?, early_condition(call)?);
    let kind = asked_kind.or(entry.checksum.as_ref().and_then(Kind::of));
    let mut writer = writer(call, entry.size, entry.size).await?;
    let reader = call.endpoint.store.reader(&begun, 0..entry.size)?;
    let answer = patiently(call.id.clone(), async move {
        let sums = pump(reader, &mut writer, kind).await?;
        let stored: Stored =
            writer.commit(|extent| Op::Put { name, data: sums.data(extent), details, condition }).await?;
        let mut xml = result("CopyObjectResult", &sums, stored.modified_ms);
        xml.maybe("ChecksumType", sums.checksum.as_ref().map(type_of));
        Ok(Answer::xml(xml).stored(&stored))
    });
    Ok(answer.await?.version(SOURCE_VERSION, &begun, entry.version))
}

pub(crate) async fn part(call: &Call) -> Result<Answer> {
    let (name, (upload, number, kind)) = (call.name()?, new_part(call)?);
    let Source { begun, object: Object { entry, .. }, .. } = source(call).await?;
    let whole = |text: &str| {
        parse_range(text).and_then(|(first, last)| first.zip(last)).filter(|(first, last)| first <= last)
    };
    let range = call
        .request
        .read("x-amz-copy-source-range", whole)?
        .map_or(0..entry.size, |(first, last)| first..last.saturating_add(1));
    Code::InvalidRange.unless(range.end <= entry.size, "the range is beyond the source")?;
    let mut writer = writer(call, range.end - range.start, range.end - range.start).await?;
    let (reader, now_ms) = (call.endpoint.store.reader(&begun, range)?, begun.now_ms);
    let answer = patiently(call.id.clone(), async move {
        let sums = pump(reader, &mut writer, kind).await?;
        writer.commit::<()>(|extent| Op::PutPart { name, upload, number, data: sums.data(extent) }).await?;
        Ok(Answer::xml(result("CopyPartResult", &sums, now_ms)))
    });
    Ok(answer.await?.version(SOURCE_VERSION, &begun, entry.version))
}
