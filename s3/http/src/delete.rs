//! Deletions of one version, and of many.

use crate::answer::Answer;
use crate::call::{Call, Target, denied};
use crate::details::{self, parse_match, parse_second};
use crate::failure::{Failure, Result};
use crate::request::check_key;
use crate::xml::{Node, Xml, malformed};
use futures_util::stream::{self, StreamExt};
use s3_protocol::{Condition, Deleted, Error, Name, Op, make};

const OBJECTS_MAX: usize = 1000;
/// Of one request, at the leader at once: enough to share a commit.
const IN_FLIGHT_MAX: usize = 128;

async fn delete(call: &Call, target: Target<'_>, condition: Condition) -> Result<Deleted> {
    let (name, bypasses_governance) =
        (Name::new(call.bucket()?.id, target.key), call.bypasses_governance(target)?);
    call.ask(Op::Delete { name, version: target.version, condition, bypasses_governance }).await
}

pub(crate) async fn one(call: &Call) -> Result<Answer> {
    let deleted = delete(call, call.target(), details::condition(&call.request)?).await?;
    Ok(Answer::new(204)
        .maybe("x-amz-version-id", deleted.version)
        .maybe("x-amz-delete-marker", deleted.is_marker.then_some(true)))
}

pub struct Item {
    key: String,
    version: Option<String>,
    condition: Condition,
}

/// The objects, and whether only errors are wanted in the answer.
pub fn parse(node: Node) -> Result<(Vec<Item>, bool)> {
    if !(1..=OBJECTS_MAX).contains(&node.only(&["Object*", "Quiet"])?.all("Object").count()) {
        return Err(malformed("there have to be 1 to 1,000 objects"));
    }
    let item = |node: &Node| {
        node.only(&["Key", "VersionId", "ETag", "LastModifiedTime", "Size"])?;
        let condition = make!(Condition {
            matches: node.text("ETag").map(parse_match),
            size: node.value("Size")?,
            modified_s: node.read("LastModifiedTime", parse_second)?,
        });
        let version = node.text("VersionId").map(str::to_owned);
        Ok(Item { key: node.needed("Key")?.to_owned(), version, condition })
    };
    Ok((node.all("Object").map(item).collect::<Result<_>>()?, node.value("Quiet")?.unwrap_or(false)))
}

async fn delete_item(call: &Call, item: &Item) -> Result<Deleted> {
    check_key(&item.key)?;
    let version =
        item.version.as_ref().map(|text| text.parse().map_err(|_| Error::NoSuchVersion)).transpose()?;
    let target = Target { begun: &call.begun, key: &item.key, version };
    match call.may("DeleteObject", target) {
        false => Err(denied()),
        true if item.key.is_empty() => Err(Error::Invalid.into()),
        true => delete(call, target, item.condition.clone()).await,
    }
}

pub(crate) async fn many(call: &mut Call) -> Result<Answer> {
    let (items, is_quiet) = parse(call.xml().await?)?;
    let call = &*call;
    let mut outcomes =
        stream::iter(&items).map(async |item| (item, delete_item(call, item).await)).buffered(IN_FLIGHT_MAX);
    let mut xml = Xml::new("DeleteResult");
    while let Some((item, outcome)) = outcomes.next().await {
        let version = item.version.as_ref();
        match outcome {
            // Each further batch would wait as long again.
            Err(failure) if failure == Failure::from(Error::Unavailable) => return Err(failure),
            Err(failure) => xml.nest("Error", |xml| {
                xml.put("Key", &item.key)
                    .maybe("VersionId", version)
                    .put("Code", failure.code.name())
                    .put("Message", &failure.message)
            }),
            Ok(_) if is_quiet => continue,
            Ok(deleted) => xml.nest("Deleted", |xml| {
                xml.put("Key", &item.key)
                    .maybe("VersionId", version)
                    .maybe("DeleteMarker", deleted.is_marker.then_some(true));
                xml.maybe("DeleteMarkerVersionId", deleted.version.filter(|_| deleted.is_marker))
            }),
        };
    }
    Ok(Answer::xml(xml))
}
