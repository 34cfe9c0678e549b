//! The settings that control access to a bucket.
//!
//! ACLs work as with AWS's `BucketOwnerEnforced`: the only one that exists gives the owner full control.

use crate::bucket::set_document;
use crate::checksum::Digests;
use crate::context::RequestContext;
use crate::error::{ErrorCode, Result, S3Error, access_denied};
use crate::permissions::{PUBLIC_ACCESS_BLOCK, is_block_enabled};
use crate::policy::Policy;
use crate::response::Response;
use crate::xml::{Element, XmlWriter};
use s3_protocol::POLICY;

const POLICY_BYTES_MAX: usize = 20 << 10;
const OWNERSHIP: &str = "BucketOwnerEnforced";

fn acls_not_supported() -> S3Error {
    ErrorCode::AccessControlListNotSupported
        .error("the bucket does not allow ACLs: rights are given by its policy")
}

/// Refuses ACL headers that would grant anybody a permission.
pub(crate) fn check_acl(ctx: &RequestContext) -> Result<()> {
    let has_grant = ctx.request.headers.keys().any(|name| name.as_str().starts_with("x-amz-grant-"));
    if has_grant {
        return Err(acls_not_supported());
    }

    match ctx.request.header("x-amz-acl").unwrap_or("") {
        "" | "private" | "bucket-owner-full-control" | "bucket-owner-read" => Ok(()),
        "public-read" | "public-read-write" | "authenticated-read" => {
            if is_block_enabled(&ctx.begin_reply, "BlockPublicAcls") {
                return Err(access_denied());
            }
            Err(acls_not_supported())
        }
        "aws-exec-read" | "log-delivery-write" => Err(acls_not_supported()),
        _ => Err(ErrorCode::InvalidArgument.error("there is no such canned ACL")),
    }
}

/// The bucket's owner, who also owns all its objects. Fails if the request names an object that does not exist.
fn owner(ctx: &RequestContext) -> Result<&str> {
    if !ctx.request.key.is_empty() {
        ctx.object()?;
    }
    Ok(&ctx.bucket()?.owner)
}

pub(crate) fn get_acl(ctx: &RequestContext) -> Result<Response> {
    let owner = owner(ctx)?;

    let mut xml = XmlWriter::new("AccessControlPolicy");
    xml.user("Owner", owner);
    xml.open("AccessControlList").open("Grant");
    xml.raw(r#"<Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="CanonicalUser">"#);
    xml.element("ID", owner);
    xml.element("DisplayName", owner);
    xml.close("Grantee");
    xml.element("Permission", "FULL_CONTROL");
    xml.close("Grant").close("AccessControlList");
    Ok(Response::xml(xml))
}

/// Whether the ACL gives the owner full control, and says nothing else.
fn is_owner_only_acl(acl: &Element, owner: &str) -> bool {
    let is_owner = |user: &Element| user.text("ID") == Some(owner);
    let Some(list) = acl.child("AccessControlList") else { return false };
    let [grant] = list.children.as_slice() else { return false };

    grant.child("Grantee").is_some_and(is_owner)
        && grant.text("Permission") == Some("FULL_CONTROL")
        && acl.child("Owner").is_none_or(is_owner)
}

pub(crate) async fn put_acl(ctx: &mut RequestContext) -> Result<Response> {
    let acl = ctx.read_optional_xml().await?;
    let owner = owner(ctx)?;

    check_acl(ctx)?;
    if acl.is_some_and(|acl| !is_owner_only_acl(&acl, owner)) {
        return Err(acls_not_supported());
    }
    Ok(Response::ok())
}

pub(crate) fn get_ownership() -> Response {
    let mut xml = XmlWriter::new("OwnershipControls");
    xml.open("Rule").element("ObjectOwnership", OWNERSHIP).close("Rule");
    Response::xml(xml)
}

pub(crate) async fn put_ownership(ctx: &mut RequestContext) -> Result<Response> {
    let controls = ctx.read_xml().await?;
    controls.check_children(&["Rule"])?;

    let ownership = controls.child("Rule").and_then(|rule| rule.text("ObjectOwnership"));
    if ownership != Some(OWNERSHIP) {
        return Err(S3Error::not_implemented(format_args!("another ownership than {OWNERSHIP}")));
    }
    Ok(Response::ok())
}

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
    Ok(Response::no_content())
}

pub(crate) fn policy_status(ctx: &RequestContext) -> Response {
    let is_public = match ctx.policy(&ctx.begin_reply).as_deref() {
        Some(Ok(policy)) => policy.is_public(),
        // A policy that cannot be parsed allows nothing.
        Some(Err(_)) | None => false,
    };

    let mut xml = XmlWriter::new("PolicyStatus");
    xml.element("IsPublic", is_public);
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
