//! `DeleteObject` and `DeleteObjects`.

use crate::access_log_fields::log_deletion;
use crate::context::{RequestContext, Target};
use crate::details::{self, parse_match, parse_time_s};
use crate::error::{Result, S3Error, access_denied};
use crate::request::check_key;
use crate::response::Response;
use crate::xml::{Element, XmlWriter, malformed};
use futures_util::stream::{self, StreamExt};
use s3_protocol::{Condition, DeletedVersion, Error, ObjectName, Op};

const OBJECTS_MAX: usize = 1000;
/// How many deletions of one request are at the leader at once. They are enough to share a commit.
const IN_FLIGHT_MAX: usize = 128;

async fn delete(ctx: &RequestContext, target: Target<'_>, condition: Condition) -> Result<DeletedVersion> {
    let name = ObjectName::new(ctx.bucket()?.id, target.key);
    let bypasses_governance = ctx.bypasses_governance(target)?;
    ctx.call(Op::Delete { name, version: target.version, condition, bypasses_governance }).await
}

pub(crate) async fn one(ctx: &RequestContext) -> Result<Response> {
    let condition = details::write_condition(&ctx.request)?;
    let deleted = delete(ctx, ctx.target(), condition).await?;

    let mut response = Response::no_content().optional_header("x-amz-version-id", deleted.version);
    if deleted.is_marker {
        response = response.static_header("x-amz-delete-marker", "true");
    }
    Ok(response)
}

/// The body of `DeleteObjects`.
pub struct DeleteRequest {
    objects: Vec<ObjectIdentifier>,
    /// Whether the response lists only the errors.
    is_quiet: bool,
}

struct ObjectIdentifier {
    key: String,
    version: Option<String>,
    condition: Condition,
}

fn parse_object(element: &Element) -> Result<ObjectIdentifier> {
    element.check_children(&["Key", "VersionId", "ETag", "LastModifiedTime", "Size"])?;

    let condition = Condition {
        matches: element.text("ETag").map(parse_match),
        matches_not: None,
        size: element.value("Size")?,
        modified_s: element.parse_child("LastModifiedTime", parse_time_s)?,
    };
    let version = element.text("VersionId").map(str::to_owned);
    Ok(ObjectIdentifier { key: element.required("Key")?.to_owned(), version, condition })
}

pub fn parse(root: Element) -> Result<DeleteRequest> {
    root.check_children(&["Object*", "Quiet"])?;
    if !(1..=OBJECTS_MAX).contains(&root.children_named("Object").count()) {
        return Err(malformed("there have to be 1 to 1,000 objects"));
    }

    Ok(DeleteRequest {
        objects: root.children_named("Object").map(parse_object).collect::<Result<_>>()?,
        is_quiet: root.value("Quiet")?.unwrap_or(false),
    })
}

async fn authorize_and_delete(ctx: &RequestContext, object: &ObjectIdentifier) -> Result<DeletedVersion> {
    check_key(&object.key)?;
    let version = match &object.version {
        Some(text) => Some(text.parse().map_err(|_| Error::NoSuchVersion)?),
        None => None,
    };

    let target = Target { begin_reply: &ctx.begin_reply, key: &object.key, version };
    if !ctx.is_allowed("DeleteObject", target) {
        return Err(access_denied());
    }
    if object.key.is_empty() {
        return Err(Error::Invalid.into());
    }

    delete(ctx, target, object.condition.clone()).await
}

fn write_error(xml: &mut XmlWriter, object: &ObjectIdentifier, error: &S3Error) {
    xml.open("Error");
    xml.element("Key", &object.key);
    xml.optional("VersionId", object.version.as_ref());
    xml.element("Code", error.code.name());
    xml.element("Message", &error.message);
    xml.close("Error");
}

fn write_deleted(xml: &mut XmlWriter, object: &ObjectIdentifier, deleted: &DeletedVersion) {
    xml.open("Deleted");
    xml.element("Key", &object.key);
    xml.optional("VersionId", object.version.as_ref());
    if deleted.is_marker {
        xml.element("DeleteMarker", true);
        xml.optional("DeleteMarkerVersionId", deleted.version);
    }
    xml.close("Deleted");
}

pub(crate) async fn many(ctx: &mut RequestContext) -> Result<Response> {
    let request = parse(ctx.read_xml().await?)?;

    let ctx = &*ctx;
    let mut results = stream::iter(&request.objects)
        .map(async |object| {
            let result = authorize_and_delete(ctx, object).await;
            let error = result.as_ref().err().map(|error| error.code);
            log_deletion(ctx, &object.key, object.version.as_deref(), error);
            (object, result)
        })
        .buffered(IN_FLIGHT_MAX);

    let mut xml = XmlWriter::new("DeleteResult");
    while let Some((object, result)) = results.next().await {
        match result {
            // Every further batch would run into the same timeout.
            Err(error) if error == S3Error::from(Error::Unavailable) => return Err(error),
            Err(error) => write_error(&mut xml, object, &ctx.endpoint.config.condition.name_limit(error)),
            Ok(_) if request.is_quiet => {}
            Ok(deleted) => write_deleted(&mut xml, object, &deleted),
        }
    }
    Ok(Response::xml(xml))
}
