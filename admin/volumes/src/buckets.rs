//! A store's buckets, as its administrator sees and changes them.

use crate::grants::{self, GrantSummary, PolicySummary};
use crate::leader::{audit, printable};
use crate::master_key::MasterKeySource;
use crate::store::Store;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::files::describe_quota;
use admin_cluster::operation::fields::{OrNone, QuotaChange};
use admin_cluster::operation::{
    ApplyResult, Definition, Done, Operation, Outcome, PlanResult, Planned, RequiredRole, done, require,
};
use admin_cluster::plan::Plan;
use admin_cluster::units::{ByteSize, Count};
use clap::{ArgGroup, Args, ValueEnum};
use meta::note::{Note, NoteAction};
use meta::txn::{AdminError, counted};
use s3_http::AclSettings;
use s3_protocol::{
    BeginReply, Bucket, BucketSetting, DEFAULT_ENCRYPTION, ENCRYPTION, ListPage, ListQuery, ListScope, Op,
    PAGE_MAX, POLICY, Quota, Versioning, is_bucket_name,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub(super) const OPERATIONS: &[Definition] = &[
    Definition::of::<Create>("s3/bucket-create"),
    Definition::of::<Change>("s3/bucket-set"),
    Definition::of::<Remove>("s3/bucket-rm"),
];

/// Uploads that are shown of one bucket.
const UPLOADS_SHOWN_MAX: u32 = 100;

/// A bucket.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "ShownBucket")]
pub struct BucketSummary {
    /// Its name.
    pub name: String,
    /// The user who owns it.
    pub owner: String,
    /// Milliseconds since 1970.
    pub created_ms: u64,
    /// `off`, `enabled` or `suspended`.
    pub versioning: &'static str,
    /// Whether it has object lock.
    pub object_lock: bool,
    /// Whether its policy or its ACLs may let clients without an access key use some of it.
    pub public: bool,
    /// All versions, and delete markers.
    pub objects: u64,
    /// The bytes of its objects and uploads.
    pub used_bytes: u64,
    /// Multipart uploads that are neither complete nor aborted.
    pub uploads: u64,
    /// The bytes of those uploads' parts.
    pub upload_bytes: u64,
    /// The limit on its bytes.
    pub quota_bytes: Option<u64>,
    /// The limit on its objects.
    pub quota_objects: Option<u64>,
}

impl BucketSummary {
    fn read(store: &Store, bucket: Bucket) -> Result<Self, Error> {
        let public = store.are_public(std::slice::from_ref(&bucket))?.contains(&true);
        Ok(Self::new(bucket, public))
    }

    fn new(bucket: Bucket, public: bool) -> Self {
        let Bucket { name, owner, created_ms, usage, quota, .. } = bucket;
        Self {
            name,
            owner,
            created_ms,
            versioning: match bucket.versioning {
                Versioning::Off => "off",
                Versioning::Enabled => "enabled",
                _ => "suspended",
            },
            object_lock: bucket.is_lockable,
            public,
            objects: usage.objects,
            used_bytes: usage.bytes,
            uploads: usage.uploads,
            upload_bytes: usage.upload_bytes,
            quota_bytes: quota.bytes,
            quota_objects: quota.objects,
        }
    }

    /// Its quota in words.
    pub fn quota(&self) -> String {
        describe_quota(self.quota_bytes, self.quota_objects, "objects")
    }
}

/// All buckets of a store.
pub fn list(cluster: &mut Cluster, store: Option<&str>) -> Result<Vec<BucketSummary>, Error> {
    let store = Store::to_read(cluster, store, "list the buckets of")?;
    let buckets = store.list(|last: Option<&Bucket>| Op::Buckets {
        owner: None,
        prefix: String::new(),
        after: last.map(|last| last.name.clone()).unwrap_or_default(),
        limit: PAGE_MAX,
    })?;

    let public = store.are_public(&buckets)?;
    Ok(buckets.into_iter().zip(public).map(|(bucket, public)| BucketSummary::new(bucket, public)).collect())
}

/// A multipart upload that is not complete.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "ShownUpload")]
pub struct UploadSummary {
    /// The object's key, safe for a terminal.
    pub key: String,
    /// The upload's id, as S3 names it.
    pub upload_id: String,
    /// When it began, milliseconds since 1970.
    pub created_ms: u64,
    /// The bytes of its parts so far.
    pub used_bytes: u64,
}

/// A bucket with who may use it, and what is on its way into it.
#[derive(Debug, Serialize, JsonSchema)]
pub struct BucketInfo {
    #[serde(flatten)]
    pub bucket: BucketSummary,
    /// What `s3 allow` has written into its policy.
    pub allowed: Vec<GrantSummary>,
    /// How many statements others have written there.
    pub other_statements: usize,
    /// Whether new objects are encrypted without being asked to.
    pub encrypts_by_default: bool,
    /// Whether the canned ACL `public-read` takes effect.
    pub acls: bool,
    /// The first of its uploads.
    pub open_uploads: Vec<UploadSummary>,
}

/// Describes one bucket.
pub fn info(cluster: &mut Cluster, store: Option<&str>, name: &str) -> Result<BucketInfo, Error> {
    let store = Store::to_read(cluster, store, "look at a bucket of")?;
    let (bucket, found) = store.look_up_bucket(name)?;
    let query = ListQuery {
        bucket: bucket.id,
        scope: ListScope::Uploads(None),
        limit: UPLOADS_SHOWN_MAX,
        ..ListQuery::default()
    };

    let page: ListPage = store.call(Op::List(query))?;
    let uploads = page.entries.into_iter().map(|entry| UploadSummary {
        key: printable(entry.key.as_bytes()),
        upload_id: entry.upload.unwrap_or_default().to_string(),
        created_ms: entry.modified_ms,
        used_bytes: entry.size,
    });

    let PolicySummary { grants: allowed, other_statements } = grants::summarize(found.document(POLICY))?;
    Ok(BucketInfo {
        bucket: BucketSummary::read(&store, bucket)?,
        allowed,
        other_statements,
        encrypts_by_default: found.document(ENCRYPTION).is_some(),
        acls: AclSettings::of(&found).are_enabled(),
        open_uploads: uploads.collect(),
    })
}

/// Reads a bucket's name on the command line, also as S3's clients write it.
pub fn bucket_name(text: &str) -> Result<String, std::convert::Infallible> {
    Ok(text.strip_prefix("s3://").unwrap_or(text).trim_end_matches('/').to_owned())
}

/// Makes an empty bucket for a user.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Create {
    /// Its name.
    #[arg(value_parser = bucket_name)]
    pub name: String,
    /// The user who may do anything with it.
    #[arg(long, value_name = "USER")]
    pub owner: String,
    /// With object lock and versioning, for good.
    #[arg(long)]
    #[serde(default)]
    pub lock: bool,
    /// The store [default: the only one].
    #[arg(long, value_name = "NAME")]
    pub store: Option<String>,
}

/// Refuses what no bucket can be called.
pub fn check_bucket_name(name: &str) -> Result<(), Error> {
    if !is_bucket_name(name) {
        let why = "a bucket's name has 3 to 63 small letters, digits, '-' or '.', begins and ends with a letter or digit, \
                   and is not an IP address";
        return Err(Error::refused(format!("make bucket {name:?}"), why));
    }
    Ok(())
}

impl Operation for Create {
    const ROLE: RequiredRole = RequiredRole::Client;
    type Subject = Store;
    type Reply = BucketSummary;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        check_bucket_name(&self.name)?;

        let store = Store::to_change(cluster, self.store.as_deref(), "make a bucket in")?;
        store.check_user(&self.owner)?;
        match store.bucket(&self.name) {
            Ok(_) => return Err(AdminError::Exists { kind: "bucket", name: self.name.clone() }.into()),
            Err(Error::NotFound { .. }) => {}
            Err(error) => return Err(error),
        }

        let what = format!("create bucket {} in store {}", self.name, store.name);
        let mut plan = Plan::new(what, format!("user {} may do anything with it", self.owner));
        if self.lock {
            plan.extend(["it has object lock and versioning, for good"]);
        }
        Ok(Planned::Proceed(store, plan))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, store: Store) -> ApplyResult<Self> {
        let Self { name, owner, lock, .. } = self;
        let op = Op::CreateBucket { name: name.clone(), owner: owner.clone(), is_lockable: *lock };
        store.create(op, "bucket", name)?;
        let (bucket, _) = store.bucket(name)?;

        let note = Note::new(NoteAction::CreatedBucket)
            .with("bucket", name)
            .with("owner", owner)
            .with("object_lock", lock.then_some(true));
        let text = format!("bucket {name} of user {owner} created in store {}", store.name);
        audit(cluster, context, store.id, note);
        Ok(Outcome::new(BucketSummary::new(bucket, false), text))
    }
}

/// Versioning cannot be switched off again, only suspended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum VersioningChange {
    Enabled,
    Suspended,
}

/// A setting that is on or off.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "BucketSwitch")]
pub enum Switch {
    On,
    Off,
}

/// Limits a bucket, sets its versioning, encryption or ACLs, or gives it to another user. What is not given stays as it is.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[command(group = ArgGroup::new("setting").args(["quota", "max_objects", "owner", "versioning", "encryption", "acls"]).required(true).multiple(true))]
pub struct Change {
    /// Its name.
    #[arg(value_parser = bucket_name)]
    pub name: String,
    /// The most that its objects may take, like 500GiB, or `none`; old versions and uploads count, snapshots do not.
    #[arg(long, value_name = "SIZE|none")]
    pub quota: Option<OrNone<ByteSize>>,
    /// The most objects, with their old versions, or `none`.
    #[arg(long, value_name = "N|none")]
    pub max_objects: Option<OrNone<Count>>,
    /// Its new owner.
    #[arg(long, value_name = "USER")]
    pub owner: Option<String>,
    /// Whether objects that are replaced or deleted stay as old versions.
    #[arg(long)]
    pub versioning: Option<VersioningChange>,
    /// Whether new objects are encrypted with the master key without being asked to.
    #[arg(long)]
    pub encryption: Option<Switch>,
    /// Whether the canned ACL public-read makes an object public.
    #[arg(long)]
    pub acls: Option<Switch>,
    #[command(flatten)]
    #[serde(skip)]
    pub keys: MasterKeySource,
    /// The store [default: the only one].
    #[arg(long, value_name = "NAME")]
    pub store: Option<String>,
}

pub struct BucketChange {
    store: Store,
    bucket: Bucket,
    found: BeginReply,
    /// The whole quota from now on.
    quota: Quota,
}

impl Change {
    fn set_encryption(&self, change: &BucketChange, context: &dyn Context) -> Result<(), Error> {
        let BucketChange { store, bucket, found, .. } = change;
        let is_on = found.document(ENCRYPTION).is_some();
        let text = match self.encryption {
            Some(Switch::On) if !is_on => Some(DEFAULT_ENCRYPTION.to_owned()),
            Some(Switch::Off) if is_on => None,
            _ => return Ok(()),
        };

        // A default without a master key would stop all uploads. Once the store has one, this command does not need it.
        if text.is_some() {
            let present = store.client.block_on(async |gateway| gateway.master_key_id().await);
            if present.map_err(|why| store.error_for(why))?.is_none() {
                let masters = self.keys.read(context)?;
                let created =
                    store.client.block_on(async |gateway| gateway.current_store_key(&masters).await);
                created.map_err(|why| store.key_error(why))?;
            }
        }

        let setting = BucketSetting::Document { name: ENCRYPTION.to_owned(), text, was: None };
        store.call(Op::SetBucket { bucket: bucket.id, setting })
    }

    fn set_acls(&self, BucketChange { store, bucket, found, .. }: &BucketChange) -> Result<(), Error> {
        let present = AclSettings::of(found);
        let wanted = self.acls.map_or(present, |switch| present.with_enabled(switch == Switch::On));
        if wanted == present {
            return Ok(());
        }

        store.call(Op::SetBucket { bucket: bucket.id, setting: wanted.to_setting(found) })
    }
}

impl Operation for Change {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = BucketChange;
    type Reply = BucketSummary;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let change = QuotaChange::new(self.quota, self.max_objects)?;
        let has_switch = self.versioning.is_some() || self.encryption.is_some() || self.acls.is_some();
        require(self.owner.is_some() || has_switch || !change.is_empty(), "set no limit", "give one")?;

        let store = Store::to_change(cluster, self.store.as_deref(), "change a bucket of")?;
        let (bucket, found) = store.look_up_bucket(&self.name)?;
        if let Some(owner) = &self.owner {
            store.check_user(owner)?;
        }

        let quota = Quota {
            bytes: change.bytes_after(bucket.quota.bytes),
            objects: change.count_after(bucket.quota.objects),
        };

        let owner = self.owner.as_ref().unwrap_or(&bucket.owner);
        let limits = describe_quota(quota.bytes, quota.objects, "objects");
        let mut plan = Plan::new(
            format!("change bucket {}", bucket.name),
            format!("from now on: owner {owner}, quota {limits}"),
        );
        match self.versioning {
            Some(VersioningChange::Enabled) => plan.extend([
                "what is replaced or deleted stays as an old version, and counts against the quota",
            ]),
            Some(VersioningChange::Suspended) => {
                require(!bucket.is_lockable, "suspend versioning", "the bucket has object lock")?;
                plan.extend(["no more old versions are kept; those that exist stay"]);
            }
            None => {}
        }
        plan.extend(self.encryption.map(|switch| match switch {
            Switch::On => "new objects are encrypted, and are lost if the master key is; those that exist stay as they are",
            Switch::Off => "new objects are encrypted only if their clients ask for it",
        }));
        plan.extend(self.acls.map(|switch| match switch {
            Switch::On => "everybody may read the objects that have the ACL public-read",
            Switch::Off => "no ACL makes anything public",
        }));
        Ok(Planned::Proceed(BucketChange { store, bucket, found, quota }, plan))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, change: BucketChange) -> ApplyResult<Self> {
        self.set_encryption(&change, context)?;
        self.set_acls(&change)?;

        let BucketChange { store, bucket, quota, .. } = change;
        let note = Note::new(NoteAction::ChangedBucket)
            .with("bucket", &bucket.name)
            .with("owner", &self.owner)
            .with("versioning", self.versioning)
            .with("encryption", self.encryption)
            .with("acls", self.acls)
            .with("quota_bytes", quota.bytes)
            .with("objects", quota.objects);

        if self.quota.is_some() || self.max_objects.is_some() {
            store.call::<()>(Op::SetBucket { bucket: bucket.id, setting: BucketSetting::Quota(quota) })?;
        }
        if let Some(owner) = &self.owner {
            let setting = BucketSetting::Owner(owner.clone());
            store.call::<()>(Op::SetBucket { bucket: bucket.id, setting })?;
        }
        if let Some(versioning) = self.versioning {
            let setting = BucketSetting::Versioning(versioning == VersioningChange::Enabled);
            store.call::<()>(Op::SetBucket { bucket: bucket.id, setting })?;
        }

        let (changed, _) = store.bucket(&self.name)?;
        audit(cluster, context, store.id, note);

        let reply = BucketSummary::read(&store, changed)?;
        let text = format!("bucket {}: owner {}, quota {}", reply.name, reply.owner, reply.quota());
        Ok(Outcome::new(reply, text))
    }
}

/// Removes a bucket. Its uploads go with it.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Remove {
    /// Its name.
    #[arg(value_parser = bucket_name)]
    pub name: String,
    /// Destroy its objects, too; refused if it has object lock.
    #[arg(long)]
    #[serde(default)]
    pub with_objects: bool,
    /// The store [default: the only one].
    #[arg(long, value_name = "NAME")]
    pub store: Option<String>,
}

impl Operation for Remove {
    const ROLE: RequiredRole = RequiredRole::Client;
    type Subject = (Store, Bucket);
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let store = Store::to_change(cluster, self.store.as_deref(), "remove a bucket of")?;
        let (bucket, _) = store.bucket(&self.name)?;
        let what = format!("remove bucket {} of user {}", bucket.name, bucket.owner);

        let usage = bucket.usage;
        let object_bytes = ByteSize(usage.bytes.saturating_sub(usage.upload_bytes));
        let contents = format!("{} of {object_bytes}", counted(usage.objects, "object", "objects"));

        if usage.objects > 0 && bucket.is_lockable {
            let why = format!(
                "it has object lock, and {contents}: delete their versions with an S3 client, once they are not locked"
            );
            return Err(Error::refused(what, why));
        }
        if usage.objects > 0 && !self.with_objects {
            return Err(Error::refused(what, format!("it has {contents}: --with-objects destroys them")));
        }

        let effect = if usage.objects == 0 {
            "it has no objects; its policy and its other settings go with it".to_owned()
        } else {
            format!("its {contents} are destroyed; that cannot be undone")
        };
        let mut plan = Plan::new(what, effect);
        plan.stake((bucket.id, usage));
        if usage.uploads > 0 {
            plan.effects.push(format!("its {} aborted", counted(usage.uploads, "upload is", "uploads are")));
        }
        Ok(Planned::Confirm((store, bucket), plan))
    }

    fn apply(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        (store, bucket): Self::Subject,
    ) -> ApplyResult<Self> {
        // A bucket that the plan has called empty is removed only if it still is.
        let with_objects = self.with_objects && bucket.usage.objects > 0;
        store.call::<()>(Op::DeleteBucket { bucket: bucket.id, with_objects })?;

        let note = Note::new(NoteAction::RemovedBucket)
            .with("bucket", &bucket.name)
            .with("objects", bucket.usage.objects);
        audit(cluster, context, store.id, note);
        done(format!("bucket {} removed", bucket.name))
    }
}
