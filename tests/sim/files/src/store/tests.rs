//! What is too large for a seed. A cost is the pages of the database that a new leader has to fetch.

use super::cuts::{call, check};
use super::model::Moment;
use crate::cuts::image_of;
use crate::image::{BLOCK, Blocks, Shared, device};
use reactor::Mono;
use s3::{Bug, Leader, RunningTime, StoreConfig};
use s3_protocol::*;
use volume::{Contents, Database, ReplyTo, VolumeIdentity};

const CONTENTS: Contents =
    Contents { name: "store", kind: 2, migrations: &[], schema: "", vital_tables: &[] };
/// Some paths from a root to a leaf, and what is fetched ahead where two of their pages happen to be neighbours.
const SEEK_PAGES_MAX: u64 = 128;

struct Rig {
    image: Shared,
    leader: Leader,
    at: Moment,
    bucket: BucketId,
    once: u64,
}

fn put(name: ObjectName, extent: Extent, details: Details) -> Op {
    Op::Put {
        name,
        data: ObjectData { extent, md5: [0; 16], checksum: None },
        details,
        condition: Condition::default(),
    }
}

fn delete(name: ObjectName, version: Option<VersionId>) -> Op {
    Op::Delete { name, version, condition: Condition::default(), bypasses_governance: true }
}

fn complete(name: ObjectName, upload: UploadId, parts: Vec<(u32, u64)>) -> Op {
    Op::Complete {
        name,
        upload,
        parts,
        etag: Etag::default(),
        checksum: None,
        condition: Condition::default(),
    }
}

impl Rig {
    fn open(blocks: &Blocks, at: Moment, bucket: BucketId) -> Self {
        let image = image_of(blocks);
        let leader =
            Leader::open_with(device(&image), VolumeIdentity::default(), at.config, at.now()).unwrap();
        Self { image, leader, at, bucket, once: 0 }
    }

    /// A bucket with object lock has versioning.
    fn new(is_lockable: bool, bug: Option<Bug>) -> Self {
        let at = Moment {
            mono_ms: 0,
            date_ms: 20_000 * DAY_MS + 1,
            config: StoreConfig {
                may_expire: true,
                running: Some(RunningTime { at: Mono(0), ms: 0 }),
                planted: bug.into(),
                ..StoreConfig::default()
            },
        };
        let mut rig = Self::open(&Blocks::default(), at, BucketId(0));
        rig.all([Op::CreateBucket { name: "one".into(), owner: "ann".into(), is_lockable }]);
        rig.bucket = rig.one::<Vec<Bucket>>(super::cuts::all_buckets())[0].id;
        rig
    }

    fn name(&self, key: impl Into<String>) -> ObjectName {
        ObjectName::new(self.bucket, key)
    }

    fn put(&self, key: impl Into<String>) -> Op {
        put(self.name(key), Extent::default(), Details::default())
    }

    fn answers(&mut self, ops: impl IntoIterator<Item = Op>) -> Vec<Answer> {
        for op in ops {
            self.once += 1;
            self.leader.submit(s3::Request { reply_to: ReplyTo::default(), call: call(self.once, op) });
        }
        let mut answers = Vec::new();
        while self.leader.backlog() > 0 {
            self.leader.turn(self.at.now()).unwrap();
            answers.extend(self.leader.answers(Mono(0), Mono(1)).map(|(_, answer)| answer));
        }
        answers
    }

    fn all(&mut self, ops: impl IntoIterator<Item = Op>) -> Vec<Reply> {
        self.answers(ops).into_iter().map(Result::unwrap).collect()
    }

    fn one<T: TryFrom<Reply, Error = Error>>(&mut self, op: Op) -> T {
        self.all([op]).remove(0).try_into().unwrap()
    }

    fn set_rule(&mut self, rule: Rule) {
        let setting = BucketSetting::Lifecycle { rules: vec![rule], name: "lifecycle".into(), text: None };
        self.all([Op::SetBucket { bucket: self.bucket, setting }]);
    }

    /// One written block each.
    fn extents(&mut self, count: u64) -> Vec<Extent> {
        let reservation = ReservationId(self.once);
        let len = count * BLOCK;
        let Reply::Reserved { address, .. } = self.all([Op::Reserve { reservation, len }]).remove(0) else {
            panic!()
        };
        let extent =
            |at: u64| Extent { reservation, address: address + at * BLOCK, size: 100 + at % 7, span: BLOCK };
        let all = Vec::from_iter((0..count).map(extent));
        all.iter().for_each(|it| self.image.borrow_mut().write_data(it.address, &[1]));
        all
    }

    fn upload(&mut self, key: &str) -> UploadId {
        self.one(Op::CreateUpload { name: self.name(key), details: Details::default(), checksum: None })
    }

    fn part(&self, key: &str, upload: UploadId, number: u32, extent: Extent) -> Op {
        Op::PutPart {
            name: self.name(key),
            upload,
            number,
            data: ObjectData { extent, md5: [0; 16], checksum: None },
        }
    }

    fn list(&self, what: ListScope, after: &str, delimiter: &str, most: u32) -> Op {
        Op::List(ListQuery {
            bucket: self.bucket,
            scope: what,
            after: after.into(),
            delimiter: delimiter.into(),
            limit: most,
            ..ListQuery::default()
        })
    }

    /// Lets time pass, and then gives the leader some seconds for its chores.
    fn wait(&mut self, ms: u64) {
        for ms in [ms].into_iter().chain([50; 100]) {
            self.at.mono_ms += ms;
            self.at.date_ms += ms;
            self.leader.turn(self.at.now()).unwrap();
            while self.image.borrow_mut().advance() {}
        }
    }

    fn data_blocks(&self) -> usize {
        self.image.borrow().blocks.data().count()
    }

    /// A copy in which this has been done, and whose log has next to nothing.
    fn copy_after(&self, sql: &str) -> Blocks {
        let image = image_of(&self.image.borrow().blocks);
        let db = Database::open_live(device(&image), &CONTENTS).unwrap();
        assert!(db.execute(sql, []).unwrap() > 0, "{sql}");
        db.checkpoint().unwrap();
        db.set("copied", 1).unwrap();
        image.borrow().blocks.clone()
    }

    /// Gives the cost and the reply of each, as the first call to a new leader.
    fn cold(&self) -> impl Fn(Op) -> (u64, Reply) + use<> {
        let blocks = self.copy_after("DELETE FROM replies");
        let at = self.at;
        let bucket = self.bucket;
        move |op| {
            let mut rig = Self::open(&blocks, at, bucket);
            let before = rig.image.borrow().pages_read;
            let reply = rig.all([op]).remove(0);
            (rig.image.borrow().pages_read - before, reply)
        }
    }
}

/// Long, so that few fit in a page.
fn key(prefix: &str, number: u32) -> String {
    format!("{prefix}/{number:0100}")
}

/// The entries and prefixes of a page that was cheap.
#[track_caller]
fn cheap_page((pages, reply): (u64, Reply)) -> (usize, usize) {
    assert!(pages <= SEEK_PAGES_MAX, "{pages} pages");
    let page = ListPage::try_from(reply).unwrap();
    (page.entries.len(), page.prefixes.len())
}

#[test]
fn a_page_and_a_put_cost_the_same_anywhere_in_a_large_bucket() {
    let mut rig = Rig::new(false, None);
    let keys = ["a", "b", "c"].into_iter().flat_map(|prefix| (0..10_000).map(move |at| key(prefix, at)));
    rig.all(Vec::from_iter(keys.map(|key| rig.put(key))));
    let cold = rig.cold();
    for what in [ListScope::Objects, ListScope::Versions(None)] {
        for after in [String::new(), key("b", 5_000), key("c", 9_900)] {
            assert_eq!(cheap_page(cold(rig.list(what, &after, "", 20))), (20, 0));
        }
        assert_eq!(cheap_page(cold(rig.list(what, "", "/", PAGE_MAX))), (0, 3));
        assert_eq!(cheap_page(cold(rig.list(what, "a/", "/", 1))), (0, 1));
    }
    let absent =
        ListQuery { bucket: rig.bucket, prefix: "aa".into(), limit: PAGE_MAX, ..ListQuery::default() };
    assert_eq!(cheap_page(cold(Op::List(absent))), (0, 0));
    for key in ["0".into(), key("b", 5_000), "d".into()] {
        assert!(cold(rig.put(key)).0 <= SEEK_PAGES_MAX);
    }
    let (pages, _) = cold(rig.list(ListScope::Objects, "", "", PAGE_MAX));
    assert!(pages * 10 > 2 * SEEK_PAGES_MAX, "a walk through one prefix would not be noticed: {pages}");
}

#[test]
fn deleted_versions_and_delete_markers_cost_a_page_and_a_put_nothing() {
    let mut rig = Rig::new(true, None);
    let keys = (0..15_000).map(|at| key("b", at)).chain((0..10_000).map(|_| key("c", 0)));
    let ops = keys.flat_map(|key| [rig.put(&key), delete(rig.name(key), None)]);
    let replies = rig.all(Vec::from_iter(ops.chain([rig.put("a"), rig.put("d")])));
    assert_eq!(rig.one::<Usage>(Op::Usage).objects, 50_002);
    let old = StoredVersion::try_from(replies[30_100].clone()).unwrap().version;
    let cold = rig.cold();
    for delimiter in ["", "/"] {
        assert_eq!(cheap_page(cold(rig.list(ListScope::Objects, "", delimiter, PAGE_MAX))), (2, 0));
    }
    assert_eq!(cheap_page(cold(rig.list(ListScope::Versions(None), "", "/", PAGE_MAX))), (2, 2));
    assert_eq!(cheap_page(cold(rig.list(ListScope::Versions(Some(old)), &key("c", 0), "", 20))), (20, 0));
    assert_eq!(cheap_page(cold(rig.list(ListScope::Versions(None), &key("c", 0), "", 20))), (1, 0));
    let name = rig.name(key("c", 0));
    for op in [
        rig.put(&name.key),
        rig.put(key("b", 7_000)),
        delete(name.clone(), Some(old)),
        delete(name, Some(VersionId::NULL)),
    ] {
        assert!(cold(op.clone()).0 <= SEEK_PAGES_MAX, "{op:?}");
    }
}

#[test]
fn an_upload_of_ten_thousand_parts_does_not_grow_slower_and_any_offset_is_found() {
    let mut rig = Rig::new(false, None);
    let upload = rig.upload("a");
    let extents = rig.extents(PARTS_MAX.into());
    // With checksums the parts take many more pages than a seek.
    let checksum = Some(Checksum {
        value: vec![0; NAME_BYTES_MAX],
        algorithm: Algorithm::default(),
        is_composite: false,
    });
    let part = |(number, extent): (u32, &Extent)| Op::PutPart {
        name: rig.name("a"),
        upload,
        number,
        data: ObjectData { extent: *extent, md5: [0; 16], checksum: checksum.clone() },
    };
    let mut ops = Vec::from_iter((1..).zip(&extents).map(part));
    let last = ops.pop().unwrap();
    rig.all(ops);
    assert!(rig.cold()(last.clone()).0 <= SEEK_PAGES_MAX);
    rig.all([
        last,
        complete(rig.name("a"), upload, (1..).zip(extents.iter().map(|it| it.address)).collect()),
    ]);

    let mut size = 0;
    let at = |offset| Op::Parts { upload, from: PartsFrom::Offset(offset), limit: 1 };
    for extent in &extents {
        for offset in [size, size + extent.size - 1] {
            let found = rig.one::<Vec<Part>>(at(offset)).remove(0);
            assert_eq!((found.offset, found.address), (size, extent.address));
        }
        size += extent.size;
    }
    assert_eq!(rig.one::<Usage>(Op::Usage), Usage { objects: 1, bytes: size, uploads: 0, upload_bytes: 0 });
    let cold = rig.cold();
    assert!([0, size / 2, size - 1].into_iter().all(|offset| cold(at(offset)).0 <= SEEK_PAGES_MAX));
    check(&rig.image.borrow().blocks).unwrap();
    rig.all([delete(rig.name("a"), None)]);
    rig.wait(0);
    assert_eq!(rig.data_blocks(), 0);
}

#[test]
fn abandoned_uploads_are_shown_with_their_bytes_and_their_space_is_back_a_day_later() {
    let mut rig = Rig::new(false, None);
    let extents = rig.extents(1000);
    let create =
        |at| Op::CreateUpload { name: rig.name(key("a", at)), details: Details::default(), checksum: None };
    let uploads = rig.all(Vec::from_iter((0..1000).map(create))).into_iter().map(|it| it.try_into().unwrap());
    let parts = (0..)
        .zip(uploads)
        .zip(&extents)
        .map(|((at, upload), extent)| rig.part(&key("a", at), upload, 1, *extent));
    rig.all(Vec::from_iter(parts));
    rig.wait(DAY_MS - 60_000);
    let page: ListPage = rig.one(rig.list(ListScope::Uploads(None), "", "", PAGE_MAX));
    assert!(page.entries.iter().map(|it| it.size).eq(extents.iter().map(|it| it.size)));
    let bytes = extents.iter().map(|it| it.size).sum();
    assert_eq!(rig.one::<Usage>(Op::Usage), Usage { bytes, uploads: 1000, upload_bytes: bytes, objects: 0 });
    assert_eq!(rig.data_blocks(), 1000);
    rig.wait(60_000);
    assert_eq!((rig.one(Op::Usage), rig.data_blocks()), (Usage::default(), 0));
}

#[test]
fn lifecycle_and_the_removal_of_a_bucket_go_on_over_many_steps() {
    let mut rig = Rig::new(false, None);
    rig.all([Op::SetBucket { bucket: rig.bucket, setting: BucketSetting::Versioning(true) }]);
    // Steps end amid the seven versions of a key.
    let extents = (0..).zip(rig.extents(7 * 500));
    rig.all(Vec::from_iter(
        extents.map(|(at, extent)| put(rig.name(key("a", at / 7)), extent, Details::default())),
    ));
    rig.set_rule(Rule { old_days: Some(1), old_kept: 4, ..Rule::default() });
    rig.wait(DAY_MS);
    assert_eq!(rig.data_blocks(), 7 * 500);
    rig.wait(DAY_MS);
    assert_eq!((rig.one::<Usage>(Op::Usage).objects, rig.data_blocks()), (5 * 500, 5 * 500));
    rig.all([Op::DeleteBucket { bucket: rig.bucket, with_objects: true }]);
    check(&rig.image.borrow().blocks).unwrap();
    rig.wait(0);
    assert_eq!(rig.data_blocks(), 0);
}

#[test]
fn each_rule_of_the_check_sees_its_damage() {
    let mut rig = Rig::new(true, None);
    let extents = rig.extents(6);
    let done = rig.upload("b");
    let open = rig.upload("c");
    let mut ops = Vec::from_iter(extents[..3].iter().map(|it| put(rig.name("a"), *it, Details::default())));
    ops.extend([
        rig.part("b", done, 1, extents[3]),
        rig.part("b", done, 2, extents[4]),
        rig.part("c", open, 1, extents[5]),
    ]);
    ops.push(complete(rig.name("b"), done, vec![(1, extents[3].address), (2, extents[4].address)]));
    rig.all(ops);
    check(&rig.copy_after("DELETE FROM replies")).unwrap();
    for (sql, words) in [
        ("UPDATE buckets SET bytes = bytes + 1", "too many"),
        ("DELETE FROM buckets", "too many"),
        ("UPDATE history SET since = NULL", "out of order"),
        ("UPDATE objects SET rank = -1", "out of order"),
        ("UPDATE history SET is_null = 1", "two versions null"),
        ("DELETE FROM parts WHERE number = 2", "owners, or"),
        ("DELETE FROM uploads", "has 0 owners"),
        ("INSERT INTO doomed SELECT NULL, upload, 0 FROM uploads", "has 1 owners"),
        ("UPDATE parts SET offset = offset + 1 WHERE number = 2", "is not where"),
        ("UPDATE parts SET offset = offset + 1", "is not where"),
        ("UPDATE settings SET value = 1 WHERE name = 'next number'", "given out again"),
        ("DELETE FROM settings WHERE name = 'next number'", "given out again"),
        ("INSERT INTO garbage SELECT NULL, address, 4096 FROM history", "two owners"),
        ("UPDATE parts SET address = (SELECT address FROM history) WHERE number = 2", "two owners"),
    ] {
        let found = s3::check(device(&image_of(&rig.copy_after(sql)))).unwrap();
        assert!(
            found.problems.iter().any(|it| it.contains(words)) && found.unowned.is_empty(),
            "{sql}: {found:?}"
        );
    }
}

#[test]
fn retention_holds_against_lifecycle_and_the_removal_of_its_bucket_and_allows_new_versions() {
    for bug in [None, Some(Bug::ExpireLocked)] {
        let mut rig = Rig::new(true, bug);
        let retention =
            Some(Retention { mode: LockMode::Compliance, until_ms: rig.at.date_ms + 10 * DAY_MS });
        let extent = rig.extents(1)[0];
        let locked: StoredVersion =
            rig.one(put(rig.name("a"), extent, Details { retention, ..Details::default() }));
        assert!(rig.one::<StoredVersion>(rig.put("a")).version > locked.version);
        let remove = |with_objects| Op::DeleteBucket { bucket: rig.bucket, with_objects };
        let ops = [remove(false), remove(true), delete(rig.name("a"), Some(locked.version))];
        assert_eq!(rig.answers(ops), [Error::NotEmpty, Error::Locked, Error::Locked].map(Err));
        rig.set_rule(Rule { expire_days: Some(1), old_days: Some(1), ..Rule::default() });
        (0..9).for_each(|_| rig.wait(DAY_MS));
        assert_eq!(rig.data_blocks(), usize::from(bug.is_none()));
        (0..3).for_each(|_| rig.wait(DAY_MS));
        assert_eq!((rig.one(Op::Usage), rig.data_blocks()), (Usage::default(), 0));
    }
}

#[test]
fn a_clock_that_is_a_month_off_ends_nothing_early_and_stops_nothing_afterwards() {
    // The clock's error in days: when things are written, at the next start, and from then on.
    for errors in [[0, 30, 0], [0, 30, 30], [-30, 0, 0], [0, -30, 0]] {
        let mut rig = Rig::new(true, None);
        let began_ms = rig.at.date_ms;
        let restart = |rig: Rig, error: i64| {
            let date_ms = (began_ms + rig.at.mono_ms).saturating_add_signed(error * DAY_MS as i64);
            let at = Moment { date_ms, ..rig.at };
            Rig { once: rig.once, ..Rig::open(&rig.image.borrow().blocks, at, rig.bucket) }
        };

        rig = restart(rig, errors[0]);
        let retention = Some(Retention { mode: LockMode::Compliance, until_ms: rig.at.date_ms + 3 * DAY_MS });
        let locked: StoredVersion =
            rig.one(put(rig.name("a"), Extent::default(), Details { retention, ..Details::default() }));
        rig.all([rig.put("a"), rig.put("b"), rig.put("b")]);
        rig.upload("c");
        rig.set_rule(Rule {
            expire_days: Some(2),
            old_days: Some(1),
            removes_lone_markers: true,
            ..Rule::default()
        });
        let usage: Usage = rig.one(Op::Usage);

        rig = restart(rig, errors[1]);
        rig.wait(DAY_MS / 2);
        assert_eq!(rig.answers([delete(rig.name("a"), Some(locked.version))]), [Err(Error::Locked)]);
        assert_eq!(rig.one::<Usage>(Op::Usage), usage, "{errors:?}");

        rig = restart(rig, errors[2]);
        (0..8).for_each(|_| rig.wait(DAY_MS));
        assert_eq!(rig.one::<Usage>(Op::Usage), Usage::default(), "{errors:?}");
    }
}

#[test]
fn a_retention_that_is_set_later_lasts_its_length_whatever_the_clock_does() {
    // The clock's error in days: at the put, when the retention is set, when it is prolonged, and afterwards.
    for errors in [[0, -30, -30, 0], [30, 0, 0, 5], [-30, 0, 0, 0], [0, 0, 30, 30]] {
        let mut rig = Rig::new(true, None);
        let began_ms = rig.at.date_ms;
        let set_clock = |rig: &mut Rig, error: i64| {
            rig.at.date_ms = (began_ms + rig.at.mono_ms).saturating_add_signed(error * DAY_MS as i64);
            rig.wait(DAY_MS / 24);
        };

        set_clock(&mut rig, errors[0]);
        let version = Some(rig.one::<StoredVersion>(rig.put("a")).version);
        set_clock(&mut rig, errors[1]);
        let until_ms = rig.at.date_ms + DAY_MS;
        for (until_ms, next_error) in [(until_ms, errors[2]), (until_ms + 1, errors[3])] {
            let change =
                VersionChange::Retention(Some(Retention { mode: LockMode::Compliance, until_ms }), false);
            rig.all([Op::Change { name: rig.name("a"), version, change }]);
            set_clock(&mut rig, next_error);
        }

        assert_eq!(rig.answers([delete(rig.name("a"), version)]), [Err(Error::Locked)], "{errors:?}");
        rig.wait(DAY_MS);
        rig.all([delete(rig.name("a"), version)]);
    }
}
