//! Slips that leave a policy without the protection that it was written for.
//!
//! They are refused when a policy is put, and not when it is read: stored ones go on working. A slip that only allows less than was
//! meant is accepted, since its author notices it at once.

use super::{ARN, Condition, Fact, Policy, Question, Statement, is_like, malformed};
use crate::failure::Result;

/// AWS's actions on objects, with those that nothing here asks for.
const OBJECT_ACTIONS: &str = "
    AbortMultipartUpload BypassGovernanceRetention DeleteObject DeleteObjectTagging DeleteObjectVersion DeleteObjectVersionTagging
    GetObject GetObjectAcl GetObjectAttributes GetObjectLegalHold GetObjectRetention GetObjectTagging GetObjectTorrent
    GetObjectVersion GetObjectVersionAcl GetObjectVersionAttributes GetObjectVersionForReplication GetObjectVersionTagging
    GetObjectVersionTorrent InitiateReplication ListMultipartUploadParts ObjectOwnerOverrideToBucketOwner PutObject PutObjectAcl
    PutObjectLegalHold PutObjectRetention PutObjectTagging PutObjectVersionAcl PutObjectVersionTagging ReplicateDelete
    ReplicateObject ReplicateTags RestoreObject";

/// The same on buckets.
const BUCKET_ACTIONS: &str = "
    CreateBucket DeleteBucket DeleteBucketPolicy DeleteBucketWebsite GetBucketLocation GetBucketPolicyStatus ListAllMyBuckets
    ListBucket ListBucketMultipartUploads ListBucketVersions ListTagsForResource PauseReplication TagResource UntagResource";

/// What a bucket has an action `Get…` and an action `Put…` for.
const BUCKET_SETTINGS: &str = "
    AccelerateConfiguration AnalyticsConfiguration BucketAcl BucketCORS BucketLogging BucketNotification
    BucketObjectLockConfiguration BucketOwnershipControls BucketPolicy BucketPublicAccessBlock BucketRequestPayment BucketTagging
    BucketVersioning BucketWebsite EncryptionConfiguration IntelligentTieringConfiguration InventoryConfiguration
    LifecycleConfiguration MetricsConfiguration ReplicationConfiguration";

struct Action {
    /// In lower case.
    name: String,
    is_on_object: bool,
}

fn known_actions() -> Vec<Action> {
    let mut actions = Vec::new();
    for (verb, names, is_on_object) in [
        ("", OBJECT_ACTIONS, true),
        ("", BUCKET_ACTIONS, false),
        ("get", BUCKET_SETTINGS, false),
        ("put", BUCKET_SETTINGS, false),
    ] {
        for name in names.split_whitespace() {
            actions.push(Action { name: format!("{verb}{name}").to_ascii_lowercase(), is_on_object });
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

    /// Whether its requests can have a value for this condition key.
    fn has(&self, fact: &Fact) -> bool {
        let name = self.name.as_str();
        let is_lock = name.ends_with("retention") || name.ends_with("legalhold");
        match fact {
            Fact::Parameter(_) => name.starts_with("list"),
            Fact::CopySource => self.is_on_object && !name.starts_with("delete"),
            Fact::Version => name.contains("objectversion") || is_lock,
            Fact::ExistingTag(_) => {
                self.is_on_object && !matches!(name, "putobject" | "deleteobject" | "deleteobjectversion")
            }
            Fact::RequestTag(_) | Fact::RequestTagKeys => name.starts_with("putobject"),
            Fact::LockMode | Fact::LockUntil | Fact::LockDays | Fact::LegalHold => {
                name.starts_with("putobject") || is_lock
            }
            Fact::Header(_)
            | Fact::SourceIp
            | Fact::SecureTransport
            | Fact::Time
            | Fact::User
            | Fact::UserArn
            | Fact::SignatureVersion
            | Fact::AuthType => true,
        }
    }
}

impl Condition {
    fn can_hold_for(&self, action: &Action) -> bool {
        let without_value = Question { user: None, action: "", resource: "", facts: &|_| Vec::new() };
        action.has(&self.fact) || self.holds(&without_value)
    }
}

impl Statement {
    /// Refuses an action that is denied, or left out of an `Allow`, and that no request can meet.
    fn validate_action(&self, pattern: &str, known: &[Action]) -> Result<()> {
        let mut actions: Vec<&Action> =
            known.iter().filter(|action| is_like(pattern, &action.name)).collect();
        if actions.is_empty() {
            return Err(malformed(format_args!("there is no action s3:{pattern}")));
        }
        if self.allows {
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
                let key = &condition.key;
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
        let known = known_actions();
        for statement in &self.0 {
            for resource in &statement.resources.patterns {
                let named = resource.split('/').next().unwrap_or_default();
                if !named.contains('$') && !is_like(named, bucket) {
                    return Err(malformed(format_args!("{ARN}{resource} is not in this bucket")));
                }
            }

            if !statement.allows && !statement.users.is_negated && statement.users.patterns.is_empty() {
                return Err(malformed("a Deny names no principal"));
            }
            let forbids_its_actions = statement.allows == statement.actions.is_negated;
            if forbids_its_actions {
                for pattern in &statement.actions.patterns {
                    statement.validate_action(pattern, &known)?;
                }
            }
        }
        Ok(())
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
            ("'s3:DeleteObject'", "b/*", "'Null': {'s3:VersionId': false}"),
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
            ("s3:PutBucketWebsite", "b", ""),
            ("s3:GetObject", "b/*", "'StringEquals': {'s3:ExistingObjectTag/secret': 'yes'}"),
            ("s3:DeleteObject", "b/*", "'StringNotEquals': {'s3:ExistingObjectTag/keep': 'no'}"),
            ("s3:PutObject", "b/*", "'StringEquals': {'s3:x-amz-acl': 'public-read'}"),
        ] {
            assert_eq!(verdict("Deny", &format!("'Action': '{action}'"), resource, condition), Ok(()));
        }
        for (.., operation) in crate::route::ROUTES {
            assert_eq!(verdict("Deny", &format!("'Action': 's3:{}'", operation.action()), "b*", ""), Ok(()));
        }
    }
}
