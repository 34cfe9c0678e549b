//! The canned ACLs `private` and `public-read`, and the ownership controls that switch them on. There are no other grants.
//!
//! Where they are off, `public-read` is accepted only if the policy says the same, and is not stored. So switching them on makes
//! nothing public that was put before. Whatever the controls are called, a bucket's owner owns all its objects.

use crate::bucket::apply_setting;
use crate::context::{RequestContext, Target};
use crate::error::{ErrorCode, Result, S3Error, access_denied, ensure};
use crate::permissions::is_block_enabled;
use crate::policy::NamedVersion;
use crate::request::Request;
use crate::response::Response;
use crate::write::update_object;
use crate::xml::{Element, XmlWriter, malformed};
use s3_protocol::{ACL, BeginReply, BucketSetting, Error, VersionChange};

const ALL_USERS: &str = "http://acs.amazonaws.com/groups/global/AllUsers";
const PUBLIC_READ: &str = "public-read";

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Ownership {
    #[default]
    BucketOwnerEnforced,
    BucketOwnerPreferred,
    ObjectWriter,
    /// The controls have been deleted. Unlike on AWS that switches nothing on.
    Deleted,
}

impl Ownership {
    const SELECTABLE: [Self; 3] = [Self::BucketOwnerEnforced, Self::BucketOwnerPreferred, Self::ObjectWriter];

    fn name(self) -> &'static str {
        match self {
            Self::BucketOwnerEnforced => "BucketOwnerEnforced",
            Self::BucketOwnerPreferred => "BucketOwnerPreferred",
            Self::ObjectWriter => "ObjectWriter",
            Self::Deleted => "deleted",
        }
    }

    fn parse(text: &str) -> Option<Self> {
        Self::SELECTABLE.into_iter().find(|ownership| ownership.name() == text)
    }
}

/// A bucket's document [`ACL`]: the name of its ownership, which ` public-read` may follow. The default has no document.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AclSettings {
    ownership: Ownership,
    /// The bucket itself is `public-read`, so everybody may list it.
    is_listable: bool,
}

impl AclSettings {
    pub fn of(begin_reply: &BeginReply) -> Self {
        let Some(text) = begin_reply.document(ACL) else { return Self::default() };

        let (ownership, acl) = text.split_once(' ').unwrap_or((text, ""));
        Self {
            ownership: Ownership::parse(ownership).unwrap_or(Ownership::Deleted),
            is_listable: acl == PUBLIC_READ,
        }
    }

    /// Whether canned ACLs take effect.
    pub fn are_enabled(self) -> bool {
        matches!(self.ownership, Ownership::BucketOwnerPreferred | Ownership::ObjectWriter)
    }

    /// Switches canned ACLs on or off. Off also ends the bucket's own.
    pub fn with_enabled(self, are_enabled: bool) -> Self {
        match (are_enabled, self.are_enabled()) {
            (true, true) => self,
            (true, false) => Self { ownership: Ownership::BucketOwnerPreferred, is_listable: false },
            (false, _) => Self::default(),
        }
    }

    /// The change that stores these settings, unless others than those of this reply have been stored meanwhile.
    pub fn to_setting(self, begin_reply: &BeginReply) -> BucketSetting {
        let name = self.ownership.name();
        let text = if self.is_listable { format!("{name} {PUBLIC_READ}") } else { name.to_owned() };

        BucketSetting::Document {
            name: ACL.to_owned(),
            text: (self != Self::default()).then_some(text),
            was: Some(begin_reply.document(ACL).map(str::to_owned)),
        }
    }

    /// The settings that the headers of `CreateBucket` ask for. A public bucket has ACLs, unless they are expressly off.
    pub(crate) fn of_new_bucket(ctx: &RequestContext) -> Result<Self> {
        let is_listable = from_headers(ctx)? == CannedAcl::PublicRead;
        let implied = if is_listable { Ownership::ObjectWriter } else { Ownership::default() };
        let ownership =
            ctx.request.parse_header("x-amz-object-ownership", Ownership::parse)?.unwrap_or(implied);

        let settings = Self { ownership, is_listable };
        settings.check()?;
        Ok(settings)
    }

    fn check(self) -> Result<()> {
        ensure(
            self.are_enabled() || !self.is_listable,
            ErrorCode::InvalidBucketAclWithObjectOwnership,
            "a bucket that is public-read needs the ownership BucketOwnerPreferred or ObjectWriter",
        )
    }

    async fn store(self, ctx: &RequestContext) -> Result<()> {
        self.check()?;
        if self == Self::of(&ctx.begin_reply) {
            return Ok(());
        }

        apply_setting(ctx, self.to_setting(&ctx.begin_reply)).await
    }
}

pub(crate) fn are_in_force(begin_reply: &BeginReply) -> bool {
    AclSettings::of(begin_reply).are_enabled() && !is_block_enabled(begin_reply, "IgnorePublicAcls")
}

/// Whether the bucket's ACL lets everybody list it.
pub(crate) fn is_listable(begin_reply: &BeginReply) -> bool {
    AclSettings::of(begin_reply).is_listable && are_in_force(begin_reply)
}

/// Whether an ACL lets everybody perform an action.
pub(crate) fn allows(action: &str, target: Target<'_>) -> bool {
    let object = target.begin_reply.object.as_ref();
    match action {
        // Whoever deletes or replaces a public object means to withdraw it, so its old versions are not public.
        "GetObject" | "GetObjectAttributes" if target.named_version() != NamedVersion::Other => {
            object.is_some_and(|object| object.details.is_public()) && are_in_force(target.begin_reply)
        }
        "ListBucket" => is_listable(target.begin_reply),
        _ => false,
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CannedAcl {
    Private,
    PublicRead,
}

fn other_grant() -> S3Error {
    ErrorCode::AccessControlListNotSupported
        .error("the only ACLs are private and public-read: other rights are given by the bucket's policy")
}

fn acls_disabled() -> S3Error {
    ErrorCode::AccessControlListNotSupported.error(
        "public-read has no effect in this bucket: make it public with `drystone s3 allow BUCKET --public`, \
         or switch ACLs on with `drystone s3 bucket set BUCKET --acls on`",
    )
}

fn check_public_acls_allowed(ctx: &RequestContext) -> Result<()> {
    if is_block_enabled(&ctx.begin_reply, "BlockPublicAcls") {
        return Err(access_denied());
    }
    Ok(())
}

fn has_grant_header(request: &Request) -> bool {
    request.headers.keys().any(|name| name.as_str().starts_with("x-amz-grant-"))
}

fn from_headers(ctx: &RequestContext) -> Result<CannedAcl> {
    if has_grant_header(&ctx.request) {
        return Err(other_grant());
    }

    match ctx.request.header("x-amz-acl").unwrap_or("") {
        "" | "private" | "bucket-owner-full-control" | "bucket-owner-read" => Ok(CannedAcl::Private),
        PUBLIC_READ => check_public_acls_allowed(ctx).map(|()| CannedAcl::PublicRead),
        "public-read-write" | "authenticated-read" => check_public_acls_allowed(ctx).and(Err(other_grant())),
        "aws-exec-read" | "log-delivery-write" => Err(other_grant()),
        _ => Err(ErrorCode::InvalidArgument.error("there is no such canned ACL")),
    }
}

/// Finds the canned ACL that an `AccessControlPolicy` spells out.
fn from_xml(policy: &Element, owner: &str) -> Result<CannedAcl> {
    let is_owner = |user: &Element| user.text("ID") == Some(owner);
    let list = policy.child("AccessControlList").ok_or_else(other_grant)?;

    let mut acl = CannedAcl::Private;
    let mut has_owner = false;
    for grant in &list.children {
        let grantee = grant.child("Grantee").ok_or_else(other_grant)?;
        match grant.text("Permission") {
            Some("FULL_CONTROL") if is_owner(grantee) => has_owner = true,
            Some("READ") if grantee.text("URI") == Some(ALL_USERS) => acl = CannedAcl::PublicRead,
            _ => return Err(other_grant()),
        }
    }

    if !has_owner || !policy.child("Owner").is_none_or(is_owner) {
        return Err(other_grant());
    }
    Ok(acl)
}

/// Reads the ACL of `PutBucketAcl` or `PutObjectAcl`.
async fn receive(ctx: &mut RequestContext) -> Result<CannedAcl> {
    let policy = ctx.read_optional_xml().await?;
    let in_headers = from_headers(ctx)?;
    let Some(policy) = policy else { return Ok(in_headers) };

    let acl = from_xml(&policy, &ctx.bucket()?.owner)?;
    ensure(
        acl == in_headers || in_headers == CannedAcl::Private,
        ErrorCode::InvalidRequest,
        "there are two ACLs",
    )?;
    if acl == CannedAcl::PublicRead {
        check_public_acls_allowed(ctx)?;
    }
    Ok(acl)
}

/// Whether an ACL has to be stored as `public-read`, which would let everybody perform this action.
fn takes_effect(ctx: &RequestContext, acl: CannedAcl, action: &str) -> Result<bool> {
    match acl {
        CannedAcl::Private => Ok(false),
        CannedAcl::PublicRead if AclSettings::of(&ctx.begin_reply).are_enabled() => Ok(true),
        CannedAcl::PublicRead if ctx.policy_allows_everybody(action) => Ok(false),
        CannedAcl::PublicRead => Err(acls_disabled()),
    }
}

/// Whether the request makes its new object public.
pub(crate) fn is_new_object_public(ctx: &RequestContext) -> Result<bool> {
    let is_public = takes_effect(ctx, from_headers(ctx)?, "GetObject")?;
    if is_public && !ctx.is_allowed("PutObjectAcl", ctx.target()) {
        return Err(ErrorCode::AccessDenied.error("to make an object public needs the right s3:PutObjectAcl"));
    }
    Ok(is_public)
}

fn write_grant(xml: &mut XmlWriter, kind: &str, fields: &[(&str, &str)], permission: &str) {
    xml.open("Grant");
    xml.raw(r#"<Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type=""#)
        .raw(kind)
        .raw(r#"">"#);
    for (name, value) in fields {
        xml.element(name, value);
    }
    xml.close("Grantee").element("Permission", permission).close("Grant");
}

fn acl_response(ctx: &RequestContext, is_public: bool) -> Result<Response> {
    let owner = ctx.bucket()?.owner.as_str();

    let mut xml = XmlWriter::new("AccessControlPolicy");
    xml.user("Owner", owner);
    xml.open("AccessControlList");
    if is_public && are_in_force(&ctx.begin_reply) {
        write_grant(&mut xml, "Group", &[("URI", ALL_USERS)], "READ");
    }
    write_grant(&mut xml, "CanonicalUser", &[("ID", owner), ("DisplayName", owner)], "FULL_CONTROL");
    xml.close("AccessControlList");
    Ok(Response::xml(xml))
}

pub(crate) fn get_of_object(ctx: &RequestContext) -> Result<Response> {
    acl_response(ctx, ctx.object()?.details.is_public())
}

pub(crate) fn get_of_bucket(ctx: &RequestContext) -> Result<Response> {
    acl_response(ctx, is_listable(&ctx.begin_reply))
}

pub(crate) async fn put_on_object(ctx: &mut RequestContext) -> Result<Response> {
    let acl = receive(ctx).await?;
    let was_public = ctx.object()?.details.is_public();
    let is_public = takes_effect(ctx, acl, "GetObject")?;

    if is_public == was_public {
        return Ok(Response::ok());
    }
    update_object(ctx, VersionChange::PublicRead(is_public)).await
}

pub(crate) async fn put_on_bucket(ctx: &mut RequestContext) -> Result<Response> {
    let acl = receive(ctx).await?;
    let is_listable = takes_effect(ctx, acl, "ListBucket")?;

    let wanted = AclSettings { is_listable, ..AclSettings::of(&ctx.begin_reply) };
    match wanted.store(ctx).await {
        // Another request may just have stored the same.
        Err(error)
            if error == Error::Changed.into() && wanted == AclSettings::of(&ctx.look_up_bucket().await?) => {}
        result => result?,
    }
    Ok(Response::ok())
}

pub(crate) fn get_ownership(ctx: &RequestContext) -> Result<Response> {
    let ownership = AclSettings::of(&ctx.begin_reply).ownership;
    ensure(
        ownership != Ownership::Deleted,
        ErrorCode::OwnershipControlsNotFoundError,
        "the bucket has no ownership controls",
    )?;

    let mut xml = XmlWriter::new("OwnershipControls");
    xml.open("Rule").element("ObjectOwnership", ownership.name()).close("Rule");
    Ok(Response::xml(xml))
}

pub(crate) async fn put_ownership(ctx: &mut RequestContext) -> Result<Response> {
    let controls = ctx.read_xml().await?;
    controls.check_children(&["Rule"])?;
    let rule = controls.child("Rule").ok_or_else(|| malformed("there is no Rule"))?;
    let ownership = rule.parse_child("ObjectOwnership", Ownership::parse)?;
    let ownership = ownership.ok_or_else(|| malformed("there is no ObjectOwnership"))?;
    drop(controls);

    AclSettings { ownership, ..AclSettings::of(&ctx.begin_reply) }.store(ctx).await?;
    Ok(Response::ok())
}

pub(crate) async fn delete_ownership(ctx: &RequestContext) -> Result<Response> {
    AclSettings { ownership: Ownership::Deleted, is_listable: false }.store(ctx).await?;
    Ok(Response::no_content())
}
