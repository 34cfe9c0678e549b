//! Listings of objects, versions and uploads.

use crate::context::{RequestContext, Target};
use crate::details::{is_metadata, storage_class};
use crate::error::{ErrorCode, Result};
use crate::request::{Request, encode, encode_path};
use crate::response::Response;
use crate::time::Iso;
use crate::xml::{XmlWriter, is_forbidden, replace_forbidden};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use s3_protocol::{
    DetailedPage, Details, Entry, ListDetail, ListPage, ListQuery, ListScope, Object, Op, PAGE_MAX,
};

/// A continuation token holds the name after which the next page begins.
pub(crate) fn encode_token(after: &str) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(after)
}

pub(crate) fn decode_token(request: &Request) -> Result<Option<String>> {
    let token = request.parameter_or_empty("continuation-token");
    if token.is_empty() {
        return Ok(None);
    }

    let invalid = || ErrorCode::InvalidArgument.error("the continuation token is invalid");
    let bytes = BASE64_URL_SAFE_NO_PAD.decode(token).map_err(|_| invalid())?;
    let after = String::from_utf8(bytes).map_err(|_| invalid())?;
    Ok(Some(after))
}

async fn fetch_page(ctx: &RequestContext, query: ListQuery, detail: ListDetail) -> Result<DetailedPage> {
    Ok(ctx.endpoint.store.call(Op::ListDetailed(query, detail)).await?)
}

/// Leaves a sender only the metadata and the tags that it could get from each object itself.
fn withhold_details(ctx: &RequestContext, listed: &mut DetailedPage, scope: ListScope) {
    let mut begin_reply = ctx.begin_reply.clone();
    for (entry, details) in listed.page.entries.iter().zip(&mut listed.details) {
        // Conditions on tags and the ACL refer to the object.
        begin_reply.object =
            Some(Object { entry: entry.clone(), details: details.clone(), ..Object::default() });
        let version = if scope == ListScope::Objects { None } else { Some(entry.version) };
        let target = Target { begin_reply: &begin_reply, key: &entry.key, version };

        if !ctx.is_allowed("GetObject", target) {
            details.headers.retain(|(name, _)| !is_metadata(name));
        }
        if !ctx.is_allowed("GetObjectTagging", target) {
            details.tags.clear();
        }
    }
}

/// MinIO's clients look for `X-Amz-Meta-Name` in this spelling. A name that no element can have gives `None`.
fn metadata_element(header: &str) -> Option<String> {
    if !header.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
        return None;
    }
    if !header.starts_with("x-amz-meta-") {
        return Some(header.to_owned());
    }

    let mut name = String::with_capacity(header.len());
    for c in header.chars() {
        let begins_word = name.is_empty() || name.ends_with('-');
        name.push(if begins_word { c.to_ascii_uppercase() } else { c });
    }
    Some(name)
}

/// Writes what MinIO adds to an entry for `metadata=true`.
fn write_metadata(xml: &mut XmlWriter, details: &Details) {
    if details.headers.iter().any(|(name, _)| is_metadata(name)) {
        xml.open("UserMetadata");
        for (name, value) in details.headers.iter().filter(|(name, _)| is_metadata(name)) {
            if let Some(element) = metadata_element(name) {
                xml.element(&element, replace_forbidden(&String::from_utf8_lossy(value)));
            }
        }
        xml.close("UserMetadata");
    }

    if !details.tags.is_empty() {
        let pairs = details.tags.iter().map(|(name, value)| format!("{}={}", encode(name), encode(value)));
        xml.element("UserTags", Vec::from_iter(pairs).join("&"));
    }
}

/// One page of a listing of keys. Its methods write the elements that all such listings share.
struct KeyListing<'a> {
    request: &'a Request,
    is_url_encoded: bool,
    page: ListPage,
    details: Vec<Details>,
    limit: u32,
}

impl<'a> KeyListing<'a> {
    async fn fetch(
        ctx: &'a RequestContext,
        what: ListScope,
        after: &str,
        limit_parameter: &str,
    ) -> Result<Self> {
        let request = &ctx.request;
        let is_url_encoded = match request.parameter_or_empty("encoding-type") {
            "" => false,
            "url" => true,
            _ => return Err(ErrorCode::InvalidArgument.error("encoding-type can only be url")),
        };
        let limit = match request.parse_parameter::<u64>(limit_parameter)? {
            Some(limit) => limit.min(PAGE_MAX.into()) as u32,
            None => PAGE_MAX,
        };

        let listing = ListQuery {
            bucket: ctx.bucket()?.id,
            scope: what,
            prefix: request.parameter_or_empty("prefix").to_owned(),
            delimiter: request.parameter_or_empty("delimiter").to_owned(),
            after: after.to_owned(),
            limit,
        };
        let wants_metadata = request.parameter("metadata") == Some("true");
        let detail = if wants_metadata { ListDetail::All } else { ListDetail::StorageClass };

        let mut listed =
            if limit > 0 { fetch_page(ctx, listing, detail).await? } else { DetailedPage::default() };
        if wants_metadata {
            withhold_details(ctx, &mut listed, what);
        }
        Ok(Self { request, is_url_encoded, page: listed.page, details: listed.details, limit })
    }

    fn entries(&self) -> impl Iterator<Item = (&Entry, &Details)> {
        self.page.entries.iter().zip(&self.details)
    }

    fn next_marker(&self) -> Option<&str> {
        self.page.next.as_ref().map(|(after, _)| after.as_str())
    }

    /// Writes a key, or a part of one, in the encoding that the client has asked for.
    fn write_key(&self, xml: &mut XmlWriter, element: &str, key: &str) {
        if self.is_url_encoded {
            xml.element(element, encode_path(key));
        } else {
            xml.element(element, key);
        }
    }

    fn echo_parameter(&self, xml: &mut XmlWriter, element: &str, parameter: &str) {
        self.write_key(xml, element, self.request.parameter_or_empty(parameter));
    }

    /// Writes the elements between a listing's own markers and its entries.
    fn write_page_info(&self, xml: &mut XmlWriter) {
        let delimiter = self.request.parameter_or_empty("delimiter");
        if !delimiter.is_empty() {
            self.write_key(xml, "Delimiter", delimiter);
        }
        if self.is_url_encoded {
            xml.element("EncodingType", "url");
        }
        xml.element("IsTruncated", self.page.next.is_some());
    }

    fn write_object(&self, xml: &mut XmlWriter, entry: &Entry, details: &Details, owner: Option<&str>) {
        self.write_key(xml, "Key", &entry.key);
        xml.element("LastModified", Iso(entry.modified_ms));

        if !entry.is_marker {
            xml.raw("<ETag>&quot;").text(entry.etag).raw("&quot;</ETag>");
            xml.checksum_algorithm_and_type(entry.checksum.as_ref());
            xml.element("Size", entry.size);
            xml.element("StorageClass", storage_class(details));
            write_metadata(xml, details);
        }
        if let Some(owner) = owner {
            xml.user("Owner", owner);
        }
    }

    fn write_contents(&self, xml: &mut XmlWriter, owner: Option<&str>) {
        for (entry, details) in self.entries() {
            xml.open("Contents");
            self.write_object(xml, entry, details, owner);
            xml.close("Contents");
        }
    }

    fn write_common_prefixes(&self, xml: &mut XmlWriter) {
        for prefix in &self.page.prefixes {
            xml.open("CommonPrefixes");
            self.write_key(xml, "Prefix", prefix);
            xml.close("CommonPrefixes");
        }
    }
}

pub(crate) async fn objects(ctx: &RequestContext) -> Result<Response> {
    let bucket = ctx.bucket()?;
    let after = ctx.request.parameter_or_empty("marker");
    let listing = KeyListing::fetch(ctx, ListScope::Objects, after, "max-keys").await?;

    let mut xml = XmlWriter::new("ListBucketResult");
    xml.element("Name", &bucket.name);

    // In this version clients do not decode the prefix, so it is encoded only if XML cannot hold it.
    let prefix = ctx.request.parameter_or_empty("prefix");
    if prefix.contains(is_forbidden) {
        listing.write_key(&mut xml, "Prefix", prefix);
    } else {
        xml.element("Prefix", prefix);
    }

    listing.write_key(&mut xml, "Marker", after);
    if let Some(marker) = listing.next_marker() {
        listing.write_key(&mut xml, "NextMarker", marker);
    }
    xml.element("MaxKeys", listing.limit);
    listing.write_page_info(&mut xml);

    listing.write_contents(&mut xml, Some(&bucket.owner));
    listing.write_common_prefixes(&mut xml);
    Ok(Response::xml(xml))
}

pub(crate) async fn objects_v2(ctx: &RequestContext) -> Result<Response> {
    let request = &ctx.request;
    let bucket = ctx.bucket()?;
    let continue_after = decode_token(request)?;
    let start_after = request.parameter("start-after");
    let after = continue_after.as_deref().or(start_after).unwrap_or("");
    let listing = KeyListing::fetch(ctx, ListScope::Objects, after, "max-keys").await?;

    let mut xml = XmlWriter::new("ListBucketResult");
    xml.element("Name", &bucket.name);
    listing.echo_parameter(&mut xml, "Prefix", "prefix");
    if let Some(key) = start_after {
        listing.write_key(&mut xml, "StartAfter", key);
    }
    xml.optional("ContinuationToken", request.parameter("continuation-token"));
    xml.optional("NextContinuationToken", listing.next_marker().map(encode_token));
    xml.element("KeyCount", listing.page.entries.len() + listing.page.prefixes.len());
    xml.element("MaxKeys", listing.limit);
    listing.write_page_info(&mut xml);

    let wants_owner = request.parameter_or_empty("fetch-owner").eq_ignore_ascii_case("true");
    let owner = if wants_owner { Some(bucket.owner.as_str()) } else { None };
    listing.write_contents(&mut xml, owner);
    listing.write_common_prefixes(&mut xml);
    Ok(Response::xml(xml))
}

pub(crate) async fn versions(ctx: &RequestContext) -> Result<Response> {
    let request = &ctx.request;
    let bucket = ctx.bucket()?;
    let after = request.parameter_or_empty("key-marker");
    let after_version = request.parse_parameter("version-id-marker")?;
    if after_version.is_some() && after.is_empty() {
        return Err(ErrorCode::InvalidArgument.error("a version-id-marker needs a key-marker"));
    }
    let listing = KeyListing::fetch(ctx, ListScope::Versions(after_version), after, "max-keys").await?;

    let mut xml = XmlWriter::new("ListVersionsResult");
    xml.element("Name", &bucket.name);
    listing.echo_parameter(&mut xml, "Prefix", "prefix");
    listing.write_key(&mut xml, "KeyMarker", after);
    xml.element("VersionIdMarker", request.parameter_or_empty("version-id-marker"));
    if let Some((key, ListScope::Versions(version))) = &listing.page.next {
        listing.write_key(&mut xml, "NextKeyMarker", key);
        xml.optional("NextVersionIdMarker", *version);
    }
    xml.element("MaxKeys", listing.limit);
    listing.write_page_info(&mut xml);

    for (entry, details) in listing.entries() {
        let element = if entry.is_marker { "DeleteMarker" } else { "Version" };
        xml.open(element);
        listing.write_object(&mut xml, entry, details, Some(&bucket.owner));
        xml.element("VersionId", entry.version);
        xml.element("IsLatest", entry.is_latest);
        xml.close(element);
    }
    listing.write_common_prefixes(&mut xml);
    Ok(Response::xml(xml))
}

pub(crate) async fn uploads(ctx: &RequestContext) -> Result<Response> {
    let request = &ctx.request;
    let bucket = ctx.bucket()?;
    let after = request.parameter_or_empty("key-marker");
    let upload_marker = request.parse_parameter("upload-id-marker")?;
    let after_upload = if after.is_empty() { None } else { upload_marker };
    let listing = KeyListing::fetch(ctx, ListScope::Uploads(after_upload), after, "max-uploads").await?;

    let mut xml = XmlWriter::new("ListMultipartUploadsResult");
    xml.element("Bucket", &bucket.name);
    listing.echo_parameter(&mut xml, "Prefix", "prefix");
    listing.write_key(&mut xml, "KeyMarker", after);
    xml.element("UploadIdMarker", request.parameter_or_empty("upload-id-marker"));
    if let Some((key, ListScope::Uploads(upload))) = &listing.page.next {
        listing.write_key(&mut xml, "NextKeyMarker", key);
        xml.optional("NextUploadIdMarker", *upload);
    }
    xml.element("MaxUploads", listing.limit);
    listing.write_page_info(&mut xml);

    for (entry, details) in listing.entries() {
        xml.open("Upload");
        listing.write_key(&mut xml, "Key", &entry.key);
        xml.optional("UploadId", entry.upload);
        xml.user("Initiator", &bucket.owner);
        xml.user("Owner", &bucket.owner);
        xml.element("StorageClass", storage_class(details));
        xml.element("Initiated", Iso(entry.modified_ms));
        xml.checksum_algorithm_and_type(entry.checksum.as_ref());
        xml.close("Upload");
    }
    listing.write_common_prefixes(&mut xml);
    Ok(Response::xml(xml))
}
