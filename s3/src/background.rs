//! Work that nobody waits for, in steps of a bounded number of rows: parts that are pending deletion, removed buckets, and `lifecycle`.

use crate::reserved::data_blocks;
use crate::rows::{Columns, Cursor, Table};
use crate::state::{STEP_ROWS, State};
use s3_protocol::BucketId;
use volume::Result;

/// The parts of a deleted version stay listed this long, for a download that is about to ask for them.
const PENDING_DELETION_MS: u64 = 10_000;

impl State {
    /// Does one step. This and the steps themselves return whether there may be more work.
    pub(crate) fn run_background_step(&mut self) -> Result<bool> {
        if self.free_pending_deletions()? || self.purge_removed_bucket()? {
            return Ok(true);
        }
        if !self.config.may_expire {
            return Ok(false);
        }
        Ok(self.expire_uploads()? || self.continue_lifecycle_scan()?)
    }

    fn free_pending_deletions(&mut self) -> Result<bool> {
        let delay_ms = self.keep_deleted_ms().min(PENDING_DELETION_MS);
        let mut rows_left = STEP_ROWS;
        while rows_left > 0 {
            let sql = "SELECT id, upload, at FROM doomed ORDER BY id LIMIT 1";
            let oldest: Option<(u64, u64, u64)> = self.db.query_row(sql, [], |row| row.try_into())?;
            let Some((id, upload, deleted_ms)) = oldest else { return Ok(false) };
            // The difference is absolute, so that a date that has jumped back does not hold up the queue.
            if deleted_ms.abs_diff(self.now_ms()) < delay_ms {
                return Ok(false);
            }

            let sql = "DELETE FROM parts WHERE upload = ?1 AND number IN (SELECT number FROM parts WHERE upload = ?1 LIMIT ?2)
                RETURNING address, size";
            let ranges = self
                .db
                .query_all(sql, [upload, rows_left], |row| Ok(data_blocks(row.get(0)?, row.get(1)?)))?;
            let deleted_parts = ranges.len() as u64;
            if deleted_parts < rows_left {
                self.db.execute("DELETE FROM doomed WHERE id = ?", [id])?;
            }

            self.space.free(&self.db, ranges)?;
            rows_left = rows_left.saturating_sub(deleted_parts + 1);
        }
        Ok(true)
    }

    fn purge_removed_bucket(&mut self) -> Result<bool> {
        let Some(bucket) = self.db.query_u64("SELECT bucket FROM removed LIMIT 1", [])? else {
            return Ok(false);
        };

        let all_keys = Cursor::before("")..Cursor::past("");
        let rows = self.scan(Table::ALL, BucketId(bucket), &all_keys, STEP_ROWS, Columns::WithoutDetails)?;
        for row in &rows {
            self.destroy(row)?;
        }

        if (rows.len() as u64) < STEP_ROWS {
            self.db.execute("DELETE FROM removed WHERE bucket = ?", [bucket])?;
        }
        Ok(true)
    }
}
