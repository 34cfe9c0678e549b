//! Listings of objects, versions, uploads and buckets.

use crate::answer::Answer;
use crate::call::{Call, denied};
use crate::failure::{Code, Result};
use crate::request::encode_path;
use crate::time::Iso;
use crate::xml::{Xml, is_forbidden};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use s3_protocol::{BUCKETS_MAX, Bucket, Entry, Listed, Listing, Op, PAGE_MAX, Page, make};

/// What all listings of keys have in common.
struct Lister<'a> {
    call: &'a Call,
    is_encoded: bool,
    page: Page,
    most: u32,
}

fn token(after: &str) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(after)
}

fn continuation(call: &Call) -> Result<Option<String>> {
    let read = |text| String::from_utf8(BASE64_URL_SAFE_NO_PAD.decode(text).ok()?).ok();
    let given = call.request.parameter("continuation-token").filter(|text| !text.is_empty());
    given
        .map(|text| read(text).ok_or_else(|| Code::InvalidArgument.says("the continuation token is invalid")))
        .transpose()
}

impl<'a> Lister<'a> {
    async fn new(call: &'a Call, what: Listed, after: &str, most: &str) -> Result<Self> {
        let text = |name| call.request.parameter(name).unwrap_or_default().to_owned();
        let encoding = text("encoding-type");
        Code::InvalidArgument
            .unless(encoding.is_empty() || encoding == "url", "encoding-type can only be url")?;
        let most =
            call.request.parsed::<u64>(most)?.map_or(PAGE_MAX, |most| most.min(PAGE_MAX.into()) as u32);
        let (bucket, prefix, delimiter) = (call.bucket()?.id, text("prefix"), text("delimiter"));
        let listing = make!(Listing { bucket, what, prefix, delimiter, after: after.to_owned(), most });
        let page = if most > 0 { call.ask(Op::List(listing)).await? } else { Page::default() };
        Ok(Self { call, is_encoded: !encoding.is_empty(), page, most })
    }

    fn key<'x>(&self, xml: &'x mut Xml, name: &str, key: Option<&str>) -> &'x mut Xml {
        if self.is_encoded { xml.maybe(name, key.map(encode_path)) } else { xml.maybe(name, key) }
    }

    fn echo<'x>(&self, xml: &'x mut Xml, name: &str, parameter: &str) -> &'x mut Xml {
        self.key(xml, name, Some(self.call.request.parameter(parameter).unwrap_or_default()))
    }

    fn next(&self) -> Option<&str> {
        self.page.next.as_ref().map(|(after, _)| after.as_str())
    }

    fn object<'x>(&self, xml: &'x mut Xml, entry: &Entry, owner: Option<&str>) -> &'x mut Xml {
        self.key(xml, "Key", Some(&entry.key)).put("LastModified", Iso(entry.modified_ms));
        if !entry.is_marker {
            xml.raw("<ETag>&quot;")
                .content(entry.etag)
                .raw("&quot;</ETag>")
                .checksum_kind(entry.checksum.as_ref());
            xml.put("Size", entry.size).raw("<StorageClass>STANDARD</StorageClass>");
        }
        owner.into_iter().fold(xml, |xml, owner| xml.user("Owner", owner))
    }

    /// Adds what follows the listing's own markers.
    fn end(&self, mut xml: Xml, entry: impl for<'x> Fn(&'x mut Xml, &Entry) -> &'x mut Xml) -> Answer {
        self.key(
            &mut xml,
            "Delimiter",
            self.call.request.parameter("delimiter").filter(|text| !text.is_empty()),
        );
        xml.maybe("EncodingType", self.is_encoded.then_some("url"))
            .put("IsTruncated", self.page.next.is_some());
        self.page.entries.iter().fold(&mut xml, entry);
        xml.each("CommonPrefixes", &self.page.prefixes, |xml, prefix| self.key(xml, "Prefix", Some(prefix)));
        Answer::xml(xml)
    }
}

pub(crate) async fn objects(call: &Call) -> Result<Answer> {
    let (request, bucket) = (&call.request, call.bucket()?);
    let list =
        Lister::new(call, Listed::Objects, request.parameter("marker").unwrap_or_default(), "max-keys")
            .await?;
    let mut xml = Xml::new("ListBucketResult");
    xml.put("Name", &bucket.name);
    // In this version clients do not decode the prefix.
    match request.parameter("prefix").unwrap_or_default() {
        prefix if prefix.contains(is_forbidden) => list.echo(&mut xml, "Prefix", "prefix"),
        prefix => xml.put("Prefix", prefix),
    };
    list.key(list.echo(&mut xml, "Marker", "marker"), "NextMarker", list.next()).put("MaxKeys", list.most);
    Ok(list.end(xml, |xml, entry| xml.nest("Contents", |xml| list.object(xml, entry, Some(&bucket.owner)))))
}

pub(crate) async fn objects_v2(call: &Call) -> Result<Answer> {
    let (request, bucket, continued) = (&call.request, call.bucket()?, continuation(call)?);
    let start = request.parameter("start-after");
    let list =
        Lister::new(call, Listed::Objects, continued.as_deref().or(start).unwrap_or_default(), "max-keys")
            .await?;
    let owner = request
        .parameter("fetch-owner")
        .is_some_and(|it| it.eq_ignore_ascii_case("true"))
        .then_some(&*bucket.owner);
    let mut xml = Xml::new("ListBucketResult");
    list.key(list.echo(xml.put("Name", &bucket.name), "Prefix", "prefix"), "StartAfter", start);
    xml.maybe("ContinuationToken", request.parameter("continuation-token"))
        .maybe("NextContinuationToken", list.next().map(token));
    xml.put("KeyCount", list.page.entries.len() + list.page.prefixes.len()).put("MaxKeys", list.most);
    Ok(list.end(xml, |xml, entry| xml.nest("Contents", |xml| list.object(xml, entry, owner))))
}

pub(crate) async fn versions(call: &Call) -> Result<Answer> {
    let (request, bucket) = (&call.request, call.bucket()?);
    let (after, version) =
        (request.parameter("key-marker").unwrap_or_default(), request.parsed("version-id-marker")?);
    Code::InvalidArgument
        .unless(version.is_none() || !after.is_empty(), "a version-id-marker needs a key-marker")?;
    let list = Lister::new(call, Listed::Versions(version), after, "max-keys").await?;
    let mut xml = Xml::new("ListVersionsResult");
    list.echo(list.echo(xml.put("Name", &bucket.name), "Prefix", "prefix"), "KeyMarker", "key-marker");
    xml.put("VersionIdMarker", request.parameter("version-id-marker").unwrap_or_default());
    if let Some((after, Listed::Versions(version))) = &list.page.next {
        list.key(&mut xml, "NextKeyMarker", Some(after)).maybe("NextVersionIdMarker", *version);
    }
    xml.put("MaxKeys", list.most);
    Ok(list.end(xml, |xml, entry| {
        xml.nest(if entry.is_marker { "DeleteMarker" } else { "Version" }, |xml| {
            list.object(xml, entry, Some(&bucket.owner))
                .put("VersionId", entry.version)
                .put("IsLatest", entry.is_latest)
        })
    }))
}

pub(crate) async fn uploads(call: &Call) -> Result<Answer> {
    let (request, bucket) = (&call.request, call.bucket()?);
    let after = request.parameter("key-marker").unwrap_or_default();
    let upload = request.parsed("upload-id-marker")?.filter(|_| !after.is_empty());
    let list = Lister::new(call, Listed::Uploads(upload), after, "max-uploads").await?;
    let mut xml = Xml::new("ListMultipartUploadsResult");
    list.echo(list.echo(xml.put("Bucket", &bucket.name), "Prefix", "prefix"), "KeyMarker", "key-marker");
    xml.put("UploadIdMarker", request.parameter("upload-id-marker").unwrap_or_default());
    if let Some((after, Listed::Uploads(upload))) = &list.page.next {
        list.key(&mut xml, "NextKeyMarker", Some(after)).maybe("NextUploadIdMarker", *upload);
    }
    xml.put("MaxUploads", list.most);
    Ok(list.end(xml, |xml, entry| {
        xml.nest("Upload", |xml| {
            list.key(xml, "Key", Some(&entry.key)).maybe("UploadId", entry.upload);
            xml.user("Initiator", &bucket.owner).user("Owner", &bucket.owner).put("StorageClass", "STANDARD");
            xml.put("Initiated", Iso(entry.modified_ms)).checksum_kind(entry.checksum.as_ref())
        })
    }))
}

/// Those that the user owns.
pub(crate) async fn buckets(call: &Call) -> Result<Answer> {
    let (user, prefix) = (call.user().ok_or_else(denied)?, call.request.parameter("prefix"));
    let most = call.request.parsed("max-buckets")?.unwrap_or(BUCKETS_MAX);
    Code::InvalidArgument
        .unless((1..=BUCKETS_MAX).contains(&most), "max-buckets has to be from 1 to 10,000")?;
    let (first, mut buckets) = (continuation(call)?.unwrap_or_default(), Vec::<Bucket>::new());
    while buckets.len() <= most {
        let after = buckets.last().map_or(&first, |bucket| &bucket.name).clone();
        let op = Op::Buckets {
            owner: Some(user.to_owned()),
            prefix: prefix.unwrap_or_default().to_owned(),
            after,
            most: PAGE_MAX,
        };
        let page: Vec<Bucket> = call.ask(op).await?;
        if page.is_empty() {
            break;
        }
        buckets.extend(page);
    }
    let next = buckets.get(most).and(buckets.get(most - 1)).map(|last| token(&last.name));
    let mut xml = Xml::new("ListAllMyBucketsResult");
    xml.user("Owner", user).nest("Buckets", |xml| {
        xml.each("Bucket", buckets.iter().take(most), |xml, it| {
            xml.put("Name", &it.name).put("CreationDate", Iso(it.created_ms))
        })
    });
    xml.maybe("ContinuationToken", next).maybe("Prefix", prefix);
    Ok(Answer::xml(xml))
}
