//! The settings that say who may reach a bucket. ACLs are as with AWS's `BucketOwnerEnforced`: they say what is so anyway.

use crate::answer::Answer;
use crate::bucket::set_document;
use crate::call::{Call, PUBLIC_BLOCK, blocks, denied};
use crate::checksum::Digests;
use crate::failure::{Code, Failure, Result};
use crate::policy::Policy;
use crate::xml::{Node, Xml};
use s3_protocol::POLICY;

const POLICY_BYTES_MAX: usize = 20 << 10;
const OWNERSHIP: &str = "BucketOwnerEnforced";

fn no_acls() -> Failure {
    Code::AccessControlListNotSupported.says("the bucket does not allow ACLs: rights are given by its policy")
}

/// Refuses headers that would give somebody a right.
pub(crate) fn check_acl(call: &Call) -> Result<()> {
    match call.request.header("x-amz-acl").unwrap_or_default() {
        _ if call.request.headers.keys().any(|name| name.as_str().starts_with("x-amz-grant-")) => {
            Err(no_acls())
        }
        "" | "private" | "bucket-owner-full-control" | "bucket-owner-read" => Ok(()),
        "public-read" | "public-read-write" | "authenticated-read"
            if blocks(&call.begun, "BlockPublicAcls") =>
        {
            Err(denied())
        }
        "public-read" | "public-read-write" | "authenticated-read" | "aws-exec-read"
        | "log-delivery-write" => Err(no_acls()),
        _ => Err(Code::InvalidArgument.says("there is no such canned ACL")),
    }
}

fn owner(call: &Call) -> Result<&str> {
    if !call.request.key.is_empty() {
        call.object()?;
    }
    Ok(&call.bucket()?.owner)
}

pub(crate) fn get_acl(call: &Call) -> Result<Answer> {
    let (owner, mut xml) = (owner(call)?, Xml::new("AccessControlPolicy"));
    xml.user("Owner", owner).raw("<AccessControlList><Grant>");
    xml.raw(r#"<Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="CanonicalUser">"#);
    xml.put("ID", owner).put("DisplayName", owner);
    xml.raw("</Grantee><Permission>FULL_CONTROL</Permission></Grant></AccessControlList>");
    Ok(Answer::xml(xml))
}

pub(crate) async fn put_acl(call: &mut Call) -> Result<Answer> {
    let acl = call.optional_xml().await?;
    let owner = Some(owner(call)?);
    check_acl(call)?;
    let is_as_it_is = |acl: Node| {
        let is_owner = |node: &Node, name| node.child(name).and_then(|user| user.text("ID")) == owner;
        let grants = acl.child("AccessControlList").map(|list| list.children.as_slice());
        matches!(grants, Some([grant]) if is_owner(grant, "Grantee") && grant.text("Permission") == Some("FULL_CONTROL"))
            && (acl.child("Owner").is_none() || is_owner(&acl, "Owner"))
    };
    if acl.is_none_or(is_as_it_is) { Ok(Answer::new(200)) } else { Err(no_acls()) }
}

pub(crate) fn get_ownership() -> Answer {
    let mut xml = Xml::new("OwnershipControls");
    xml.nest("Rule", |xml| xml.put("ObjectOwnership", OWNERSHIP));
    Answer::xml(xml)
}

pub(crate) async fn put_ownership(call: &mut Call) -> Result<Answer> {
    match call.xml().await?.only(&["Rule"])?.child("Rule").and_then(|rule| rule.text("ObjectOwnership")) {
        Some(OWNERSHIP) => Ok(Answer::new(200)),
        _ => Err(Failure::not_implemented(format_args!("another ownership than {OWNERSHIP}"))),
    }
}

pub(crate) async fn put_policy(call: &mut Call) -> Result<Answer> {
    let text = call.text(Digests::of(&call.request, None)?, POLICY_BYTES_MAX).await?;
    let text = String::from_utf8(text).map_err(|_| Code::MalformedPolicy.says("the policy is not UTF-8"))?;
    let policy = Policy::parse(&text)?;
    policy.validate(&call.request.bucket)?;
    let is_blocked = policy.is_public() && blocks(&call.begun, "BlockPublicPolicy");
    Code::AccessDenied.unless(!is_blocked, "the bucket's public access block forbids a public policy")?;
    Ok(set_document(call, POLICY, Some(text)).await?.status(204))
}

pub(crate) fn policy_status(call: &Call) -> Answer {
    let mut xml = Xml::new("PolicyStatus");
    xml.put(
        "IsPublic",
        call.policy(&call.begun).is_some_and(|policy| policy.as_ref().as_ref().is_ok_and(Policy::is_public)),
    );
    Answer::xml(xml)
}

pub(crate) async fn put_public_block(call: &mut Call) -> Result<Answer> {
    const SETTINGS: [&str; 4] =
        ["BlockPublicAcls", "IgnorePublicAcls", "BlockPublicPolicy", "RestrictPublicBuckets"];
    let (given, mut xml) = (call.xml().await?, Xml::new("PublicAccessBlockConfiguration"));
    given.only(&SETTINGS)?;
    for setting in SETTINGS {
        xml.put(setting, given.value(setting)?.unwrap_or(false));
    }
    drop(given);
    set_document(call, PUBLIC_BLOCK, Some(xml.end())).await
}
