//! What has happened to the store before the loss.

use super::Store;
use super::client::{LIFECYCLE, PUBLIC_ACCESS_BLOCK, data, delete, put};
use crate::Checked;
use crate::sweep::SETTLE_S;
use crate::sweep::driver::{Driver, START};
use crate::sweep::medium::Medium;
use s3_protocol::*;
use serde_json::json;

/// After this many days lifecycle deletes noncurrent versions.
pub const NONCURRENT_DAYS: u32 = 2;
/// These fill pages of `buckets` that no later commit puts into the log.
const IDLE_BUCKETS: usize = 30;
const ACCESS_KEYS: usize = 70;
const COPIED_PARTS: u32 = 20;

/// Long keys give the trees three levels, and a few reach into overflow pages.
fn name(bucket: BucketId, index: usize) -> ObjectName {
    ObjectName::new(bucket, format!("{index:03}{}", "-".repeat(if index == 17 { 1000 } else { 330 })))
}

fn key_id(index: usize) -> String {
    format!("KEY{index:03}")
}

fn document(bucket: BucketId, name: &str, text: String) -> Op {
    Op::SetBucket {
        bucket,
        setting: BucketSetting::Document { name: name.into(), text: Some(text), was: None },
    }
}

fn policy(bucket: BucketId, effect: &str, padding: usize) -> Op {
    let statement = json!({ "Sid": "s".repeat(padding), "Effect": effect, "Principal": "*", "Action": "s3:GetObject", "Resource": "*" });
    document(bucket, POLICY, json!({ "Statement": [statement] }).to_string())
}

pub fn lifecycle(bucket: BucketId, count: usize) -> Op {
    let rule =
        |index| Rule { id: format!("{index:200}"), old_days: Some(NONCURRENT_DAYS), ..Rule::default() };
    let text = (count > 0).then(|| "<Rule><Status>Enabled</Status></Rule>".repeat(count));
    Op::SetBucket {
        bucket,
        setting: BucketSetting::Lifecycle {
            rules: (0..count).map(rule).collect(),
            name: LIFECYCLE.into(),
            text,
        },
    }
}

fn retention(days: u64) -> Option<Retention> {
    Some(Retention { mode: LockMode::Compliance, until_ms: START.wall_ms() + days * DAY_MS })
}

struct Builder<'a> {
    driver: Driver<Store>,
    medium: &'a Medium,
}

impl Builder<'_> {
    fn bucket(&mut self, name: &str, is_lockable: bool) -> Checked<BucketId> {
        Ok(self.driver.create_bucket(name, is_lockable)?.ok_or(Error::Io)?)
    }

    fn put(
        &mut self,
        bucket: BucketId,
        keys: std::ops::Range<usize>,
        retention: Option<Retention>,
    ) -> Checked {
        let extents = self.driver.write(self.medium, keys.len() as u64)?;
        self.driver.change(keys.zip(extents).map(|(index, extent)| {
            let headers = vec![("x-amz-meta-note".into(), vec![b'n'; if index == 5 { 6000 } else { 5 }])];
            let tags = vec![("class".into(), "secret".into())];
            put(name(bucket, index), extent, Details { headers, tags, retention, legal_hold: None })
        }))
    }

    /// Uploads parts, and returns the call that completes them.
    fn upload(&mut self, name: ObjectName, count: u32) -> Checked<Op> {
        let op = Op::CreateUpload { name: name.clone(), details: Details::default(), checksum: None };
        let upload = self.driver.ask(op)?.ok_or(Error::Io)?;
        let parts = Vec::from_iter((1..).zip(self.driver.write(self.medium, count.into())?));
        self.driver.change(parts.iter().map(|(number, extent)| Op::PutPart {
            name: name.clone(),
            upload,
            number: *number,
            data: data(*extent),
        }))?;

        let parts = parts.iter().map(|(number, extent)| (*number, extent.address)).collect();
        let etag = Etag { md5: [7; 16], parts: count };
        Ok(Op::Complete { name, upload, parts, etag, checksum: None, condition: Condition::default() })
    }

    fn source(&mut self, bucket: &str, name: ObjectName) -> Checked<CopySource> {
        let begin = BeginRequest {
            bucket: Some(bucket.into()),
            key: Some(name.key.clone()),
            ..BeginRequest::default()
        };
        let found: BeginReply = self.driver.ask(Op::Begin(begin))?.ok_or(Error::Io)?;

        let object = found.object.ok_or(Error::NoSuchKey)?;
        Ok(CopySource { name, number: object.content.number, offset: 0, size: object.entry.size })
    }

    /// Makes copies in `plain` of objects that stay and of some that are deleted later, and one that consists of copied parts.
    fn add_copies(&mut self, plain: BucketId) -> Checked {
        for index in [0, 1, 29, 30, 31, 100, 102] {
            let source = self.source("plain", name(plain, index))?;
            self.driver.change([Op::Copy {
                source,
                name: name(plain, 200 + index),
                details: Details::default(),
                checksum: None,
                condition: Condition::default(),
            }])?;
        }

        let target = name(plain, 400);
        let op = Op::CreateUpload { name: target.clone(), details: Details::default(), checksum: None };
        let upload = self.driver.ask(op)?.ok_or(Error::Io)?;
        for number in 1..=COPIED_PARTS {
            let source = self.source("plain", name(plain, 20 + number as usize))?;
            let copy = PartCopy { source, ..PartCopy::default() };
            self.driver.change([Op::CopyPart { name: target.clone(), upload, number, copy }])?;
        }

        let op = Op::Parts { upload, from: PartsFrom::After(0), limit: PAGE_MAX };
        let parts: Vec<Part> = self.driver.ask(op)?.ok_or(Error::Io)?;
        self.driver.change([Op::Complete {
            name: target,
            upload,
            parts: parts.iter().map(|part| (part.number, part.address)).collect(),
            etag: Etag { md5: [7; 16], parts: COPIED_PARTS },
            checksum: None,
            condition: Condition::default(),
        }])
    }

    fn restart_log(&mut self) -> Checked {
        self.driver.restart_log(self.medium)
    }

    fn add_idle_tenants(&mut self) -> Checked {
        self.driver.change((0..ACCESS_KEYS).map(|index| {
            let secret = format!("{index:0120}");
            Op::AddAccessKey(AccessKey {
                id: key_id(index),
                secret,
                user: format!("{index:080}"),
                ..AccessKey::default()
            })
        }))?;

        for number in 0..IDLE_BUCKETS {
            let is_lockable = number == 3;
            let bucket = self.bucket(&format!("idle-{number:030}"), is_lockable)?;
            if number % 3 == 0 {
                self.put(bucket, 0..1, retention(100).filter(|_| is_lockable))?;
                let block = document(
                    bucket,
                    PUBLIC_ACCESS_BLOCK,
                    "<RestrictPublicBuckets>true</RestrictPublicBuckets>".into(),
                );
                self.driver.change([policy(bucket, "Allow", 900), block])?;
                self.restart_log()?;
            }
        }
        Ok(())
    }
}

pub fn build(medium: &Medium) -> Checked<Store> {
    let mut store = Builder { driver: Driver::open(medium.device(), START)?, medium };
    store.add_idle_tenants()?;

    let plain = store.bucket("plain", false)?;
    let versioned = store.bucket("versioned", false)?;
    let suspended = store.bucket("suspended", false)?;
    let locked = store.bucket("locked", true)?;
    let late = store.bucket("locked-late", false)?;
    let removed = store.bucket("removed", false)?;
    let versioning = |bucket, is_on| Op::SetBucket { bucket, setting: BucketSetting::Versioning(is_on) };

    store.put(plain, 0..80, None)?;
    store.put(removed, 0..20, None)?;
    store.put(late, 0..1, None)?;
    store.put(
        locked,
        10..11,
        retention(5000).map(|long| Retention { mode: LockMode::Governance, ..long }),
    )?;
    for round in 0..3 {
        store.restart_log()?;
        store.put(versioned, 0..24, None)?;
        store.put(suspended, 0..4, None)?;
        store.put(locked, 0..10, retention(100))?;
        store.driver.change([versioning(versioned, true), versioning(suspended, round == 0)])?;
    }

    // Four uploads are completed, and the others stay in progress.
    for index in 0..16 {
        store.restart_log()?;
        let complete =
            store.upload(name([plain, versioned][index % 2], 100 + index), if index < 4 { 60 } else { 2 })?;
        store.driver.change((index < 4).then_some(complete))?;
    }
    store.restart_log()?;
    store.add_copies(plain)?;
    store.driver.change([
        policy(versioned, "Deny", 9000),
        lifecycle(versioned, 30),
        policy(plain, "Allow", 1),
    ])?;
    store.driver.change([lifecycle(locked, 1), lifecycle(suspended, 1)])?;
    let earlier = store.driver.view(medium)?;

    // Free pages keep deleted objects and revoked keys.
    store.restart_log()?;
    store.driver.change((0..24).step_by(2).map(|index| delete(name(versioned, index), None)))?;
    store.driver.change((30..60).chain([102]).map(|index| delete(name(plain, index), None)))?;
    store.driver.change((15..50).map(|index| Op::RemoveAccessKey(key_id(index))))?;
    store.driver.change([Op::DeleteBucket { bucket: removed, with_objects: true }])?;
    store.restart_log()?;
    store.driver.pass(SETTLE_S)?;
    store.restart_log()?;

    store.driver.change([
        versioning(late, true),
        Op::SetBucket { bucket: late, setting: BucketSetting::Lock(None) },
    ])?;

    // These changes are only in the log. Its very last commit takes rights away.
    let lock = |index, change| Op::Change { name: name(locked, index), version: None, change };
    store.put(versioned, 2..4, None)?;
    store.put(suspended, 0..1, None)?;
    store.driver.change([
        delete(name(versioned, 21), None),
        delete(name(plain, 70), None),
        lifecycle(suspended, 0),
    ])?;
    store.driver.change([
        lock(1, VersionChange::LegalHold(true)),
        Op::Change {
            name: name(late, 0),
            version: None,
            change: VersionChange::Retention(retention(100), false),
        },
        lock(8, VersionChange::Retention(retention(900), false)),
    ])?;
    store.driver.pass(1)?;
    store.driver.change([policy(plain, "Deny", 1), Op::RemoveAccessKey(key_id(0))])?;
    Ok(Store { view: store.driver.view(medium)?, earlier })
}
