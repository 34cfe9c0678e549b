//! Draws requests. Most name what is there, so that they collide; some are nonsense.

use super::cuts::TALLY;
use super::gateway::{Request, data_in};
use super::model::{Held, Model, Version};
use crate::image::BLOCK;
use placement::files::{DATA_AT, VOLUME_BYTES};
use s3_protocol::*;
use sim_env::rng::Stream;

pub const KEYS: [&str; 20] = [
    "a",
    "a/",
    "a//b",
    "a/b",
    "a/b/",
    "a/b/c",
    "a/c",
    "a0",
    "a.",
    "/",
    "b",
    "b/é/1",
    "b/é/2",
    "é",
    "é/€",
    "a\0",
    "a\0b",
    "\u{1}\n",
    "a/\u{10ffff}",
    "\u{10ffff}",
];
pub const BUCKETS: [&str; 3] = ["one", "one.two", "three"];
const DELIMITERS: [&str; 8] = ["", "", "/", "/", "//", "é", "b", "\0"];
const USERS: [&str; 2] = ["ann", "bob"];
const DOCUMENTS: [&str; 3] = [POLICY, "cors", "lifecycle"];
const HUGE: [u64; 5] = [u64::MAX, u64::MAX - BLOCK + 1, 1 << 63, (1 << 63) - 1, VOLUME_BYTES];

pub struct Work<'a> {
    pub model: &'a Model,
    pub rng: &'a mut Stream,
    /// The keys that this seed uses.
    pub keys: &'a [&'static str],
    pub date_ms: u64,
}

impl<'a> Work<'a> {
    fn any<T>(&mut self, of: impl IntoIterator<Item = T>) -> Option<T> {
        let mut all = Vec::from_iter(of);
        (!all.is_empty()).then(|| all.swap_remove(self.rng.below(all.len() as u64) as usize))
    }

    fn text(&mut self, of: &[&str]) -> String {
        self.rng.pick(of).copied().unwrap_or_default().into()
    }

    /// Something, once in this many times.
    fn rarely<T>(&mut self, times: u64, make: impl FnOnce(&mut Self) -> T) -> Option<T> {
        (self.rng.below(times) == 0).then(|| make(self))
    }

    fn small(&mut self, from: u64, to: u64) -> u32 {
        self.rng.between(from, to) as u32
    }

    /// The start of a key.
    fn prefix(&mut self) -> String {
        self.text(self.keys).chars().take(self.rng.below(2) as usize * self.rng.below(5) as usize).collect()
    }

    fn tags(&mut self) -> Vec<Tag> {
        ["x", "y"].into_iter().filter_map(|name| self.rarely(3, |_| (name.into(), "1".into()))).collect()
    }

    fn mode(&mut self) -> LockMode {
        if self.rng.coin() { LockMode::Governance } else { LockMode::Compliance }
    }

    fn retention(&mut self) -> Retention {
        Retention { mode: self.mode(), until_ms: self.date_ms + self.rng.below(8) * DAY_MS }
    }

    fn checksum(&mut self) -> Option<Checksum> {
        self.rarely(3, |it| Checksum {
            value: it.rng.bits().to_be_bytes().into(),
            algorithm: Algorithm::default(),
            is_composite: false,
        })
    }

    fn details(&mut self, held: &Held) -> Details {
        let times = if held.bucket.is_lockable { 3 } else { 60 };
        Details {
            headers: Vec::from_iter(
                self.rarely(2, |it| ("content-type".into(), it.rng.bits().to_le_bytes().into())),
            ),
            tags: self.tags(),
            retention: self.rarely(times, Self::retention),
            legal_hold: self.rarely(2 * times, |it| it.rng.coin()),
        }
    }

    fn data(&mut self) -> ObjectData {
        let some = self.rng.between(1, 3 * BLOCK);
        let size = self.rng.weighted((8, some), &[(1, 0), (1, 1), (1, BLOCK), (1, 2 * BLOCK)]);
        let md5 = (u128::from(self.rng.bits()) << 64 | u128::from(self.rng.bits())).to_le_bytes();
        ObjectData {
            extent: Extent { size, reservation: ReservationId::default(), address: 0, span: 0 },
            md5,
            checksum: self.checksum(),
        }
    }

    fn condition(&mut self, found: Option<&Version>) -> Condition {
        let entry = found.filter(|_| self.rng.below(4) > 0).map(|it| it.entry.clone()).unwrap_or_default();
        let etag = EtagMatch::OneOf(vec!["other".into(), entry.etag.to_string()]);
        match self.rng.below(20) {
            0 | 1 => Condition { matches_not: Some(EtagMatch::Any), ..Condition::default() },
            2 => Condition { matches_not: Some(etag), ..Condition::default() },
            3 => Condition { matches: Some(EtagMatch::Any), ..Condition::default() },
            4 | 5 => Condition { matches: Some(etag), ..Condition::default() },
            6 => Condition {
                size: Some(entry.size),
                modified_s: self.rarely(2, |_| entry.modified_ms / 1000),
                ..Condition::default()
            },
            _ => Condition::default(),
        }
    }

    fn rule(&mut self, id: u64) -> Rule {
        let mut rule = Rule {
            id: id.to_string(),
            prefix: self.prefix(),
            old_days: (self.rng.below(3) > 0).then(|| self.small(1, 2)),
            old_kept: self.small(0, 1) * self.small(1, 2),
            ..Rule::default()
        };
        match self.rng.below(6) {
            0 | 1 => rule.expire_days = Some(self.small(1, 4)),
            2 => rule.expire_at_ms = Some((self.date_ms / DAY_MS + self.rng.below(6)) * DAY_MS),
            3 | 4 => rule.removes_lone_markers = true,
            _ => {}
        }
        // S3 allows no filter but the prefix in a rule about uploads.
        match self.rng.below(8) {
            0 => rule.tags = self.tags(),
            1 => {
                rule.size_above = self.rarely(2, |_| BLOCK);
                rule.size_below = self.rarely(2, |_| 2 * BLOCK);
            }
            2..5 => rule.abort_days = Some(self.small(1, 3)),
            _ => {}
        }
        rule
    }

    pub fn lifecycle(&mut self) -> BucketSetting {
        let rules = Vec::from_iter((0..self.rng.below(4)).map(|id| self.rule(id)));
        BucketSetting::Lifecycle {
            text: (!rules.is_empty()).then(|| rules.len().to_string()),
            rules,
            name: "lifecycle".into(),
        }
    }

    fn setting(&mut self, held: &Held) -> BucketSetting {
        match self.rng.below(12) {
            0..4 => BucketSetting::Versioning(self.rng.coin()),
            4 => BucketSetting::Lock(self.rarely(2, |it| DefaultRetention {
                mode: it.mode(),
                count: it.small(1, 4),
                is_years: it.rng.below(5) == 0,
            })),
            5 | 6 => {
                let name = self.text(&DOCUMENTS);
                let was = self.rarely(2, |it| held.documents.get(&name).filter(|_| it.rng.coin()).cloned());
                BucketSetting::Document { name, text: self.rng.coin().then(|| self.text(&KEYS)), was }
            }
            7 | 8 => self.lifecycle(),
            9 | 10 => BucketSetting::Quota(Quota {
                bytes: self.rarely(2, |it| it.rng.below(30 * BLOCK)),
                objects: self.rarely(3, |it| it.rng.below(20)),
            }),
            _ => BucketSetting::Owner(self.text(&USERS)),
        }
    }

    fn listing(&mut self, held: &Held, version: Option<VersionId>, key: String) -> ListQuery {
        let upload = self.any(held.uploads.keys().filter(|it| it.0 == key).map(|it| it.1));
        let (after, version, upload) = match self.rng.below(4) {
            0 => (key, version, upload),
            1 => (self.prefix(), None, None),
            _ => Default::default(),
        };
        ListQuery {
            bucket: held.bucket.id,
            scope: self.rng.weighted(
                (2, ListScope::Objects),
                &[(3, ListScope::Versions(version)), (1, ListScope::Uploads(upload))],
            ),
            prefix: self.prefix(),
            delimiter: self.text(&DELIMITERS),
            after,
            limit: self.rng.weighted((6, 1), &[(5, 2), (3, 4), (1, 0), (3, PAGE_MAX), (1, u32::MAX)]),
        }
    }

    /// About an upload that is open, or complete already.
    fn multipart(&mut self, held: &Held, name: ObjectName) -> Request {
        let is_about_open = self.rng.below(6) > 0;
        let id = if is_about_open { self.any(held.uploads.keys()) } else { self.any(held.completed.keys()) };
        let Some(id) = id.filter(|_| self.rng.below(10) > 0) else {
            return Request::Call(Op::CreateUpload {
                name,
                details: self.details(held),
                checksum: self.checksum(),
            });
        };
        let key = self.rarely(30, |_| name.key).unwrap_or_else(|| id.0.clone());
        let name = ObjectName::new(name.bucket, &key);
        let upload = id.1;
        let parts = held.uploads.get(id).map_or(&[][..], |it| &it.parts);
        Request::Call(match self.rng.below(if is_about_open { 14 + 3 * parts.len() as u64 } else { 8 }) {
            0 => Op::Abort { name, upload },
            1 => Op::Begin(BeginRequest {
                bucket: Some(held.bucket.name.clone()),
                key: Some(key),
                upload: Some(upload),
                ..BeginRequest::default()
            }),
            2 => Op::Parts { upload, from: PartsFrom::After(self.small(0, 2)), limit: self.small(1, 4) },
            3 if !is_about_open => Op::Abort { name, upload },
            drawn if drawn == 4 || is_about_open && drawn < 14 => {
                let number = self.small(1, 4);
                let number = if number == 4 { PARTS_MAX } else { number };
                return Request::Write(Op::PutPart { name, upload, number, data: self.data() });
            }
            _ => {
                let listed = parts.iter().filter(|_| self.rng.below(5) > 0);
                let mut parts = Vec::from_iter(listed.map(|it| (it.number, it.address)));
                self.rarely(20, |_| parts.reverse());
                let etag = Etag { md5: self.data().md5, parts: parts.len() as u32 };
                let etag =
                    held.completed.get(id).filter(|_| self.rng.below(4) > 0).map_or(etag, |it| it.entry.etag);
                let condition = self.condition(held.find(&key, None));
                Op::Complete { name, upload, parts, etag, checksum: self.checksum(), condition }
            }
        })
    }

    /// A copy of a version that has been looked up, in any bucket: as a whole, or a range of it as a part.
    fn copy(&mut self, held: &Held, name: ObjectName) -> Option<Op> {
        let versions = self
            .model
            .buckets
            .values()
            .flat_map(|it| it.all_versions().map(|version| (it.bucket.id, version)));
        let (bucket, version) =
            self.any(versions.filter(|(_, it)| it.number.is_some() && !it.entry.is_marker))?;
        let size = version.entry.size;
        let mut source = CopySource {
            name: ObjectName::new(bucket, &version.entry.key),
            number: version.number?,
            offset: 0,
            size,
        };

        let Some((key, upload)) = self.any(held.uploads.keys()).filter(|_| size > 0 && self.rng.coin())
        else {
            let condition = self.condition(held.find(&name.key, None));
            return Some(Op::Copy {
                source,
                name,
                details: self.details(held),
                checksum: self.checksum(),
                condition,
            });
        };

        source.offset = self.rng.below(2) * self.rng.below(size);
        source.size = size - source.offset - self.rng.below(2) * self.rng.below(size - source.offset);
        let copy = PartCopy { source, md5: self.data().md5, checksum: self.checksum() };
        Some(Op::CopyPart {
            name: ObjectName::new(name.bucket, key),
            upload: *upload,
            number: self.small(1, 3),
            copy,
        })
    }

    fn about_store(&mut self) -> Op {
        let user = self.text(&USERS);
        let id = self.text(&["K1", "K2", "K\0"]);
        match self.rng.below(7) {
            0 => Op::AddAccessKey(AccessKey {
                id,
                secret: self.text(&KEYS),
                user,
                may_create_buckets: self.rng.coin(),
                created_ms: 0,
            }),
            1 => Op::RemoveAccessKey(id),
            2 => Op::AccessKeys { user: self.rarely(2, |_| user), after: self.text(&["", "K1"]) },
            3 => Op::Usage,
            4 => Op::Buckets {
                owner: self.rarely(2, |_| user),
                prefix: self.text(&["", "one", "t"]),
                after: self.text(&["", "one", "p"]),
                limit: self.small(0, 4),
            },
            _ => Op::CreateBucket {
                name: self.text(&BUCKETS),
                owner: user,
                is_lockable: self.rng.below(3) == 0,
            },
        }
    }

    fn bucket(&mut self) -> Option<&'a Held> {
        self.any(self.model.buckets.values().filter(|it| it.bucket.name != TALLY))
    }

    /// For all gateways at once: a key that each of them would be the first to put.
    pub fn race(&mut self, gateways: usize) -> Vec<Request> {
        let Some(held) = self.bucket() else { return Vec::new() };
        let name = ObjectName::new(held.bucket.id, self.text(&KEYS));
        let put = |_| {
            let condition = Condition { matches_not: Some(EtagMatch::Any), ..Condition::default() };
            Request::Write(Op::Put {
                name: name.clone(),
                data: self.data(),
                details: Details::default(),
                condition,
            })
        };
        (0..gateways).map(put).collect()
    }

    pub fn draw(&mut self) -> Request {
        let Some(held) = self.bucket() else { return Request::Call(self.about_store()) };
        let bucket = held.bucket.id;
        let key = self.text(self.keys);
        let ids = held.versions.get(&key).into_iter().flatten().map(|it| it.entry.version);
        let version = match self.rng.below(12) {
            0 => Some(VersionId::NULL),
            1 => Some(self.model.order.0),
            2..7 => self.any(ids),
            _ => None,
        };
        let name = ObjectName::new(bucket, &key);
        let found = held.find(&key, version);
        if let Some(copy) = self.rarely(6, |it| it.copy(held, name.clone())).flatten() {
            return Request::Call(copy);
        }

        Request::Call(match self.rng.below(200) {
            0..45 => {
                let data = self.data();
                let details = self.details(held);
                return Request::Write(Op::Put {
                    name,
                    data,
                    details,
                    condition: self.condition(held.find(&key, None)),
                });
            }
            45..90 => return self.multipart(held, name),
            90..115 => {
                return Request::Read(Op::Begin(BeginRequest {
                    access_key: self.rarely(2, |it| it.text(&["K1", "K2"])),
                    bucket: Some(held.bucket.name.clone()),
                    documents: Vec::from_iter(self.rarely(2, |it| it.text(&DOCUMENTS))),
                    key: Some(key),
                    version,
                    ..BeginRequest::default()
                }));
            }
            115..140 => Op::Delete {
                name,
                version,
                condition: self.condition(found),
                bypasses_governance: self.rng.coin(),
            },
            140..152 => {
                let change = match self.rng.below(if held.bucket.is_lockable { 5 } else { 24 }) {
                    0 => VersionChange::LegalHold(self.rng.coin()),
                    1..4 => VersionChange::Retention(
                        (self.rng.below(4) > 0).then(|| self.retention()),
                        self.rng.coin(),
                    ),
                    _ => VersionChange::Tags(self.tags()),
                };
                Op::Change { name, version, change }
            }
            152..172 => Op::List(self.listing(held, version, key)),
            172..181 => Op::SetBucket { bucket, setting: self.setting(held) },
            181 => Op::DeleteBucket { bucket, with_objects: self.rng.coin() },
            182..188 => self.about_store(),
            _ => self.nonsense(held, name),
        })
    }

    /// Addresses that are nobody's to commit or give up.
    fn wrong_extent(&mut self, huge: u64) -> Extent {
        let own =
            self.any(self.model.reserved.iter().filter_map(|(id, it)| Some((*id, it.free.first()?.start))));
        let (reservation, address) = own.unwrap_or((ReservationId(1), DATA_AT));
        let mut extent = Extent { reservation, address, size: 1, span: BLOCK };
        match self.rng.below(7) {
            0 => extent.reservation = ReservationId(self.rng.weighted((1, huge), &[(1, 0), (1, 2)])),
            1 => extent.address += 512,
            2 => extent.address = self.rng.weighted((1, huge), &[(1, 0), (1, DATA_AT - BLOCK)]),
            3 => extent.span += 1,
            4 => extent.span = huge,
            5 => {
                extent.size = huge;
                extent.span = huge;
            }
            _ => {
                extent.size = self.rng.weighted((1, huge), &[(1, 1)]);
                extent.span = 0;
            }
        }
        extent
    }

    fn nonsense(&mut self, held: &Held, mut name: ObjectName) -> Op {
        let huge = self.any(HUGE).unwrap_or_default();
        let long = "é".repeat(KEY_BYTES_MAX / 2) + "x";
        let bucket = self.rarely(8, |_| BucketId(huge)).unwrap_or(name.bucket);
        let open = self.any(held.uploads.keys()).filter(|_| self.rng.coin());
        let upload = open.map_or(UploadId(huge), |it| it.1);
        name = ObjectName::new(
            bucket,
            open.map_or_else(
                || self.text(&["", &long, &long[..KEY_BYTES_MAX], &name.key]),
                |it| it.0.clone(),
            ),
        );
        let version = self.rarely(2, |_| VersionId(huge));
        let condition = Condition::default();
        let tags = Vec::from_iter(self.rarely(3, |_| ("x".into(), "y".repeat(DETAILS_BYTES_MAX + 1))));
        let details = Details { tags: tags.clone(), ..Details::default() };
        let data = ObjectData::default();
        let mut op = match self.rng.below(21) {
            0..3 => Op::Put { name, data, details, condition },
            3 | 4 => Op::PutPart {
                name,
                upload,
                number: self.rng.weighted((2, 1), &[(1, 0), (1, u32::MAX)]),
                data,
            },
            5 => Op::Abandon(self.wrong_extent(huge)),
            6 => Op::Delete { name, version, condition, bypasses_governance: true },
            7 => Op::Change { name, version, change: VersionChange::Tags(tags) },
            8 => Op::CreateUpload { name, details, checksum: None },
            9 => {
                let parts =
                    vec![(self.rng.weighted((1, 1), &[(1, u32::MAX)]), huge); self.rng.below(3) as usize];
                Op::Complete { name, upload, parts, etag: Etag::default(), checksum: None, condition }
            }
            10 => Op::Abort { name, upload },
            11 => {
                let from = if self.rng.coin() { PartsFrom::Offset(huge) } else { PartsFrom::After(u32::MAX) };
                Op::Parts { upload, from, limit: u32::MAX }
            }
            12 => {
                let what = if self.rng.coin() {
                    ListScope::Versions(version)
                } else {
                    ListScope::Uploads(Some(upload))
                };
                Op::List(ListQuery {
                    bucket,
                    scope: what,
                    after: name.key,
                    delimiter: long,
                    limit: u32::MAX,
                    ..ListQuery::default()
                })
            }
            13 => Op::Begin(BeginRequest {
                bucket: Some(held.bucket.name.clone()),
                key: Some(name.key),
                version,
                upload: Some(upload),
                ..BeginRequest::default()
            }),
            14 => {
                let (id, len) = self
                    .rng
                    .weighted((1, (0, BLOCK)), &[(1, (u64::MAX, BLOCK)), (1, (4, 0)), (1, (4, huge))]);
                Op::Reserve { reservation: ReservationId(id), len }
            }
            15 => Op::Renew(vec![ReservationId(0), ReservationId(huge)]),
            16 => {
                let range = self.rng.weighted(
                    (1, (huge, BLOCK)),
                    &[(1, (DATA_AT, huge)), (1, (0, BLOCK)), (1, (DATA_AT, 1))],
                );
                Op::Free { generation: self.rng.below(2) * huge, ranges: vec![range] }
            }
            17 => Op::IsIntact {
                name,
                number: huge,
                mark: GarbageMark {
                    generation: self.rng.below(2),
                    garbage: huge,
                    hold: wire::HoldNumber::default(),
                },
            },
            18 => Op::CreateBucket {
                name: self.text(&["", "A_B", "1.2.3.4", &long, "one"]),
                owner: self.text(&["", &long]),
                is_lockable: false,
            },
            19 => Op::AddAccessKey(AccessKey {
                id: name.key,
                secret: self.text(&["", &long]),
                user: "ann".into(),
                may_create_buckets: false,
                created_ms: 0,
            }),
            _ => Op::SetBucket { bucket, setting: self.odd_setting(huge, long) },
        };
        if let Some(data) = data_in(&mut op).filter(|_| self.rng.below(4) > 0) {
            data.extent = self.wrong_extent(huge);
        }
        op
    }

    fn odd_setting(&mut self, huge: u64, long: String) -> BucketSetting {
        let most = Some(u32::MAX);
        let rule = Rule {
            expire_days: most,
            old_days: most,
            old_kept: u32::MAX,
            abort_days: most,
            ..Rule::default()
        };
        let mut lifecycle = |rules| BucketSetting::Lifecycle {
            rules,
            name: "lifecycle".into(),
            text: self.rarely(4, |_| long.repeat(256)),
        };
        let rules = [lifecycle(vec![rule.clone()]), lifecycle(vec![rule; RULES_MAX + 1])];
        let others = [
            BucketSetting::Document { name: long.clone(), text: Some(String::new()), was: None },
            BucketSetting::Quota(Quota { bytes: Some(huge), objects: Some(huge) }),
            BucketSetting::Lock(Some(DefaultRetention {
                count: u32::MAX,
                is_years: true,
                mode: LockMode::default(),
            })),
        ];
        self.any(rules.into_iter().chain(others)).unwrap_or(BucketSetting::Owner(long))
    }
}
