//! Buckets, and their simple settings.

use crate::access::check_acl;
use crate::context::RequestContext;
use crate::error::{ErrorCode, Result, S3Error, access_denied, ensure};
use crate::response::Response;
use crate::xml::{Element, XmlWriter};
use s3_protocol::{
    BeginRequest, BucketSetting, DOCUMENT_BYTES_MAX, Error, Op, POLICY, Versioning, is_bucket_name,
};

/// Refuses every setting of a new bucket but its location. A store has one location, whatever clients call it.
fn check_configuration(configuration: &Element) -> Result<()> {
    for setting in &configuration.children {
        let is_empty = setting.children.is_empty() && setting.text.is_empty();
        if setting.name != "LocationConstraint" && !is_empty {
            return Err(S3Error::not_implemented("another setting of a new bucket than LocationConstraint"));
        }
    }
    Ok(())
}

pub(crate) async fn create(ctx: &mut RequestContext) -> Result<Response> {
    let key = ctx.signer.as_ref().ok_or_else(access_denied)?.key.clone();
    let name = ctx.request.bucket.clone();

    ensure(
        is_bucket_name(&name),
        ErrorCode::InvalidBucketName,
        "a bucket's name has 3 to 63 of a-z, 0-9, dots and hyphens",
    )?;
    if ctx.begin_reply.bucket.as_ref().is_some_and(|bucket| bucket.owner != key.user) {
        return Err(ErrorCode::BucketAlreadyExists.error("another user has a bucket of this name"));
    }
    check_acl(ctx)?;
    if let Some(configuration) = ctx.read_optional_xml().await? {
        check_configuration(&configuration)?;
    }

    let is_lockable = ctx.request.flag("x-amz-bucket-object-lock-enabled")?;
    let response = Response::ok().header("location", format_args!("/{name}"));
    if let Some(existing) = &ctx.begin_reply.bucket {
        if is_lockable && !existing.is_lockable {
            return Err(ErrorCode::BucketAlreadyOwnedByYou.error("the bucket is there, without object lock"));
        }
        return Ok(response);
    }

    ensure(key.may_create_buckets, ErrorCode::AccessDenied, "this access key may not create buckets")?;
    let op = Op::CreateBucket { name: name.clone(), owner: key.user.clone(), is_lockable };
    match ctx.endpoint.store.call(op).await {
        Ok(()) => Ok(response),
        // Another request won the race, perhaps from another thread of the same client.
        Err(Error::Exists) => {
            let begin_reply =
                ctx.endpoint.begin(BeginRequest { bucket: Some(name), ..BeginRequest::default() }).await?;
            match begin_reply.bucket {
                Some(bucket) if bucket.owner == key.user && (bucket.is_lockable || !is_lockable) => {
                    Ok(response)
                }
                _ => Err(Error::Exists.into()),
            }
        }
        Err(Error::TooMany) => {
            Err(ErrorCode::TooManyBuckets.error("the store has as many buckets as it can have"))
        }
        Err(error) => Err(error.into()),
    }
}

pub(crate) async fn delete(ctx: &RequestContext) -> Result<Response> {
    ctx.call::<()>(Op::DeleteBucket { bucket: ctx.bucket()?.id, with_objects: false }).await?;
    Ok(Response::no_content())
}

pub(crate) fn head() -> Response {
    Response::ok().static_header("x-amz-bucket-region", "us-east-1")
}

/// In this response an empty constraint stands for `us-east-1`.
pub(crate) fn location() -> Response {
    Response::xml(XmlWriter::new("LocationConstraint"))
}

pub(crate) async fn apply_setting(ctx: &RequestContext, setting: BucketSetting) -> Result<()> {
    ctx.call(Op::SetBucket { bucket: ctx.bucket()?.id, setting }).await
}

pub(crate) fn get_versioning(ctx: &RequestContext) -> Result<Response> {
    let status = match ctx.bucket()?.versioning {
        Versioning::Off => None,
        Versioning::Enabled => Some("Enabled"),
        Versioning::Suspended => Some("Suspended"),
    };

    let mut xml = XmlWriter::new("VersioningConfiguration");
    xml.optional("Status", status);
    Ok(Response::xml(xml))
}

pub(crate) async fn put_versioning(ctx: &mut RequestContext) -> Result<Response> {
    let configuration = ctx.read_xml().await?;
    configuration.check_children(&["Status", "MfaDelete"])?;
    if configuration.text("MfaDelete").is_some_and(|text| text != "Disabled") {
        return Err(S3Error::not_implemented("MfaDelete"));
    }
    let is_enabled = configuration.switch("Status", "Enabled", "Suspended")?;
    drop(configuration);

    apply_setting(ctx, BucketSetting::Versioning(is_enabled)).await?;
    Ok(Response::ok())
}

pub(crate) fn get_document(ctx: &RequestContext, name: &str, if_missing: ErrorCode) -> Result<Response> {
    let Some(text) = ctx.begin_reply.document(name) else {
        return Err(if_missing.error("the bucket has no such setting"));
    };

    let content_type = if name == POLICY { "application/json" } else { "application/xml" };
    Ok(Response::text(content_type, text.to_owned()))
}

/// Stores one of the bucket's documents, or removes it if there is no text.
pub(crate) async fn set_document(ctx: &RequestContext, name: &str, text: Option<String>) -> Result<()> {
    apply_setting(ctx, BucketSetting::Document { name: name.to_owned(), text, was: None }).await
}

/// Serializes a validated configuration as it is stored and returned. It consumes the tree, to free its memory early.
pub(crate) fn serialize_document(root: &'static str, configuration: Element) -> Result<String> {
    let mut xml = XmlWriter::new(root);
    xml.copy_contents(&configuration);
    let text = xml.finish();

    ensure(text.len() <= DOCUMENT_BYTES_MAX, ErrorCode::MaxMessageLengthExceeded, "the setting is too long")?;
    Ok(text)
}
