//! Versions: finding, putting, changing and deleting them, under their conditions and locks.

use crate::Bug;
use crate::rows::{Item, Table};
use crate::state::{Kept, Outcome, State, int, require};
use crate::stored::encode;
use reactor::invariant::holds;
use s3_protocol::*;

/// A key's rows before a new version.
pub(crate) struct Before {
    /// It becomes an old version.
    latest: Option<Item>,
    /// The version `null`, which goes.
    replaced: Option<Item>,
    is_null: bool,
}

impl Before {
    /// The bytes and objects that go.
    fn freed(&self) -> (u64, u64) {
        self.replaced.as_ref().map_or((0, 0), |item| (item.entry().size, 1))
    }
}

fn check_size(details: &Details) -> Result<(), Error> {
    require(encode(details).is_ok_and(|bytes| bytes.len() <= DETAILS_BYTES_MAX), Error::TooLarge)
}

/// Refuses what no new version or upload may have.
pub(crate) fn check_new(
    bucket: &Bucket,
    name: &Name,
    details: &Details,
    sum: Option<&Checksum>,
) -> Result<(), Error> {
    let is_sound = sum.is_none_or(|sum| sum.value.len() <= NAME_BYTES_MAX);
    require((1..=KEY_BYTES_MAX).contains(&name.key.len()) && is_sound, Error::Invalid)?;
    require(
        bucket.is_lockable || details.retention.is_none() && details.legal_hold.is_none(),
        Error::NotLockable,
    )?;
    check_size(details)
}

impl State {
    pub(crate) fn begin(&self, begin: &Begin) -> Kept<Begun> {
        let mut begun = make!(Begun {
            access_key: begin.access_key.as_deref().map(|id| self.access_key(id)).transpose()?.flatten(),
            is_pool_full: self.terms.limits.is_pool_full,
            now_ms: self.now_ms(),
            mark: self.mark(),
        });
        let Some(held) = begin.bucket.as_deref().and_then(|name| self.buckets.named(name)) else {
            return Ok(begun);
        };
        for name in begin.documents.iter().take(DOCUMENTS_MAX as usize) {
            begun.documents.extend(self.document(held, name)?.map(|text| (name.clone(), text)));
        }
        let mut freed = 0;
        if let Some(name) = begin.key.as_ref().map(|key| Name::new(held.bucket.id, key)) {
            if let Some(item) = self.find(&name, begin.version)? {
                let expiry = self.expiry(&item);
                begun.object.insert(item.object).expiry = expiry;
            }
            let has_quota = held.bucket.quota.bytes.or(self.terms.limits.bytes).is_some();
            if has_quota && held.bucket.versioning != Versioning::Enabled {
                freed = self.find(&name, Some(VersionId::NULL))?.map_or(0, |item| item.entry().size);
            }
            begun.upload = begin.upload.map(|upload| self.show_upload(&name, upload)).transpose()?.flatten();
        }
        begun.room_bytes = self.room(&held.bucket, (freed, 0)).0;
        begun.bucket = Some(held.bucket.clone());
        Ok(begun)
    }

    /// A version by its id, or the latest.
    pub(crate) fn find(&self, name: &Name, version: Option<VersionId>) -> Kept<Option<Item>> {
        let current = self.first(Table::Objects, name)?;
        let current = current.filter(|item| version.is_none_or(|version| version == item.entry().version));
        let has_history =
            self.buckets.get(name.bucket).is_ok_and(|it| it.bucket.versioning != Versioning::Off);
        match version {
            _ if current.is_some() || !has_history => Ok(current),
            None => self.first(Table::History, name),
            Some(VersionId::NULL) => self.null_in_history(name),
            Some(version) => Ok(self
                .ranked(Table::History, name, -int(version.0))?
                .filter(|item| item.entry().version == version)),
        }
    }

    /// Refuses if object lock protects a version.
    pub(crate) fn require_unlocked(&self, item: &Item, bypasses_governance: bool) -> Result<(), Error> {
        let is_held = item.object.details.legal_hold == Some(true);
        require(!is_held && !self.is_retained(item, bypasses_governance), Error::Locked)
    }

    fn is_retained(&self, item: &Item, bypasses_governance: bool) -> bool {
        let Some(retention) = item.object.details.retention else { return false };
        let is_bypassed = bypasses_governance && retention.mode == LockMode::Governance;
        !is_bypassed && !self.has_come(item.retention_start_ms(), retention.until_ms)
    }

    /// Refuses if a key may get no new version.
    pub(crate) fn before(&self, name: &Name, condition: &Condition) -> Outcome<Before> {
        let (versioning, mut latest) =
            (self.buckets.get(name.bucket)?.bucket.versioning, self.find(name, None)?);
        condition.check(latest.as_ref().map(Item::entry))?;
        let is_null = versioning != Versioning::Enabled;
        let replaced = match latest.take_if(|item| is_null && item.entry().version == VersionId::NULL) {
            None if versioning == Versioning::Suspended => self.null_in_history(name)?,
            replaced => replaced,
        };
        replaced.iter().try_for_each(|item| self.require_unlocked(item, false))?;
        Ok(Before { latest, replaced, is_null })
    }

    /// Makes the latest version of a key. Its number and its time are set here.
    pub(crate) fn push(&mut self, name: &Name, before: Before, mut object: Object) -> Kept<Item> {
        let (now_ms, number) = (self.now_ms(), self.next_number()?);
        holds(before.latest.as_ref().is_none_or(|latest| latest.object.content.number < number));
        before.replaced.iter().try_for_each(|item| self.destroy(item))?;
        before.latest.map(|item| self.update(item, |item| item.since_ms = Some(now_ms))).transpose()?;
        let default = self.buckets.get(name.bucket).ok().and_then(|held| held.bucket.default_retention);
        let default = default.filter(|_| !object.entry.is_marker).map(|it| {
            let days = if it.is_years { (u64::from(it.count) * 1461).div_ceil(4) } else { it.count.into() };
            make!(Retention { mode: it.mode, until_ms: days.saturating_mul(DAY_MS).saturating_add(now_ms) })
        });
        object.details.retention = object.details.retention.or(default);
        object.entry.version = if before.is_null { VersionId::NULL } else { VersionId(number) };
        (object.entry.key, object.entry.modified_ms, object.content.number) =
            (name.key.clone(), now_ms, number);
        object.entry.is_latest = true;
        let item =
            Item { bucket: name.bucket, object, is_upload: false, since_ms: None, retained_since_ms: None };
        self.insert(&item).map(|()| item)
    }

    /// Takes out a row, and makes garbage of its data.
    pub(crate) fn destroy(&mut self, item: &Item) -> Kept {
        // Whatever the way here, nothing ends a legal hold or a retention for compliance.
        holds(item.is_upload || self.require_unlocked(item, true).is_ok() || self.bug(Bug::ExpireLocked));

        self.erase(item)?;
        match item.entry().upload {
            Some(upload) => {
                self.db.run("INSERT INTO doomed VALUES (NULL, ?, ?)", [upload.0, self.now_ms()]).map(drop)
            }
            None => self.free([(item.object.content.address, item.entry().size)]),
        }
    }

    /// Destroys a version. If it was the latest, the next one is that.
    pub(crate) fn remove(&mut self, item: &Item) -> Kept {
        self.destroy(item)?;
        if item.since_ms.is_none()
            && let Some(next) = self.find(&item.name(), None)?
        {
            self.update(next, |next| next.since_ms = None)?;
        }
        Ok(())
    }

    pub(crate) fn stored(&self, item: &Item) -> Stored {
        make!(Stored {
            version: item.entry().version,
            modified_ms: item.entry().modified_ms,
            expiry: self.expiry(item)
        })
    }

    pub(crate) fn put(
        &mut self,
        name: &Name,
        data: &Data,
        details: &Details,
        condition: &Condition,
    ) -> Outcome<Stored> {
        let (bucket, before) = (&self.buckets.get(name.bucket)?.bucket, self.before(name, condition)?);
        check_new(bucket, name, details, data.checksum.as_ref())?;
        self.require_room(bucket, (data.extent.size, 1), before.freed())?;
        self.adopt(data.extent)?;
        let entry = make!(Entry {
            size: data.extent.size,
            etag: make!(Etag { md5: data.md5 }),
            checksum: data.checksum.clone()
        });
        let content = make!(Content { address: data.extent.address });
        let item = self.push(name, before, make!(Object { entry, details: details.clone(), content }))?;
        Ok(self.stored(&item))
    }

    pub(crate) fn delete(
        &mut self,
        name: &Name,
        version: Option<VersionId>,
        condition: &Condition,
        bypasses_governance: bool,
    ) -> Outcome<Deleted> {
        if version.is_none() && self.buckets.get(name.bucket)?.bucket.versioning != Versioning::Off {
            require((1..=KEY_BYTES_MAX).contains(&name.key.len()), Error::Invalid)?;
            let marker = make!(Object { entry: make!(Entry { is_marker: true }) });
            let marker = self.push(name, self.before(name, condition)?, marker)?;
            return Ok(make!(Deleted { version: Some(marker.entry().version), is_marker: true }));
        }
        self.buckets.get(name.bucket)?;
        let found = self.find(name, version)?;
        condition.check(found.as_ref().map(Item::entry))?;
        if let Some(item) = &found {
            self.require_unlocked(item, bypasses_governance)?;
            self.remove(item)?;
        }
        Ok(make!(Deleted { version, is_marker: found.is_some_and(|item| item.entry().is_marker) }))
    }

    pub(crate) fn change(
        &mut self,
        name: &Name,
        version: Option<VersionId>,
        change: &Change,
    ) -> Outcome<Stored> {
        let is_lockable = self.buckets.get(name.bucket)?.bucket.is_lockable;
        require(is_lockable || matches!(change, Change::Tags(_)), Error::NotLockable)?;
        let mut item =
            self.find(name, version)?.ok_or(version.map_or(Error::NoSuchKey, |_| Error::NoSuchVersion))?;
        require(!item.entry().is_marker, Error::IsMarker)?;
        let mut details = item.object.details.clone();
        match change {
            Change::Tags(tags) => details.tags.clone_from(tags),
            Change::LegalHold(is_on) => details.legal_hold = Some(*is_on),
            Change::Retention(new, bypasses_governance) => {
                let old = std::mem::replace(&mut details.retention, *new);
                let prolongs = old
                    .zip(*new)
                    .is_some_and(|(old, new)| new.mode == old.mode && new.until_ms >= old.until_ms);
                require(prolongs || !self.is_retained(&item, *bypasses_governance), Error::Locked)?;

                // Counted from a date that has jumped ahead, a longer retention would end before the one that it replaces.
                let is_delayed = self.clock.delay_ms(int(item.retention_start_ms())) > 0;
                if !(prolongs && is_delayed && self.is_retained(&item, false)) {
                    item.retained_since_ms = Some(self.now_ms());
                }
            }
        }
        check_size(&details)?;
        let item = self.update(item, |item| item.object.details = details)?;
        Ok(self.stored(&item))
    }
}
