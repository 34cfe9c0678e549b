//! Finds mistakes that leave a policy without the protection that it was written for.
//!
//! They are refused when a policy is put, and not when it is read, so stored policies continue working. A mistake that only allows
//! less than was meant is accepted, since its author notices it at once.

use super::action::versioned_name;
use super::condition::{Condition, ConditionKey};
use super::pattern::wildcard_match;
use super::{ARN, Effect, Policy, Statement, malformed};
use crate::error::Result;

/// AWS's actions on objects, including those that are not implemented here.
const OBJECT_ACTIONS: &str = "
    AbortMultipartUpload BypassGovernanceRetention DeleteObject DeleteObjectTagging DeleteObjectVersion DeleteObjectVersionTagging
    GetObject GetObjectAcl GetObjectAttributes GetObjectLegalHold GetObjectRetention GetObjectTagging GetObjectTorrent
    GetObjectVersion GetObjectVersionAcl GetObjectVersionAttributes GetObjectVersionForReplication GetObjectVersionTagging
    GetObjectVersionTorrent InitiateReplication ListMultipartUploadParts ObjectOwnerOverrideToBucketOwner PutObject PutObjectAcl
    PutObjectLegalHold PutObjectRetention PutObjectTagging PutObjectVersionAcl PutObjectVersionTagging ReplicateDelete
    ReplicateObject ReplicateTags RestoreObject";

/// AWS's actions on buckets, apart from those on [`BUCKET_SETTINGS`].
const BUCKET_ACTIONS: &str = "
    CreateBucket DeleteBucket DeleteBucketPolicy DeleteBucketWebsite GetBucketLocation GetBucketPolicyStatus ListAllMyBuckets
    ListBucket ListBucketMultipartUploads ListBucketVersions ListTagsForResource PauseReplication TagResource UntagResource";

/// The settings of a bucket that have both an action `Get…` and an action `Put…`.
const BUCKET_SETTINGS: &str = "
    AccelerateConfiguration AnalyticsConfiguration BucketAcl BucketCORS BucketLogging BucketNotification
    BucketObjectLockConfiguration BucketOwnershipControls BucketPolicy BucketPublicAccessBlock BucketRequestPayment BucketTagging
    BucketVersioning BucketWebsite EncryptionConfiguration IntelligentTieringConfiguration InventoryConfiguration
    LifecycleConfiguration MetricsConfiguration ReplicationConfiguration";

struct Action {
    /// The name, in lower case.
    name: String,
    is_on_object: bool,
}

fn known_actions() -> Vec<Action> {
    let mut actions = Vec::new();
    for name in OBJECT_ACTIONS.split_whitespace() {
        actions.push(Action { name: name.to_ascii_lowercase(), is_on_object: true });
    }
    for name in BUCKET_ACTIONS.split_whitespace() {
        actions.push(Action { name: name.to_ascii_lowercase(), is_on_object: false });
    }
    for verb in ["get", "put"] {
        for setting in BUCKET_SETTINGS.split_whitespace() {
            actions
                .push(Action { name: format!("{verb}{setting}").to_ascii_lowercase(), is_on_object: false });
        }
    }
    actions
}

impl Action {
    fn applies_to(&self, resource: &str) -> bool {
        if self.is_on_object {
            // No key is empty.
            resource.contains('*') || resource.split_once('/').is_some_and(|(_, key)| !key.is_empty())
        } else {
            !resource.contains('/')
        }
    }

    /// Whether the action's requests can have a value for this condition key.
    fn supports(&self, key: &ConditionKey) -> bool {
        let name = self.name.as_str();
        let is_lock = name.ends_with("retention") || name.ends_with("legalhold");

        match key {
            ConditionKey::Parameter(_) => name.starts_with("list"),
            ConditionKey::CopySource => self.is_on_object && !name.starts_with("delete"),
            ConditionKey::Version => {
                name.contains("objectversion") || versioned_name(name).is_some() || is_lock
            }
            ConditionKey::ExistingTag(_) => {
                self.is_on_object && !matches!(name, "putobject" | "deleteobject" | "deleteobjectversion")
            }
            ConditionKey::RequestTag(_) | ConditionKey::RequestTagKeys => name.starts_with("putobject"),
            ConditionKey::LockMode
            | ConditionKey::LockUntil
            | ConditionKey::LockDays
            | ConditionKey::LegalHold => name.starts_with("putobject") || is_lock,
            ConditionKey::Header(_)
            | ConditionKey::SourceIp
            | ConditionKey::SecureTransport
            | ConditionKey::Time
            | ConditionKey::User
            | ConditionKey::UserArn
            | ConditionKey::SignatureVersion
            | ConditionKey::AuthType => true,
        }
    }
}

impl Condition {
    fn can_hold_for(&self, action: &Action) -> bool {
        action.supports(&self.key) || self.holds_without_value()
    }
}

impl Statement {
    fn validate_resources(&self, bucket: &str) -> Result<()> {
        for resource in &self.resources.patterns {
            let bucket_pattern = resource.split('/').next().unwrap_or(resource);
            if !bucket_pattern.contains('$') && !wildcard_match(bucket_pattern, bucket) {
                return Err(malformed(format_args!("{ARN}{resource} is not in this bucket")));
            }
        }
        Ok(())
    }

    fn validate(&self, known: &[Action]) -> Result<()> {
        if self.effect == Effect::Deny && !self.users.is_negated && self.users.patterns.is_empty() {
            return Err(malformed("a Deny names no principal"));
        }

        if self.forbids_its_actions() {
            for pattern in &self.actions.patterns {
                self.validate_action(pattern, known)?;
            }
        }
        Ok(())
    }

    /// Refuses an action that is denied, or left out of an `Allow`, and that no request can meet.
    fn validate_action(&self, pattern: &str, known: &[Action]) -> Result<()> {
        let mut actions: Vec<&Action> =
            known.iter().filter(|action| wildcard_match(pattern, &action.name)).collect();
        if actions.is_empty() {
            return Err(malformed(format_args!("there is no action s3:{pattern}")));
        }
        if self.effect == Effect::Allow {
            return Ok(());
        }

        let resources = &self.resources;
        actions.retain(|action| {
            resources.is_negated || resources.patterns.iter().any(|resource| action.applies_to(resource))
        });
        if actions.is_empty() {
            return Err(malformed(format_args!(
                "s3:{pattern} applies to no resource of its Deny: objects are {ARN}BUCKET/*, and the bucket is {ARN}BUCKET"
            )));
        }

        for condition in &self.conditions {
            actions.retain(|action| condition.can_hold_for(action));
            if actions.is_empty() {
                let key = &condition.key_name;
                return Err(malformed(format_args!(
                    "the condition key {key} does not apply to s3:{pattern}"
                )));
            }
        }
        Ok(())
    }
}

impl Policy {
    /// Refuses what would not protect this bucket as it seems to.
    pub fn validate(&self, bucket: &str) -> Result<()> {
        self.validate_keys()?;

        let known = known_actions();
        for statement in &self.statements {
            statement.validate_resources(bucket)?;
            statement.validate(&known)?;
        }
        Ok(())
    }

    /// The same for a session policy, which may name any bucket.
    pub fn validate_session(&self) -> Result<()> {
        self.validate_keys()?;

        let known = known_actions();
        self.statements.iter().try_for_each(|statement| statement.validate(&known))
    }

    fn validate_keys(&self) -> Result<()> {
        match &self.repeated_key {
            Some(key) => Err(malformed(format_args!(
                "{key} stands twice in an object, and the first would be ignored"
            ))),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::tests::policy;

    fn verdict(effect: &str, action: &str, resource: &str, condition: &str) -> Result<()> {
        let statement = format!(
            "{{'Effect': '{effect}', 'Principal': '*', {action}, 'Resource': '{ARN}{resource}', 'Condition': {{{condition}}}}}"
        );
        policy(&statement).expect("a stored one still loads").validate("b")
    }

    #[test]
    fn a_deny_that_can_match_nothing_is_refused_and_the_same_allow_is_not() {
        for (action, resource, condition) in [
            ("'s3:DeleteObjects'", "b/*", ""),
            ("['s3:PutObject', 's3:Remove*']", "b/*", ""),
            ("'s3:DeleteObject'", "b", ""),
            ("'s3:DeleteObject'", "b/", ""),
            ("'s3:DeleteBucket'", "b/*", ""),
            ("'s3:DeleteObject'", "b/*", "'StringEquals': {'s3:ExistingObjectTag/keep': 'yes'}"),
            ("'s3:DeleteObject'", "b/*", "'StringLike': {'s3:prefix': 'keep/*'}"),
            ("'s3:PutObject'", "b/*", "'Null': {'s3:VersionId': false}"),
        ] {
            let action = format!("'Action': {action}");
            assert!(
                verdict("Deny", &action, resource, condition).is_err(),
                "{action} {resource} {condition}"
            );
            assert_eq!(verdict("Allow", &action, resource, condition), Ok(()));
        }
        assert!(verdict("Allow", "'NotAction': 's3:DeleteObjects'", "b/*", "").is_err());
    }

    #[test]
    fn usual_denials_are_accepted() {
        for (action, resource, condition) in [
            ("s3:*", "b", "'Bool': {'aws:SecureTransport': false}"),
            ("s3:Delete*", "b/*", ""),
            ("s3:DeleteObject", "b/*", "'Null': {'s3:VersionId': false}"),
            ("s3:PutBucketWebsite", "b", ""),
            ("s3:GetObject", "b/*", "'StringEquals': {'s3:ExistingObjectTag/secret': 'yes'}"),
            ("s3:DeleteObject", "b/*", "'StringNotEquals': {'s3:ExistingObjectTag/keep': 'no'}"),
            ("s3:PutObject", "b/*", "'StringEquals': {'s3:x-amz-acl': 'public-read'}"),
        ] {
            assert_eq!(verdict("Deny", &format!("'Action': '{action}'"), resource, condition), Ok(()));
        }

        for route in crate::route::ROUTES {
            let action = format!("'Action': 's3:{}'", route.operation.action());
            assert_eq!(verdict("Deny", &action, "b*", ""), Ok(()));
        }
    }
}
