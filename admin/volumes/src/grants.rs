//! Who may use a bucket beside its owner, written as statements of its policy. Their `Sid`s say whom and what they are for; all
//! other statements stay as they are.

use crate::leader::text;
use crate::store::Store;
use admin::Error;
use admin::cluster::Cluster;
use admin::context::Context;
use admin::operations::leader::{AtLeader, Made};
use admin::operations::{Done, Name, done};
use admin::plan::Plan;
use meta::note::{Act, Note};
use meta::txn::some_of;
use s3_protocol::{BucketId, KEY_BYTES_MAX, Op, POLICY, Setting};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Map, Value, json};
use wire::ImageId;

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
#[derive(Clone, Debug, Default)]
pub struct Grant {
    /// The store, unless there is only one.
    pub store: Option<String>,
    /// The bucket.
    pub bucket: String,
    /// How the keys begin.
    pub prefix: String,
    /// `None`: everybody, without a signature.
    pub user: Option<String>,
}

/// A grant that a policy has.
#[derive(Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ShownGrant {
    /// `None`: everybody.
    pub user: Option<String>,
    /// How the keys begin, safe for a terminal.
    pub prefix: String,
    /// Nothing may be changed.
    pub read_only: bool,
}

impl std::fmt::Display for ShownGrant {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let who = self.user.as_ref().map_or("everybody".to_owned(), |user| format!("user {user}"));
        write!(f, "{who} may read{} ", if self.read_only { "" } else { " and write" })?;
        if self.prefix.is_empty() {
            write!(f, "all objects")
        } else {
            write!(f, "the objects that begin with '{}'", self.prefix)
        }
    }
}

/// A policy without its statements, and those.
fn parse(policy: Option<&str>) -> Result<(Map<String, Value>, Vec<Value>), Error> {
    let unreadable = |error: serde_json::Error| Error::Inside {
        what: "read the bucket's policy".into(),
        why: error.to_string(),
    };
    let mut rest: Map<String, Value> =
        serde_json::from_str(policy.unwrap_or(r#"{"Version": "2012-10-17"}"#)).map_err(unreadable)?;
    let statements = match rest.remove("Statement") {
        Some(Value::Array(all)) => all,
        one => Vec::from_iter(one),
    };
    Ok((rest, statements))
}

/// The user and prefix of a statement that was written here, in hexadecimal.
fn mark_of(statement: &Value) -> Option<&str> {
    SIDS.iter().find_map(|start| statement["Sid"].as_str()?.strip_prefix(start))
}

fn shown(statement: &Value) -> Option<ShownGrant> {
    let mark = statement["Sid"].as_str()?.strip_prefix(SIDS[0])?;
    let bytes = (0..mark.len()).step_by(2).map(|at| u8::from_str_radix(mark.get(at..at + 2)?, 16).ok());
    let whole = text(&bytes.collect::<Option<Vec<u8>>>()?);
    let (user, prefix) = whole.split_once('/')?;
    let read_only = !statement["Action"].as_array()?.contains(&WRITE[0].into());
    Some(ShownGrant {
        user: (!user.is_empty()).then(|| user.to_owned()),
        prefix: prefix.to_owned(),
        read_only,
    })
}

/// The grants in a policy, and how many other statements it has.
pub(crate) fn in_policy(policy: Option<&str>) -> Result<(Vec<ShownGrant>, usize), Error> {
    let (_, all) = parse(policy)?;
    Ok((all.iter().filter_map(shown).collect(), all.iter().filter(|it| mark_of(it).is_none()).count()))
}

impl Grant {
    /// Of `BUCKET[/PREFIX]`, which may begin with `s3://`.
    pub fn new(store: Option<String>, path: &str, user: Option<String>) -> Self {
        let path = path.strip_prefix("s3://").unwrap_or(path);
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        Self { store, bucket: bucket.to_owned(), prefix: prefix.to_owned(), user }
    }

    fn mark(&self) -> String {
        let whole = format!("{}/{}", self.user.as_deref().unwrap_or_default(), self.prefix);
        whole.bytes().map(|byte| format!("{byte:02x}")).collect()
    }

    fn statements(&self, read_only: bool) -> Vec<Value> {
        let (bucket, prefix) = (format!("arn:aws:s3:::{}", self.bucket), &self.prefix);
        let who = self
            .user
            .as_ref()
            .map_or(json!("*"), |user| json!({"AWS": format!("arn:aws:iam:::user/{user}")}));
        let statement = |sid: &str, actions: &[&str], resource: &str| json!({"Sid": sid.to_owned() + &self.mark(), "Effect": "Allow", "Principal": who, "Action": actions, "Resource": resource});
        let ([objects, listing, whole], keys) = (SIDS, format!("{bucket}/{prefix}*"));
        if self.user.is_none() {
            return vec![statement(objects, &READ[..1], &keys)];
        }
        let mut listing = statement(listing, &["s3:ListBucket", "s3:ListBucketVersions"], &bucket);
        let mut of_bucket = vec!["s3:GetBucketLocation", "s3:GetBucketVersioning"];
        if !prefix.is_empty() {
            listing["Condition"] = json!({"StringLike": {"s3:prefix": format!("{prefix}*")}});
        } else if !read_only {
            of_bucket.push("s3:ListBucketMultipartUploads");
        }
        let actions = [&READ[..], if read_only { &[] } else { &WRITE }].concat();
        vec![statement(objects, &actions, &keys), listing, statement(whole, &of_bucket, &bucket)]
    }

    /// A policy with these statements in place of this grant's. One without statements is none.
    fn edited(&self, policy: Option<&str>, new: Vec<Value>) -> Result<Option<String>, Error> {
        let ((mut rest, mut all), mark) = (parse(policy)?, self.mark());
        all.retain(|statement| mark_of(statement) != Some(&mark));
        all.extend(new);
        if all.is_empty() {
            return Ok(None);
        }
        rest.insert("Statement".to_owned(), all.into());
        Ok(Some(Value::from(rest).to_string()))
    }

    fn note(&self, act: Act) -> Note {
        let note = Note::new(act)
            .with("bucket", &self.bucket)
            .with("prefix", Some(&self.prefix).filter(|it| !it.is_empty()));
        note.with("user", &self.user).with("public", self.user.is_none().then_some(true))
    }
}

/// A new policy that is not stored yet.
pub struct Edited {
    store: Store,
    bucket: BucketId,
    was: Option<String>,
    text: Option<String>,
}

impl Edited {
    /// Refused if somebody else has changed the policy meanwhile.
    fn put(self) -> Result<ImageId, Error> {
        let setting = Setting::Document { name: POLICY.to_owned(), text: self.text, was: Some(self.was) };
        self.store.call(Op::SetBucket { bucket: self.bucket, setting }).map(|()| self.store.id)
    }
}

/// Lets a user read and write a part of a bucket, or lets everybody read it. It takes the place of an equal grant.
#[derive(Debug, Default)]
pub struct Allow {
    /// Who, and what.
    pub grant: Grant,
    /// The user may change nothing. Everybody never may.
    pub read_only: bool,
}

impl Allow {
    fn shown(&self) -> ShownGrant {
        let Grant { user, prefix, .. } = &self.grant;
        ShownGrant {
            user: user.clone(),
            prefix: text(prefix.as_bytes()),
            read_only: self.read_only || user.is_none(),
        }
    }
}

impl AtLeader for Allow {
    const NAME: Name = Name::Allow;
    type Subject = Edited;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster) -> Result<(Edited, Option<Plan>), Error> {
        let (grant, what) = (&self.grant, format!("allow access to bucket {}", self.grant.bucket));
        // A policy would read these as patterns and variables.
        if grant.prefix.contains(['*', '?', '$']) || grant.prefix.len() > KEY_BYTES_MAX {
            let why =
                format!("a prefix is how keys begin: at most {KEY_BYTES_MAX} bytes, without '*', '?' or '$'");
            return Err(Error::refused(what, why));
        }
        let store = Store::to_change(cluster, grant.store.as_deref(), "allow access in")?;
        let (bucket, was) = store.bucket(&grant.bucket)?;
        grant.user.iter().try_for_each(|user| store.check_user(user))?;
        if grant.user.as_ref() == Some(&bucket.owner) {
            return Err(Error::refused(
                what,
                format!("user {} owns it, and may do anything there", bucket.owner),
            ));
        }
        let text = grant.edited(was.as_deref(), grant.statements(self.read_only))?;
        if text.as_ref().is_some_and(|text| text.len() > POLICY_BYTES_MAX) {
            let why = format!(
                "its policy would have more than {POLICY_BYTES_MAX} bytes: give several users one statement there"
            );
            return Err(Error::refused(what, why));
        }
        let plan = grant.user.is_none().then(|| Plan::new(what, format!("{}, without a key", self.shown())));
        Ok((Edited { store, bucket: bucket.id, was, text }, plan))
    }

    fn foresee(&self, _: &Edited) -> Result<Option<Plan>, Error> {
        Ok(Some(Plan::new(format!("allow access to bucket {}", self.grant.bucket), self.shown().to_string())))
    }

    fn apply(&self, _: &dyn Context, edited: Edited) -> Made<Done> {
        let note = self.grant.note(Act::Allowed).with("read_only", self.shown().read_only.then_some(true));
        Ok((done(format!("bucket {}: {}", self.grant.bucket, self.shown()))?, edited.put()?, note))
    }
}

/// Ends what [`Allow`] has given.
#[derive(Debug, Default)]
pub struct Disallow(pub Grant);

impl AtLeader for Disallow {
    const NAME: Name = Name::Disallow;
    type Subject = Edited;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster) -> Result<(Edited, Option<Plan>), Error> {
        let store = Store::to_change(cluster, self.0.store.as_deref(), "end access in")?;
        let ((bucket, was), mark) = (store.bucket(&self.0.bucket)?, self.0.mark());
        if !parse(was.as_deref())?.1.iter().any(|statement| mark_of(statement) == Some(&mark)) {
            let why = format!(
                "`drystone s3 allow` has not given just that. It has given: {}",
                some_of(&in_policy(was.as_deref())?.0)
            );
            return Err(Error::refused(format!("end access to bucket {}", bucket.name), why));
        }
        let text = self.0.edited(was.as_deref(), Vec::new())?;
        Ok((Edited { store, bucket: bucket.id, was, text }, None))
    }

    fn foresee(&self, edited: &Edited) -> Result<Option<Plan>, Error> {
        let left = format!("these grants stay: {}", some_of(&in_policy(edited.text.as_deref())?.0));
        Ok(Some(Plan::new(format!("end an access to bucket {}", self.0.bucket), left)))
    }

    fn apply(&self, _: &dyn Context, edited: Edited) -> Made<Done> {
        let (left, others) = in_policy(edited.text.as_deref())?;
        let mut outcome = done(format!("bucket {}: that access has ended", self.0.bucket))?;
        let still = left.iter().filter(|it| it.user.is_none() || it.user == self.0.user);
        outcome.notes.extend(still.map(|grant| format!("as before, {grant}")));
        outcome.notes.extend(
            (others > 0).then(|| format!("{others} other statement(s) of its policy may allow it still")),
        );
        Ok((outcome, edited.put()?, self.0.note(Act::Disallowed)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_replaces_only_itself() {
        let foreign = json!({"Id": "mine", "Statement": {"Sid": "x", "Effect": "Deny"}}).to_string();
        let [bob, everybody] = [Some("bob".into()), None].map(|user| Grant::new(None, "s3://b/ü/", user));
        let mut policy = Some(foreign);
        for (grant, read_only) in [(&bob, true), (&everybody, false), (&bob, false)] {
            policy = grant.edited(policy.as_deref(), grant.statements(read_only)).unwrap();
        }
        let (grants, others) = in_policy(policy.as_deref()).unwrap();
        let said = [
            "everybody may read the objects that begin with 'ü/'",
            "user bob may read and write the objects that begin with 'ü/'",
        ];
        assert_eq!(
            (Vec::from_iter(grants.iter().map(ShownGrant::to_string)), others),
            (said.map(String::from).to_vec(), 1)
        );
        for grant in [&bob, &everybody] {
            policy = grant.edited(policy.as_deref(), Vec::new()).unwrap();
        }
        let left: Value = policy.unwrap().parse().unwrap();
        assert_eq!(left, json!({"Id": "mine", "Statement": [{"Sid": "x", "Effect": "Deny"}]}));
        let only = bob.edited(None, bob.statements(true)).unwrap();
        assert_eq!(bob.edited(only.as_deref(), Vec::new()).unwrap(), None);
    }
}
