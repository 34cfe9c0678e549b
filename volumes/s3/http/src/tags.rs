//! Tags of objects and buckets.

use crate::bucket::set_document;
use crate::context::RequestContext;
use crate::error::{ErrorCode, Result, ensure};
use crate::request::parse_query;
use crate::response::Response;
use crate::write::update_object;
use crate::xml::{Element, XmlWriter, is_forbidden, malformed};
use hyper::StatusCode;
use s3_protocol::{Tag, VersionChange};

pub const OBJECT_TAGS_MAX: usize = 10;
pub(crate) const BUCKET_TAGS_MAX: usize = 50;
const NAME_CHARS_MAX: usize = 128;
const VALUE_CHARS_MAX: usize = 256;

fn is_valid_text(text: &str, chars_max: usize) -> bool {
    text.chars().count() <= chars_max && !text.contains(is_forbidden)
}

fn validate_and_sort(mut tags: Vec<Tag>, limit: usize) -> Result<Vec<Tag>> {
    ensure(tags.len() <= limit, ErrorCode::InvalidTag, "there are too many tags")?;
    for (name, value) in &tags {
        let is_valid =
            !name.is_empty() && is_valid_text(name, NAME_CHARS_MAX) && is_valid_text(value, VALUE_CHARS_MAX);
        ensure(
            is_valid,
            ErrorCode::InvalidTag,
            "a tag has no name, is too long, or has a control character",
        )?;
    }

    tags.sort();
    let are_unique = tags.is_sorted_by(|(left, _), (right, _)| left < right);
    ensure(are_unique, ErrorCode::InvalidTag, "two tags have one name")?;
    Ok(tags)
}

/// Parses the `Tag` children of an element.
pub(crate) fn from_children(parent: &Element, limit: usize) -> Result<Vec<Tag>> {
    let mut tags = Vec::new();
    for tag in parent.children_named("Tag") {
        tag.check_children(&["Key", "Value"])?;
        let name = tag.required("Key")?;
        let value = tag.text("Value").unwrap_or("");
        tags.push((name.to_owned(), value.to_owned()));
    }
    validate_and_sort(tags, limit)
}

/// Parses a `Tagging` element.
pub fn from_xml(tagging: Element, limit: usize) -> Result<Vec<Tag>> {
    tagging.check_children(&["TagSet"])?;
    let tag_set = tagging.child("TagSet").ok_or_else(|| malformed("there is no TagSet"))?;

    tag_set.check_children(&["Tag*"])?;
    from_children(tag_set, limit)
}

/// Parses the value of `x-amz-tagging`.
pub fn from_header(text: &str) -> Result<Vec<Tag>> {
    validate_and_sort(parse_query(text)?, OBJECT_TAGS_MAX)
}

fn to_xml(tags: &[Tag]) -> XmlWriter {
    let mut xml = XmlWriter::new("Tagging");
    xml.open("TagSet");
    for (name, value) in tags {
        xml.open("Tag").element("Key", name).element("Value", value).close("Tag");
    }
    xml.close("TagSet");
    xml
}

pub(crate) fn get(ctx: &RequestContext) -> Result<Response> {
    let object = ctx.object()?;
    let response = Response::xml(to_xml(&object.details.tags));
    Ok(response.version("x-amz-version-id", &ctx.begin_reply, object.entry.version))
}

pub(crate) async fn put(ctx: &mut RequestContext) -> Result<Response> {
    ctx.requested.tags = from_xml(ctx.read_xml().await?, OBJECT_TAGS_MAX)?;
    ctx.authorize("PutObjectTagging")?;

    update_object(ctx, VersionChange::Tags(ctx.requested.tags.clone())).await
}

pub(crate) async fn delete(ctx: &RequestContext) -> Result<Response> {
    let response = update_object(ctx, VersionChange::Tags(Vec::new())).await?;
    Ok(response.status(StatusCode::NO_CONTENT))
}

pub(crate) async fn put_on_bucket(ctx: &mut RequestContext) -> Result<Response> {
    let tags = from_xml(ctx.read_xml().await?, BUCKET_TAGS_MAX)?;

    store_on_bucket(ctx, &tags).await?;
    Ok(Response::no_content())
}

pub(crate) async fn store_on_bucket(ctx: &RequestContext, tags: &[Tag]) -> Result<()> {
    set_document(ctx, "tagging", Some(to_xml(tags).finish())).await
}
