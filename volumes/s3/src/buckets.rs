//! Buckets and their settings. All buckets are in memory too, and their rows are written once for each commit.

use crate::rows::read_record;
use crate::state::{Outcome, State};
use crate::stored::encode;
use reactor::invariant::{OrBug, holds};
use s3_protocol::{
    ACL, BUCKETS_MAX, Bucket, BucketId, BucketSetting, DOCUMENT_BYTES_MAX, DOCUMENTS_MAX, ENCRYPTION, Error,
    NAME_BYTES_MAX, PAGE_MAX, POLICY, PUBLIC_ACCESS_BLOCK, Quota, RULES_MAX, Rule, Usage, Versioning,
    is_bucket_name,
};
use std::collections::BTreeSet;
use std::ops::Bound;
use std::rc::Rc;
use volume::{Database, Fault, Result, Settlement, UndoMap, params, require};

/// What the lifecycle rules of all buckets may take.
const ALL_RULES_BYTES_MAX: u64 = 32 << 20;
/// A setting with this prefix and a bucket's name has its id. Only a repair reads it, if the bucket's row is lost.
pub(crate) const NAME_SETTING_PREFIX: &str = "bucket ";

/// Each change of usage keeps a copy for undoing it, so the large fields are shared.
#[derive(Clone)]
pub(crate) struct CachedBucket {
    pub bucket: Bucket,
    rules: Rc<Vec<Rule>>,
    document_names: Rc<BTreeSet<String>>,
}

#[derive(Default)]
pub(crate) struct Buckets {
    by_id: UndoMap<BucketId, CachedBucket>,
    by_name: UndoMap<String, BucketId>,
    /// The buckets whose rows are out of date.
    dirty: BTreeSet<BucketId>,
    /// The sum of the usage of all buckets.
    pub total: Usage,
    /// What `total` was before the current step.
    settled_total: Usage,
    /// Some buckets are on a lost page, so no name is known to be free.
    lacks_buckets: bool,
    /// The same for the names of documents. A policy must not be taken for absent then.
    lacks_documents: bool,
    /// The same for lifecycle rules.
    lacks_rules: bool,
}

fn combine(usage: &mut Usage, other: Usage, operator: fn(u64, u64) -> u64) {
    usage.objects = operator(usage.objects, other.objects);
    usage.bytes = operator(usage.bytes, other.bytes);
    usage.uploads = operator(usage.uploads, other.uploads);
    usage.upload_bytes = operator(usage.upload_bytes, other.upload_bytes);
}

/// No more is ever taken from a count than was added to it.
pub(crate) fn subtract(count: u64, taken: u64) -> u64 {
    count.checked_sub(taken).or_bug().unwrap_or(0)
}

/// Whether a text can be the name of a user or a document, or a part of an access key.
pub(crate) fn is_valid_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
}

/// Whether a setting may be needed to regain space or to end somebody's access, so that a full pool allows it.
fn is_allowed_when_full(setting: &BucketSetting) -> bool {
    match setting {
        // Only gateways can tell whether a text grants or denies. A bucket has one of each, so their growth is bounded.
        BucketSetting::Document { name, text, .. } => {
            text.is_none() || [POLICY, PUBLIC_ACCESS_BLOCK, ACL].contains(&name.as_str())
        }
        BucketSetting::Versioning(is_enabled) => !is_enabled,
        BucketSetting::Lifecycle { .. } | BucketSetting::Owner(_) => true,
        // An administrator stops the bucket that fills the pool.
        BucketSetting::Quota(_) => true,
        BucketSetting::Lock(_) => false,
    }
}

/// Stores the second copy of a bucket's name, unless it is there.
pub(crate) fn store_name(db: &Database, bucket: &Bucket) -> Result {
    let setting = format!("{NAME_SETTING_PREFIX}{}", bucket.name);
    if db.setting(&setting)? != Some(bucket.id.0) {
        db.set(&setting, bucket.id.0)?;
    }
    Ok(())
}

/// Visits the rows of a query that ends in `ORDER BY`. If a page is lost, it also goes from the other end, and returns false.
fn visit_readable(
    db: &Database,
    sql: &str,
    mut visit: impl FnMut(&volume::Row<'_>) -> rusqlite::Result<()>,
) -> Result<bool> {
    let is_whole = db.attempt(|| db.for_each_row(sql, [], &mut visit))?.is_some();
    if !is_whole {
        db.attempt(|| db.for_each_row(&format!("{sql} DESC"), [], &mut visit))?;
    }
    Ok(is_whole)
}

impl Buckets {
    pub(crate) fn load(db: &Database) -> Result<Self> {
        let mut buckets = Self::default();
        buckets.lacks_buckets = !visit_readable(db, "SELECT record FROM buckets ORDER BY id", |row| {
            buckets.add(read_record(row, 0)?);
            Ok(())
        })?;

        buckets.lacks_documents =
            !visit_readable(db, "SELECT bucket, name FROM documents ORDER BY bucket", |row| {
                let (id, name) = row.try_into()?;
                if let Some(cached) = buckets.by_id.untracked().get_mut(&BucketId(id)) {
                    Rc::make_mut(&mut cached.document_names).insert(name);
                }
                Ok(())
            })?;

        buckets.lacks_rules =
            !visit_readable(db, "SELECT bucket, rules FROM rules ORDER BY bucket", |row| {
                if let Some(cached) = buckets.by_id.untracked().get_mut(&BucketId(row.get(0)?)) {
                    cached.rules = Rc::new(read_record(row, 1)?);
                }
                Ok(())
            })?;
        Ok(buckets)
    }

    pub(crate) fn settle(&mut self, settlement: Settlement) {
        self.by_id.settle(settlement);
        self.by_name.settle(settlement);
        match settlement {
            Settlement::Keep => self.settled_total = self.total,
            Settlement::Undo => self.total = self.settled_total,
        }
    }

    /// Fails unless all buckets are known.
    pub(crate) fn require_all(&self) -> Result {
        if self.lacks_buckets { Err(volume::Error::Device(Fault::Damaged)) } else { Ok(()) }
    }

    pub(crate) fn has_all_rules(&self) -> bool {
        !self.lacks_buckets && !self.lacks_rules
    }

    fn add(&mut self, bucket: Bucket) {
        combine(&mut self.total, bucket.usage, u64::saturating_add);
        self.by_name.insert(bucket.name.clone(), bucket.id);
        self.by_id
            .insert(bucket.id, CachedBucket { bucket, rules: Rc::default(), document_names: Rc::default() });
    }

    fn remove(&mut self, id: BucketId) {
        if let Some(CachedBucket { bucket, .. }) = self.by_id.remove(&id) {
            combine(&mut self.total, bucket.usage, subtract);
            self.by_name.remove(&bucket.name);
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.by_id.len()
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Bucket> {
        self.by_id.values().map(|cached| &cached.bucket)
    }

    pub(crate) fn get(&self, id: BucketId) -> Result<&CachedBucket, Error> {
        self.by_id.get(&id).ok_or(if self.lacks_buckets { Error::Io } else { Error::NoSuchBucket })
    }

    pub(crate) fn named(&self, name: &str) -> Result<Option<&CachedBucket>> {
        match self.by_name.get(name) {
            Some(id) => Ok(self.by_id.get(id)),
            None => self.require_all().map(|()| None),
        }
    }

    /// A bucket's lifecycle rules. A removed bucket has none.
    pub(crate) fn rules(&self, id: BucketId) -> &[Rule] {
        self.by_id.get(&id).map_or(&[], |cached| &cached.rules)
    }

    /// Returns a bucket for a change, which the next commit writes.
    fn modify(&mut self, id: BucketId) -> Result<&mut CachedBucket, Error> {
        let cached = self.by_id.get_mut(&id).ok_or(Error::NoSuchBucket)?;
        self.dirty.insert(id);
        Ok(cached)
    }

    pub(crate) fn charge(&mut self, id: BucketId, usage: Usage) {
        self.adjust_usage(id, usage, u64::saturating_add);
    }

    pub(crate) fn uncharge(&mut self, id: BucketId, usage: Usage) {
        self.adjust_usage(id, usage, subtract);
    }

    fn adjust_usage(&mut self, id: BucketId, usage: Usage, operator: fn(u64, u64) -> u64) {
        // The rows of a removed bucket count no longer.
        if let Ok(cached) = self.modify(id) {
            combine(&mut cached.bucket.usage, usage, operator);
            combine(&mut self.total, usage, operator);
        }
    }

    /// Writes the rows of the buckets that have changed.
    pub(crate) fn flush(&mut self, db: &Database) -> Result {
        holds(self.by_id.len() == self.by_name.len());

        for id in std::mem::take(&mut self.dirty) {
            let Some(CachedBucket { bucket, .. }) = self.by_id.get(&id) else { continue };
            let Usage { objects, bytes, uploads, upload_bytes } = bucket.usage;
            holds(upload_bytes <= bytes && bytes <= self.total.bytes);
            // Without versions a put would replace what is locked.
            holds(!bucket.is_lockable || bucket.versioning == Versioning::Enabled);

            let values = params![bucket.id.0, objects, bytes, uploads, upload_bytes, encode(bucket)?];
            db.execute("REPLACE INTO buckets VALUES (?, ?, ?, ?, ?, ?)", values)?;
        }
        Ok(())
    }

    pub(crate) fn list(&self, owner: Option<&str>, prefix: &str, after: &str, limit: u32) -> Vec<Bucket> {
        let start = if after < prefix { Bound::Included(prefix) } else { Bound::Excluded(after) };
        self.by_name
            .range::<str, _>((start, Bound::Unbounded))
            .take_while(|(name, _)| name.starts_with(prefix))
            .filter_map(|(_, id)| self.by_id.get(id))
            .filter(|cached| owner.is_none_or(|owner| cached.bucket.owner == owner))
            .take(limit.min(PAGE_MAX) as usize)
            .map(|cached| cached.bucket.clone())
            .collect()
    }
}

impl State {
    pub(crate) fn create_bucket(&mut self, name: &str, owner: &str, is_lockable: bool) -> Outcome {
        require(is_bucket_name(name) && is_valid_name(owner), Error::Invalid)?;
        require(self.buckets.named(name)?.is_none(), Error::Exists)?;
        require(self.buckets.count() < BUCKETS_MAX, Error::TooMany)?;
        self.require_free_pool()?;

        let id = BucketId(self.allocate_number()?);
        self.buckets.add(Bucket {
            id,
            name: name.to_owned(),
            owner: owner.to_owned(),
            created_ms: self.now_ms(),
            versioning: if is_lockable { Versioning::Enabled } else { Versioning::Off },
            is_lockable,
            default_retention: None,
            quota: Quota::default(),
            usage: Usage::default(),
        });
        self.buckets.dirty.insert(id);
        Ok(store_name(&self.db, &self.buckets.get(id)?.bucket)?)
    }

    pub(crate) fn require_empty_bucket(&self, id: BucketId) -> Outcome {
        require(self.buckets.get(id)?.bucket.usage.objects == 0, Error::NotEmpty)
    }

    /// Deletes a bucket. Its versions and uploads go in the background.
    pub(crate) fn delete_bucket(&mut self, id: BucketId) -> Outcome {
        let bucket = &self.buckets.get(id)?.bucket;
        require(bucket.usage.objects == 0 || !bucket.is_lockable, Error::Locked)?;

        self.db.execute("DELETE FROM settings WHERE name = ? || ?", [NAME_SETTING_PREFIX, &bucket.name])?;
        self.buckets.remove(id);
        self.db.execute("DELETE FROM buckets WHERE id = ?", [id.0])?;
        self.db.execute("DELETE FROM documents WHERE bucket = ?", [id.0])?;
        self.db.execute("DELETE FROM rules WHERE bucket = ?", [id.0])?;
        self.db.execute("DELETE FROM walks WHERE bucket = ?", [id.0])?;
        self.db.execute("INSERT INTO removed VALUES (?)", [id.0])?;
        self.stuck_bucket = 0;
        Ok(())
    }

    pub(crate) fn document(&self, cached: &CachedBucket, name: &str) -> Result<Option<String>> {
        if !cached.document_names.contains(name) && !self.buckets.lacks_documents {
            return Ok(None);
        }

        let sql = "SELECT text FROM documents WHERE bucket = ? AND name = ?";
        self.db.query_row(sql, params![cached.bucket.id.0, name], |row| row.get(0))
    }

    /// Migrates a store from before 0.8.0, which has no second copies of its buckets' names. In a full pool a later leader does that.
    pub(crate) fn store_bucket_names(&mut self) -> Result {
        if self.db.is_read_only() || self.config.limits.is_pool_full {
            return Ok(());
        }
        self.buckets.all().try_for_each(|bucket| store_name(&self.db, bucket))
    }

    /// Sets a document, or deletes it if there is no text.
    fn set_document(&mut self, id: BucketId, name: &str, text: Option<&str>) -> Outcome {
        let names = &self.buckets.get(id)?.document_names;
        let Some(text) = text else {
            self.db.execute("DELETE FROM documents WHERE bucket = ? AND name = ?", params![id.0, name])?;
            Rc::make_mut(&mut self.buckets.modify(id)?.document_names).remove(name);
            return Ok(());
        };

        require(is_valid_name(name) && text.len() <= DOCUMENT_BYTES_MAX, Error::TooLarge)?;
        require(names.contains(name) || (names.len() as u64) < DOCUMENTS_MAX, Error::TooMany)?;
        if [ACL, ENCRYPTION].contains(&name) {
            self.use_third_format()?;
        }

        self.db.execute("REPLACE INTO documents VALUES (?, ?, ?)", params![id.0, name, text])?;
        Rc::make_mut(&mut self.buckets.modify(id)?.document_names).insert(name.to_owned());
        Ok(())
    }

    /// Sets the rules together with the document that they were parsed from, and makes a scan of the bucket due.
    fn set_lifecycle(&mut self, id: BucketId, rules: Vec<Rule>, name: &str, text: Option<&str>) -> Outcome {
        let record = encode(&rules)?;
        let sql = "SELECT sum(length(rules)) FROM rules WHERE bucket != ?";
        let total_bytes = self.db.query_u64(sql, [id.0])?.unwrap_or(0) + record.len() as u64;
        require(rules.len() <= RULES_MAX && total_bytes <= ALL_RULES_BYTES_MAX, Error::TooMany)?;

        self.set_document(id, name, text)?;
        self.db.execute("REPLACE INTO rules VALUES (?, ?)", params![id.0, record])?;
        self.db.execute("REPLACE INTO walks VALUES (?, 0, NULL, NULL, 0)", [id.0])?;
        self.buckets.modify(id)?.rules = Rc::new(rules);
        Ok(())
    }

    pub(crate) fn set_bucket(&mut self, id: BucketId, setting: &BucketSetting) -> Outcome {
        let cached = self.buckets.get(id)?;
        if !is_allowed_when_full(setting) {
            self.require_free_pool()?;
        }

        match setting {
            BucketSetting::Versioning(true) => {
                self.buckets.modify(id)?.bucket.versioning = Versioning::Enabled
            }
            BucketSetting::Versioning(false) => {
                require(!cached.bucket.is_lockable, Error::NeedsVersioning)?;
                self.buckets.modify(id)?.bucket.versioning = Versioning::Suspended;
            }
            BucketSetting::Lock(default_retention) => {
                require(cached.bucket.versioning == Versioning::Enabled, Error::NeedsVersioning)?;
                let bucket = &mut self.buckets.modify(id)?.bucket;
                if !bucket.is_lockable {
                    // A repair after lost commits has to know in which buckets they may have locked versions.
                    self.db.request_checkpoint();
                }
                bucket.is_lockable = true;
                bucket.default_retention = *default_retention;
            }
            BucketSetting::Document { name, text, was } => {
                if let Some(expected) = was {
                    require(*expected == self.document(cached, name)?, Error::Changed)?;
                }
                self.set_document(id, name, text.as_deref())?;
            }
            BucketSetting::Lifecycle { rules, name, text } => {
                self.set_lifecycle(id, rules.clone(), name, text.as_deref())?
            }
            BucketSetting::Quota(quota) => self.buckets.modify(id)?.bucket.quota = *quota,
            BucketSetting::Owner(owner) => {
                require(is_valid_name(owner), Error::Invalid)?;
                self.buckets.modify(id)?.bucket.owner.clone_from(owner);
            }
        }
        Ok(())
    }
}
