//! A request on its way, and what its sender may do.

use crate::bounds::{Held, XML_BYTES_MAX};
use crate::checksum::Digests;
use crate::endpoint::Endpoint;
use crate::failure::{Code, Failure, Result};
use crate::lock::{hold_name, mode_name};
use crate::payload::{Inflow, Payload};
use crate::policy::{Fact, Policy, Question};
use crate::request::{Request, decode};
use crate::route::Operation;
use crate::signature::{ALGORITHM, Chain};
use crate::time::Iso;
use crate::xml::Node;
use s3_protocol::*;
use std::rc::Rc;
use support_http::Link;

/// Documents are named as their subresources are.
pub(crate) const PUBLIC_BLOCK: &str = "publicAccessBlock";

/// Whose signature was right, and of what kind it was.
pub(crate) struct Signer {
    pub key: AccessKey,
    pub kind: &'static str,
    pub is_v4: bool,
}

/// What an action is on: the request's own bucket or object, the source of a copy, or one of many to delete.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    pub begun: &'a Begun,
    pub key: &'a str,
    pub version: Option<VersionId>,
}

pub(crate) struct Call {
    pub endpoint: Rc<Endpoint>,
    pub link: Rc<Link>,
    pub id: String,
    pub request: Request,
    pub inflow: Inflow,
    pub begun: Begun,
    pub version: Option<VersionId>,
    /// `None`: anonymous.
    pub signer: Option<Signer>,
    pub chain: Option<Chain>,
    /// The tags and locks that the request would set. Policies ask about them.
    pub asked: Details,
    held: Held,
}

pub(crate) fn denied() -> Failure {
    Code::AccessDenied.says("Access Denied")
}

/// Whether a setting of the bucket's public access block is on.
pub(crate) fn blocks(begun: &Begun, setting: &str) -> bool {
    begun.document(PUBLIC_BLOCK).is_some_and(|text| text.contains(&format!("<{setting}>true<")))
}

impl Call {
    pub fn new(endpoint: Rc<Endpoint>, link: Rc<Link>, id: String, request: Request, inflow: Inflow) -> Self {
        let (begun, version, signer, chain, asked, held) = Default::default();
        Self { endpoint, link, id, request, inflow, begun, version, signer, chain, asked, held }
    }

    pub fn user(&self) -> Option<&str> {
        self.signer.as_ref().map(|signer| signer.key.user.as_str())
    }

    pub fn bucket(&self) -> Result<&Bucket> {
        let missing = || Failure::from(Error::NoSuchBucket).field("BucketName", &self.request.bucket);
        self.begun.bucket.as_ref().ok_or_else(missing)
    }

    pub fn name(&self) -> Result<Name> {
        Ok(Name::new(self.bucket()?.id, &self.request.key))
    }

    pub fn target(&self) -> Target<'_> {
        Target { begun: &self.begun, key: &self.request.key, version: self.version }
    }

    pub async fn ask<T: TryFrom<Reply, Error = Error>>(&self, op: Op) -> Result<T> {
        Ok(self.endpoint.store.call(op).await?)
    }

    /// The whole body, which is no object's data.
    pub async fn text(&mut self, digests: Digests, bytes_max: usize) -> Result<Vec<u8>> {
        let mut payload = Payload::new(&self.request, self.chain.take(), digests)?;
        let fits = |bytes: u64| {
            Code::MaxMessageLengthExceeded.unless(bytes <= bytes_max as u64, "the body is too long")
        };
        fits(payload.length.unwrap_or(0))?;
        let mut text = Vec::new();
        while let Some(data) = payload.next(&mut self.inflow).await? {
            fits((text.len() + data.len()) as u64)?;
            text.extend_from_slice(&data);
            self.held.cover(text.capacity())?;
        }
        payload.finish().map(|_| text)
    }

    /// `None`: the body is empty. A tree is many times its text: do not keep it while waiting.
    pub async fn optional_xml(&mut self) -> Result<Option<Node>> {
        let text = self.text(Digests::of(&self.request, None)?, XML_BYTES_MAX).await?;
        (!text.is_empty()).then(|| Node::parse(&text)).transpose()
    }

    pub async fn xml(&mut self) -> Result<Node> {
        self.optional_xml().await?.ok_or_else(|| crate::xml::malformed("the body is empty"))
    }

    /// Checks the operation's right, unless that depends on more than is known yet: then the operation does.
    pub fn admit(&self, operation: Operation) -> Result<()> {
        use Operation::*;
        if matches!(operation, ListBuckets | CreateBucket) {
            return Ok(());
        }
        let owner = &*self.bucket()?.owner;
        let is_as_expected = self.request.header("x-amz-expected-bucket-owner").is_none_or(|it| it == owner);
        let is_owner = self.user() == Some(owner);
        let is_admitted = match operation {
            PostObject => true,
            // Whether that is told depends on the right to list.
            GetObject | HeadObject if self.begun.object.is_none() => true,
            GetBucketPolicy | PutBucketPolicy | DeleteBucketPolicy if is_owner => true,
            PutObject
            | CopyObject
            | CreateMultipartUpload
            | DeleteObjects
            | PutObjectTagging
            | PutObjectRetention
            | PutObjectLegalHold => {
                let could = |policy: &Policy| policy.could_allow(self.user(), operation.action());
                is_owner || self.policy(&self.begun).is_some_and(|it| it.as_ref().as_ref().is_ok_and(could))
            }
            _ => self.may(operation.action(), self.target()),
        };
        if is_admitted && is_as_expected { Ok(()) } else { Err(denied()) }
    }

    pub fn policy(&self, begun: &Begun) -> Option<Rc<Result<Policy>>> {
        begun.document(POLICY).map(|text| self.endpoint.policies.get(text, Policy::parse))
    }

    pub fn allow(&self, action: &str) -> Result<()> {
        if self.may(action, self.target()) { Ok(()) } else { Err(denied()) }
    }

    pub fn may(&self, action: &str, target: Target<'_>) -> bool {
        let Some(bucket) = &target.begun.bucket else { return false };
        let is_owner = self.user() == Some(&bucket.owner);
        let Some(policy) = self.policy(target.begun) else { return is_owner };
        // What this release cannot read may deny anything.
        let Ok(policy) = &*policy else { return false };
        let has_versions = ["GetObject", "DeleteObject"].contains(&action)
            || action.ends_with("ObjectTagging")
            || action.ends_with("ObjectAcl");
        let of_version =
            (target.version.is_some() && has_versions).then(|| action.replace("Object", "ObjectVersion"));
        let is_of_bucket = target.key.is_empty() || action == "ListBucket";
        let resource =
            if is_of_bucket { bucket.name.clone() } else { [&bucket.name, "/", target.key].concat() };
        let facts = &|fact: &Fact| self.fact(fact, action, target);
        let question = Question {
            user: self.user(),
            action: of_version.as_deref().unwrap_or(action),
            resource: &resource,
            facts,
        };
        match policy.judge(&question) {
            Some(true) => is_owner || !(blocks(target.begun, "RestrictPublicBuckets") && policy.is_public()),
            Some(false) => false,
            None => is_owner,
        }
    }

    pub fn bypasses_governance(&self, target: Target<'_>) -> Result<bool> {
        Ok(self.request.flag("x-amz-bypass-governance-retention")?
            && self.may("BypassGovernanceRetention", target))
    }

    /// The version that was found. Only who may list a key learns that it is not there.
    pub fn found<'a>(&self, target: Target<'a>) -> Result<&'a Object> {
        let missing = |error: Error| Failure::from(error).field("Key", target.key);
        Err(match (&target.begun.object, target.version) {
            (Some(object), _) if !object.entry.is_marker => return Ok(object),
            _ if !self.may("ListBucket", target) => denied(),
            (None, None) => missing(Error::NoSuchKey),
            (None, Some(_)) => missing(Error::NoSuchVersion),
            (Some(marker), version) => {
                missing(if version.is_some() { Error::IsMarker } else { Error::NoSuchKey })
                    .header("x-amz-delete-marker", true)
                    .header("x-amz-version-id", marker.entry.version)
            }
        })
    }

    pub fn object(&self) -> Result<&Object> {
        self.found(self.target())
    }

    fn fact(&self, fact: &Fact, action: &str, target: Target<'_>) -> Vec<String> {
        let asked = self.begun.upload.as_ref().map_or(&self.asked, |upload| &upload.details);
        let tag = |tags: &[Tag], name: &str| tags.iter().find(|tag| tag.0 == name).map(|tag| tag.1.clone());
        let value = match fact {
            Fact::SourceIp => Some(self.link.peer.to_string()),
            Fact::SecureTransport => Some(self.endpoint.tls.is_some().to_string()),
            Fact::Time => Some((target.begun.now_ms / 1000).to_string()),
            Fact::User => self.user().map(str::to_owned),
            Fact::UserArn => self.user().map(|user| format!("arn:aws:iam:::user/{user}")),
            Fact::SignatureVersion => {
                self.signer.as_ref().map(|it| if it.is_v4 { ALGORITHM } else { "AWS" }.into())
            }
            Fact::AuthType => self.signer.as_ref().map(|signer| signer.kind.into()),
            Fact::Header(name) => self.request.header(name).map(str::to_owned),
            Fact::CopySource => self
                .request
                .header("x-amz-copy-source")
                .and_then(|it| decode(it.strip_prefix('/').unwrap_or(it)).ok()),
            Fact::Parameter(_) if !action.starts_with("List") => None,
            Fact::Parameter(name) if !target.key.is_empty() => {
                (name == "prefix").then(|| target.key.to_owned())
            }
            Fact::Parameter(name) => self.request.parameter(name).map(str::to_owned),
            Fact::Version => target.version.map(|version| version.to_string()),
            Fact::ExistingTag(_) if action == "PutObject" => None,
            Fact::ExistingTag(name) => {
                target.begun.object.as_ref().and_then(|object| tag(&object.details.tags, name))
            }
            Fact::RequestTag(name) => tag(&asked.tags, name),
            Fact::RequestTagKeys => return asked.tags.iter().map(|tag| tag.0.clone()).collect(),
            Fact::LockMode => asked.retention.map(|it| mode_name(it.mode).into()),
            Fact::LockUntil => asked.retention.map(|it| Iso(it.until_ms).to_string()),
            Fact::LockDays => asked
                .retention
                .map(|it| it.until_ms.saturating_sub(target.begun.now_ms).div_ceil(DAY_MS).to_string()),
            Fact::LegalHold => asked.legal_hold.map(|is_on| hold_name(is_on).into()),
        };
        value.into_iter().collect()
    }
}
