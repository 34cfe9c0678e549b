//! The keys with which S3's clients sign. Each belongs to a user, who exists by having one.

use crate::leader::audit;
use crate::store::Store;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::files::StoreDetails;
use admin_cluster::operation::fields::SecretText;
use admin_cluster::operation::{
    ApplyResult, Definition, Done, Fields, Operation, Outcome, PlanResult, Planned, RequiredRole, done,
};
use admin_cluster::plan::Plan;
use clap::Args;
use meta::note::{Note, NoteAction};
use meta::txn::{counted, quoted, some_of};
use s3_protocol::{AccessKey, BeginReply, BeginRequest, NAME_BYTES_MAX, Op};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use support_os::random_bytes;

pub(super) const OPERATIONS: &[Definition] = &[
    Definition::of::<Create>("s3/key-create").substituting(secret_file_flag),
    Definition::of::<Remove>("s3/key-rm"),
];

/// Longest name of a user, as in AWS.
const USER_BYTES_MAX: usize = 64;
/// Shortest secret that is taken over.
const SECRET_BYTES_MIN: usize = 8;
/// Any region is accepted. Clients that need one know this one.
const REGION: &str = "us-east-1";
/// The alphabets of new keys. Neither needs quotes in a shell, or escapes in a URL.
const ID_ALPHABET: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";
const SECRET_ALPHABET: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789";
/// The lengths of new keys, as in AWS.
const ID_BYTES: usize = 20;
const SECRET_BYTES: usize = 40;

/// An access key without its secret.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "ShownAccessKey")]
pub struct AccessKeyInfo {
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
pub fn list(cluster: &mut Cluster, store: Option<&str>) -> Result<Vec<AccessKeyInfo>, Error> {
    let mut keys = Store::to_read(cluster, store, "list the access keys of")?.keys(None)?;
    keys.sort_by(|one, other| (&one.user, one.created_ms).cmp(&(&other.user, other.created_ms)));

    let without_secret = |AccessKey { id, user, may_create_buckets, created_ms, .. }| AccessKeyInfo {
        access_key: id,
        user,
        may_create_buckets,
        created_ms,
    };
    Ok(keys.into_iter().map(without_secret).collect())
}

/// What a client signs with.
struct KeyPair {
    id: String,
    secret: String,
}

fn is_valid_name(text: &str, bytes_max: usize, punctuation: &str) -> bool {
    (1..=bytes_max).contains(&text.len())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

pub(crate) fn check_user_name(user: &str) -> Result<(), Error> {
    if !is_valid_name(user, USER_BYTES_MAX, "+=,.@_-") {
        let why = format!("a user's name has 1 to {USER_BYTES_MAX} letters, digits, or any of + = , . @ _ -");
        return Err(Error::refused(format!("make an access key for {user:?}"), why));
    }
    Ok(())
}

impl KeyPair {
    fn random() -> Result<Self, Error> {
        Ok(Self {
            id: random_text::<ID_BYTES>(ID_ALPHABET)?,
            secret: random_text::<SECRET_BYTES>(SECRET_ALPHABET)?,
        })
    }

    /// Refuses what no client could sign with. The error repeats neither: they may have been swapped.
    fn imported(id: &str, secret: &str) -> Result<Self, Error> {
        const WHAT: &str = "take over that access key";

        if !is_valid_name(id, NAME_BYTES_MAX, "._@-") {
            let why = format!("its id has 1 to {NAME_BYTES_MAX} letters, digits, '.', '_', '@' or '-'");
            return Err(Error::refused(WHAT, why));
        }

        let has_valid_length = (SECRET_BYTES_MIN..=NAME_BYTES_MAX).contains(&secret.len());
        if !has_valid_length || secret.contains(char::is_control) {
            let why = format!("its secret is one line of {SECRET_BYTES_MIN} to {NAME_BYTES_MAX} bytes");
            return Err(Error::refused(WHAT, why));
        }
        Ok(Self { id: id.to_owned(), secret: secret.to_owned() })
    }
}

/// Refuses a key that could not be taken over.
pub fn check_imported(id: &str, secret: &str) -> Result<(), Error> {
    KeyPair::imported(id, secret).map(drop)
}

fn random_text<const N: usize>(alphabet: &[u8]) -> Result<String, Error> {
    let letter = |byte: u8| alphabet.iter().cycle().nth(byte.into()).copied().map(char::from);
    Ok(random_bytes::<N>()?.into_iter().filter_map(letter).collect())
}

/// Gives a user an access key, beside those that it has.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[group(skip)]
pub struct Create {
    /// The user, who need not exist yet.
    pub user: String,
    /// The store [default: the only one].
    #[arg(long, value_name = "NAME")]
    pub store: Option<String>,
    /// The key may create no buckets; so it is anyway if none of the user's other keys may.
    #[arg(long)]
    #[serde(default)]
    pub no_buckets: bool,
    /// Take over a key that clients have already: its id.
    #[arg(long, value_name = "ID")]
    pub access_key: Option<String>,
    /// The secret of that key.
    #[arg(skip)]
    pub secret_key: Option<SecretText>,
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
    /// Its secret, unless the request gave that. No command shows it again.
    pub secret_key: Option<String>,
    /// Whether it may create buckets.
    pub may_create_buckets: bool,
    /// The store's endpoint, if a service answers for it.
    pub endpoint: Option<String>,
    /// The region, for clients that want one.
    pub region: &'static str,
    /// Lines for a shell, after which aws, rclone and restic work. Null if the request gave the secret.
    pub shell: Option<String>,
}

impl NewKey {
    fn into_outcome(self) -> Outcome<Self> {
        let created =
            format!("access key {} of user {} created in store {}", self.access_key, self.user, self.store);
        let Some(text) = self.shell.clone() else { return Outcome::new(self, created) };

        let usage = format!(
            "{created}; its secret is not shown again. With these lines in a shell:\n  \
             aws --endpoint-url \"$AWS_ENDPOINT_URL\" s3 ls\n  rclone lsd drystone:\n  \
             restic --repo \"s3:$AWS_ENDPOINT_URL/BUCKET\" init"
        );
        Outcome { text, reply: self, notes: vec![usage] }
    }
}

/// Lines for a shell, after which aws, rclone and restic work.
pub fn shell_exports(access_key: &str, secret: &str, endpoint: Option<&str>) -> String {
    let variables = [
        ("AWS_ACCESS_KEY_ID", access_key),
        ("AWS_SECRET_ACCESS_KEY", secret),
        ("AWS_DEFAULT_REGION", REGION),
    ];
    let mut lines = Vec::from_iter(variables.map(|(name, value)| format!("export {name}={}", quoted(value))));

    // The secret is not shown again, so lines without an endpoint must work once the shell has one.
    let url = endpoint.map(quoted);
    lines.extend(url.as_ref().map(|url| format!("export AWS_ENDPOINT_URL={url}")));
    let url = url.as_deref().unwrap_or("\"${AWS_ENDPOINT_URL-}\"");

    let remote = "RCLONE_CONFIG_DRYSTONE";
    lines.push(format!("export {remote}_TYPE=s3 {remote}_PROVIDER=Other {remote}_LIST_URL_ENCODE=true"));
    lines.push(format!("export {remote}_ENV_AUTH=true {remote}_ENDPOINT={url}"));
    lines.join("\n")
}

fn secret_file_flag(fields: &Fields) -> Option<(&str, &str)> {
    fields.get("secret_key")?.is_string().then_some(("secret-file", "FILE"))
}

pub struct PlannedKey {
    store: Store,
    status: StoreDetails,
    pair: KeyPair,
    /// The keys that the user has already.
    others: Vec<AccessKey>,
}

impl Operation for Create {
    const ROLE: RequiredRole = RequiredRole::Client;
    type Subject = PlannedKey;
    type Reply = NewKey;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        let pair = match (&self.access_key, &self.secret_key) {
            (None, None) => KeyPair::random()?,
            (Some(id), Some(secret)) => KeyPair::imported(id, &secret.0)?,
            _ => return Err(Error::refused("take over a key", "give access_key and secret_key")),
        };
        check_user_name(&self.user)?;

        let store = Store::to_change(cluster, self.store.as_deref(), "make an access key in")?;
        let status = StoreDetails::read(cluster, store.id)?;
        let others = store.keys(Some(&self.user))?;
        // In a real run the leader refuses this.
        if context.is_dry_run()
            && self.access_key.is_some()
            && store.keys(None)?.iter().any(|key| key.id == pair.id)
        {
            return Err(meta::txn::AdminError::Exists { kind: "access key", name: pair.id }.into());
        }

        let what = format!("give user {} an access key in store {}", self.user, store.name);
        let plan = Plan::new(what, format!("the user has {} then", counted(others.len() + 1, "key", "keys")));
        Ok(Planned::Proceed(PlannedKey { store, status, pair, others }, plan))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, planned: PlannedKey) -> ApplyResult<Self> {
        let PlannedKey { store, status, pair: KeyPair { id, secret }, others } = planned;
        let user = &self.user;

        // A key that replaces another gives no more than that did.
        let is_trusted = others.is_empty() || others.iter().any(|key| key.may_create_buckets);
        let may_create_buckets = is_trusted && !self.no_buckets;
        let key = AccessKey {
            id: id.clone(),
            secret: secret.clone(),
            user: user.clone(),
            may_create_buckets,
            created_ms: 0,
        };
        store.create(Op::AddAccessKey(key), "access key", &id)?;

        let note = Note::new(NoteAction::CreatedAccessKey)
            .with("user", user)
            .with("access_key", &id)
            .with("no_buckets", (!may_create_buckets).then_some(true));
        audit(cluster, context, store.id, note);

        let secret_key = self.secret_key.is_none().then_some(secret);
        let shell = secret_key.as_ref().map(|secret| shell_exports(&id, secret, status.endpoint.as_deref()));
        let reply = NewKey {
            store: store.name,
            user: user.clone(),
            access_key: id,
            secret_key,
            may_create_buckets,
            endpoint: status.endpoint.clone(),
            region: REGION,
            shell,
        };

        let mut outcome = reply.into_outcome();
        if !others.is_empty() {
            outcome.notes.push(format!(
                "user {user} has {}: see `drystone s3 key ls`",
                counted(others.len(), "more key", "more keys")
            ));
        }
        if !is_trusted {
            outcome.notes.push("like those, this one may create no buckets".to_owned());
        }

        outcome.notes.extend(status.obstacle());
        Ok(outcome)
    }
}

/// Ends an access key: no request that begins afterwards is accepted with it.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Remove {
    /// Its id, or a user who has only one.
    #[arg(value_name = "ID|USER")]
    pub key: String,
    /// The store [default: the only one].
    #[arg(long, value_name = "NAME")]
    pub store: Option<String>,
}

impl Operation for Remove {
    const ROLE: RequiredRole = RequiredRole::Client;
    type Subject = (Store, AccessKey);
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let store = Store::to_change(cluster, self.store.as_deref(), "remove an access key of")?;
        let request = BeginRequest { access_key: Some(self.key.clone()), ..BeginRequest::default() };
        let reply: BeginReply = store.call(Op::Begin(request))?;

        // A name that is not a key's id is taken for a user's.
        let user = reply.access_key.as_ref().map_or(&self.key, |key| &key.user);
        let user_keys = store.keys(Some(user))?;
        let key = match (reply.access_key, &user_keys[..]) {
            (Some(key), _) => key,
            (None, [only]) => only.clone(),
            (None, []) => return Err(Error::not_found("access key", &self.key)),
            (None, keys) => {
                let why = format!("name one of {}", some_of(&Vec::from_iter(keys.iter().map(|key| &key.id))));
                return Err(Error::refused(format!("tell which key of user {} is meant", self.key), why));
            }
        };

        let effect = "clients and presigned URLs that use it are refused from then on";
        let mut plan = Plan::new(format!("remove {key:?}"), effect.to_owned());
        let last_key_note =
            "it is the user's last: its buckets and rights stay, for the next key of that name";
        if user_keys.len() == 1 {
            plan.effects.push(last_key_note.to_owned());
        }
        Ok(Planned::Confirm((store, key), plan))
    }

    fn apply(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        (store, key): Self::Subject,
    ) -> ApplyResult<Self> {
        revoke(cluster, context, &store, &key)?;
        done(format!("{key:?} removed"))
    }
}

pub(crate) fn revoke(
    cluster: &mut Cluster,
    context: &dyn Context,
    store: &Store,
    key: &AccessKey,
) -> Result<(), Error> {
    store.call::<()>(Op::RemoveAccessKey(key.id.clone()))?;

    let note = Note::new(NoteAction::RemovedAccessKey).with("user", &key.user).with("access_key", &key.id);
    audit(cluster, context, store.id, note);
    Ok(())
}
