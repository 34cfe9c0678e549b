//! Lifecycle rules: when versions and uploads expire, and the steps of background work that delete them.
//!
//! Each bucket with rules is scanned after midnight, when days end, and when its rules change. A rule that only limits the number of
//! versions also acts whenever a key gets a new one.

use crate::Bug;
use crate::objects::Governance;
use crate::rows::{Columns, Cursor, ObjectRow, Table};
use crate::state::{STEP_ROWS, State};
use s3_protocol::{BucketId, Condition, DAY_MS, Expiry, ObjectName, Rule};
use volume::{OpError, Result, Steps, params};

/// How often an upload that is older than a day is checked.
const UPLOAD_RECHECK_MS: u64 = DAY_MS / 24;
/// How many surplus versions one write deletes at most. The daily scan takes the rest.
const TRIMMED_VERSIONS_MAX: u64 = 16;

/// Whether a rule keeps a number of noncurrent versions, whatever their age.
fn is_ageless(rule: &Rule) -> bool {
    rule.old_days == Some(0)
}

/// A row of the table `walks`.
struct LifecycleScan {
    bucket: BucketId,
    /// The last row that the scan has passed, if it has begun.
    cursor: Option<Cursor>,
    /// How many noncurrent versions of the cursor's key it has passed.
    noncurrent_versions: u64,
}

/// The longest prefix that all rules have in common.
fn shared_prefix(rules: &[Rule]) -> &str {
    let Some(first) = rules.first() else { return "" };
    for len in (1..=first.prefix.len()).rev() {
        if let Some(prefix) = first.prefix.get(..len)
            && rules.iter().all(|rule| rule.prefix.starts_with(prefix))
        {
            return prefix;
        }
    }
    ""
}

/// When one rule ends a current version or an upload.
fn deadline_ms(rule: &Rule, row: &ObjectRow) -> Option<u64> {
    let modified_ms = row.entry().modified_ms;
    match row.table() {
        Table::Uploads => rule.abort_days.map(|days| Rule::days_after(modified_ms, days)),
        Table::Objects => rule.expires_ms(modified_ms),
        Table::History => None,
    }
}

impl State {
    fn rules_for<'a>(&'a self, row: &'a ObjectRow) -> impl Iterator<Item = &'a Rule> {
        let rules = self.buckets.rules(row.bucket);
        rules.iter().filter(|rule| rule.covers(row.entry(), &row.object.details.tags))
    }

    /// The earliest end that a rule sets for a current version or an upload.
    pub(crate) fn expiry(&self, row: &ObjectRow) -> Option<Expiry> {
        let deadlines = self.rules_for(row).filter_map(|rule| Some((deadline_ms(rule, row)?, &rule.id)));
        let (at_ms, rule) = deadlines.min()?;
        Some(Expiry { at_ms, rule: rule.clone() })
    }

    /// Aborts old uploads, and forgets those that were completed a day ago. Returns whether there may be more.
    pub(crate) fn expire_uploads(&mut self) -> Result<bool> {
        let uploads = self.uploads_due(STEP_ROWS)?;
        let sql =
            "DELETE FROM completed WHERE upload IN (SELECT upload FROM completed WHERE at <= ? LIMIT ?)";
        let forgotten = self.db.execute(sql, [self.now_ms().saturating_sub(DAY_MS), STEP_ROWS])?;
        let has_more = (uploads.len() + forgotten) as u64 >= STEP_ROWS;

        for upload in uploads {
            self.abort_or_reschedule(upload)?;
        }
        Ok(has_more)
    }

    fn abort_or_reschedule(&mut self, upload: ObjectRow) -> Result {
        // Without a rule an upload ends a day after its last part.
        let mut since_ms = upload.since_ms.unwrap_or(0);
        let mut end_ms = since_ms + DAY_MS;
        if let Some(expiry) = self.expiry(&upload) {
            since_ms = upload.entry().modified_ms;
            end_ms = expiry.at_ms;
        }
        if self.is_past_deadline(since_ms, end_ms) {
            return self.destroy(&upload);
        }

        let mut check_at_ms = self.now_ms() + UPLOAD_RECHECK_MS;
        if end_ms > self.now_ms() {
            check_at_ms = check_at_ms.min(end_ms);
        }
        // An upload's row has the time of its next check in place of an address.
        self.update(upload, |upload| upload.object.content.address = check_at_ms)?;
        Ok(())
    }

    fn next_lifecycle_scan(&self) -> Result<Option<LifecycleScan>> {
        // Only a wrong clock puts a scan off by more than a day.
        let sql = "SELECT bucket, key, rank, olds FROM walks WHERE due <= ? OR due > ? ORDER BY +due LIMIT 1";
        self.db.query_row(sql, [self.now_ms(), self.now_ms() + DAY_MS], |row| {
            let cursor = match (row.get(1)?, row.get(2)?) {
                (Some(key), Some(rank)) => Some(Cursor { key, rank }),
                _ => None,
            };
            Ok(LifecycleScan { bucket: BucketId(row.get(0)?), cursor, noncurrent_versions: row.get(3)? })
        })
    }

    /// Applies the rules to one step's rows of a bucket that is due. Returns whether there may be more.
    pub(crate) fn continue_lifecycle_scan(&mut self) -> Result<bool> {
        let Some(scan) = self.db.attempt(|| self.next_lifecycle_scan())?.flatten() else { return Ok(false) };
        let bucket = scan.bucket;

        // A scan that meets a lost page ends for today, so that the other buckets get their turn.
        Ok(self.step(|state| state.advance_scan(scan))?.is_some()
            || self.step(|state| state.end_scan(bucket))?.is_some())
    }

    fn end_scan(&self, bucket: BucketId) -> Result {
        let next_midnight_ms = Rule::days_after(self.now_ms() + 1, 0);
        self.db.execute("REPLACE INTO walks VALUES (?, ?, NULL, NULL, 0)", [bucket.0, next_midnight_ms])?;
        Ok(())
    }

    fn advance_scan(&mut self, scan: LifecycleScan) -> Result {
        let LifecycleScan { bucket, cursor, mut noncurrent_versions } = scan;
        let rules = self.buckets.rules(bucket);
        if rules.is_empty() {
            self.db.execute("DELETE FROM walks WHERE bucket = ?", [bucket.0])?;
            return Ok(());
        }

        let prefix = shared_prefix(rules);
        let keys = cursor.unwrap_or_else(|| Cursor::before(prefix))..Cursor::past(prefix);
        let rows = self.scan(Table::VERSIONS, bucket, &keys, STEP_ROWS, Columns::All)?;

        let mut cursor = keys.start;
        for row in &rows {
            if row.entry().key.as_bytes() != cursor.key {
                noncurrent_versions = 0;
            }
            if row.since_ms.is_some() {
                noncurrent_versions += 1;
            }
            cursor = row.cursor();
            self.apply_rules(row, noncurrent_versions)?;
        }

        let sql = "REPLACE INTO walks VALUES (?, ?, ?, ?, ?)";
        if rows.len() as u64 == STEP_ROWS {
            // The scan continues after the other buckets that are due.
            self.db.execute(
                sql,
                params![bucket.0, self.now_ms(), cursor.key, cursor.rank, noncurrent_versions],
            )?;
        } else {
            self.end_scan(bucket)?;
        }
        Ok(())
    }

    /// `position` is the row's place among the noncurrent versions of its key, where the newest has 1.
    fn apply_rules(&mut self, row: &ObjectRow, position: u64) -> Result {
        let has_expired = match row.since_ms {
            Some(replaced_ms) => self.has_noncurrent_expired(row, replaced_ms, position)?,
            None if row.entry().is_marker => self.has_marker_expired(row)?,
            None => return self.expire_current(row),
        };

        // The row may have been replaced by a delete marker since it was read.
        if has_expired && self.find_by_rank(Table::History, &row.name(), row.rank())?.is_some() {
            self.remove_version(row)?;
        }
        Ok(())
    }

    fn have_days_passed(&self, since_ms: u64, days: Option<u32>) -> bool {
        days.is_some_and(|days| self.is_past_deadline(since_ms, Rule::days_after(since_ms, days)))
    }

    /// Deletes the noncurrent versions of a key that exceed the number that a rule without an age keeps.
    pub(crate) fn trim_noncurrent(&mut self, name: &ObjectName) -> Result {
        let rules = self.buckets.rules(name.bucket).iter();
        let counting = rules.filter(|rule| is_ageless(rule) && name.key.starts_with(&rule.prefix));
        let kept = counting.map(|rule| u64::from(rule.old_kept)).filter(|kept| *kept < STEP_ROWS).max();
        let Some(kept) = kept else { return Ok(()) };

        // As many delete markers may lie among the versions that are kept.
        let keys = Cursor::before(&name.key)..Cursor::before(&format!("{}\0", name.key));
        let limit = 2 * kept + TRIMMED_VERSIONS_MAX;
        let rows =
            self.db.attempt(|| self.scan(&[Table::History], name.bucket, &keys, limit, Columns::All))?;

        let noncurrent = rows.iter().flatten().filter(|row| row.since_ms.is_some());
        for (position, row) in (1..).zip(noncurrent) {
            if self.is_surplus(row, position)? && !self.is_locked(row, Governance::Enforced) {
                self.remove_version(row)?;
            }
        }
        Ok(())
    }

    /// Whether a rule without an age ends a noncurrent version. Delete markers do not push out data under such a rule, or a
    /// deletion that is merely repeated would destroy the last version at once.
    fn is_surplus(&self, row: &ObjectRow, position: u64) -> Result<bool> {
        let kept = self.rules_for(row).filter(|rule| is_ageless(rule)).map(|rule| u64::from(rule.old_kept));
        let Some(kept) = kept.min().filter(|kept| position > *kept) else { return Ok(false) };
        if row.entry().is_marker {
            return Ok(true);
        }

        let sql = "SELECT count(*) FROM (SELECT 1 FROM history
            WHERE bucket = ? AND key = ? AND rank < ? AND since IS NOT NULL AND facts IS NOT NULL LIMIT ?)";
        let name = row.name();
        let newer = self.db.query_u64(sql, params![name.bucket.0, name.key.as_bytes(), row.rank(), kept])?;
        Ok(newer == Some(kept))
    }

    fn has_noncurrent_expired(&self, row: &ObjectRow, replaced_ms: u64, position: u64) -> Result<bool> {
        let is_old = self
            .rules_for(row)
            .filter(|rule| !is_ageless(rule))
            .any(|rule| position > rule.old_kept.into() && self.have_days_passed(replaced_ms, rule.old_days));
        let is_due = is_old || self.is_surplus(row, position)?;
        if self.config.planted.has(Bug::ExpireLocked) {
            return Ok(is_due);
        }
        Ok(is_due && !self.is_locked(row, Governance::Enforced))
    }

    /// A current delete marker expires only when it hides no older version.
    fn has_marker_expired(&self, marker: &ObjectRow) -> Result<bool> {
        if self.first_from(Table::History, &marker.name(), marker.rank() + 1)?.is_some() {
            return Ok(false);
        }

        let modified_ms = marker.entry().modified_ms;
        Ok(self
            .rules_for(marker)
            .any(|rule| rule.removes_lone_markers || self.have_days_passed(modified_ms, rule.expire_days)))
    }

    fn expire_current(&mut self, row: &ObjectRow) -> Result {
        let Some(expiry) = self.expiry(row) else { return Ok(()) };
        if !self.is_past_deadline(row.entry().modified_ms, expiry.at_ms) {
            return Ok(());
        }

        match self.delete(&row.name(), None, &Condition::default(), Governance::Enforced) {
            // A lock or a full pool may refuse the deletion. The next scan tries again.
            Ok(_) | Err(OpError::Refused(_)) => Ok(()),
            Err(OpError::Fatal(error)) => Err(error),
        }
    }
}
