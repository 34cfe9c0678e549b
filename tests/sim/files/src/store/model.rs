//! What a store should hold.

use super::copies::StoredExtent;
use crate::Checked;
use crate::image::BLOCK;
use files_protocol::Inode;
use reactor::Mono;
use s3::StoreConfig;
use s3_protocol::*;
use std::collections::BTreeMap;
use volume::{Now, Range, WallTime};

/// What a leader is told.
#[derive(Clone, Copy, Default)]
pub struct Moment {
    pub mono_ms: u64,
    pub date_ms: u64,
    pub config: StoreConfig,
}

impl Moment {
    pub fn now(&self) -> Now {
        Now { mono: Mono(0).plus_ms(self.mono_ms), wall: WallTime(self.date_ms as i64 * 1_000_000) }
    }
}

/// The data that has this digest. Some of its blocks are zeroes.
pub fn data_of(md5: [u8; 16], size: u64) -> Vec<u8> {
    let seed = u128::from_le_bytes(md5) as u64;
    let mut bytes = crate::model::pattern(Inode(seed), seed, size);
    let blocks = bytes.chunks_mut(BLOCK as usize).zip(md5);
    blocks.filter(|(_, byte)| byte % 5 == 0).for_each(|(block, _)| block.fill(0));
    bytes
}

/// A version, a delete marker or an upload.
#[derive(Clone, Debug, Default)]
pub struct Version {
    pub entry: Entry,
    pub details: Details,
    /// What was put at once has one.
    pub parts: Vec<Part>,
    /// The data of the parts that were copied, by their numbers. Offsets count from the part's start.
    pub pieces: BTreeMap<u32, Vec<StoredExtent>>,
    /// The leader's number for it, once a lookup has shown that.
    pub number: Option<u64>,
    /// When it was replaced, or an upload was last added to.
    pub since_ms: u64,
    /// The highest id so far when it was made, and a count. So `null` has its place too, and no two are alike.
    pub order: (VersionId, u64),
}

impl Version {
    pub fn bytes(&self) -> Vec<u8> {
        self.extents().into_iter().flat_map(|extent| extent.bytes).collect()
    }

    pub fn is_retained(&self, date_ms: u64, bypasses_governance: bool) -> bool {
        let binds = |it: Retention| it.mode == LockMode::Compliance || !bypasses_governance;
        self.details.retention.is_some_and(|it| date_ms < it.until_ms && binds(it))
    }

    pub fn is_locked(&self, date_ms: u64, bypasses_governance: bool) -> bool {
        self.details.legal_hold == Some(true) || self.is_retained(date_ms, bypasses_governance)
    }
}

/// An upload that is complete.
#[derive(Clone)]
pub struct Completed {
    pub entry: Entry,
    pub stored: StoredVersion,
    pub may_be_forgotten: bool,
}

/// A bucket and all in it.
#[derive(Clone, Default)]
pub struct Held {
    /// Without its usage. Its id is 0 until an answer has told it.
    pub bucket: Bucket,
    pub documents: BTreeMap<String, String>,
    pub rules: Vec<Rule>,
    /// The newest first.
    pub versions: BTreeMap<String, Vec<Version>>,
    pub uploads: BTreeMap<(String, UploadId), Version>,
    pub completed: BTreeMap<(String, UploadId), Completed>,
}

/// The usage of these buckets together.
pub fn usage<'a>(buckets: impl IntoIterator<Item = &'a Held>) -> Usage {
    let mut sum = Usage::default();
    for held in buckets {
        let upload_bytes: u64 = held.uploads.values().map(|it| it.entry.size).sum();
        sum.objects += held.all_versions().count() as u64;
        sum.bytes += upload_bytes + held.all_versions().map(|it| it.entry.size).sum::<u64>();
        sum.uploads += held.uploads.len() as u64;
        sum.upload_bytes += upload_bytes;
    }
    sum
}

impl Held {
    pub fn all_versions(&self) -> impl Iterator<Item = &Version> {
        self.versions.values().flatten()
    }

    pub fn find(&self, key: &str, version: Option<VersionId>) -> Option<&Version> {
        self.versions.get(key)?.iter().find(|it| version.is_none_or(|id| id == it.entry.version))
    }

    /// What a new version of a key destroys.
    pub fn replaced(&self, key: &str) -> Option<&Version> {
        self.find(key, Some(VersionId::NULL)).filter(|_| self.bucket.versioning != Versioning::Enabled)
    }

    pub fn remove(&mut self, key: &str, version: VersionId) {
        let Some(all) = self.versions.get_mut(key) else { return };
        all.retain(|it| it.entry.version != version);
        match all.first_mut() {
            Some(latest) => latest.entry.is_latest = true,
            None => drop(self.versions.remove(key)),
        }
    }

    /// Makes the latest version of its key, which has its id and its order already.
    pub fn push(&mut self, mut new: Version, date_ms: u64) {
        new.entry.is_latest = true;
        new.entry.modified_ms = date_ms;
        let all = self.versions.entry(new.entry.key.clone()).or_default();
        if let Some(latest) = all.first_mut() {
            latest.entry.is_latest = false;
            latest.since_ms = date_ms;
        }
        all.retain(|it| it.entry.version != new.entry.version);
        all.insert(0, new);
    }
}

/// Addresses of a gateway.
#[derive(Clone)]
pub struct Reserved {
    pub free: Vec<Range>,
    pub until_ms: u64,
    /// It may have ended.
    pub is_doubtful: bool,
}

#[derive(Clone, Default)]
pub struct Model {
    pub buckets: BTreeMap<String, Held>,
    pub access_keys: BTreeMap<String, AccessKey>,
    pub reserved: BTreeMap<ReservationId, Reserved>,
    /// Of all addresses that were given out.
    pub end: u64,
    /// To the changes that may come again.
    pub replies: BTreeMap<IdempotencyKey, Reply>,
    /// The place of the newest version in the order of all.
    pub order: (VersionId, u64),
    pub last_upload: UploadId,
    pub last_bucket: BucketId,
}

impl Model {
    pub fn held(&self, id: BucketId) -> Option<&Held> {
        self.buckets.values().find(|it| it.bucket.id == id && id.0 > 0)
    }

    pub fn held_mut(&mut self, id: BucketId) -> Checked<&mut Held> {
        Ok(self.buckets.values_mut().find(|it| it.bucket.id == id).ok_or("the bucket is gone")?)
    }

    /// The version that an operation finds.
    pub fn found_by(&self, op: &Op) -> Option<&Version> {
        let Op::Begin(begin) = op else { return None };
        self.buckets.get(begin.bucket.as_ref()?)?.find(begin.key.as_ref()?, begin.version)
    }

    pub fn has(&self, version: &Version) -> bool {
        self.buckets.values().flat_map(Held::all_versions).any(|it| it.order == version.order)
    }

    pub fn next_order(&mut self, id: VersionId) -> (VersionId, u64) {
        self.order = (self.order.0.max(id), self.order.1 + 1);
        self.order
    }

    /// The reservation that has all of an extent.
    pub fn owner_of(&self, extent: &Extent) -> Option<&Reserved> {
        let has =
            |it: &Range| it.start <= extent.address && extent.address.saturating_add(extent.span) <= it.end;
        self.reserved.get(&extent.reservation).filter(|it| it.free.iter().any(has))
    }

    /// Takes an extent out of its reservation, if it is there.
    pub fn take(&mut self, extent: &Extent) {
        let is_there = self.owner_of(extent).is_some();
        let Some(own) = self.reserved.get_mut(&extent.reservation).filter(|_| is_there) else { return };
        let start = extent.address;
        let end = extent.address + extent.span;
        let rests = own.free.iter().flat_map(|it| [it.start..it.end.min(start), it.start.max(end)..it.end]);
        own.free = rests.filter(|it| !it.is_empty()).collect();
        own.is_doubtful |= own.free.is_empty();
    }

    /// A leader has had a turn at this moment. Unless it has died in it, reservations that are a second overdue have ended.
    pub fn age(&mut self, at: &Moment, has_died: bool) {
        self.reserved.retain(|_, it| has_died || at.mono_ms < it.until_ms + 1000);
        self.reserved.values_mut().for_each(|it| it.is_doubtful |= it.until_ms <= at.mono_ms);
        for done in self.buckets.values_mut().flat_map(|held| held.completed.values_mut()) {
            done.may_be_forgotten |= done.stored.modified_ms + DAY_MS <= at.date_ms;
        }
    }
}
