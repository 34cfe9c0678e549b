//! Who may use a bucket beside its owner, written as statements of its policy. Their `Sid`s say whom and what they are for; all
//! other statements stay as they are.

use crate::leader::{audit, printable};
use crate::store::Store;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::operation::{
    ApplyResult, Definition, Done, Operation, PlanResult, Planned, RequiredRole, done, require,
};
use admin_cluster::plan::Plan;
use clap::{ArgGroup, Args};
use meta::note::{Note, NoteAction};
use meta::txn::{counted, some_of};
use s3_protocol::{BucketId, BucketSetting, KEY_BYTES_MAX, Op, POLICY};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

pub(super) const OPERATIONS: &[Definition] =
    &[Definition::of::<Allow>("s3/allow"), Definition::of::<Disallow>("s3/disallow")];

/// Longest policy, as in AWS: the owner can put back what it gets.
const POLICY_BYTES_MAX: usize = 20 << 10;
/// How the `Sid`s of a grant begin. Its user and prefix follow in hexadecimal, as they may have only letters and digits.
const SIDS: [&str; 3] = ["DrystoneObjects", "DrystoneListing", "DrystoneBucket"];
/// What a reader may do with objects. Everybody gets only the first.
const READ: [&str; 3] = ["s3:GetObject", "s3:GetObjectVersion", "s3:GetObjectTagging"];
/// What a writer may do, too. Old versions and locks are for the owner to change.
const WRITE: [&str; 6] = [
    "s3:PutObject",
    "s3:DeleteObject",
    "s3:PutObjectTagging",
    "s3:DeleteObjectTagging",
    "s3:AbortMultipartUpload",
    "s3:ListMultipartUploadParts",
];

/// Somebody, and a part of a bucket.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[command(group = ArgGroup::new("whom").required(true))]
pub struct GrantArgs {
    /// The bucket, or the objects in it whose keys begin so, as `BUCKET[/PREFIX]`. A new grant's prefix ends with / or *.
    #[arg(value_name = "BUCKET[/PREFIX]")]
    pub path: String,
    /// A user who has an access key.
    #[arg(long, value_name = "USER", group = "whom", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub to: Option<String>,
    /// Everybody, without a key: they may read objects whose keys they know.
    #[arg(long, group = "whom")]
    #[serde(default)]
    pub public: bool,
    /// The store [default: the only one].
    #[arg(long, value_name = "NAME")]
    pub store: Option<String>,
}

impl GrantArgs {
    fn parse(&self) -> Result<Grant, Error> {
        let is_clear = self.to.is_none() == self.public && self.to.as_deref() != Some("");
        require(is_clear, "tell who is meant", "give to or public")?;
        Ok(Grant::new(&self.path, self.to.clone()))
    }
}

struct Grant {
    bucket: String,
    /// How the objects' keys begin.
    prefix: String,
    /// `None` means everybody, without a signature.
    user: Option<String>,
}

/// A grant that a policy has.
#[derive(Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[schemars(rename = "ShownGrant")]
pub struct GrantSummary {
    /// The user; null means everybody.
    pub user: Option<String>,
    /// How the keys begin, safe for a terminal.
    pub prefix: String,
    /// Nothing may be changed.
    pub read_only: bool,
}

impl std::fmt::Display for GrantSummary {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.user {
            Some(user) => write!(f, "user {user}")?,
            None => write!(f, "everybody")?,
        }
        f.write_str(if self.read_only { " may read " } else { " may read and write " })?;

        if self.prefix.is_empty() {
            write!(f, "all objects")
        } else {
            write!(f, "the objects that begin with '{}'", self.prefix)
        }
    }
}

struct PolicyDocument {
    /// All members but `Statement`.
    rest: Map<String, Value>,
    statements: Vec<Value>,
}

fn parse(policy: Option<&str>) -> Result<PolicyDocument, Error> {
    let unreadable = |error: serde_json::Error| Error::Volume {
        what: "read the bucket's policy".into(),
        why: error.to_string(),
    };

    let mut rest: Map<String, Value> =
        serde_json::from_str(policy.unwrap_or(r#"{"Version": "2012-10-17"}"#)).map_err(unreadable)?;
    let statements = match rest.remove("Statement") {
        Some(Value::Array(statements)) => statements,
        one => Vec::from_iter(one),
    };
    Ok(PolicyDocument { rest, statements })
}

/// The user and prefix of a statement that was written here, in hexadecimal.
fn sid_suffix_of(statement: &Value) -> Option<&str> {
    SIDS.iter().find_map(|start| statement["Sid"].as_str()?.strip_prefix(start))
}

fn grant_of(statement: &Value) -> Option<GrantSummary> {
    let suffix = statement["Sid"].as_str()?.strip_prefix(SIDS[0])?;
    let user_and_prefix = printable(&hex::decode(suffix).ok()?);
    let (user, prefix) = user_and_prefix.split_once('/')?;
    let read_only = !statement["Action"].as_array()?.contains(&WRITE[0].into());
    Some(GrantSummary {
        user: if user.is_empty() { None } else { Some(user.to_owned()) },
        prefix: prefix.to_owned(),
        read_only,
    })
}

pub(crate) struct PolicySummary {
    pub grants: Vec<GrantSummary>,
    /// How many statements belong to no grant.
    pub other_statements: usize,
}

pub(crate) fn summarize(policy: Option<&str>) -> Result<PolicySummary, Error> {
    let statements = parse(policy)?.statements;
    let grants = statements.iter().filter_map(grant_of).collect();
    let other_statements = statements.iter().filter(|statement| sid_suffix_of(statement).is_none()).count();
    Ok(PolicySummary { grants, other_statements })
}

impl Grant {
    /// `path` is `BUCKET[/PREFIX]`, which may begin with `s3://` and end with `*`.
    fn new(path: &str, user: Option<String>) -> Self {
        let path = path.strip_prefix("s3://").unwrap_or(path);
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        let prefix = prefix.strip_suffix('*').unwrap_or(prefix);
        Self { bucket: bucket.to_owned(), prefix: prefix.to_owned(), user }
    }

    fn sid_suffix(&self) -> String {
        let user_and_prefix = format!("{}/{}", self.user.as_deref().unwrap_or_default(), self.prefix);
        hex::encode(user_and_prefix)
    }

    fn statements(&self, read_only: bool) -> Vec<Value> {
        let bucket = format!("arn:aws:s3:::{}", self.bucket);
        let prefix = &self.prefix;
        let principal = match &self.user {
            Some(user) => json!({"AWS": format!("arn:aws:iam:::user/{user}")}),
            None => json!("*"),
        };

        let statement = |sid: &str, actions: &[&str], resource: &str| {
            json!({
                "Sid": sid.to_owned() + &self.sid_suffix(),
                "Effect": "Allow",
                "Principal": principal,
                "Action": actions,
                "Resource": resource,
            })
        };

        let [objects_sid, listing_sid, bucket_sid] = SIDS;
        let objects_arn = format!("{bucket}/{prefix}*");
        if self.user.is_none() {
            return vec![statement(objects_sid, &READ[..1], &objects_arn)];
        }

        let mut listing = statement(listing_sid, &["s3:ListBucket", "s3:ListBucketVersions"], &bucket);
        let mut bucket_actions = vec!["s3:GetBucketLocation", "s3:GetBucketVersioning"];
        if !prefix.is_empty() {
            listing["Condition"] = json!({"StringLike": {"s3:prefix": format!("{prefix}*")}});
        } else if !read_only {
            bucket_actions.push("s3:ListBucketMultipartUploads");
        }

        let mut actions = READ.to_vec();
        if !read_only {
            actions.extend(WRITE);
        }
        vec![
            statement(objects_sid, &actions, &objects_arn),
            listing,
            statement(bucket_sid, &bucket_actions, &bucket),
        ]
    }

    /// A policy with these statements in place of this grant's. One without statements is none.
    fn replace_in(&self, policy: Option<&str>, new: Vec<Value>) -> Result<Option<String>, Error> {
        let PolicyDocument { mut rest, mut statements } = parse(policy)?;
        let suffix = self.sid_suffix();
        statements.retain(|statement| sid_suffix_of(statement) != Some(&suffix));
        statements.extend(new);
        if statements.is_empty() {
            return Ok(None);
        }

        rest.insert("Statement".to_owned(), statements.into());
        Ok(Some(Value::from(rest).to_string()))
    }

    fn note(&self, action: NoteAction) -> Note {
        let note = Note::new(action)
            .with("bucket", &self.bucket)
            .with("prefix", Some(&self.prefix).filter(|prefix| !prefix.is_empty()));
        note.with("user", &self.user).with("public", self.user.is_none().then_some(true))
    }
}

/// A new policy that is not stored yet.
pub struct PolicyEdit {
    grant: Grant,
    store: Store,
    bucket: BucketId,
    was: Option<String>,
    text: Option<String>,
}

impl PolicyEdit {
    /// Refused if somebody else has changed the policy meanwhile.
    fn commit(self, cluster: &mut Cluster, context: &dyn Context, note: Note) -> Result<(), Error> {
        let setting =
            BucketSetting::Document { name: POLICY.to_owned(), text: self.text, was: Some(self.was) };
        self.store.call::<()>(Op::SetBucket { bucket: self.bucket, setting })?;
        audit(cluster, context, self.store.id, note);
        Ok(())
    }
}

/// Lets a user read and write a part of a bucket, or lets everybody read it. It takes the place of an equal grant.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Allow {
    #[command(flatten)]
    #[serde(flatten)]
    pub grant: GrantArgs,
    /// Let the user change nothing; everybody never may.
    #[arg(long)]
    #[serde(default)]
    pub read_only: bool,
}

impl Allow {
    fn summary(&self, grant: &Grant) -> GrantSummary {
        let Grant { user, prefix, .. } = grant;
        GrantSummary {
            user: user.clone(),
            prefix: printable(prefix.as_bytes()),
            read_only: self.read_only || user.is_none(),
        }
    }
}

impl Operation for Allow {
    const ROLE: RequiredRole = RequiredRole::Client;
    type Subject = PolicyEdit;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let grant = self.grant.parse()?;
        let what = format!("allow access to bucket {}", grant.bucket);
        // A policy would read these as patterns and variables.
        if grant.prefix.contains(['*', '?', '$']) || grant.prefix.len() > KEY_BYTES_MAX {
            let why =
                format!("a prefix is how keys begin: at most {KEY_BYTES_MAX} bytes, without '*', '?' or '$'");
            return Err(Error::refused(what, why));
        }

        let path = &self.grant.path;
        if !grant.prefix.is_empty() && !path.ends_with(['/', '*']) {
            let why = format!("write {path}/ for that folder, or '{path}*' for all keys that begin so");
            return Err(Error::refused(what, why));
        }

        let store = Store::to_change(cluster, self.grant.store.as_deref(), "allow access in")?;
        let (bucket, was) = store.bucket(&grant.bucket)?;
        if let Some(user) = &grant.user {
            store.check_user(user)?;
        }
        if grant.user.as_ref() == Some(&bucket.owner) {
            return Err(Error::refused(
                what,
                format!("user {} owns it, and may do anything there", bucket.owner),
            ));
        }

        let text = grant.replace_in(was.as_deref(), grant.statements(self.read_only))?;
        if text.as_ref().is_some_and(|text| text.len() > POLICY_BYTES_MAX) {
            let why = format!(
                "its policy would have more than {POLICY_BYTES_MAX} bytes: give several users one statement there"
            );
            return Err(Error::refused(what, why));
        }

        let summary = self.summary(&grant);
        let edit = PolicyEdit { grant, store, bucket: bucket.id, was, text };
        if self.grant.public {
            return Ok(Planned::Confirm(edit, Plan::new(what, format!("{summary}, without a key"))));
        }
        Ok(Planned::Proceed(edit, Plan::new(what, summary.to_string())))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, edit: PolicyEdit) -> ApplyResult<Self> {
        let summary = self.summary(&edit.grant);
        let text = format!("bucket {}: {summary}", edit.grant.bucket);

        let note = edit.grant.note(NoteAction::Allowed).with("read_only", summary.read_only.then_some(true));
        edit.commit(cluster, context, note)?;
        done(text)
    }
}

/// Ends what `s3/allow` has given.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Disallow {
    #[command(flatten)]
    #[serde(flatten)]
    pub grant: GrantArgs,
}

impl Operation for Disallow {
    const ROLE: RequiredRole = RequiredRole::Client;
    type Subject = PolicyEdit;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let grant = self.grant.parse()?;
        let store = Store::to_change(cluster, self.grant.store.as_deref(), "end access in")?;
        let (bucket, was) = store.bucket(&grant.bucket)?;

        let suffix = grant.sid_suffix();
        let statements = parse(was.as_deref())?.statements;
        if !statements.iter().any(|statement| sid_suffix_of(statement) == Some(&suffix)) {
            let given = summarize(was.as_deref())?.grants;
            let why =
                format!("`drystone s3 allow` has not given just that. It has given: {}", some_of(&given));
            return Err(Error::refused(format!("end access to bucket {}", bucket.name), why));
        }

        let text = grant.replace_in(was.as_deref(), Vec::new())?;
        let remaining = summarize(text.as_deref())?.grants;
        let plan = Plan::new(
            format!("end an access to bucket {}", grant.bucket),
            format!("these grants stay: {}", some_of(&remaining)),
        );
        Ok(Planned::Proceed(PolicyEdit { grant, store, bucket: bucket.id, was, text }, plan))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, edit: PolicyEdit) -> ApplyResult<Self> {
        let PolicySummary { grants: remaining, other_statements } = summarize(edit.text.as_deref())?;
        let mut outcome = done(format!("bucket {}: that access has ended", edit.grant.bucket))?;
        for grant in remaining {
            if grant.user.is_none() || grant.user == edit.grant.user {
                outcome.notes.push(format!("as before, {grant}"));
            }
        }

        if other_statements > 0 {
            outcome.notes.push(format!(
                "{} of its policy may allow it still",
                counted(other_statements, "other statement", "other statements")
            ));
        }

        let note = edit.grant.note(NoteAction::Disallowed);
        edit.commit(cluster, context, note)?;
        Ok(outcome)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_replaces_only_itself() {
        let foreign = json!({"Id": "mine", "Statement": {"Sid": "x", "Effect": "Deny"}}).to_string();
        let bob = Grant::new("s3://b/ü/", Some("bob".into()));
        let everybody = Grant::new("s3://b/ü/", None);
        let mut policy = Some(foreign);

        for (grant, read_only) in [(&bob, true), (&everybody, false), (&bob, false)] {
            policy = grant.replace_in(policy.as_deref(), grant.statements(read_only)).unwrap();
        }

        let PolicySummary { grants, other_statements } = summarize(policy.as_deref()).unwrap();
        let expected = [
            "everybody may read the objects that begin with 'ü/'",
            "user bob may read and write the objects that begin with 'ü/'",
        ];
        assert_eq!(
            (Vec::from_iter(grants.iter().map(GrantSummary::to_string)), other_statements),
            (expected.map(String::from).to_vec(), 1)
        );

        for grant in [&bob, &everybody] {
            policy = grant.replace_in(policy.as_deref(), Vec::new()).unwrap();
        }

        let remaining: Value = policy.unwrap().parse().unwrap();
        assert_eq!(remaining, json!({"Id": "mine", "Statement": [{"Sid": "x", "Effect": "Deny"}]}));
        let only = bob.replace_in(None, bob.statements(true)).unwrap();
        assert_eq!(bob.replace_in(only.as_deref(), Vec::new()).unwrap(), None);
    }
}
