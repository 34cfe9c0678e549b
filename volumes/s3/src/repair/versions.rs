//! Copies versions, and restores their order: exactly the newest of a key is the latest, and at most one is the version `null`.

use super::buckets::{Notice, Origin, RepairedBucket};
use super::parts::MultipartVersion;
use super::{BLOCK, Repair, locks, record};
use crate::rows::{column, version_rank};
use crate::state::clamp_to_sql;
use crate::stored::encode;
use s3_protocol::{Checksum, Details, Etag, Versioning};
use volume::repair::{Salvaged, Value};
use volume::{Result, params};

const TABLES: [&str; 2] = ["objects", "history"];

/// A row of `objects` or `history` of which nothing is lost, except perhaps the details.
struct Version {
    row: Salvaged,
    bucket: u64,
    number: u64,
    /// A delete marker has none.
    etag: Option<Etag>,
    details: Option<Details>,
}

impl Version {
    fn parse(row: Salvaged) -> Option<Self> {
        let etag = match row.values.get(column::FACTS)? {
            Value::Null => None,
            _ => Some(record::<(Etag, Option<Checksum>)>(&row, column::FACTS)?.0),
        };
        if row.is_partial() && row.values.get(..column::FACTS)?.contains(&Value::Lost) {
            return None;
        }

        Some(Self {
            bucket: row.uint(column::BUCKET)?,
            number: row.values.get(column::RANK)?.int()?.unsigned_abs(),
            etag,
            details: record(&row, column::DETAILS),
            row,
        })
    }

    /// Tags decide about access and locks about deletion, so a version cannot stay in its bucket without them.
    fn is_trusted(&self) -> bool {
        self.details.is_some() && !self.row.is_doubtful
    }

    fn set(&mut self, column: usize, value: Value) {
        if let Some(slot) = self.row.values.get_mut(column) {
            *slot = value;
        }
    }

    /// Replaces a lock that is in doubt, and gives an indefinite retention its end if an administrator has stated one.
    fn restore_lock(
        &mut self,
        repaired: &mut RepairedBucket,
        is_in_doubt: bool,
        now_ms: u64,
        retain_days: Option<u32>,
    ) -> Result {
        let details = self.details.get_or_insert_default();
        if is_in_doubt && repaired.may_have_locks() && self.etag.is_some() {
            locks::lock_indefinitely(details);
            repaired.bucket.is_lockable = true;
            repaired.notices.insert(Notice::Held);
        }
        if !locks::is_indefinite(details) {
            return Ok(());
        }

        let stored = record::<(Details, u64)>(&self.row, column::DETAILS).map(|(_, since_ms)| since_ms);
        let mut since_ms = stored.or(self.row.uint(column::MODIFIED)).unwrap_or(now_ms);
        if let Some((retention, days)) = details.retention.as_mut().zip(retain_days) {
            since_ms = locks::set_end(retention, since_ms, now_ms, days);
        }
        if locks::is_indefinite(details) {
            repaired.notices.insert(Notice::Retained);
        }

        let blob = encode(&(details.clone(), since_ms))?;
        self.set(column::DETAILS, Value::Blob(blob));
        Ok(())
    }

    /// A lock shows that the bucket has object lock, even if its row is lost or outdated.
    fn infer_object_lock(&self, repaired: &mut RepairedBucket) {
        if let Some(details) = &self.details
            && (details.retention.is_some() || details.legal_hold.is_some())
        {
            repaired.bucket.is_lockable = true;
            repaired.bucket.versioning = Versioning::Enabled;
        }
    }
}

/// The newest row that `history` has of a key.
#[derive(Default)]
struct HistoryHead {
    bucket: u64,
    key: Vec<u8>,
    rank: i64,
    is_latest: bool,
}

impl Repair<'_, '_> {
    fn for_each_page(&mut self, mut visit: impl FnMut(&mut Self, &str, Vec<Version>) -> Result) -> Result {
        let rebuild = self.rebuild;
        for table in TABLES {
            rebuild.pages(table, |rows| {
                self.has_incomplete_objects |= table == "objects" && rows.iter().any(Salvaged::is_partial);
                visit(self, table, rows.into_iter().filter_map(Version::parse).collect())
            })?;
        }
        Ok(())
    }

    fn for_each_version(&mut self, mut visit: impl FnMut(&mut Self, Version) -> Result) -> Result {
        self.for_each_page(|repair, _, versions| {
            versions.into_iter().try_for_each(|version| visit(repair, version))
        })
    }

    /// Copies the trusted versions, and returns whether any may need quarantine.
    pub(super) fn copy_versions(&mut self) -> Result<bool> {
        let rebuild = self.rebuild;
        if rebuild.has_lost_commits() {
            // Which buckets need locks has to be known before their first version is copied.
            self.for_each_version(|repair, version| {
                if let Some(repaired) = repair.bucket(version.bucket) {
                    version.infer_object_lock(repaired);
                }
                Ok(())
            })?;
        }

        let mut needs_quarantine = false;
        let now_ms = self.now_ms;
        self.for_each_page(|repair, table, versions| {
            let mut trusted = Vec::with_capacity(versions.len());
            for mut version in versions {
                repair.observe_number(version.number);
                let Some(repaired) = repair.bucket(version.bucket) else { continue };

                version.infer_object_lock(repaired);
                let shows_versioning = table == "history" || version.row.uint(column::IS_NULL) == Some(0);
                if shows_versioning && repaired.bucket.versioning == Versioning::Off {
                    repaired.bucket.versioning = Versioning::Enabled;
                }
                if !version.is_trusted() {
                    needs_quarantine = true;
                    continue;
                }

                version.restore_lock(repaired, rebuild.has_lost_commits(), now_ms, rebuild.retain_days())?;
                trusted.push(version);
            }

            let offered = trusted.len();
            rebuild.insert_all(table, &mut trusted, |version| &version.row.values)?;
            needs_quarantine |= rebuild.has_lost_commits() && trusted.len() < offered;

            for version in trusted {
                repair.buckets.entry(version.bucket).and_modify(|repaired| repaired.copied += 1);
                repair.expect_parts(&version);
            }
            Ok(())
        })?;
        Ok(needs_quarantine)
    }

    fn expect_parts(&mut self, version: &Version) {
        if let Some(upload) = version.row.uint(column::UPLOAD)
            && let Some(size) = version.row.uint(column::SIZE)
            && let Some(etag) = version.etag
        {
            self.multipart_versions.push(MultipartVersion { upload, size, parts: etag.parts });
        }
    }

    /// Inserts the untrusted and the displaced versions into quarantine buckets. They are all noncurrent until `order_versions`.
    pub(super) fn quarantine_versions(&mut self) -> Result {
        self.for_each_version(|repair, mut version| {
            let is_left_out = !version.is_trusted() || repair.is_displaced(&version)?;
            if !is_left_out || version.etag.is_none() || repair.was_copied(&version)? {
                return Ok(());
            }
            let Some(id) = repair.quarantine_of(version.bucket) else { return Ok(()) };

            version.set(column::BUCKET, Value::Int(clamp_to_sql(id)));
            version.set(column::IS_NULL, Value::Int(0));
            version.set(column::SINCE, Value::Int(clamp_to_sql(repair.now_ms)));
            if version.details.is_none() {
                version.set(column::DETAILS, Value::Blob(encode(&Details::default())?));
            }
            if let Some(quarantine) = repair.buckets.get_mut(&id) {
                version.restore_lock(quarantine, true, repair.now_ms, repair.rebuild.retain_days())?;
            }

            if repair.rebuild.insert("history", &version.row.values)? {
                repair.buckets.entry(version.bucket).and_modify(|source| source.quarantined += 1);
                repair.expect_parts(&version);
            }
            Ok(())
        })
    }

    /// Whether an older version of the key is the current one, because the end of this one's commit is lost.
    fn is_displaced(&self, version: &Version) -> Result<bool> {
        if !self.rebuild.has_lost_commits() {
            return Ok(false);
        }

        let sql = "SELECT 1 FROM objects WHERE bucket = ? AND key = ? AND rank > ?";
        self.finds(sql, version)
    }

    fn was_copied(&self, version: &Version) -> Result<bool> {
        let sql = "SELECT 1 FROM objects WHERE bucket = ?1 AND key = ?2 AND rank = ?3
            UNION ALL SELECT 1 FROM history WHERE bucket = ?1 AND key = ?2 AND rank = ?3";
        self.finds(sql, version)
    }

    /// Whether a query by a version's bucket, key and rank has a result.
    fn finds(&self, sql: &str, version: &Version) -> Result<bool> {
        let values =
            params![version.bucket, version.row.values.get(column::KEY), version_rank(version.number)];
        Ok(self.rebuild.db().query_u64(sql, values)?.is_some())
    }

    pub(super) fn order_versions(&mut self) -> Result {
        let mut head = HistoryHead::default();
        while let Some(next) = self.next_head(&head)? {
            head = next;
            self.rebuild.pace()?;
            if self.rebuild.has_lost_commits() {
                self.reconcile(&head)?;
            }

            let sql = "SELECT 1 FROM objects WHERE bucket = ? AND key = ?";
            let has_current = self.rebuild.db().query_u64(sql, params![head.bucket, head.key])?.is_some();
            if !has_current && !head.is_latest {
                self.supply_latest(&head)?;
            }
        }
        Ok(())
    }

    fn next_head(&self, after: &HistoryHead) -> Result<Option<HistoryHead>> {
        let sql = "SELECT bucket, key, rank, since IS NULL FROM history WHERE (bucket, key) > (?, ?)
            ORDER BY bucket, key, rank LIMIT 1";
        self.rebuild.db().query_row(sql, params![after.bucket, after.key], |row| {
            let (bucket, key, rank, is_latest) = row.try_into()?;
            Ok(HistoryHead { bucket, key, rank, is_latest })
        })
    }

    /// Makes the rows of a key agree that come from different commits. The newer version wins.
    fn reconcile(&self, head: &HistoryHead) -> Result {
        let key = params![head.bucket, head.key];
        let key_and_rank = params![head.bucket, head.key, head.rank];

        let sql =
            "INSERT OR IGNORE INTO history SELECT * FROM objects WHERE bucket = ? AND key = ? AND rank >= ?";
        self.rebuild.execute(sql, key_and_rank)?;
        self.rebuild
            .execute("DELETE FROM objects WHERE bucket = ? AND key = ? AND rank >= ?", key_and_rank)?;

        let sql = "UPDATE history SET since = ?4 WHERE bucket = ?1 AND key = ?2 AND since IS NULL
            AND (rank > ?3 OR EXISTS (SELECT 1 FROM objects WHERE bucket = ?1 AND key = ?2))";
        self.rebuild.execute(sql, params![head.bucket, head.key, head.rank, self.now_ms])?;

        let sql = "UPDATE history SET is_null = 0 WHERE bucket = ?1 AND key = ?2 AND is_null AND rank > (SELECT min(rank) FROM
            (SELECT rank FROM objects WHERE bucket = ?1 AND key = ?2 AND is_null
            UNION ALL SELECT rank FROM history WHERE bucket = ?1 AND key = ?2 AND is_null))";
        self.rebuild.execute(sql, key)?;
        Ok(())
    }

    /// Gives a latest version to a key that has only noncurrent ones. Outside quarantine, none of those may pass for it.
    fn supply_latest(&mut self, head: &HistoryHead) -> Result {
        let Some(repaired) = self.buckets.get_mut(&head.bucket) else { return Ok(()) };
        if repaired.origin == Origin::Quarantine {
            return self.promote(head);
        }
        repaired.notices.insert(Notice::LatestLost);

        // If every row of `objects` is accounted for, the lost version was a delete marker.
        let may_have_had_data = self.has_incomplete_objects
            || self
                .rebuild
                .may_lack("objects", &[Value::Int(clamp_to_sql(head.bucket)), Value::Blob(head.key.clone())]);
        let rank = version_rank(self.allocate_number());
        let details = encode(&Details::default())?;

        if may_have_had_data {
            // One lost byte makes each download fail, and the check list the key.
            let address = self.rebuild.lost_addresses(BLOCK)?;
            let facts = encode(&(Etag::default(), None::<Checksum>))?;
            let sql = "INSERT INTO objects VALUES (?, ?, ?, 0, 1, ?, NULL, ?, NULL, ?, ?)";
            self.rebuild
                .execute(sql, params![head.bucket, head.key, rank, self.now_ms, address, facts, details])?;
        } else {
            let sql = "INSERT INTO history VALUES (?, ?, ?, 0, 0, ?, NULL, 0, NULL, NULL, ?)";
            self.rebuild.execute(sql, params![head.bucket, head.key, rank, self.now_ms, details])?;
        }
        Ok(())
    }

    fn promote(&self, head: &HistoryHead) -> Result {
        let values = params![head.bucket, head.key, head.rank];
        let sql = "INSERT INTO objects SELECT bucket, key, rank, is_null, size, modified, NULL, address, upload, facts, details
            FROM history WHERE bucket = ? AND key = ? AND rank = ?";
        self.rebuild.execute(sql, values)?;
        self.rebuild.execute("DELETE FROM history WHERE bucket = ? AND key = ? AND rank = ?", values)?;
        Ok(())
    }
}
