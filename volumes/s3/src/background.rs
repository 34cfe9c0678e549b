//! Work that nobody waits for, in steps of a bounded number of rows: parts that are pending deletion, removed buckets, and `lifecycle`.

use crate::extents::DataRef;
use crate::rows::{Columns, Cursor, Table};
use crate::state::{STEP_ROWS, State};
use s3_protocol::{BucketId, UploadId};
use volume::{Result, Steps};

/// The parts of a deleted version stay listed this long, for a download that is about to ask for them.
const PENDING_DELETION_MS: u64 = 10_000;

impl State {
    /// Does one step. This and the steps themselves return whether there may be more work.
    pub(crate) fn run_background_step(&mut self) -> Result<bool> {
        if self.free_pending_deletions()? || self.purge_removed_bucket()? {
            return Ok(true);
        }
        // Without its rule an upload would end early.
        if !self.config.may_expire || !self.buckets.has_all_rules() {
            return Ok(false);
        }
        Ok(self.step(Self::expire_uploads)? == Some(true) || self.continue_lifecycle_scan()?)
    }

    /// The date of the next step that has something to do, in milliseconds: 0 if one has now, and `u64::MAX` if none ever will.
    pub(crate) fn work_due_ms(&self) -> Result<u64> {
        // Rows on a lost page are not work that could be done.
        let find = |sql, after| self.db.attempt(|| self.db.query_u64(sql, [after])).map(Option::flatten);

        // A lease outlasts its reservation's last row, and nothing is left to take back then.
        let has_reservations =
            !self.leases.is_empty() && find("SELECT min(owner) FROM reserved WHERE owner > ?", 0)?.is_some();
        if has_reservations
            || find("SELECT min(id) FROM doomed WHERE id > ?", self.stuck_deletion)?.is_some()
            || find("SELECT min(bucket) FROM removed WHERE bucket > ?", self.stuck_bucket)?.is_some()
        {
            return Ok(0);
        }

        let scan_ms = find("SELECT min(due) FROM walks WHERE due >= ?", 0)?;
        let upload_ms = find("SELECT min(address) FROM uploads WHERE address >= ?", 0)?;
        let due_ms = scan_ms.into_iter().chain(upload_ms).min().unwrap_or(u64::MAX);
        Ok(if due_ms > self.now_ms() { due_ms } else { 0 })
    }

    pub(crate) fn delete_parts_later(&self, upload: UploadId) -> Result {
        self.db.execute("INSERT INTO doomed VALUES (NULL, ?, ?)", [upload.0, self.now_ms()])?;
        Ok(())
    }

    /// Queues parts or pieces that no reader can ask for any more, so that they need not wait.
    pub(crate) fn delete_unread_parts(&self, upload: UploadId) -> Result {
        self.db.execute("INSERT INTO doomed VALUES (NULL, ?, 0)", [upload.0])?;
        Ok(())
    }

    fn free_pending_deletions(&mut self) -> Result<bool> {
        let delay_ms = self.keep_deleted_ms().min(PENDING_DELETION_MS);
        let mut rows_left = STEP_ROWS;
        while rows_left > 0 {
            let sql = "SELECT id, upload, at FROM doomed WHERE id > ? ORDER BY id LIMIT 1";
            let oldest: Option<(u64, u64, u64)> = self
                .db
                .attempt(|| self.db.query_row(sql, [self.stuck_deletion], |row| row.try_into()))?
                .flatten();
            let Some((id, upload, deleted_ms)) = oldest else { return Ok(false) };
            // The difference is absolute, so that a date that has jumped back does not hold up the queue.
            if deleted_ms.abs_diff(self.now_ms()) < delay_ms {
                return Ok(false);
            }

            let deleted_parts = self.step(|state| state.free_parts(id, upload, rows_left))?;
            if deleted_parts.is_none() {
                self.stuck_deletion = id;
            }
            rows_left = rows_left.saturating_sub(deleted_parts.unwrap_or(0) + 1);
        }
        Ok(true)
    }

    /// Frees up to `limit` parts of a row of `doomed`, and returns how many.
    fn free_parts(&mut self, id: u64, upload: u64, limit: u64) -> Result<u64> {
        let sql = "DELETE FROM parts WHERE upload = ?1 AND number IN (SELECT number FROM parts WHERE upload = ?1 LIMIT ?2)
            RETURNING address, size";
        let parts = self
            .db
            .query_all(sql, [upload, limit], |row| Ok(DataRef { address: row.get(0)?, size: row.get(1)? }))?;
        let garbage = self.remove_owners(&parts)?;
        self.space.free(&self.db, garbage)?;

        let deleted_parts = parts.len() as u64;
        if deleted_parts < limit {
            self.db.execute("DELETE FROM doomed WHERE id = ?", [id])?;
        }
        Ok(deleted_parts)
    }

    fn purge_removed_bucket(&mut self) -> Result<bool> {
        let sql = "SELECT min(bucket) FROM removed WHERE bucket > ?";
        let Some(bucket) = self.db.attempt(|| self.db.query_u64(sql, [self.stuck_bucket]))?.flatten() else {
            return Ok(false);
        };

        if self.step(|state| state.purge_rows_of(bucket))?.is_none() {
            self.stuck_bucket = bucket;
        }
        Ok(true)
    }

    fn purge_rows_of(&mut self, bucket: u64) -> Result {
        let all_keys = Cursor::before("")..Cursor::past("");
        let rows = self.scan(Table::ALL, BucketId(bucket), &all_keys, STEP_ROWS, Columns::WithoutDetails)?;
        for row in &rows {
            self.destroy(row)?;
        }

        if (rows.len() as u64) < STEP_ROWS {
            self.db.execute("DELETE FROM removed WHERE bucket = ?", [bucket])?;
        }
        Ok(())
    }
}
