//! A store's buckets, as its administrator sees and changes them.

use crate::grants::{self, ShownGrant};
use crate::leader::text;
use crate::store::Store;
use admin::Error;
use admin::cluster::Cluster;
use admin::context::Context;
use admin::files::limits_in_words;
use admin::operations::leader::{AtLeader, Made};
use admin::operations::{Done, Name, Outcome, done};
use admin::plan::Plan;
use admin::units::ByteSize;
use meta::note::{Act, Note};
use meta::txn::AdminError;
use s3_protocol::{
    Bucket, Error as Refusal, Listed, Listing, Op, PAGE_MAX, Page, Quota, Setting, Versioning,
    is_bucket_name, make,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Uploads that are shown of one bucket.
const UPLOADS_SHOWN_MAX: u32 = 100;

/// A bucket.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ShownBucket {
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
    /// All versions, and delete markers.
    pub objects: u64,
    /// Theirs, and those of the uploads.
    pub used_bytes: u64,
    /// Multipart uploads that are neither complete nor aborted.
    pub uploads: u64,
    /// Their parts.
    pub upload_bytes: u64,
    /// The limit on its bytes.
    pub quota_bytes: Option<u64>,
    /// The limit on its objects.
    pub quota_objects: Option<u64>,
}

impl ShownBucket {
    fn new(bucket: Bucket) -> Self {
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
        limits_in_words(self.quota_bytes, self.quota_objects, "objects")
    }
}

/// All buckets of a store.
pub fn list(cluster: &mut Cluster, store: Option<&str>) -> Result<Vec<ShownBucket>, Error> {
    let all =
        Store::to_read(cluster, store, "list the buckets of")?.list(|last: Option<&Bucket>| Op::Buckets {
            owner: None,
            prefix: String::new(),
            after: last.map(|last| last.name.clone()).unwrap_or_default(),
            most: PAGE_MAX,
        })?;
    Ok(all.into_iter().map(ShownBucket::new).collect())
}

/// A multipart upload that is not complete.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ShownUpload {
    /// The object's key, safe for a terminal.
    pub key: String,
    /// As S3 names it.
    pub upload_id: String,
    /// When it began, milliseconds since 1970.
    pub created_ms: u64,
    /// Its parts so far.
    pub used_bytes: u64,
}

/// A bucket with who may use it, and what is on its way into it.
#[derive(Debug, Serialize, JsonSchema)]
pub struct BucketInfo {
    /// See there.
    #[serde(flatten)]
    pub bucket: ShownBucket,
    /// What `s3 allow` has written into its policy.
    pub allowed: Vec<ShownGrant>,
    /// How many statements others have written there.
    pub other_statements: usize,
    /// The first of its uploads.
    pub open_uploads: Vec<ShownUpload>,
}

/// See [`BucketInfo`].
pub fn info(cluster: &mut Cluster, store: Option<&str>, name: &str) -> Result<BucketInfo, Error> {
    let store = Store::to_read(cluster, store, "look at a bucket of")?;
    let (bucket, policy) = store.bucket(name)?;
    let listing = make!(Listing { bucket: bucket.id, what: Listed::Uploads(None), most: UPLOADS_SHOWN_MAX });
    let uploads = store.call::<Page>(Op::List(listing))?.entries.into_iter().map(|entry| ShownUpload {
        key: text(entry.key.as_bytes()),
        upload_id: entry.upload.unwrap_or_default().to_string(),
        created_ms: entry.modified_ms,
        used_bytes: entry.size,
    });
    let (allowed, other_statements) = grants::in_policy(policy.as_deref())?;
    Ok(BucketInfo {
        bucket: ShownBucket::new(bucket),
        allowed,
        other_statements,
        open_uploads: uploads.collect(),
    })
}

/// Makes an empty bucket for a user.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Create {
    /// The store, unless there is only one.
    pub store: Option<String>,
    /// Its name.
    pub name: String,
    /// A user who has an access key.
    pub owner: String,
    /// With object lock, and so with versioning, for good.
    #[serde(default)]
    pub lock: bool,
}

impl AtLeader for Create {
    const NAME: Name = Name::CreateBucket;
    type Subject = Store;
    type Reply = ShownBucket;

    fn plan(&self, cluster: &mut Cluster) -> Result<(Store, Option<Plan>), Error> {
        if !is_bucket_name(&self.name) {
            let why = "a bucket's name has 3 to 63 small letters, digits, '-' or '.', begins and ends with a letter or digit, \
                       and is no IP address";
            return Err(Error::refused(format!("make bucket {:?}", self.name), why));
        }
        let store = Store::to_change(cluster, self.store.as_deref(), "make a bucket in")?;
        store.check_user(&self.owner).map(|()| (store, None))
    }

    fn foresee(&self, store: &Store) -> Result<Option<Plan>, Error> {
        match store.bucket(&self.name) {
            Ok(_) => return Err(AdminError::Exists { kind: "bucket", name: self.name.clone() }.into()),
            Err(Error::NotFound { .. }) => {}
            Err(error) => return Err(error),
        }
        let what = format!("create bucket {} in store {}", self.name, store.name);
        let mut plan = Plan::new(what, format!("user {} may do anything with it", self.owner));
        plan.effects.extend(self.lock.then(|| "it has object lock and versioning, for good".to_owned()));
        Ok(Some(plan))
    }

    fn apply(&self, _: &dyn Context, store: Store) -> Made<ShownBucket> {
        let Self { name, owner, lock, .. } = self;
        let taken = |why| {
            (why == Refusal::Exists).then(|| AdminError::Exists { kind: "bucket", name: name.clone() }.into())
        };
        store.ask::<()>(
            Op::CreateBucket { name: name.clone(), owner: owner.clone(), is_lockable: *lock },
            taken,
        )?;
        let note = Note::new(Act::CreatedBucket)
            .with("bucket", name)
            .with("owner", owner)
            .with("object_lock", lock.then_some(true));
        let text = format!("bucket {name} of user {owner} created in store {}", store.name);
        Ok((Outcome::new(ShownBucket::new(store.bucket(name)?.0), text), store.id, note))
    }
}

/// Limits a bucket, or gives it to another user. `None` leaves a thing as it is, and 0 removes a limit.
#[derive(Debug, Default)]
pub struct Change {
    /// The store, unless there is only one.
    pub store: Option<String>,
    /// The bucket.
    pub name: String,
    /// The most that its objects and uploads may take.
    pub quota_bytes: Option<u64>,
    /// The most objects.
    pub quota_objects: Option<u64>,
    /// A user who has an access key.
    pub owner: Option<String>,
}

impl Change {
    /// Bytes and objects from now on.
    fn limits(&self, old: &Quota) -> (Option<u64>, Option<u64>) {
        let limit = |new: Option<u64>, old: Option<u64>| new.or(old).filter(|limit| *limit > 0);
        (limit(self.quota_bytes, old.bytes), limit(self.quota_objects, old.objects))
    }
}

impl AtLeader for Change {
    const NAME: Name = Name::ChangeBucket;
    type Subject = (Store, Bucket);
    type Reply = ShownBucket;

    fn plan(&self, cluster: &mut Cluster) -> Result<(Self::Subject, Option<Plan>), Error> {
        let store = Store::to_change(cluster, self.store.as_deref(), "change a bucket of")?;
        let (bucket, _) = store.bucket(&self.name)?;
        self.owner.iter().try_for_each(|owner| store.check_user(owner))?;
        Ok(((store, bucket), None))
    }

    fn foresee(&self, (_, bucket): &Self::Subject) -> Result<Option<Plan>, Error> {
        let (bytes, objects) = self.limits(&bucket.quota);
        let (owner, quota) =
            (self.owner.as_ref().unwrap_or(&bucket.owner), limits_in_words(bytes, objects, "objects"));
        Ok(Some(Plan::new(
            format!("change bucket {}", bucket.name),
            format!("from now on: owner {owner}, quota {quota}"),
        )))
    }

    fn apply(&self, _: &dyn Context, (store, bucket): Self::Subject) -> Made<ShownBucket> {
        let (bytes, objects) = self.limits(&bucket.quota);
        let quota =
            self.quota_bytes.or(self.quota_objects).map(|_| Setting::Quota(make!(Quota { bytes, objects })));
        for setting in quota.into_iter().chain(self.owner.clone().map(Setting::Owner)) {
            store.call::<()>(Op::SetBucket { bucket: bucket.id, setting })?;
        }
        let now = ShownBucket::new(store.bucket(&self.name)?.0);
        let note = Note::new(Act::ChangedBucket).with("bucket", &now.name).with("owner", &self.owner);
        let text = format!("bucket {}: owner {}, quota {}", now.name, now.owner, now.quota());
        Ok((Outcome::new(now, text), store.id, note.with("quota_bytes", bytes).with("objects", objects)))
    }
}

/// Removes a bucket. Its uploads go with it.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Remove {
    /// The store, unless there is only one.
    pub store: Option<String>,
    /// The bucket.
    pub name: String,
    /// Also if it is not empty, unless it has object lock.
    #[serde(default)]
    pub with_objects: bool,
}

impl AtLeader for Remove {
    const NAME: Name = Name::RemoveBucket;
    type Subject = (Store, Bucket);
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster) -> Result<(Self::Subject, Option<Plan>), Error> {
        let store = Store::to_change(cluster, self.store.as_deref(), "remove a bucket of")?;
        let (bucket, _) = store.bucket(&self.name)?;
        let (what, usage) = (format!("remove bucket {} of user {}", bucket.name, bucket.owner), bucket.usage);
        let has = format!(
            "{} object(s) of {}",
            usage.objects,
            ByteSize(usage.bytes.saturating_sub(usage.upload_bytes))
        );
        let mut plan = match usage.objects {
            0 => {
                Plan::new(what, "it has no objects; its policy and its other settings go with it".to_owned())
            }
            _ if bucket.is_lockable => {
                let why = format!(
                    "it has object lock, and {has}: delete their versions with an S3 client, once they are not locked"
                );
                return Err(Error::refused(what, why));
            }
            _ if self.with_objects => {
                Plan::new(what, format!("its {has} are destroyed; that cannot be undone"))
            }
            _ => return Err(Error::refused(what, format!("it has {has}: --with-objects destroys them"))),
        };
        plan.effects
            .extend((usage.uploads > 0).then(|| format!("its {} upload(s) are aborted", usage.uploads)));
        Ok(((store, bucket), Some(plan)))
    }

    fn apply(&self, _: &dyn Context, (store, bucket): Self::Subject) -> Made<Done> {
        store.call::<()>(Op::DeleteBucket { bucket: bucket.id, with_objects: self.with_objects })?;
        let note =
            Note::new(Act::RemovedBucket).with("bucket", &bucket.name).with("objects", bucket.usage.objects);
        Ok((done(format!("bucket {} removed", bucket.name))?, store.id, note))
    }
}
