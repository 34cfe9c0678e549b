//! Buckets, and their plain settings.

use crate::access::check_acl;
use crate::answer::Answer;
use crate::call::{Call, denied};
use crate::failure::{Code, Failure, Result};
use crate::xml::{Node, Xml};
use s3_protocol::{DOCUMENT_BYTES_MAX, Error, Op, POLICY, Setting, Versioning, is_bucket_name};

pub(crate) async fn create(call: &mut Call) -> Result<Answer> {
    let key = call.signer.as_ref().ok_or_else(denied)?.key.clone();
    let name = call.request.bucket.clone();
    Code::InvalidBucketName
        .unless(is_bucket_name(&name), "a bucket's name has 3 to 63 of a-z, 0-9, dots and hyphens")?;
    let is_foreign = call.begun.bucket.as_ref().is_some_and(|bucket| bucket.owner != key.user);
    Code::BucketAlreadyExists.unless(!is_foreign, "another user has a bucket of this name")?;
    check_acl(call)?;
    // A store has one place, whatever clients call it.
    let is_plain = |settings: Node| {
        settings
            .children
            .iter()
            .all(|it| it.name == "LocationConstraint" || it.children.is_empty() && it.text.is_empty())
    };
    if !call.optional_xml().await?.is_none_or(is_plain) {
        return Err(Failure::not_implemented("another setting of a new bucket than LocationConstraint"));
    }
    let is_lockable = call.request.flag("x-amz-bucket-object-lock-enabled")?;
    let answer = Answer::new(200).with("location", format_args!("/{name}"));
    if let Some(bucket) = &call.begun.bucket {
        Code::BucketAlreadyOwnedByYou
            .unless(bucket.is_lockable || !is_lockable, "the bucket is there, without object lock")?;
        return Ok(answer);
    }
    Code::AccessDenied.unless(key.may_create_buckets, "this access key may not create buckets")?;
    match call
        .endpoint
        .store
        .call(Op::CreateBucket { name: name.clone(), owner: key.user.clone(), is_lockable })
        .await
    {
        Ok(()) => Ok(answer),
        // Somebody was quicker, perhaps another thread of the same client.
        Err(Error::Exists) => {
            let now = call
                .endpoint
                .begin(s3_protocol::make!(s3_protocol::Begin { bucket: Some(name) }))
                .await?
                .bucket;
            let is_as_asked =
                now.is_some_and(|bucket| bucket.owner == key.user && (bucket.is_lockable || !is_lockable));
            if is_as_asked { Ok(answer) } else { Err(Error::Exists.into()) }
        }
        Err(Error::TooMany) => Err(Code::TooManyBuckets.says("the store has as many buckets as it can have")),
        Err(error) => Err(error.into()),
    }
}

pub(crate) async fn delete(call: &Call) -> Result<Answer> {
    call.ask::<()>(Op::DeleteBucket { bucket: call.bucket()?.id, with_objects: false }).await?;
    Ok(Answer::new(204))
}

pub(crate) fn head() -> Answer {
    Answer::new(200).fixed("x-amz-bucket-region", "us-east-1")
}

/// None is what `us-east-1` is called here.
pub(crate) fn location() -> Answer {
    Answer::xml(Xml::new("LocationConstraint"))
}

pub(crate) async fn set(call: &Call, setting: Setting) -> Result<Answer> {
    call.ask::<()>(Op::SetBucket { bucket: call.bucket()?.id, setting }).await?;
    Ok(Answer::new(200))
}

pub(crate) fn get_versioning(call: &Call) -> Result<Answer> {
    let (versioning, mut xml) = (call.bucket()?.versioning, Xml::new("VersioningConfiguration"));
    let status = if versioning == Versioning::Enabled { "Enabled" } else { "Suspended" };
    xml.maybe("Status", (versioning != Versioning::Off).then_some(status));
    Ok(Answer::xml(xml))
}

pub(crate) async fn put_versioning(call: &mut Call) -> Result<Answer> {
    let given = call.xml().await?;
    if given.only(&["Status", "MfaDelete"])?.text("MfaDelete").is_some_and(|text| text != "Disabled") {
        return Err(Failure::not_implemented("MfaDelete"));
    }
    let is_enabled = given.either("Status", "Enabled", "Suspended")?;
    drop(given);
    set(call, Setting::Versioning(is_enabled)).await
}

pub(crate) fn document(call: &Call, name: &str, missing: Code) -> Result<Answer> {
    let text = call.begun.document(name).ok_or_else(|| missing.says("the bucket has no such setting"))?;
    Ok(Answer::text(if name == POLICY { "application/json" } else { "application/xml" }, text.to_owned()))
}

pub(crate) async fn set_document(call: &Call, name: &str, text: Option<String>) -> Result<Answer> {
    set(call, Setting::Document { name: name.to_owned(), text, was: None }).await
}

/// XML that has been checked, as it is kept and given back.
pub(crate) fn kept(root: &'static str, given: Node) -> Result<String> {
    let mut xml = Xml::new(root);
    xml.copy(&given);
    let text = xml.end();
    Code::MaxMessageLengthExceeded.unless(text.len() <= DOCUMENT_BYTES_MAX, "the setting is too long")?;
    Ok(text)
}
