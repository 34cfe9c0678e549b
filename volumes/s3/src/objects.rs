//! Versions: finding, putting, changing and deleting them, under their conditions and locks.
//!
//! Of a key's versions exactly the newest has no `since_ms`, and at most one is the version `null`.

use crate::Bug;
use crate::extents::DataRef;
use crate::quota::QuotaCharge;
use crate::rows::{ObjectRow, Table, version_rank};
use crate::state::{Outcome, State, clamp_to_sql};
use crate::stored::encode;
use reactor::invariant::holds;
use s3_protocol::{
    BeginReply, BeginRequest, Bucket, Checksum, Condition, DAY_MS, DETAILS_BYTES_MAX, DOCUMENTS_MAX,
    DataLocation, DefaultRetention, DeletedVersion, Details, Entry, Error, Etag, KEY_BYTES_MAX, LockMode,
    NAME_BYTES_MAX, Object, ObjectData, ObjectName, Placement, Retention, StoredVersion, UploadId,
    VersionChange, VersionId, Versioning,
};
use volume::{Result, require};

const DAYS_IN_FOUR_YEARS: u64 = 4 * 365 + 1;

/// Whether a retention in governance mode protects a version from a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Governance {
    Enforced,
    Bypassed,
}

impl Governance {
    pub(crate) fn bypassed_if(bypasses_governance: bool) -> Self {
        if bypasses_governance { Self::Bypassed } else { Self::Enforced }
    }
}

/// What a new version does to the rows that its key has.
pub(crate) struct VersionPlan {
    /// The latest version, which becomes noncurrent.
    superseded: Option<ObjectRow>,
    /// The version `null`, which is destroyed.
    replaced: Option<ObjectRow>,
    /// The new version gets the id `null`.
    is_null: bool,
}

impl VersionPlan {
    pub(crate) fn freed(&self) -> QuotaCharge {
        match &self.replaced {
            Some(row) => QuotaCharge::object(row.entry().size),
            None => QuotaCharge::NONE,
        }
    }
}

/// A version that has no id and no date yet.
pub(crate) struct NewVersion {
    pub is_marker: bool,
    /// The upload whose parts have the data. Without one the data is at `address`.
    pub upload: Option<UploadId>,
    pub address: u64,
    pub size: u64,
    pub etag: Etag,
    pub checksum: Option<Checksum>,
    pub details: Details,
}

impl NewVersion {
    fn delete_marker() -> Self {
        Self {
            is_marker: true,
            upload: None,
            address: 0,
            size: 0,
            etag: Etag::default(),
            checksum: None,
            details: Details::default(),
        }
    }
}

fn check_key(name: &ObjectName) -> Outcome {
    require((1..=KEY_BYTES_MAX).contains(&name.key.len()), Error::Invalid)
}

fn check_size(details: &Details) -> Outcome {
    require(encode(details)?.len() <= DETAILS_BYTES_MAX, Error::TooLarge)
}

/// Refuses what no new version or upload may have.
pub(crate) fn check_new(
    bucket: &Bucket,
    name: &ObjectName,
    details: &Details,
    checksum: Option<&Checksum>,
) -> Outcome {
    check_key(name)?;
    if let Some(checksum) = checksum {
        require(checksum.value.len() <= NAME_BYTES_MAX, Error::Invalid)?;
    }
    if details.retention.is_some() || details.legal_hold.is_some() {
        require(bucket.is_lockable, Error::NotLockable)?;
    }
    check_size(details)
}

fn retention_from(default: DefaultRetention, now_ms: u64) -> Retention {
    let count = u64::from(default.count);
    let days = if default.is_years { (count * DAYS_IN_FOUR_YEARS).div_ceil(4) } else { count };
    Retention { mode: default.mode, until_ms: days.saturating_mul(DAY_MS).saturating_add(now_ms) }
}

impl State {
    /// Looks up all that a gateway needs to authorise and start a request.
    pub(crate) fn begin(&self, begin: &BeginRequest) -> Outcome<BeginReply> {
        let mut begun = BeginReply {
            access_key: None,
            bucket: None,
            documents: Vec::new(),
            object: None,
            upload: None,
            room_bytes: None,
            is_pool_full: self.config.limits.is_pool_full,
            now_ms: self.now_ms(),
            mark: self.mark(),
        };
        if let Some(id) = &begin.access_key {
            begun.access_key = self.access_key(id)?;
        }

        let Some(cached) = begin.bucket.as_deref().map_or(Ok(None), |name| self.buckets.named(name))? else {
            return Ok(begun);
        };
        let bucket = &cached.bucket;
        for name in begin.documents.iter().take(DOCUMENTS_MAX as usize) {
            if let Some(text) = self.document(cached, name)? {
                begun.documents.push((name.clone(), text));
            }
        }

        let mut freed_bytes = 0;
        if let Some(key) = &begin.key {
            let name = ObjectName::new(bucket.id, key);
            if let Some(row) = self.find(&name, begin.version)? {
                begun.object = Some(Object { expiry: self.expiry(&row), ..row.object });
            }
            freed_bytes = self.quota_freed_by_put(bucket, &name)?;
            if let Some(upload) = begin.upload {
                begun.upload = self.describe_upload(&name, upload)?;
            }
        }

        begun.room_bytes = self.bytes_allowed(bucket, freed_bytes);
        begun.bucket = Some(bucket.clone());
        Ok(begun)
    }

    /// The size of the version that a put would replace. Without a quota it is not looked up.
    fn quota_freed_by_put(&self, bucket: &Bucket, name: &ObjectName) -> Result<u64> {
        let has_quota = bucket.quota.bytes.is_some() || self.config.limits.bytes.is_some();
        if !has_quota || bucket.versioning == Versioning::Enabled {
            return Ok(0);
        }
        Ok(self.find(name, Some(VersionId::NULL))?.map_or(0, |row| row.entry().size))
    }

    /// Finds a version by its id, or the latest.
    pub(crate) fn find(&self, name: &ObjectName, version: Option<VersionId>) -> Result<Option<ObjectRow>> {
        if let Some(current) = self.first(Table::Objects, name)?
            && version.is_none_or(|version| version == current.entry().version)
        {
            return Ok(Some(current));
        }

        let has_history =
            self.buckets.get(name.bucket).is_ok_and(|cached| cached.bucket.versioning != Versioning::Off);
        if !has_history {
            return Ok(None);
        }

        match version {
            None => self.first(Table::History, name),
            Some(VersionId::NULL) => self.null_in_history(name),
            Some(version) => {
                // The version `null` has a number too, but cannot be named by it.
                let row = self.find_by_rank(Table::History, name, version_rank(version.0))?;
                Ok(row.filter(|row| row.entry().version == version))
            }
        }
    }

    /// Whether a legal hold or a retention protects a version.
    pub(crate) fn is_locked(&self, row: &ObjectRow, governance: Governance) -> bool {
        row.object.details.legal_hold == Some(true) || self.is_retained(row, governance)
    }

    fn is_retained(&self, row: &ObjectRow, governance: Governance) -> bool {
        let Some(retention) = row.object.details.retention else { return false };
        let is_bypassed = governance == Governance::Bypassed && retention.mode == LockMode::Governance;
        !is_bypassed && !self.is_past_deadline(row.retention_start_ms(), retention.until_ms)
    }

    /// Refuses if a key may get no new version. It changes nothing.
    pub(crate) fn plan_version(&self, name: &ObjectName, condition: &Condition) -> Outcome<VersionPlan> {
        let versioning = self.buckets.get(name.bucket)?.bucket.versioning;
        let mut latest = self.find(name, None)?;
        condition.check(latest.as_ref().map(ObjectRow::entry))?;

        let is_null = versioning != Versioning::Enabled;
        let is_latest_null = latest.as_ref().is_some_and(|row| row.entry().version == VersionId::NULL);
        let replaced = if is_null && is_latest_null {
            latest.take()
        } else if versioning == Versioning::Suspended {
            self.null_in_history(name)?
        } else {
            None
        };

        if let Some(row) = &replaced {
            require(!self.is_locked(row, Governance::Enforced), Error::Locked)?;
        }
        Ok(VersionPlan { superseded: latest, replaced, is_null })
    }

    /// Makes a new version the latest of its key.
    pub(crate) fn add_version(
        &mut self,
        name: &ObjectName,
        plan: VersionPlan,
        new: NewVersion,
    ) -> Result<ObjectRow> {
        let now_ms = self.now_ms();
        let number = self.allocate_number()?;

        if let Some(replaced) = &plan.replaced {
            self.destroy(replaced)?;
        }
        if let Some(superseded) = plan.superseded {
            holds(superseded.object.content.number < number);
            self.update(superseded, |row| row.since_ms = Some(now_ms))?;
        }

        let mut details = new.details;
        if details.retention.is_none()
            && !new.is_marker
            && let Ok(cached) = self.buckets.get(name.bucket)
            && let Some(default) = cached.bucket.default_retention
        {
            details.retention = Some(retention_from(default, now_ms));
        }

        let entry = Entry {
            key: name.key.clone(),
            version: if plan.is_null { VersionId::NULL } else { VersionId(number) },
            upload: new.upload,
            is_latest: true,
            is_marker: new.is_marker,
            size: new.size,
            modified_ms: now_ms,
            etag: new.etag,
            checksum: new.checksum,
        };
        let content = DataLocation { number, address: new.address };
        let row = ObjectRow {
            bucket: name.bucket,
            object: Object { entry, details, content, expiry: None },
            is_upload: false,
            since_ms: None,
            retained_since_ms: None,
        };
        self.insert(&row)?;
        self.trim_noncurrent(name)?;
        Ok(row)
    }

    /// Deletes a row, and makes garbage of its data. Parts are left pending deletion.
    pub(crate) fn destroy(&mut self, row: &ObjectRow) -> Result {
        // Whatever the way here, nothing ends a legal hold or a retention for compliance.
        let mut may_destroy = row.is_upload || !self.is_locked(row, Governance::Bypassed);
        if self.config.planted.has(Bug::ExpireLocked) {
            may_destroy = true;
        }
        holds(may_destroy);

        self.delete_row(row)?;
        match row.entry().upload {
            Some(upload) => self.delete_parts_later(upload),
            None => self.release(&[DataRef { address: row.object.content.address, size: row.entry().size }]),
        }
    }

    /// Destroys a version. If it was the latest, the one before it becomes the latest.
    pub(crate) fn remove_version(&mut self, row: &ObjectRow) -> Result {
        self.destroy(row)?;

        if row.since_ms.is_none()
            && let Some(previous) = self.find(&row.name(), None)?
        {
            self.update(previous, |previous| previous.since_ms = None)?;
        }
        Ok(())
    }

    /// The reply to a call that has written this version.
    pub(crate) fn receipt(&self, row: &ObjectRow) -> StoredVersion {
        let entry = row.entry();
        StoredVersion { version: entry.version, modified_ms: entry.modified_ms, expiry: self.expiry(row) }
    }

    pub(crate) fn put(
        &mut self,
        name: &ObjectName,
        data: &ObjectData,
        details: &Details,
        condition: &Condition,
    ) -> Outcome<StoredVersion> {
        let bucket = &self.buckets.get(name.bucket)?.bucket;
        let plan = self.plan_version(name, condition)?;
        check_new(bucket, name, details, data.checksum.as_ref())?;
        require(details.is_encrypted() == Placement::of(data.extent.address).is_encrypted(), Error::Invalid)?;
        self.check_encryption(name.bucket, details)?;
        self.require_space(bucket, QuotaCharge::object(data.extent.size), plan.freed())?;
        self.adopt(data.extent)?;

        let version = NewVersion {
            is_marker: false,
            upload: None,
            address: data.extent.address,
            size: data.extent.size,
            etag: Etag { md5: data.md5, parts: 0 },
            checksum: data.checksum.clone(),
            details: details.clone(),
        };
        let row = self.add_version(name, plan, version)?;
        Ok(self.receipt(&row))
    }

    pub(crate) fn delete(
        &mut self,
        name: &ObjectName,
        version: Option<VersionId>,
        condition: &Condition,
        governance: Governance,
    ) -> Outcome<DeletedVersion> {
        let versioning = self.buckets.get(name.bucket)?.bucket.versioning;
        if version.is_none() && versioning != Versioning::Off {
            check_key(name)?;
            let plan = self.plan_version(name, condition)?;

            // A marker frees nothing. But no version gets more than one that hides it, so a full pool can afford those.
            let hides_version = plan.superseded.as_ref().is_some_and(|row| !row.entry().is_marker);
            let may_use_reserve = hides_version && !self.config.limits.is_reserve_low;
            if plan.replaced.is_none() && !may_use_reserve {
                self.require_free_pool()?;
            }

            let marker = self.add_version(name, plan, NewVersion::delete_marker())?;
            return Ok(DeletedVersion { version: Some(marker.entry().version), is_marker: true });
        }

        let row = self.find(name, version)?;
        condition.check(row.as_ref().map(ObjectRow::entry))?;
        let Some(row) = row else { return Ok(DeletedVersion { version, is_marker: false }) };

        require(!self.is_locked(&row, governance), Error::Locked)?;
        self.remove_version(&row)?;
        Ok(DeletedVersion { version, is_marker: row.entry().is_marker })
    }

    /// Changes the tags, the lock or the ACL of a version.
    pub(crate) fn change(
        &mut self,
        name: &ObjectName,
        version: Option<VersionId>,
        change: &VersionChange,
    ) -> Outcome<StoredVersion> {
        let is_lockable = self.buckets.get(name.bucket)?.bucket.is_lockable;
        let changes_lock = matches!(change, VersionChange::LegalHold(_) | VersionChange::Retention(..));
        require(is_lockable || !changes_lock, Error::NotLockable)?;

        let missing = if version.is_some() { Error::NoSuchVersion } else { Error::NoSuchKey };
        let mut row = self.find(name, version)?.ok_or(missing)?;
        require(!row.entry().is_marker, Error::IsMarker)?;

        match change {
            VersionChange::Tags(tags) => {
                if !tags.is_empty() {
                    self.require_free_pool()?;
                }
                row.object.details.tags.clone_from(tags);
            }
            VersionChange::PublicRead(is_public) => {
                if *is_public {
                    self.require_free_pool()?;
                }
                row.object.details.set_public(*is_public);
            }
            VersionChange::LegalHold(is_on) => row.object.details.legal_hold = Some(*is_on),
            VersionChange::Retention(retention, bypasses_governance) => {
                self.set_retention(&mut row, *retention, Governance::bypassed_if(*bypasses_governance))?;
            }
        }
        check_size(&row.object.details)?;

        // The details affect neither the row's place nor its usage, so the changed row still names the stored one.
        self.delete_row(&row)?;
        self.insert(&row)?;
        Ok(self.receipt(&row))
    }

    /// A retention that is in force can only be extended. The caller stores the row.
    fn set_retention(
        &self,
        row: &mut ObjectRow,
        retention: Option<Retention>,
        governance: Governance,
    ) -> Outcome {
        let is_extension = match (row.object.details.retention, retention) {
            (Some(old), Some(new)) => new.mode == old.mode && new.until_ms >= old.until_ms,
            _ => false,
        };
        require(is_extension || !self.is_retained(row, governance), Error::Locked)?;

        // Counted from a date that has jumped ahead, a longer retention would end before the one that it replaces.
        let is_delayed = self.clock.delay_ms(clamp_to_sql(row.retention_start_ms())) > 0;
        let keeps_start = is_extension && is_delayed && self.is_retained(row, Governance::Enforced);
        if !keeps_start {
            row.retained_since_ms = Some(self.now_ms());
        }

        row.object.details.retention = retention;
        Ok(())
    }
}
