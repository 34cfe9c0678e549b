//! Tags of objects and buckets.

use crate::answer::Answer;
use crate::bucket::set_document;
use crate::call::Call;
use crate::failure::{Code, Result};
use crate::request::pairs;
use crate::write::change;
use crate::xml::{Node, Xml, is_forbidden, malformed};
use s3_protocol::{Change, Tag};

/// Tags that an object can have.
pub const OBJECT_TAGS_MAX: usize = 10;
const BUCKET_TAGS_MAX: usize = 50;
const NAME_CHARS_MAX: usize = 128;
const VALUE_CHARS_MAX: usize = 256;

/// In the order of their names.
fn checked(mut tags: Vec<Tag>, most: usize) -> Result<Vec<Tag>> {
    Code::InvalidTag.unless(tags.len() <= most, "there are too many tags")?;
    let fits = |text: &str, most| text.chars().count() <= most && !text.contains(is_forbidden);
    let is_valid =
        |(name, value): &Tag| !name.is_empty() && fits(name, NAME_CHARS_MAX) && fits(value, VALUE_CHARS_MAX);
    Code::InvalidTag
        .unless(tags.iter().all(is_valid), "a tag has no name, is too long, or has a control character")?;
    tags.sort();
    Code::InvalidTag.unless(tags.is_sorted_by(|a, b| a.0 < b.0), "two tags have one name")?;
    Ok(tags)
}

/// The children that are tags.
pub(crate) fn within(node: &Node, most: usize) -> Result<Vec<Tag>> {
    let tag = |tag: &Node| {
        Ok((tag.only(&["Key", "Value"])?.needed("Key")?.into(), tag.text("Value").unwrap_or_default().into()))
    };
    checked(node.all("Tag").map(tag).collect::<Result<_>>()?, most)
}

/// From a `Tagging` element.
pub fn of_xml(node: Node, most: usize) -> Result<Vec<Tag>> {
    within(
        node.only(&["TagSet"])?
            .child("TagSet")
            .ok_or_else(|| malformed("there is no TagSet"))?
            .only(&["Tag*"])?,
        most,
    )
}

/// From `x-amz-tagging`.
pub fn of_header(text: &str) -> Result<Vec<Tag>> {
    checked(pairs(text)?, OBJECT_TAGS_MAX)
}

fn xml(tags: &[Tag]) -> Xml {
    let mut xml = Xml::new("Tagging");
    xml.nest("TagSet", |xml| {
        xml.each("Tag", tags, |xml, (name, value)| xml.put("Key", name).put("Value", value))
    });
    xml
}

pub(crate) fn get(call: &Call) -> Result<Answer> {
    let object = call.object()?;
    Ok(Answer::xml(xml(&object.details.tags)).version("x-amz-version-id", &call.begun, object.entry.version))
}

pub(crate) async fn put(call: &mut Call) -> Result<Answer> {
    call.asked.tags = of_xml(call.xml().await?, OBJECT_TAGS_MAX)?;
    call.allow("PutObjectTagging")?;
    change(call, Change::Tags(call.asked.tags.clone())).await
}

pub(crate) async fn delete(call: &Call) -> Result<Answer> {
    Ok(change(call, Change::Tags(Vec::new())).await?.status(204))
}

pub(crate) async fn put_of_bucket(call: &mut Call) -> Result<Answer> {
    let tags = of_xml(call.xml().await?, BUCKET_TAGS_MAX)?;
    Ok(set_document(call, "tagging", Some(xml(&tags).end())).await?.status(204))
}
