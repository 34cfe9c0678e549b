//! Decides what the sender of a request may do, from the bucket's owner, policy, ACLs and public access block, and from the
//! policy of a temporary key.

use crate::acl;
use crate::context::{RequestContext, Target};
use crate::encryption::header_of_upload;
use crate::error::{Result, access_denied};
use crate::lock::{hold_name, mode_name};
use crate::policy::{AccessRequest, ConditionKey, Effect, NamedVersion, Policy};
use crate::proxy;
use crate::request::decode;
use crate::route::Operation;
use crate::signature::ALGORITHM;
use crate::time::Iso;
use s3_protocol::{ACL, BeginReply, DAY_MS, ENCRYPTION, POLICY, Tag};
use std::net::IpAddr;
use std::rc::Rc;

pub use s3_protocol::PUBLIC_ACCESS_BLOCK;

/// The names of the documents that every request to a bucket depends on.
pub fn access_documents() -> Vec<String> {
    [POLICY, PUBLIC_ACCESS_BLOCK, ACL, ENCRYPTION].map(str::to_owned).into()
}

/// Whether a setting of the bucket's public access block is on.
pub(crate) fn is_block_enabled(begin_reply: &BeginReply, setting: &str) -> bool {
    begin_reply.document(PUBLIC_ACCESS_BLOCK).is_some_and(|text| text.contains(&format!("<{setting}>true<")))
}

/// Whether some client without a key may get something from a bucket: by its policy, even if only from certain addresses, or
/// because ACLs are in force, by which any of its objects may be public.
pub fn is_public(begin_reply: &BeginReply) -> bool {
    acl::are_in_force(begin_reply)
        || policy_in_force(begin_reply).is_some_and(|policy| policy.admits_anonymous())
}

/// The bucket's policy, if it can allow anything.
fn policy_in_force(begin_reply: &BeginReply) -> Option<Policy> {
    let policy = Policy::parse(begin_reply.document(POLICY)?).ok()?;
    if is_restricted(&policy, begin_reply) { None } else { Some(policy) }
}

/// Whether the public access block keeps a policy from allowing anything.
fn is_restricted(policy: &Policy, begin_reply: &BeginReply) -> bool {
    is_block_enabled(begin_reply, "RestrictPublicBuckets") && policy.is_public()
}

/// Whether a bucket's policy names this user in an `Allow` that is in force.
pub(crate) fn is_granted_to(begin_reply: &BeginReply, user: &str) -> bool {
    policy_in_force(begin_reply).is_some_and(|policy| policy.grants_by_name(user))
}

/// `BUCKET` or `BUCKET/KEY`.
fn resource_name(bucket: &str, action: &str, key: &str) -> String {
    let is_on_bucket = key.is_empty() || action == "ListBucket";
    if is_on_bucket { bucket.to_owned() } else { [bucket, "/", key].concat() }
}

fn tag_value(tags: &[Tag], wanted: &str) -> Option<String> {
    let (_, value) = tags.iter().find(|(name, _)| name == wanted)?;
    Some(value.clone())
}

impl RequestContext {
    /// Authorizes an operation before its body is read. Where the decision depends on more than is known yet, the operation
    /// itself has to complete it.
    pub fn preauthorize(&self, operation: Operation) -> Result<()> {
        if matches!(operation, Operation::ListBuckets | Operation::CreateBucket) {
            let is_allowed = self.session_allows(operation.action(), self.target());
            return if is_allowed { Ok(()) } else { Err(access_denied()) };
        }

        let owner = self.bucket()?.owner.as_str();
        let is_owner = self.user() == Some(owner);
        let may_proceed = match operation {
            // The signature is in the body.
            Operation::PostObject => true,
            // `find_object` decides whether the sender may learn that the object is missing.
            Operation::GetObject | Operation::HeadObject if self.begin_reply.object.is_none() => true,
            // The owner can always repair a policy.
            Operation::GetBucketPolicy | Operation::PutBucketPolicy | Operation::DeleteBucketPolicy
                if is_owner =>
            {
                self.session_allows(operation.action(), self.target())
            }
            // These depend on keys, tags or locks that have not been parsed yet.
            Operation::PutObject
            | Operation::CopyObject
            | Operation::CreateMultipartUpload
            | Operation::DeleteObjects
            | Operation::PutObjectTagging
            | Operation::PutObjectRetention
            | Operation::PutObjectLegalHold => is_owner || self.policy_could_allow(operation.action()),
            _ => self.is_allowed(operation.action(), self.target()),
        };

        let expected_owner = self.request.header("x-amz-expected-bucket-owner");
        if !may_proceed || expected_owner.is_some_and(|expected| expected != owner) {
            return Err(access_denied());
        }
        Ok(())
    }

    fn policy_could_allow(&self, action: &str) -> bool {
        match self.policy(&self.begin_reply).as_deref() {
            Some(Ok(policy)) => policy.could_allow(self.user(), action),
            Some(Err(_)) | None => false,
        }
    }

    /// The result of parsing the bucket's policy, if it has one.
    pub fn policy(&self, begin_reply: &BeginReply) -> Option<Rc<Result<Policy>>> {
        let text = begin_reply.document(POLICY)?;
        let parsed = self.endpoint.policies.get_or_insert_with(text, Policy::parse);

        if let (Ok(policy), Some(bucket)) = (&*parsed, &begin_reply.bucket) {
            self.note_policy(&bucket.name, policy);
        }
        Some(parsed)
    }

    /// Behind a proxy that this gateway does not know of, a policy would take all clients for that proxy.
    pub fn note_policy(&self, bucket: &str, policy: &Policy) {
        if self.endpoint.config.trusted_proxies.is_none() && policy.tests_source_ip() {
            self.endpoint.doubtful_policies.source_ip.note(bucket);
        }
        if policy.repeated_key.is_some() {
            self.endpoint.doubtful_policies.repeated_key.note(bucket);
        }
    }

    /// Whether the peer is a proxy that this gateway was not told of, so that nothing is known about the client.
    fn is_from_undeclared_proxy(&self) -> bool {
        let proxies = self.endpoint.config.trusted_proxies.as_ref();
        proxy::is_forwarded(&self.request) && !proxies.is_some_and(|proxies| proxies.contains(self.link.peer))
    }

    /// Whether no network has carried the request in clear text.
    pub fn is_confidential(&self) -> bool {
        let is_local = self.link.peer.is_loopback() && !proxy::is_forwarded(&self.request);
        is_local || self.is_secure_transport()
    }

    /// The address of the client, which may be behind trusted proxies.
    pub fn client_address(&self) -> Option<IpAddr> {
        match &self.endpoint.config.trusted_proxies {
            Some(proxies) => proxies.client(self.link.peer, &self.request),
            None => Some(self.link.peer),
        }
    }

    fn is_secure_transport(&self) -> bool {
        let config = &self.endpoint.config;
        let forwarded = config
            .trusted_proxies
            .as_ref()
            .and_then(|proxies| proxies.is_secure(self.link.peer, &self.request));
        forwarded.unwrap_or(config.tls.is_some())
    }

    /// Fails unless the sender may perform the action on the request's own bucket or object.
    pub fn authorize(&self, action: &str) -> Result<()> {
        if !self.is_allowed(action, self.target()) {
            return Err(access_denied());
        }
        Ok(())
    }

    fn evaluate(&self, policy: &Policy, action: &str, target: Target<'_>) -> Option<Effect> {
        let bucket = target.begin_reply.bucket.as_ref().map_or(&self.request.bucket, |bucket| &bucket.name);
        policy.evaluate(&AccessRequest {
            dialect: self.endpoint.config.policy_dialect,
            user: self.user(),
            action,
            version: target.named_version(),
            resource: &resource_name(bucket, action, target.key),
            values_of: &|key| self.condition_values(key, action, target),
        })
    }

    /// Whether the policy of a temporary key allows an action. Without such a policy nothing is narrowed.
    pub fn session_allows(&self, action: &str, target: Target<'_>) -> bool {
        let session = self.signer.as_ref().and_then(|signer| signer.session.as_ref());
        let Some(text) = session.and_then(|session| session.policy.as_ref()) else { return true };

        match &*self.endpoint.session_policies.get_or_insert_with(text, Policy::parse_session) {
            Ok(policy) => self.evaluate(policy, action, target) == Some(Effect::Allow),
            Err(_) => false,
        }
    }

    pub fn is_allowed(&self, action: &str, target: Target<'_>) -> bool {
        let Some(bucket) = &target.begin_reply.bucket else { return false };
        if !self.session_allows(action, target) {
            return false;
        }

        let is_allowed_by_policy = match self.policy(target.begin_reply).as_deref() {
            None => false,
            // A policy that this release cannot parse might deny anything.
            Some(Err(_)) => return false,
            Some(Ok(policy)) => match self.evaluate(policy, action, target) {
                Some(Effect::Deny) => return false,
                Some(Effect::Allow) => !is_restricted(policy, target.begin_reply),
                None => false,
            },
        };
        is_allowed_by_policy || self.user() == Some(&bucket.owner) || acl::allows(action, target)
    }

    /// Whether the bucket's policy lets any anonymous client perform an action on the request's bucket or key.
    pub fn policy_allows_everybody(&self, action: &str) -> bool {
        let policy = self.policy(&self.begin_reply);
        let Some(Ok(policy)) = policy.as_deref() else { return false };

        let request = AccessRequest {
            dialect: self.endpoint.config.policy_dialect,
            user: None,
            action,
            version: NamedVersion::None,
            resource: &resource_name(&self.request.bucket, action, &self.request.key),
            values_of: &|_| Vec::new(),
        };
        policy.evaluate(&request) == Some(Effect::Allow) && !is_restricted(policy, &self.begin_reply)
    }

    pub fn bypasses_governance(&self, target: Target<'_>) -> Result<bool> {
        let wants_bypass = self.request.flag("x-amz-bypass-governance-retention")?;
        Ok(wants_bypass && self.is_allowed("BypassGovernanceRetention", target))
    }

    /// The values that this request has for a condition key.
    fn condition_values(&self, key: &ConditionKey, action: &str, target: Target<'_>) -> Vec<String> {
        // The tags and locks of a multipart upload were requested when it was created.
        let requested = match &self.begin_reply.upload {
            Some(upload) => &upload.details,
            None => &self.requested,
        };

        let value = match key {
            ConditionKey::SourceIp if self.is_from_undeclared_proxy() => None,
            ConditionKey::SourceIp => self.client_address().map(|address| address.to_string()),
            ConditionKey::SecureTransport => Some(self.is_secure_transport().to_string()),
            ConditionKey::Time => Some((target.begin_reply.now_ms / 1000).to_string()),
            ConditionKey::User => self.user().map(str::to_owned),
            ConditionKey::UserArn => self.user().map(|user| format!("arn:aws:iam:::user/{user}")),
            ConditionKey::SignatureVersion => match &self.signer {
                Some(signer) if signer.is_v4 => Some(ALGORITHM.to_owned()),
                Some(_) => Some("AWS".to_owned()),
                None => None,
            },
            ConditionKey::AuthType => self.signer.as_ref().map(|signer| signer.auth_type.to_owned()),
            ConditionKey::Header(name) => {
                let of_upload = || header_of_upload(name, &self.begin_reply.upload.as_ref()?.details);
                self.request.header(name).or_else(of_upload).map(str::to_owned)
            }
            ConditionKey::CopySource => self.copy_source(),
            ConditionKey::Parameter(name) => self.listing_parameter(name, action, target),
            ConditionKey::Version => target.version.map(|version| version.to_string()),
            ConditionKey::ExistingTag(_) if action == "PutObject" => None,
            ConditionKey::ExistingTag(name) => {
                target.begin_reply.object.as_ref().and_then(|object| tag_value(&object.details.tags, name))
            }
            ConditionKey::RequestTag(name) => tag_value(&requested.tags, name),
            ConditionKey::RequestTagKeys => {
                return requested.tags.iter().map(|(name, _)| name.clone()).collect();
            }
            ConditionKey::LockMode => requested.retention.map(|retention| mode_name(retention.mode).into()),
            ConditionKey::LockUntil => {
                requested.retention.map(|retention| Iso(retention.until_ms).to_string())
            }
            ConditionKey::LockDays => requested.retention.map(|retention| {
                let remaining_ms = retention.until_ms.saturating_sub(target.begin_reply.now_ms);
                remaining_ms.div_ceil(DAY_MS).to_string()
            }),
            ConditionKey::LegalHold => requested.legal_hold.map(|is_on| hold_name(is_on).into()),
        };
        value.into_iter().collect()
    }

    fn copy_source(&self) -> Option<String> {
        let source = self.request.header("x-amz-copy-source")?;
        // The copy itself refuses a source that cannot be decoded.
        decode(source.strip_prefix('/').unwrap_or(source)).ok()
    }

    fn listing_parameter(&self, name: &str, action: &str, target: Target<'_>) -> Option<String> {
        if !action.starts_with("List") {
            return None;
        }
        if target.key.is_empty() {
            return self.request.parameter(name).map(str::to_owned);
        }

        // Learning whether one key exists counts as a listing with that key as its prefix.
        if name == "prefix" { Some(target.key.to_owned()) } else { None }
    }
}
