//! A bucket's policy and public access block.

use crate::acl;
use crate::bucket::set_document;
use crate::checksum::Digests;
use crate::context::RequestContext;
use crate::error::{ErrorCode, Result};
use crate::permissions::{PUBLIC_ACCESS_BLOCK, is_block_enabled};
use crate::policy::Policy;
use crate::response::Response;
use crate::xml::XmlWriter;
use s3_protocol::POLICY;

const POLICY_BYTES_MAX: usize = 20 << 10;

pub(crate) async fn put_policy(ctx: &mut RequestContext) -> Result<Response> {
    let digests = Digests::from_headers(&ctx.request, None)?;
    let body = ctx.read_body(digests, POLICY_BYTES_MAX).await?;
    let text =
        String::from_utf8(body).map_err(|_| ErrorCode::MalformedPolicy.error("the policy is not UTF-8"))?;

    let policy = Policy::parse(&text)?;
    policy.validate(&ctx.request.bucket)?;
    if policy.is_public() && is_block_enabled(&ctx.begin_reply, "BlockPublicPolicy") {
        return Err(ErrorCode::AccessDenied.error("the bucket's public access block forbids a public policy"));
    }

    set_document(ctx, POLICY, Some(text)).await?;
    ctx.note_policy(&ctx.request.bucket, &policy);
    Ok(Response::no_content())
}

pub(crate) fn policy_status(ctx: &RequestContext) -> Response {
    let is_public = match ctx.policy(&ctx.begin_reply).as_deref() {
        Some(Ok(policy)) => policy.is_public(),
        // A policy that cannot be parsed allows nothing.
        Some(Err(_)) | None => false,
    };

    let mut xml = XmlWriter::new("PolicyStatus");
    xml.element("IsPublic", is_public || acl::is_listable(&ctx.begin_reply));
    Response::xml(xml)
}

pub(crate) async fn put_public_block(ctx: &mut RequestContext) -> Result<Response> {
    const SETTINGS: [&str; 4] =
        ["BlockPublicAcls", "IgnorePublicAcls", "BlockPublicPolicy", "RestrictPublicBuckets"];

    let configuration = ctx.read_xml().await?;
    configuration.check_children(&SETTINGS)?;

    // `is_block_enabled` searches the stored text, and relies on this normal form.
    let mut xml = XmlWriter::new("PublicAccessBlockConfiguration");
    for setting in SETTINGS {
        xml.element(setting, configuration.value(setting)?.unwrap_or(false));
    }
    drop(configuration);

    set_document(ctx, PUBLIC_ACCESS_BLOCK, Some(xml.finish())).await?;
    Ok(Response::ok())
}
