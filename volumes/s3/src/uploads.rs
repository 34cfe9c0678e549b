//! Multipart uploads. Completing one names its parts in a version: no data moves.
//!
//! The size in an upload's row is always the sum of its parts.

use crate::Bug;
use crate::buckets::subtract;
use crate::extents::DataRef;
use crate::objects::{NewVersion, check_new};
use crate::quota::QuotaCharge;
use crate::rows::{ObjectRow, Table, read_record, upload_rank};
use crate::state::{Outcome, State, clamp_to_sql};
use crate::stored::encode;
use s3_protocol::{
    Checksum, Condition, DAY_MS, DataLocation, Details, Entry, Error, Etag, Extent, OBJECT_BYTES_MAX, Object,
    ObjectData, ObjectName, PARTS_MAX, Part, PartsFrom, Placement, StoredVersion, Upload, UploadId,
    VersionId,
};
use std::borrow::Cow;
use volume::{Database, Result, Row, params, require};

/// What `Op::Complete` says of the new version.
pub(crate) struct Manifest<'a> {
    /// The number and the address of each part, in order. The address shows that the part has not been replaced meanwhile.
    pub parts: &'a [(u32, u64)],
    pub etag: Etag,
    pub checksum: Option<&'a Checksum>,
}

/// An upload's parts, divided by whether a manifest names them.
struct PartSelection {
    used: Vec<Part>,
    unused: Vec<Part>,
}

/// The rows that a new part changes.
pub(crate) struct PartPlan {
    upload: ObjectRow,
    /// The part with the same number.
    replaced: Option<Part>,
}

impl PartPlan {
    pub(crate) fn is_encrypted(&self) -> bool {
        self.upload.object.details.is_encrypted()
    }
}

pub(crate) fn data_of(part: &Part) -> DataRef {
    DataRef { address: part.address, size: part.size }
}

fn read_part(row: &Row<'_>) -> rusqlite::Result<Part> {
    let (etag, checksum) = read_record(row, 6)?;
    Ok(Part {
        number: row.get(1)?,
        // A part has no offset until its upload is complete.
        offset: row.get::<_, Option<u64>>(2)?.unwrap_or(0),
        size: row.get(3)?,
        address: row.get(4)?,
        modified_ms: row.get(5)?,
        etag,
        checksum,
    })
}

pub(crate) fn insert_part(db: &Database, upload: UploadId, part: &Part, offset: Option<u64>) -> Result {
    let facts = encode(&(part.etag, part.checksum.clone()))?;
    let values = params![upload.0, part.number, offset, part.size, part.address, part.modified_ms, facts];
    db.execute("REPLACE INTO parts VALUES (?, ?, ?, ?, ?, ?, ?)", values)?;
    Ok(())
}

pub(crate) fn parts_after(db: &Database, upload: UploadId, number: u32, limit: u32) -> Result<Vec<Part>> {
    let sql = "SELECT * FROM parts WHERE upload = ? AND number > ? ORDER BY number LIMIT ?";
    db.query_all(sql, params![clamp_to_sql(upload.0), number, limit], read_part)
}

/// The parts of a version, beginning with the one that holds a byte.
fn parts_from(db: &Database, upload: UploadId, offset: u64, limit: u32) -> Result<Vec<Part>> {
    let sql = "SELECT * FROM parts WHERE upload = ?1 AND number >=
        (SELECT number FROM parts WHERE upload = ?1 AND offset <= ?2 ORDER BY offset DESC LIMIT 1) ORDER BY number LIMIT ?3";
    db.query_all(sql, params![clamp_to_sql(upload.0), clamp_to_sql(offset), limit], read_part)
}

/// The same, with its pieces in place of each part that was copied.
pub(crate) fn extents_from(db: &Database, upload: UploadId, offset: u64, limit: u32) -> Result<Vec<Part>> {
    let mut extents = Vec::new();
    for part in parts_from(db, upload, offset, limit)? {
        let slots_left = limit - extents.len() as u32;
        if slots_left == 0 {
            break;
        }

        let Placement::Pieces(list) = Placement::of(part.address) else {
            extents.push(part);
            continue;
        };
        for piece in parts_from(db, list, offset.saturating_sub(part.offset), slots_left)? {
            extents.push(Part { number: part.number, offset: part.offset + piece.offset, ..piece });
        }
    }
    Ok(extents)
}

impl State {
    fn active_upload(&self, name: &ObjectName, upload: UploadId) -> Outcome<ObjectRow> {
        self.buckets.get(name.bucket)?;
        Ok(self.find_by_rank(Table::Uploads, name, upload_rank(upload.0))?.ok_or(Error::NoSuchUpload)?)
    }

    fn completed_upload(&self, name: &ObjectName, upload: UploadId) -> Result<Option<Upload>> {
        let sql = "SELECT record FROM completed WHERE upload = ? AND bucket = ?";
        let values = [clamp_to_sql(upload.0), clamp_to_sql(name.bucket.0)];
        match self.db.query_row(sql, values, |row| read_record::<(Entry, StoredVersion)>(row, 0))? {
            Some((entry, receipt)) if entry.key == name.key => {
                Ok(Some(Upload { entry, details: Details::default(), expiry: None, outcome: Some(receipt) }))
            }
            _ => Ok(None),
        }
    }

    /// Finds an upload that is in progress, or was completed recently.
    pub(crate) fn describe_upload(&self, name: &ObjectName, upload: UploadId) -> Result<Option<Upload>> {
        let Some(row) = self.find_by_rank(Table::Uploads, name, upload_rank(upload.0))? else {
            return self.completed_upload(name, upload);
        };

        let expiry = self.expiry(&row);
        Ok(Some(Upload { entry: row.object.entry, details: row.object.details, expiry, outcome: None }))
    }

    pub(crate) fn create_upload(
        &mut self,
        name: &ObjectName,
        details: &Details,
        checksum: Option<&Checksum>,
    ) -> Outcome<UploadId> {
        let bucket = &self.buckets.get(name.bucket)?.bucket;
        check_new(bucket, name, details, checksum)?;
        self.check_encryption(name.bucket, details)?;
        // An upload replaces nothing yet, and a key may have any number of them.
        self.require_space(bucket, QuotaCharge::object(0), QuotaCharge::NONE)?;

        let number = self.allocate_number()?;
        let now_ms = self.now_ms();
        let entry = Entry {
            key: name.key.clone(),
            version: VersionId::NULL,
            upload: Some(UploadId(number)),
            is_latest: false,
            is_marker: false,
            size: 0,
            modified_ms: now_ms,
            etag: Etag::default(),
            checksum: checksum.cloned(),
        };
        // In place of an address the row has the time at which `lifecycle` checks its age.
        let content = DataLocation { number, address: now_ms + DAY_MS };

        self.insert(&ObjectRow {
            bucket: name.bucket,
            object: Object { entry, details: details.clone(), content, expiry: None },
            is_upload: true,
            since_ms: Some(now_ms),
            retained_since_ms: None,
        })?;
        Ok(UploadId(number))
    }

    /// Refuses if an upload may get no such part. It changes nothing.
    pub(crate) fn plan_part(
        &self,
        name: &ObjectName,
        upload: UploadId,
        number: u32,
        size: u64,
        checksum: Option<&Checksum>,
    ) -> Outcome<PartPlan> {
        let row = self.active_upload(name, upload)?;
        let bucket = &self.buckets.get(name.bucket)?.bucket;
        check_new(bucket, name, &Details::default(), checksum)?;
        require((1..=PARTS_MAX).contains(&number), Error::Invalid)?;

        let next_part = parts_after(&self.db, upload, number - 1, 1)?.pop();
        let replaced = next_part.filter(|part| part.number == number);
        let replaced_size = replaced.as_ref().map_or(0, |part| part.size);
        self.require_space(bucket, QuotaCharge::part(size), QuotaCharge::part(replaced_size))?;
        Ok(PartPlan { upload: row, replaced })
    }

    pub(crate) fn add_part(&mut self, upload: UploadId, plan: PartPlan, part: &Part) -> Result {
        let replaced = plan.replaced.as_ref().map(data_of);
        self.release(replaced.as_slice())?;
        insert_part(&self.db, upload, part, None)?;

        let replaced_size = replaced.map_or(0, |data| data.size);
        self.update(plan.upload, |row| {
            row.object.entry.size = subtract(row.object.entry.size, replaced_size) + part.size;
            row.since_ms = Some(part.modified_ms);
        })?;
        Ok(())
    }

    pub(crate) fn put_part(
        &mut self,
        name: &ObjectName,
        upload: UploadId,
        number: u32,
        data: &ObjectData,
    ) -> Outcome {
        let Extent { size, address, .. } = data.extent;
        let plan = self.plan_part(name, upload, number, size, data.checksum.as_ref())?;
        require(plan.is_encrypted() == Placement::of(address).is_encrypted(), Error::Invalid)?;
        self.adopt(data.extent)?;

        let part = Part {
            number,
            offset: 0,
            size,
            address,
            modified_ms: self.now_ms(),
            etag: Etag { md5: data.md5, parts: 0 },
            checksum: data.checksum.clone(),
        };
        Ok(self.add_part(upload, plan, &part)?)
    }

    pub(crate) fn parts(&self, upload: UploadId, from: PartsFrom, limit: u32) -> Result<Vec<Part>> {
        match from {
            PartsFrom::After(number) => parts_after(&self.db, upload, number, limit),
            PartsFrom::Offset(offset) => extents_from(&self.db, upload, offset, limit),
        }
    }

    pub(crate) fn complete(
        &mut self,
        name: &ObjectName,
        upload: UploadId,
        manifest: &Manifest<'_>,
        condition: &Condition,
    ) -> Outcome<StoredVersion> {
        let bucket = &self.buckets.get(name.bucket)?.bucket;
        // A completion that comes again gets the same reply.
        if let Some(completed) = self.completed_upload(name, upload)? {
            require(completed.entry.etag == manifest.etag, Error::NoSuchUpload)?;
            return Ok(completed.outcome.ok_or(Error::NoSuchUpload)?);
        }

        let upload_row = self.active_upload(name, upload)?;
        check_new(bucket, name, &Details::default(), manifest.checksum)?;
        let parts = self.select_parts(upload, manifest)?;
        let size = parts.used.iter().map(|part| part.size).sum();
        require(size <= OBJECT_BYTES_MAX, Error::TooLarge)?;

        let mut condition = Cow::Borrowed(condition);
        if self.config.planted.has(Bug::CompleteUnconditionally) {
            condition = Cow::default();
        }
        let plan = self.plan_version(name, &condition)?;

        self.assemble_parts(upload, &parts)?;
        self.delete_row(&upload_row)?;
        let is_encrypted = upload_row.object.details.is_encrypted();
        let placement = if is_encrypted { Placement::Encrypted(0) } else { Placement::Plain(0) };
        let version = NewVersion {
            is_marker: false,
            upload: Some(upload),
            address: placement.to_address(),
            size,
            etag: manifest.etag,
            checksum: manifest.checksum.cloned(),
            details: upload_row.object.details,
        };
        let row = self.add_version(name, plan, version)?;

        let receipt = self.receipt(&row);
        let record = encode(&(row.object.entry, receipt.clone()))?;
        let values = params![upload.0, name.bucket.0, self.now_ms(), record];
        self.db.execute("INSERT INTO completed VALUES (?, ?, ?, ?)", values)?;
        Ok(receipt)
    }

    /// Refuses unless the upload has all parts of the manifest, and none but the last is empty.
    fn select_parts(&self, upload: UploadId, manifest: &Manifest<'_>) -> Outcome<PartSelection> {
        let mut used = Vec::new();
        let mut unused = Vec::new();
        for part in self.parts(upload, PartsFrom::After(0), PARTS_MAX)? {
            let next_wanted = manifest.parts.get(used.len());
            if next_wanted == Some(&(part.number, part.address)) {
                used.push(part);
            } else {
                unused.push(part);
            }
        }
        require(used.len() == manifest.parts.len(), Error::InvalidPart)?;

        let (_, all_but_last) = used.split_last().ok_or(Error::InvalidPart)?;
        require(all_but_last.iter().all(|part| part.size > 0), Error::InvalidPart)?;
        Ok(PartSelection { used, unused })
    }

    /// Gives the used parts their offsets, and frees the others.
    fn assemble_parts(&mut self, upload: UploadId, parts: &PartSelection) -> Result {
        let mut offset = 0;
        for part in &parts.used {
            let sql = "UPDATE parts SET offset = ? WHERE upload = ? AND number = ?";
            self.db.execute(sql, params![offset, upload.0, part.number])?;
            offset += part.size;
        }

        self.db.execute("DELETE FROM parts WHERE upload = ? AND offset IS NULL", [upload.0])?;
        self.release(&Vec::from_iter(parts.unused.iter().map(data_of)))
    }

    pub(crate) fn abort(&mut self, name: &ObjectName, upload: UploadId) -> Outcome {
        if self.config.planted.has(Bug::AbortAfterComplete) && self.completed_upload(name, upload)?.is_some()
        {
            self.delete_unread_parts(upload)?;
        }

        let row = self.active_upload(name, upload)?;
        Ok(self.destroy(&row)?)
    }
}
