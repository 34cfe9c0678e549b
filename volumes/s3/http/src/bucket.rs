//! Buckets, and their simple settings.

use crate::acl::AclSettings;
use crate::context::RequestContext;
use crate::error::{ErrorCode, Result, S3Error, access_denied, ensure};
use crate::response::Response;
use crate::route::Operation;
use crate::tags;
use crate::xml::{Element, XmlWriter};
use s3_protocol::{
    BeginReply, BucketSetting, DOCUMENT_BYTES_MAX, Error, Op, POLICY, Tag, Versioning, is_bucket_name,
};

/// What `CreateBucket` asks for.
struct NewBucket {
    owner: String,
    is_lockable: bool,
    acl: AclSettings,
    tags: Vec<Tag>,
}

/// Returns the tags of a new bucket, and refuses every other setting but its location. A store has one location, whatever clients
/// call it.
fn parse_configuration(configuration: &Element) -> Result<Vec<Tag>> {
    let mut bucket_tags = Vec::new();
    for setting in &configuration.children {
        let is_empty = setting.children.is_empty() && setting.text.is_empty();
        match setting.name.as_str() {
            "Tags" => bucket_tags = tags::from_children(setting, tags::BUCKET_TAGS_MAX)?,
            "LocationConstraint" => {}
            _ if is_empty => {}
            _ => {
                return Err(S3Error::not_implemented(
                    "another setting of a new bucket than its location and tags",
                ));
            }
        }
    }
    Ok(bucket_tags)
}

impl NewBucket {
    async fn receive(ctx: &mut RequestContext, owner: String) -> Result<Self> {
        let acl = AclSettings::of_new_bucket(ctx)?;
        let tags = match ctx.read_optional_xml().await? {
            Some(configuration) => parse_configuration(&configuration)?,
            None => Vec::new(),
        };
        Ok(Self { owner, is_lockable: ctx.request.flag("x-amz-bucket-object-lock-enabled")?, acl, tags })
    }

    fn has_acl(&self) -> bool {
        self.acl != AclSettings::default()
    }

    /// The actions that would give an existing bucket these settings. A temporary key needs them for a new one too.
    fn implied_actions(&self) -> impl Iterator<Item = &'static str> {
        let settings = [
            (self.has_acl(), Operation::PutBucketAcl),
            (self.is_lockable, Operation::PutObjectLockConfiguration),
            (self.is_lockable, Operation::PutBucketVersioning),
            (!self.tags.is_empty(), Operation::PutBucketTagging),
        ];
        settings.into_iter().filter_map(|(is_set, operation)| is_set.then_some(operation.action()))
    }

    /// Creating a bucket again changes nothing. So it succeeds only if the bucket has what is asked for.
    fn check_existing(&self, found: &BeginReply) -> Result<()> {
        let bucket =
            found.bucket.as_ref().filter(|bucket| bucket.owner == self.owner).ok_or(Error::Exists)?;

        let has_lock = bucket.is_lockable || !self.is_lockable;
        ensure(has_lock, ErrorCode::BucketAlreadyOwnedByYou, "the bucket is there, without object lock")?;
        let has_acl = !self.has_acl() || self.acl == AclSettings::of(found);
        ensure(has_acl, ErrorCode::BucketAlreadyOwnedByYou, "the bucket is there, with other ACL settings")?;
        ensure(
            self.tags.is_empty(),
            ErrorCode::BucketAlreadyOwnedByYou,
            "the bucket is there, and keeps its tags",
        )
    }

    async fn create(&self, ctx: &mut RequestContext) -> Result<()> {
        let name = ctx.request.bucket.clone();
        let op = Op::CreateBucket { name, owner: self.owner.clone(), is_lockable: self.is_lockable };
        match ctx.endpoint.store.call(op).await {
            Ok(()) => self.configure(ctx).await,
            // Another request won the race, perhaps from another thread of the same client.
            Err(Error::Exists) => self.check_existing(&ctx.look_up_bucket().await?),
            Err(Error::TooMany) => {
                Err(ErrorCode::TooManyBuckets.error("the store has as many buckets as it can have"))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// If this fails, the bucket stays private and without tags.
    async fn configure(&self, ctx: &mut RequestContext) -> Result<()> {
        if !self.has_acl() && self.tags.is_empty() {
            return Ok(());
        }

        ctx.begin_reply = ctx.look_up_bucket().await?;
        if ctx.bucket()?.owner != self.owner {
            return Err(Error::Changed.into());
        }

        if self.has_acl() {
            apply_setting(ctx, self.acl.to_setting(&ctx.begin_reply)).await?;
        }
        if !self.tags.is_empty() {
            tags::store_on_bucket(ctx, &self.tags).await?;
        }
        Ok(())
    }
}

pub(crate) async fn create(ctx: &mut RequestContext) -> Result<Response> {
    let key = ctx.signer.as_ref().ok_or_else(access_denied)?.key.clone();

    ensure(
        is_bucket_name(&ctx.request.bucket),
        ErrorCode::InvalidBucketName,
        "a bucket's name has 3 to 63 of a-z, 0-9, dots and hyphens",
    )?;
    if ctx.begin_reply.bucket.as_ref().is_some_and(|bucket| bucket.owner != key.user) {
        return Err(ErrorCode::BucketAlreadyExists.error("another user has a bucket of this name"));
    }

    let new = NewBucket::receive(ctx, key.user).await?;
    if !new.implied_actions().all(|action| ctx.session_allows(action, ctx.target())) {
        return Err(access_denied());
    }

    if ctx.begin_reply.bucket.is_some() {
        new.check_existing(&ctx.begin_reply)?;
    } else {
        ensure(key.may_create_buckets, ErrorCode::AccessDenied, "this access key may not create buckets")?;
        new.create(ctx).await?;
    }
    Ok(Response::ok().header("location", format_args!("/{}", ctx.request.bucket)))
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

    // The leader refuses this too. Terraform can destroy such a bucket only if it finds AWS's own wording.
    ensure(
        is_enabled || !ctx.bucket()?.is_lockable,
        ErrorCode::InvalidBucketState,
        "An Object Lock configuration is present on this bucket, so the versioning state cannot be changed",
    )?;

    apply_setting(ctx, BucketSetting::Versioning(is_enabled)).await?;
    Ok(Response::ok())
}

pub(crate) fn no_setting(code: ErrorCode) -> S3Error {
    code.error("the bucket has no such setting")
}

/// The configuration of a feature that no bucket can have. Tools such as Terraform read them all.
pub(crate) fn empty_setting(root: &'static str) -> Response {
    Response::xml(XmlWriter::new(root))
}

/// Tools remove all notifications by putting an empty configuration, which is what every bucket has.
pub(crate) async fn put_notifications(ctx: &mut RequestContext) -> Result<Response> {
    if !ctx.read_xml().await?.children.is_empty() {
        return Err(S3Error::not_implemented("a notification"));
    }
    Ok(Response::ok())
}

pub(crate) fn request_payment() -> Response {
    let mut xml = XmlWriter::new("RequestPaymentConfiguration");
    xml.element("Payer", "BucketOwner");
    Response::xml(xml)
}

pub(crate) fn get_document(ctx: &RequestContext, name: &str, if_missing: ErrorCode) -> Result<Response> {
    let Some(text) = ctx.begin_reply.document(name) else {
        return Err(no_setting(if_missing));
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
