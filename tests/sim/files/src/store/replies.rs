//! What a call does, and what its reply has to be. Only the numbers that the leader chooses are taken from the reply.

use super::copies::UNKNOWN_LIST;
use super::model::{Completed, Held, Model, Moment, Reserved, Version, usage};
use super::refusals::Refusals;
use crate::Checked;
use s3_protocol::*;

fn part_of(data: &ObjectData, number: u32, modified_ms: u64) -> Part {
    let Extent { size, address, .. } = data.extent;
    let etag = Etag { md5: data.md5, parts: 0 };
    Part { number, size, address, modified_ms, etag, checksum: data.checksum.clone(), offset: 0 }
}

impl Held {
    fn shown(&self) -> Bucket {
        let mut bucket = self.bucket.clone();
        bucket.usage = usage([self]);
        bucket
    }

    fn stored(&self, key: &str, version: Option<VersionId>) -> Checked<StoredVersion> {
        let it = self.find(key, version).ok_or("the version is gone")?;
        Ok(StoredVersion {
            version: it.entry.version,
            modified_ms: it.entry.modified_ms,
            expiry: self.expiry(it),
        })
    }

    /// Everything in order, then what comes after the marker, then one page of that.
    pub fn list(&self, listing: &ListQuery) -> ListPage {
        let ListQuery { scope: what, prefix, delimiter, after, limit: most, .. } = listing;
        let null = self.find(after, Some(VersionId::NULL));
        let all: Vec<&Version> = match what {
            ListScope::Uploads(_) => self.uploads.values().collect(),
            ListScope::Versions(_) => self.all_versions().collect(),
            _ => self.all_versions().filter(|it| it.entry.is_latest && !it.entry.is_marker).collect(),
        };
        let follows = |it: &Version| match *what {
            ListScope::Uploads(Some(upload)) => it.entry.upload > Some(upload),
            ListScope::Versions(Some(VersionId::NULL)) => null.is_none_or(|null| it.order < null.order),
            ListScope::Versions(Some(version)) => it.order.0 < version,
            _ => false,
        };
        let mut lines: Vec<(&str, Option<&Entry>)> = Vec::new();
        for it in all.into_iter().filter(|it| it.entry.key.starts_with(prefix)) {
            let key = &it.entry.key;
            match key[prefix.len()..].split_once(delimiter).filter(|_| !delimiter.is_empty()) {
                Some((_, rest)) => {
                    let line = (&key[..key.len() - rest.len()], None);
                    lines.extend((line.0 > after.as_str() && lines.last() != Some(&line)).then_some(line));
                }
                None if key > after || key == after && follows(it) => lines.push((key, Some(&it.entry))),
                None => {}
            }
        }
        let (page, rest) = lines.split_at(lines.len().min(*most as usize));
        let next = page.last().filter(|_| !rest.is_empty()).map(|(key, entry)| {
            let what = match what {
                ListScope::Uploads(_) => ListScope::Uploads(entry.and_then(|it| it.upload)),
                ListScope::Versions(_) => ListScope::Versions(entry.map(|it| it.version)),
                _ => ListScope::Objects,
            };
            (key.to_string(), what)
        });
        ListPage {
            entries: page.iter().filter_map(|(_, entry)| entry.cloned()).collect(),
            prefixes: page
                .iter()
                .filter(|(_, entry)| entry.is_none())
                .map(|(key, _)| key.to_string())
                .collect(),
            next,
        }
    }

    fn upload(&self, id: &(String, UploadId), is_seen: bool) -> Option<Upload> {
        if let Some(it) = self.uploads.get(id) {
            return Some(Upload {
                entry: it.entry.clone(),
                details: it.details.clone(),
                expiry: self.abortion(it),
                outcome: None,
            });
        }
        let done = self.completed.get(id).filter(|it| is_seen || !it.may_be_forgotten)?;
        Some(Upload {
            entry: done.entry.clone(),
            outcome: Some(done.stored.clone()),
            details: Details::default(),
            expiry: None,
        })
    }

    fn set(&mut self, setting: &BucketSetting) {
        match setting.clone() {
            BucketSetting::Versioning(true) => self.bucket.versioning = Versioning::Enabled,
            BucketSetting::Versioning(false) => self.bucket.versioning = Versioning::Suspended,
            BucketSetting::Lock(default) => {
                self.bucket.is_lockable = true;
                self.bucket.default_retention = default;
            }
            BucketSetting::Document { name, text: Some(text), .. } => drop(self.documents.insert(name, text)),
            BucketSetting::Document { name, .. } => drop(self.documents.remove(&name)),
            BucketSetting::Lifecycle { rules, name, text } => {
                self.rules = rules;
                self.set(&BucketSetting::Document { name, text, was: None });
            }
            BucketSetting::Quota(quota) => self.bucket.quota = quota,
            BucketSetting::Owner(owner) => self.bucket.owner = owner,
        }
    }
}

impl Model {
    /// Judges an answer, and does what it says has been done.
    pub fn judge(&mut self, call: &Call, answer: &Answer, at: &Moment) -> Checked {
        let op = &call.op;
        if let Some(first) = self.replies.get(&call.idempotency_key) {
            let is_same = match (first, answer) {
                (Reply::Stored(first), Ok(Reply::Stored(again))) => first.version == again.version,
                _ => answer.as_ref() == Ok(first),
            };
            ensure!(is_same, "a change that comes again gets {answer:?} after {first:?}: {op:?}");
            return Ok(());
        }
        let Refusals { must, may } = Refusals::of(self, op, at);
        let reply = match answer {
            Err(error) if must.contains(error) || may.contains(error) => return Ok(()),
            Ok(reply) if must.is_empty() => reply,
            _ => return Err(format!("{answer:?} where the refusals are {must:?}: {op:?}").into()),
        };
        let right = self.perform(op, reply, at)?;
        ensure!(*reply == right, "a wrong reply to {op:?}:\n   {reply:?}, and not\n   {right:?}");
        // These are right however often they come.
        let is_harmless =
            matches!(op, Op::Complete { .. } | Op::Reserve { .. } | Op::Renew(_) | Op::Abandon(_));
        if op.is_write() && !is_harmless {
            self.replies.insert(call.idempotency_key, right);
        }
        Ok(())
    }

    /// A new bucket's id is first seen when it is looked up.
    fn learn_ids(&mut self, seen: &[Bucket]) -> Checked {
        let last = self.last_bucket;
        for bucket in seen {
            let is_taken = self.held(bucket.id).is_some();
            if let Some(held) = self.buckets.get_mut(&bucket.name).filter(|it| it.bucket.id.0 == 0) {
                ensure!(bucket.id > last && !is_taken, "{:?} is given out again", bucket.id);
                held.bucket.id = bucket.id;
                self.last_bucket = self.last_bucket.max(bucket.id);
            }
        }
        Ok(())
    }

    fn learn_number(&mut self, seen: &BeginReply) {
        if let (Some(bucket), Some(object)) = (&seen.bucket, &seen.object)
            && let Some(versions) =
                self.buckets.get_mut(&bucket.name).and_then(|it| it.versions.get_mut(&object.entry.key))
            && let Some(version) = versions.iter_mut().find(|it| it.entry.version == object.entry.version)
        {
            version.number = Some(object.content.number);
        }
    }

    /// Adds or replaces a part of an upload, which it returns.
    fn add_part(&mut self, name: ObjectName, upload: UploadId, part: Part) -> Checked<&mut Version> {
        let open = self.held_mut(name.bucket)?.uploads.get_mut(&(name.key, upload));
        let open = open.ok_or("the upload is gone")?;

        open.since_ms = part.modified_ms;
        open.pieces.remove(&part.number);
        open.parts.retain(|it| it.number != part.number);
        open.parts.push(part);
        open.parts.sort_by_key(|it| it.number);
        open.entry.size = open.parts.iter().map(|it| it.size).sum();
        Ok(open)
    }

    fn begin(&self, begin: &BeginRequest, seen: &BeginReply, at: &Moment) -> BeginReply {
        let mut begun = BeginReply {
            access_key: begin.access_key.as_ref().and_then(|id| self.access_keys.get(id)).cloned(),
            is_pool_full: at.config.limits.is_pool_full,
            now_ms: at.date_ms,
            mark: seen.mark,
            bucket: None,
            documents: Vec::new(),
            object: None,
            upload: None,
            room_bytes: None,
        };
        let Some(held) = begin.bucket.as_ref().and_then(|name| self.buckets.get(name)) else { return begun };
        begun.bucket = Some(held.shown());
        let documents = begin.documents.iter().filter_map(|name| held.documents.get_key_value(name));
        begun.documents = documents.map(|(name, text)| (name.clone(), text.clone())).collect();
        let freed = begin.key.as_ref().and_then(|key| held.replaced(key)).map_or(0, |it| it.entry.size);
        let bounds = [
            (held.bucket.quota.bytes, usage([held])),
            (at.config.limits.bytes, usage(self.buckets.values())),
        ];
        let room =
            bounds.iter().filter_map(|(most, used)| Some(most.as_ref()?.saturating_sub(used.bytes))).min();
        begun.room_bytes = room.map(|room| room.saturating_add(freed));
        let Some(key) = &begin.key else { return begun };
        begun.object = held.find(key, begin.version).map(|it| {
            let mut content = seen.object.as_ref().map(|it| it.content).unwrap_or_default();
            if let (None, [only]) = (it.entry.upload, &it.parts[..]) {
                content.address = only.address;
            }
            Object { entry: it.entry.clone(), details: it.details.clone(), content, expiry: held.expiry(it) }
        });
        begun.upload = begin.upload.and_then(|id| held.upload(&(key.clone(), id), seen.upload.is_some()));
        begun
    }

    /// `None` if it is gone: readers may continue for a while.
    fn parts(&self, upload: UploadId, from: PartsFrom, most: u32) -> Option<Vec<Part>> {
        let mut all = self.buckets.values().flat_map(|held| held.all_versions().chain(held.uploads.values()));
        let version = all.find(|it| it.entry.upload == Some(upload))?;

        let parts: Vec<Part> = match from {
            PartsFrom::After(number) => {
                version.parts.iter().filter(|it| it.number > number).cloned().collect()
            }
            PartsFrom::Offset(offset) => {
                let mut extents = Vec::from_iter(version.extents().into_iter().map(|extent| extent.shown));
                extents.split_off(extents.iter().position(|it| offset < it.offset + it.size)?)
            }
        };
        Some(parts.into_iter().take(most as usize).collect())
    }

    /// Makes a version, with the id that the reply gives it.
    fn add(
        &mut self,
        name: &ObjectName,
        mut new: Version,
        seen: &Reply,
        at: &Moment,
    ) -> Checked<StoredVersion> {
        let id = match seen {
            Reply::Stored(it) => it.version,
            Reply::Deleted(it) => it.version.ok_or("a delete marker has no id")?,
            _ => return Err(format!("{seen:?} for a new version").into()),
        };
        let is_later = id > self.order.0;
        new.entry.key = name.key.clone();
        new.entry.version = id;
        new.order = self.next_order(id);
        let held = self.held_mut(name.bucket)?;
        let is_right =
            if held.bucket.versioning == Versioning::Enabled { is_later } else { id == VersionId::NULL };
        ensure!(is_right, "a new version has the id {id} where versioning is {:?}", held.bucket.versioning);
        if let Some(default) = held.bucket.default_retention.filter(|_| !new.entry.is_marker) {
            // A year is never too short.
            let days = (f64::from(default.count) * if default.is_years { 365.25 } else { 1.0 }).ceil() as u64;
            let until_ms = days.saturating_mul(DAY_MS).saturating_add(at.date_ms);
            new.details.retention.get_or_insert(Retention { mode: default.mode, until_ms });
        }
        held.push(new, at.date_ms);
        held.stored(&name.key, None)
    }

    fn reserve(&mut self, id: ReservationId, address: u64, len: u64, at: &Moment) -> Checked {
        let range = address..address + len;
        let until_ms = at.mono_ms + LEASE_MS;
        let is_same = self.reserved.get(&id).is_some_and(|it| it.free.first() == Some(&range));
        ensure!(is_same || address >= self.end, "the address {address} is given out again");
        self.end = self.end.max(range.end);
        self.reserved.insert(id, Reserved { free: vec![range], until_ms, is_doubtful: false });
        Ok(())
    }

    /// Returns those that are gone.
    fn renew(&mut self, all: &[ReservationId], seen: &[ReservationId], at: &Moment) -> Vec<ReservationId> {
        self.reserved.retain(|id, it| !(it.is_doubtful && seen.contains(id)));
        for (_, it) in self.reserved.iter_mut().filter(|(id, _)| all.contains(id)) {
            it.until_ms = at.mono_ms + LEASE_MS;
            it.is_doubtful = it.free.is_empty();
        }
        all.iter().copied().filter(|id| !self.reserved.contains_key(id)).collect()
    }

    fn perform(&mut self, op: &Op, seen: &Reply, at: &Moment) -> Checked<Reply> {
        Ok(match (op, seen) {
            (Op::Begin(begin), Reply::Begun(seen)) => {
                self.learn_ids(seen.bucket.as_slice())?;
                self.learn_number(seen);
                Reply::Begun(Box::new(self.begin(begin, seen, at)))
            }
            (Op::List(listing), _) => Reply::Page(self.held_mut(listing.bucket)?.list(listing)),
            (Op::Parts { upload, from, limit: most }, Reply::Parts(seen)) => {
                Reply::Parts(self.parts(*upload, *from, *most).unwrap_or_else(|| seen.clone()))
            }
            (Op::Buckets { owner, prefix, after, limit: most }, Reply::Buckets(seen)) => {
                self.learn_ids(seen)?;
                let fits = |it: &Bucket| {
                    it.name > *after
                        && it.name.starts_with(prefix)
                        && owner.iter().all(|own| *own == it.owner)
                };
                Reply::Buckets(
                    self.buckets.values().map(Held::shown).filter(fits).take(*most as usize).collect(),
                )
            }
            (Op::AccessKeys { user, after }, _) => {
                let fits = |it: &&AccessKey| it.id > *after && user.iter().all(|user| *user == it.user);
                let mut all = Vec::from_iter(self.access_keys.values().filter(fits).cloned());
                all.iter_mut().for_each(|it| it.secret.clear());
                Reply::AccessKeys(all)
            }
            (Op::Usage, _) => Reply::Usage(usage(self.buckets.values())),
            (Op::Reserve { reservation, len }, Reply::Reserved { address, .. }) => {
                self.reserve(*reservation, *address, *len, at).map(|()| seen.clone())?
            }
            (Op::Renew(all), Reply::Renewed { lost, mark }) => {
                Reply::Renewed { lost: self.renew(all, lost, at), mark: *mark }
            }
            (Op::Put { name, data, details, .. }, _) => {
                self.take(&data.extent);
                let part = part_of(data, 1, at.date_ms);
                let entry = Entry {
                    size: part.size,
                    etag: part.etag,
                    checksum: part.checksum.clone(),
                    key: String::new(),
                    version: VersionId::NULL,
                    upload: None,
                    is_latest: false,
                    is_marker: false,
                    modified_ms: 0,
                };
                let new =
                    Version { entry, details: details.clone(), parts: vec![part], ..Version::default() };
                Reply::Stored(self.add(name, new, seen, at)?)
            }
            (Op::Copy { source, name, details, checksum, .. }, _) => {
                let copy = self.source(source).ok_or("the source is gone")?.copy(details, checksum.as_ref());
                Reply::Stored(self.add(name, copy, seen, at)?)
            }
            (Op::Delete { name, version, .. }, _) => {
                let held = self.held_mut(name.bucket)?;
                if version.is_none() && held.bucket.versioning != Versioning::Off {
                    let marker = Version {
                        entry: Entry {
                            is_marker: true,
                            key: String::new(),
                            version: VersionId::NULL,
                            upload: None,
                            is_latest: false,
                            size: 0,
                            modified_ms: 0,
                            etag: Etag::default(),
                            checksum: None,
                        },
                        ..Version::default()
                    };
                    let version = Some(self.add(name, marker, seen, at)?.version);
                    return Ok(Reply::Deleted(DeletedVersion { version, is_marker: true }));
                }
                let is_marker = held.find(&name.key, *version).is_some_and(|it| it.entry.is_marker);
                held.remove(&name.key, version.unwrap_or(VersionId::NULL));
                Reply::Deleted(DeletedVersion { version: *version, is_marker })
            }
            (Op::Change { name, version, change }, _) => {
                let held = self.held_mut(name.bucket)?;
                let mut all = held.versions.get_mut(&name.key).into_iter().flatten();
                let found = all.find(|it| version.is_none_or(|id| id == it.entry.version));
                let details = &mut found.ok_or("the version is gone")?.details;
                match change.clone() {
                    VersionChange::Tags(tags) => details.tags = tags,
                    VersionChange::Retention(retention, _) => details.retention = retention,
                    VersionChange::LegalHold(is_on) => details.legal_hold = Some(is_on),
                    VersionChange::PublicRead(is_public) => details.set_public(is_public),
                }
                Reply::Stored(held.stored(&name.key, *version)?)
            }
            (Op::CreateUpload { name, details, checksum }, Reply::Upload(id)) => {
                ensure!(*id > std::mem::replace(&mut self.last_upload, *id), "upload {id} is not the latest");
                let key = name.key.clone();
                let checksum = checksum.clone();
                let entry = Entry {
                    key,
                    upload: Some(*id),
                    modified_ms: at.date_ms,
                    checksum,
                    version: VersionId::NULL,
                    is_latest: false,
                    is_marker: false,
                    size: 0,
                    etag: Etag::default(),
                };
                let new =
                    Version { entry, details: details.clone(), since_ms: at.date_ms, ..Version::default() };
                self.held_mut(name.bucket)?.uploads.insert((name.key.clone(), *id), new);
                Reply::Upload(*id)
            }
            (Op::Complete { name, upload, parts, etag, checksum, .. }, _) => {
                let held = self.held_mut(name.bucket)?;
                let id = (name.key.clone(), *upload);
                let Some(mut new) = held.uploads.remove(&id) else {
                    return Ok(Reply::Stored(
                        held.completed.get(&id).ok_or("the upload is gone")?.stored.clone(),
                    ));
                };
                new.parts.retain(|it| parts.contains(&(it.number, it.address)));
                new.entry.size = 0;
                new.entry.etag = *etag;
                new.entry.checksum = checksum.clone();
                for part in &mut new.parts {
                    part.offset = new.entry.size;
                    new.entry.size += part.size;
                }
                let stored = self.add(name, new, seen, at)?;
                let held = self.held_mut(name.bucket)?;
                let entry = held.find(&name.key, None).ok_or("the version is gone")?.entry.clone();
                held.completed
                    .insert(id, Completed { entry, stored: stored.clone(), may_be_forgotten: false });
                Reply::Stored(stored)
            }
            _ => self.perform_silently(op, at).map(|()| Reply::Done)?,
        })
    }

    fn perform_silently(&mut self, op: &Op, at: &Moment) -> Checked {
        match op.clone() {
            Op::PutPart { name, upload, number, data } => {
                self.take(&data.extent);
                self.add_part(name, upload, part_of(&data, number, at.date_ms))?;
            }
            Op::CopyPart { name, upload, number, copy: PartCopy { source, md5, checksum } } => {
                let pieces =
                    self.source(&source).ok_or("the source is gone")?.cut(&source, number, at.date_ms);
                let address = Placement::Pieces(UNKNOWN_LIST).to_address();
                let data = ObjectData {
                    extent: Extent { address, size: source.size, ..Extent::default() },
                    md5,
                    checksum,
                };
                self.add_part(name, upload, part_of(&data, number, at.date_ms))?
                    .pieces
                    .insert(number, pieces);
            }
            Op::Abort { name, upload } => {
                drop(self.held_mut(name.bucket)?.uploads.remove(&(name.key, upload)))
            }
            Op::CreateBucket { name, owner, is_lockable } => {
                let versioning = if is_lockable { Versioning::Enabled } else { Versioning::Off };
                let bucket = Bucket {
                    name: name.clone(),
                    owner,
                    created_ms: at.date_ms,
                    versioning,
                    is_lockable,
                    id: BucketId::default(),
                    default_retention: None,
                    quota: Quota::default(),
                    usage: Usage::default(),
                };
                self.buckets.insert(name, Held { bucket, ..Held::default() });
            }
            Op::DeleteBucket { bucket, .. } => self.buckets.retain(|_, it| it.bucket.id != bucket),
            Op::SetBucket { bucket, setting } => self.held_mut(bucket)?.set(&setting),
            Op::AddAccessKey(mut key) => {
                key.created_ms = at.date_ms;
                self.access_keys.insert(key.id.clone(), key);
            }
            Op::RemoveAccessKey(id) => drop(self.access_keys.remove(&id)),
            Op::Abandon(extent) => self.take(&extent),
            Op::Free { .. } | Op::IsIntact { .. } => {}
            op => ensure!(false, "the reply to {op:?} is of another kind"),
        }
        Ok(())
    }
}
