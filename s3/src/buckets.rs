//! Access keys and buckets. The buckets are in memory too, and their counts are written once for each commit.

use crate::rows::record;
use crate::state::{Kept, Outcome, State, require};
use crate::stored::encode;
use reactor::invariant::{OrBug, holds};
use s3_protocol::*;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use volume::{Database, Row, params};

/// What the lifecycle rules of all buckets may take.
const ALL_RULES_BYTES_MAX: u64 = 32 << 20;

pub(crate) struct Held {
    pub bucket: Bucket,
    pub rules: Vec<Rule>,
    /// Their names.
    documents: BTreeSet<String>,
}

#[derive(Default)]
pub(crate) struct Buckets {
    pub all: BTreeMap<BucketId, Held>,
    by_name: BTreeMap<String, BucketId>,
    /// Their rows are out of date.
    changed: BTreeSet<BucketId>,
    pub total: Usage,
}

fn combine(usage: &mut Usage, other: Usage, how: fn(u64, u64) -> u64) {
    (usage.objects, usage.bytes) = (how(usage.objects, other.objects), how(usage.bytes, other.bytes));
    usage.uploads = how(usage.uploads, other.uploads);
    usage.upload_bytes = how(usage.upload_bytes, other.upload_bytes);
}

/// No more is ever taken from a count than was added to it.
pub(crate) fn subtract(count: u64, taken: u64) -> u64 {
    count.checked_sub(taken).or_bug().unwrap_or(0)
}

fn is_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
}

fn access_key(row: &Row<'_>) -> rusqlite::Result<AccessKey> {
    let (id, secret, user, may_create_buckets, created_ms) = row.try_into()?;
    Ok(make!(AccessKey { id, secret, user, may_create_buckets, created_ms }))
}

impl Buckets {
    pub(crate) fn load(db: &Database) -> Kept<Self> {
        let mut buckets = Self::default();
        db.each("SELECT record FROM buckets", [], |row| record(row, 0).map(|bucket| buckets.add(bucket)))?;
        db.each("SELECT bucket, name FROM documents", [], |row| {
            let (held, name) = (buckets.all.get_mut(&BucketId(row.get(0)?)), row.get(1)?);
            held.map(|held| held.documents.insert(name));
            Ok(())
        })?;
        db.each("SELECT bucket, rules FROM rules", [], |row| {
            if let Some(held) = buckets.all.get_mut(&BucketId(row.get(0)?)) {
                held.rules = record(row, 1)?;
            }
            Ok(())
        })?;
        Ok(buckets)
    }

    fn add(&mut self, bucket: Bucket) {
        combine(&mut self.total, bucket.usage, u64::saturating_add);
        self.by_name.insert(bucket.name.clone(), bucket.id);
        self.all.insert(bucket.id, Held { bucket, rules: Vec::new(), documents: BTreeSet::new() });
    }

    pub(crate) fn get(&self, id: BucketId) -> Result<&Held, Error> {
        self.all.get(&id).ok_or(Error::NoSuchBucket)
    }

    pub(crate) fn named(&self, name: &str) -> Option<&Held> {
        self.all.get(self.by_name.get(name)?)
    }

    fn change(&mut self, id: BucketId, change: impl FnOnce(&mut Held)) {
        if let Some(held) = self.all.get_mut(&id) {
            change(held);
            self.changed.insert(id);
        }
    }

    /// Adds to a bucket's counts or takes from them, unless it has been removed.
    pub(crate) fn count(&mut self, id: BucketId, usage: Usage, how: fn(u64, u64) -> u64) {
        let mut total = self.total;
        self.change(id, |held| {
            combine(&mut held.bucket.usage, usage, how);
            combine(&mut total, usage, how);
        });
        self.total = total;
    }

    pub(crate) fn write(&mut self, db: &Database) -> Kept {
        holds(self.all.len() == self.by_name.len());
        for Held { bucket, .. } in std::mem::take(&mut self.changed).iter().filter_map(|id| self.all.get(id))
        {
            let Usage { objects, bytes, uploads, upload_bytes, .. } = bucket.usage;
            holds(upload_bytes <= bytes && bytes <= self.total.bytes);
            // Without versions a put would replace what is locked.
            holds(!bucket.is_lockable || bucket.versioning == Versioning::Enabled);

            let values = params![bucket.id.0, objects, bytes, uploads, upload_bytes, encode(bucket)?];
            db.run("REPLACE INTO buckets VALUES (?, ?, ?, ?, ?, ?)", values)?;
        }
        Ok(())
    }

    pub(crate) fn list(&self, owner: Option<&str>, prefix: &str, after: &str, most: u32) -> Vec<Bucket> {
        let from = if after < prefix { Bound::Included(prefix) } else { Bound::Excluded(after) };
        let ids = self.by_name.range::<str, _>((from, Bound::Unbounded));
        let buckets =
            ids.take_while(|(name, _)| name.starts_with(prefix)).filter_map(|(_, id)| self.all.get(id));
        let own = buckets.map(|held| &held.bucket).filter(|it| owner.is_none_or(|owner| it.owner == owner));
        own.take(most.min(PAGE_MAX) as usize).cloned().collect()
    }
}

impl State {
    pub(crate) fn access_key(&self, id: &str) -> Kept<Option<AccessKey>> {
        self.db.one("SELECT * FROM access_keys WHERE id = ?", [id], access_key)
    }

    pub(crate) fn access_keys(&self, user: Option<&str>, after: &str) -> Kept<Vec<AccessKey>> {
        let sql = "SELECT id, '', user, may_create, created FROM access_keys WHERE id > ?1 AND user = coalesce(?2, user) LIMIT ?3";
        self.db.all(sql, params![after, user, PAGE_MAX], access_key)
    }

    pub(crate) fn add_access_key(&mut self, key: &AccessKey) -> Outcome {
        require([&key.id, &key.secret, &key.user].into_iter().all(|name| is_name(name)), Error::Invalid)?;
        require(self.access_key(&key.id)?.is_none(), Error::Exists)?;
        require(
            self.db.number("SELECT count(*) FROM access_keys", [])? < Some(ACCESS_KEYS_MAX),
            Error::TooMany,
        )?;
        let values = params![key.id, key.secret, key.user, key.may_create_buckets, self.now_ms()];
        self.db.run("INSERT INTO access_keys VALUES (?, ?, ?, ?, ?)", values)?;
        Ok(())
    }

    pub(crate) fn remove_access_key(&mut self, id: &str) -> Outcome {
        Ok(require(self.db.run("DELETE FROM access_keys WHERE id = ?", [id])? > 0, Error::NoSuchAccessKey)?)
    }

    pub(crate) fn create_bucket(&mut self, name: &str, owner: &str, is_lockable: bool) -> Outcome {
        require(is_bucket_name(name) && is_name(owner), Error::Invalid)?;
        require(self.buckets.named(name).is_none(), Error::Exists)?;
        require(self.buckets.all.len() < BUCKETS_MAX, Error::TooMany)?;
        let (id, created_ms) = (BucketId(self.next_number()?), self.now_ms());
        let versioning = if is_lockable { Versioning::Enabled } else { Versioning::Off };
        let (name, owner) = (name.to_owned(), owner.to_owned());
        self.buckets.add(make!(Bucket { id, name, owner, created_ms, versioning, is_lockable }));
        self.buckets.changed.insert(id);
        Ok(())
    }

    pub(crate) fn delete_bucket(&mut self, id: BucketId, with_objects: bool) -> Outcome {
        let Bucket { name, usage, is_lockable, .. } = self.buckets.get(id)?.bucket.clone();
        require(usage.objects == 0 || with_objects, Error::NotEmpty)?;
        require(usage.objects == 0 || !is_lockable, Error::Locked)?;
        self.buckets.count(id, usage, subtract);
        self.buckets.all.remove(&id);
        self.buckets.by_name.remove(&name);
        for sql in [
            "DELETE FROM buckets WHERE id = ?",
            "DELETE FROM documents WHERE bucket = ?",
            "DELETE FROM rules WHERE bucket = ?",
            "DELETE FROM walks WHERE bucket = ?",
            "INSERT INTO removed VALUES (?)",
        ] {
            self.db.run(sql, [id.0])?;
        }
        Ok(())
    }

    pub(crate) fn document(&self, held: &Held, name: &str) -> Kept<Option<String>> {
        if !held.documents.contains(name) {
            return Ok(None);
        }
        let sql = "SELECT text FROM documents WHERE bucket = ? AND name = ?";
        self.db.one(sql, params![held.bucket.id.0, name], |row| row.get(0))
    }

    fn set_document(&mut self, id: BucketId, name: &str, text: Option<&str>) -> Outcome {
        let names = &self.buckets.get(id)?.documents;
        let Some(text) = text else {
            self.db.run("DELETE FROM documents WHERE bucket = ? AND name = ?", params![id.0, name])?;
            self.buckets.change(id, |held| _ = held.documents.remove(name));
            return Ok(());
        };
        require(is_name(name) && text.len() <= DOCUMENT_BYTES_MAX, Error::TooLarge)?;
        require(names.contains(name) || (names.len() as u64) < DOCUMENTS_MAX, Error::TooMany)?;
        self.db.run("REPLACE INTO documents VALUES (?, ?, ?)", params![id.0, name, text])?;
        self.buckets.change(id, |held| _ = held.documents.insert(name.to_owned()));
        Ok(())
    }

    pub(crate) fn set_bucket(&mut self, id: BucketId, setting: &Setting) -> Outcome {
        let held = self.buckets.get(id)?;
        match setting {
            Setting::Versioning(is_on) => {
                require(*is_on || !held.bucket.is_lockable, Error::NeedsVersioning)?;
                let versioning = if *is_on { Versioning::Enabled } else { Versioning::Suspended };
                self.buckets.change(id, |held| held.bucket.versioning = versioning);
            }
            Setting::Lock(default) => {
                require(held.bucket.versioning == Versioning::Enabled, Error::NeedsVersioning)?;
                self.buckets.change(id, |held| {
                    (held.bucket.is_lockable, held.bucket.default_retention) = (true, *default)
                });
            }
            Setting::Document { name, text, was } => {
                require(was.is_none() || *was == Some(self.document(held, name)?), Error::Changed)?;
                self.set_document(id, name, text.as_deref())?;
            }
            Setting::Lifecycle { rules, name, text } => {
                let (stored, sql) =
                    (encode(rules)?, "SELECT sum(length(rules)) FROM rules WHERE bucket != ?");
                let all_bytes = self.db.number(sql, [id.0])?.unwrap_or(0) + stored.len() as u64;
                require(rules.len() <= RULES_MAX && all_bytes <= ALL_RULES_BYTES_MAX, Error::TooMany)?;
                self.set_document(id, name, text.as_deref())?;
                self.db.run("REPLACE INTO rules VALUES (?, ?)", params![id.0, stored])?;
                self.db.run("REPLACE INTO walks VALUES (?, 0, NULL, NULL, 0)", [id.0])?;
                self.buckets.change(id, |held| held.rules.clone_from(rules));
            }
            Setting::Quota(quota) => self.buckets.change(id, |held| held.bucket.quota = *quota),
            Setting::Owner(owner) => {
                require(is_name(owner), Error::Invalid)?;
                self.buckets.change(id, |held| held.bucket.owner.clone_from(owner));
            }
        }
        Ok(())
    }

    /// The bytes and the objects that the quotas of a bucket and of the store still allow, if this much is taken out first.
    pub(crate) fn room(&self, bucket: &Bucket, freed: (u64, u64)) -> (Option<u64>, Option<u64>) {
        let (limits, total, own) = (self.terms.limits, self.buckets.total, bucket.usage);
        let least = |freed: u64, all: [(Option<u64>, u64); 2]| {
            // What replaces as much is let in, even above a quota.
            all.into_iter()
                .filter_map(|(most, used)| Some(most?.saturating_sub(used).saturating_add(freed)))
                .min()
        };
        (
            least(freed.0, [(bucket.quota.bytes, own.bytes), (limits.bytes, total.bytes)]),
            least(
                freed.1,
                [
                    (bucket.quota.objects, own.objects + own.uploads),
                    (limits.files, total.objects + total.uploads),
                ],
            ),
        )
    }

    /// Refuses unless this many bytes and objects fit in place of others.
    pub(crate) fn require_room(
        &self,
        bucket: &Bucket,
        new: (u64, u64),
        freed: (u64, u64),
    ) -> Result<(), Error> {
        require(new.0 <= PART_BYTES_MAX, Error::TooLarge)?;
        // The space that a full pool keeps for the database is for deleting.
        require(new.0 > 0 || !self.terms.limits.is_pool_full, Error::NoSpace)?;
        let (bytes, objects) = self.room(bucket, freed);
        require(
            bytes.is_none_or(|room| new.0 <= room) && objects.is_none_or(|room| new.1 <= room),
            Error::QuotaExceeded,
        )
    }
}
