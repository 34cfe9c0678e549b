//! Objects that have lost data.

use crate::extents::{DataRef, all_extents, all_piece_lists};
use crate::rows::read_record;
use crate::state::State;
use crate::uploads::{data_of, extents_from};
use s3_protocol::{Bucket, Details, LockMode, Object, UploadId, VersionId};
use std::collections::BTreeMap;
use volume::lost::{Damaged, Losses, Probe};
use volume::{Database, Findings, Result};

/// All versions and uploads with data. The last columns are the ids of the version and of the upload, where they are shown, and the
/// details of a version that is no longer current.
const OWNERS: &str = "SELECT bucket, key, address, size, upload, is_null, iif(is_null, NULL, -rank), NULL, NULL FROM objects WHERE size
    UNION ALL SELECT bucket, key, address, size, upload, is_null, -rank, NULL, details FROM history WHERE size
    UNION ALL SELECT bucket, key, 0, size, upload, 0, NULL, upload, NULL FROM uploads WHERE size";

impl State {
    /// Whether any of a version's data is marked as lost.
    pub(crate) fn has_marked_data(&self, object: &Object) -> Result<bool> {
        if self.losses.is_empty() {
            return Ok(false);
        }
        let Some(upload) = object.entry.upload else {
            let data = DataRef { address: object.content.address, size: object.entry.size };
            return Ok(self.losses.touches(&data.stored_range()));
        };

        let extents = extents_from(&self.db, upload, 0, u32::MAX)?;
        Ok(extents.iter().any(|extent| self.losses.touches(&data_of(extent).stored_range())))
    }
}

/// The date until which a version must not be deleted. An administrator may bypass a retention in governance mode.
fn locked_until_ms(details: &Details) -> u64 {
    match details.retention {
        _ if details.legal_hold == Some(true) => u64::MAX,
        Some(retention) if retention.mode == LockMode::Compliance => retention.until_ms,
        _ => 0,
    }
}

/// Lists the versions and uploads that have lost data.
pub(crate) fn list_damaged(db: &Database, probe: Probe<'_>, findings: &mut Findings) -> Result {
    let losses = Losses::find(db, all_extents!(), probe)?;
    if losses.is_empty() {
        return Ok(());
    }

    let lost_bytes_of = |data: DataRef| losses.bytes_within(&data.stored_range()).min(data.size);
    let mut lost_by_upload: BTreeMap<u64, u64> = BTreeMap::new();
    db.for_each_row("SELECT address, size, upload FROM parts", [], |row| {
        let lost_bytes = lost_bytes_of(DataRef { address: row.get(0)?, size: row.get(1)? });
        if lost_bytes > 0 {
            *lost_by_upload.entry(row.get(2)?).or_default() += lost_bytes;
        }
        Ok(())
    })?;
    db.for_each_row(all_piece_lists!(), [], |row| {
        if let Some(lost_bytes) = lost_by_upload.remove(&row.get("list")?) {
            *lost_by_upload.entry(row.get("upload")?).or_default() += lost_bytes;
        }
        Ok(())
    })?;

    let mut buckets: BTreeMap<u64, String> = BTreeMap::new();
    db.for_each_row("SELECT id, record FROM buckets", [], |row| {
        buckets.insert(row.get(0)?, read_record::<Bucket>(row, 1)?.name);
        Ok(())
    })?;

    db.for_each_row(OWNERS, [], |row| {
        let lost_bytes = match row.get::<_, Option<u64>>(4)? {
            Some(upload) => lost_by_upload.get(&upload).copied().unwrap_or(0),
            None => lost_bytes_of(DataRef { address: row.get(2)?, size: row.get(3)? }),
        };

        // The rows of a removed bucket are on their way out.
        let Some(bucket) = buckets.get(&row.get(0)?).filter(|_| lost_bytes > 0) else { return Ok(()) };
        let key = String::from_utf8_lossy(row.get_ref(1)?.as_bytes()?);
        let is_null: bool = row.get(5)?;
        let version_of = |number| if is_null { VersionId::NULL } else { VersionId(number) };
        let is_replaced = row.get_ref(8)? != rusqlite::types::ValueRef::Null;

        findings.add_damaged(Damaged {
            name: format!("{bucket}/{key}"),
            version: row.get::<_, Option<u64>>(6)?.map(|number| version_of(number).to_string()),
            upload: row.get::<_, Option<u64>>(7)?.map(|id| UploadId(id).to_string()),
            lost_bytes,
            retained_until_ms: if is_replaced { locked_until_ms(&read_record(row, 8)?) } else { 0 },
        });
        Ok(())
    })
}
