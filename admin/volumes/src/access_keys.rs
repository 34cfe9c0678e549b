//! The keys with which S3's clients sign. Each belongs to a user, who exists by having one.

use crate::store::Store;
use admin::Error;
use admin::cluster::Cluster;
use admin::context::Context;
use admin::files::ShownStore;
use admin::operations::leader::{AtLeader, Made};
use admin::operations::{Done, Name, Outcome, done};
use admin::plan::Plan;
use meta::note::{Act, Note};
use meta::txn::{AdminError, quoted, some_of};
use s3_protocol::{AccessKey, Begin, Begun, Error as Refusal, NAME_BYTES_MAX, Op, make};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use support_os::random_bytes;

/// Longest name of a user, as in AWS.
const USER_BYTES_MAX: usize = 64;
/// Shortest secret that is taken over.
const SECRET_BYTES_MIN: usize = 8;
/// Any region is accepted. Clients that need one know this one.
const REGION: &str = "us-east-1";
/// Those of an id, and those of a secret. Neither needs quotes in a shell, or escapes in a URL.
const LETTERS: [&[u8]; 2] =
    [b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567", b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789"];

/// An access key without its secret.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "ShownAccessKey")]
pub struct ShownKey {
    /// Its id.
    pub access_key: String,
    /// Whose it is.
    pub user: String,
    /// Whether it may create buckets.
    pub may_create_buckets: bool,
    /// Milliseconds since 1970.
    pub created_ms: u64,
}

/// The access keys of a store, by user and age.
pub fn list(cluster: &mut Cluster, store: Option<&str>) -> Result<Vec<ShownKey>, Error> {
    let mut all = Store::to_read(cluster, store, "list the access keys of")?.keys(None)?;
    all.sort_by(|one, other| (&one.user, one.created_ms).cmp(&(&other.user, other.created_ms)));
    let show = |AccessKey { id, user, may_create_buckets, created_ms, .. }| ShownKey {
        access_key: id,
        user,
        may_create_buckets,
        created_ms,
    };
    Ok(all.into_iter().map(show).collect())
}

/// A key that clients have already, as from another server.
pub struct Given {
    id: String,
    secret: String,
}

impl std::fmt::Debug for Given {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "access key {}", self.id)
    }
}

fn is_word(text: &str, bytes_max: usize, further: &str) -> bool {
    (1..=bytes_max).contains(&text.len())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || further.contains(c))
}

impl Given {
    /// Refuses what no client could sign with. The error repeats neither: they may have been swapped.
    pub fn new(id: &str, secret: &str) -> Result<Self, Error> {
        let why = if !is_word(id, NAME_BYTES_MAX, "._@-") {
            format!("its id has 1 to {NAME_BYTES_MAX} letters, digits, '.', '_', '@' or '-'")
        } else if !(SECRET_BYTES_MIN..=NAME_BYTES_MAX).contains(&secret.len())
            || secret.contains(char::is_control)
        {
            format!("its secret is one line of {SECRET_BYTES_MIN} to {NAME_BYTES_MAX} bytes")
        } else {
            return Ok(Self { id: id.to_owned(), secret: secret.to_owned() });
        };
        Err(Error::refused("take over that access key", why))
    }
}

fn random_text<const N: usize>(letters: &[u8]) -> Result<String, Error> {
    let letter = |byte: u8| letters.iter().cycle().nth(byte.into()).copied().map(char::from);
    Ok(random_bytes::<N>()?.into_iter().filter_map(letter).collect())
}

/// Gives a user an access key, beside those that it has.
#[derive(Debug, Default)]
pub struct Create {
    /// The store, unless there is only one.
    pub store: Option<String>,
    /// The user, who may be new.
    pub user: String,
    /// The key may create no buckets: it reaches those that its user owns, or is allowed to use. So it is if none of the user's
    /// other keys may.
    pub no_buckets: bool,
    /// In place of a random one.
    pub given: Option<Given>,
}

/// All that a client needs.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "NewAccessKey")]
pub struct NewKey {
    /// The store.
    pub store: String,
    /// Whose it is.
    pub user: String,
    /// Its id.
    pub access_key: String,
    /// Unless it was given. No command shows it again.
    pub secret_key: Option<String>,
    /// Whether it may create buckets.
    pub may_create_buckets: bool,
    /// That of the store, if a service answers for it.
    pub endpoint: Option<String>,
    /// For clients that want one.
    pub region: &'static str,
}

impl NewKey {
    /// Lines for a shell, after which aws, rclone and restic work.
    fn exports(&self, secret: &str) -> String {
        let own = [
            ("AWS_ACCESS_KEY_ID", &*self.access_key),
            ("AWS_SECRET_ACCESS_KEY", secret),
            ("AWS_DEFAULT_REGION", REGION),
        ];
        let mut lines = Vec::from_iter(own.map(|(name, value)| format!("export {name}={}", quoted(value))));
        if let Some(url) = self.endpoint.as_deref().map(quoted) {
            let remote = "RCLONE_CONFIG_DRYSTONE";
            lines.push(format!("export AWS_ENDPOINT_URL={url}"));
            lines.push(format!(
                "export {remote}_TYPE=s3 {remote}_PROVIDER=Other {remote}_LIST_URL_ENCODE=true"
            ));
            lines.push(format!("export {remote}_ENV_AUTH=true {remote}_ENDPOINT={url}"));
        }
        lines.join("\n")
    }
}

impl AtLeader for Create {
    const NAME: Name = Name::CreateAccessKey;
    type Subject = (Store, ShownStore);
    type Reply = NewKey;

    fn plan(&self, cluster: &mut Cluster) -> Result<(Self::Subject, Option<Plan>), Error> {
        if !is_word(&self.user, USER_BYTES_MAX, "+=,.@_-") {
            let why =
                format!("a user's name has 1 to {USER_BYTES_MAX} letters, digits, or any of + = , . @ _ -");
            return Err(Error::refused(format!("make an access key for {:?}", self.user), why));
        }
        let store = Store::to_change(cluster, self.store.as_deref(), "make an access key in")?;
        let shown = ShownStore::one(cluster, store.id)?;
        Ok(((store, shown), None))
    }

    fn foresee(&self, (store, _): &Self::Subject) -> Result<Option<Plan>, Error> {
        let (user, own) = (&self.user, store.keys(Some(&self.user))?);
        let what = format!("give user {user} an access key in store {}", store.name);
        Ok(Some(Plan::new(what, format!("the user has {} key(s) then", own.len() + 1))))
    }

    fn apply(&self, _: &dyn Context, (store, shown): Self::Subject) -> Made<NewKey> {
        let (id, secret) = match &self.given {
            Some(given) => (given.id.clone(), given.secret.clone()),
            None => (random_text::<20>(LETTERS[0])?, random_text::<40>(LETTERS[1])?),
        };
        let (user, own) = (&self.user, store.keys(Some(&self.user))?);
        // A key that replaces another gives no more than that did.
        let is_trusted = own.is_empty() || own.iter().any(|key| key.may_create_buckets);
        let (others, may_create_buckets) = (own.len(), is_trusted && !self.no_buckets);
        let key = make!(AccessKey {
            id: id.clone(),
            secret: secret.clone(),
            user: user.clone(),
            may_create_buckets
        });
        let taken = |why| {
            (why == Refusal::Exists)
                .then(|| AdminError::Exists { kind: "access key", name: id.clone() }.into())
        };
        store.ask::<()>(Op::AddAccessKey(key), taken)?;
        let note = Note::new(Act::CreatedAccessKey).with("user", user).with("access_key", &id);
        let said = format!("access key {id} of user {user} created in store {}", store.name);
        let reply = NewKey {
            store: store.name,
            user: user.clone(),
            access_key: id,
            secret_key: self.given.is_none().then_some(secret),
            may_create_buckets,
            endpoint: shown.endpoint.clone(),
            region: REGION,
        };
        let (text, how) = match &reply.secret_key {
            None => (said, None),
            Some(secret) => (
                reply.exports(secret),
                Some(format!(
                    "{said}; its secret is not shown again. With these lines in a shell:\n  \
                 aws --endpoint-url \"$AWS_ENDPOINT_URL\" s3 ls\n  rclone lsd drystone:\n  \
                 restic --repo \"s3:$AWS_ENDPOINT_URL/BUCKET\" init"
                )),
            ),
        };
        let mut outcome = Outcome::new(reply, text);
        let beside =
            (others > 0).then(|| format!("user {user} has {others} more key(s): see `drystone s3 key ls`"));
        let like = (!is_trusted).then(|| "like those, this one may create no buckets".to_owned());
        outcome.notes.extend([how, beside, like, shown.obstacle()].into_iter().flatten());
        Ok((outcome, store.id, note.with("no_buckets", (!may_create_buckets).then_some(true))))
    }
}

/// Ends an access key: no request that begins afterwards is accepted with it.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Remove {
    /// The store, unless there is only one.
    pub store: Option<String>,
    /// Its id, or the name of a user who has only one.
    pub key: String,
}

impl AtLeader for Remove {
    const NAME: Name = Name::RemoveAccessKey;
    type Subject = (Store, AccessKey);
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster) -> Result<(Self::Subject, Option<Plan>), Error> {
        let store = Store::to_change(cluster, self.store.as_deref(), "remove an access key of")?;
        let begun: Begun = store.call(Op::Begin(make!(Begin { access_key: Some(self.key.clone()) })))?;
        let own = store.keys(Some(begun.access_key.as_ref().map_or(&self.key, |key| &key.user)))?;
        let key = match (begun.access_key, &own[..]) {
            (Some(key), _) => key,
            (None, [only]) => only.clone(),
            (None, []) => return Err(Error::not_found("access key", &self.key)),
            (None, all) => {
                let why = format!("name one of {}", some_of(&Vec::from_iter(all.iter().map(|key| &key.id))));
                return Err(Error::refused(format!("tell which key of user {} is meant", self.key), why));
            }
        };
        let effect = "clients and presigned URLs that use it are refused from then on";
        let mut plan = Plan::new(format!("remove {key:?}"), effect.to_owned());
        let last = "it is the user's last: its buckets and rights stay, for the next key of that name";
        plan.effects.extend((own.len() == 1).then(|| last.to_owned()));
        Ok(((store, key), Some(plan)))
    }

    fn apply(&self, _: &dyn Context, (store, key): Self::Subject) -> Made<Done> {
        store.call::<()>(Op::RemoveAccessKey(key.id.clone()))?;
        let note = Note::new(Act::RemovedAccessKey).with("user", &key.user).with("access_key", &key.id);
        Ok((done(format!("{key:?} removed"))?, store.id, note))
    }
}
