//! Work that nobody waits for, in steps of a bounded number of rows: lifecycle, old uploads, removed buckets and parts.

use crate::Bug;
use crate::rows::{Cursor, Item, Table};
use crate::state::{Fail, Kept, STEP_ROWS, State};
use s3_protocol::*;
use volume::params;

/// The parts of a deleted version stay listed this long, for a download that is about to ask for them.
const DOOMED_MS: u64 = 10_000;
/// How often an upload that is older than a day is looked at.
const LOOK_AGAIN_MS: u64 = DAY_MS / 24;

/// What all these begin with.
fn shared_prefix(rules: &[Rule]) -> &str {
    let first = rules.first().map_or("", |rule| &rule.prefix);
    let mut starts = (0..=first.len()).rev().filter_map(|len| first.get(..len));
    starts.find(|start| rules.iter().all(|rule| rule.prefix.starts_with(start))).unwrap_or("")
}

impl State {
    /// Does one step. Returns whether there may be more.
    pub(crate) fn chore(&mut self) -> Kept<bool> {
        Ok(self.release_doomed()?
            || self.empty_removed()?
            || self.terms.may_expire && (self.age_uploads()? || self.walk()?))
    }

    fn rules_for<'a>(&'a self, item: &'a Item) -> impl Iterator<Item = &'a Rule> {
        let rules = self.buckets.get(item.bucket).into_iter().flat_map(|held| &held.rules);
        rules.filter(|rule| rule.covers(item.entry(), &item.object.details.tags))
    }

    /// When a rule ends a current version or an upload.
    pub(crate) fn expiry(&self, item: &Item) -> Option<Expiry> {
        let Entry { modified_ms, is_marker, .. } = *item.entry();
        let end = |rule: &Rule| match item.is_upload {
            true => rule.abort_days.map(|days| Rule::days_after(modified_ms, days)),
            false => rule.expires_ms(modified_ms).filter(|_| item.since_ms.is_none() && !is_marker),
        };
        let (at_ms, rule) = self.rules_for(item).filter_map(|rule| Some((end(rule)?, &rule.id))).min()?;
        Some(make!(Expiry { at_ms, rule: rule.clone() }))
    }

    fn release_doomed(&mut self) -> Kept<bool> {
        let (mut left, wait_ms) = (STEP_ROWS, self.keep_ms().min(DOOMED_MS));
        while left > 0 {
            let sql = "SELECT id, upload, at FROM doomed ORDER BY id LIMIT 1";
            let first = self.db.one(sql, [], |row| <(u64, u64, u64)>::try_from(row))?;
            let Some((id, upload, _)) = first.filter(|(.., at_ms)| at_ms.abs_diff(self.now_ms()) >= wait_ms)
            else {
                break;
            };
            let sql = "DELETE FROM parts WHERE upload = ?1 AND number IN (SELECT number FROM parts WHERE upload = ?1 LIMIT ?2)
                RETURNING address, size";
            let parts = self.db.all(sql, [upload, left], |row| row.try_into())?;
            if (parts.len() as u64) < left {
                self.db.run("DELETE FROM doomed WHERE id = ?", [id])?;
            }
            left = left.saturating_sub(parts.len() as u64 + 1);
            self.free(parts)?;
        }
        Ok(left == 0)
    }

    fn empty_removed(&mut self) -> Kept<bool> {
        let Some(bucket) = self.db.number("SELECT bucket FROM removed LIMIT 1", [])? else {
            return Ok(false);
        };
        let (tables, all) =
            ([Table::Objects, Table::History, Table::Uploads], (&Cursor::before(""), &Cursor::past("")));
        let items = self.between((&tables, BucketId(bucket)), all, STEP_ROWS, false)?;
        items.iter().try_for_each(|item| self.destroy(item))?;
        if (items.len() as u64) < STEP_ROWS {
            self.db.run("DELETE FROM removed WHERE bucket = ?", [bucket])?;
        }
        Ok(true)
    }

    /// Without a rule an upload ends a day after its last part.
    fn age_uploads(&mut self) -> Kept<bool> {
        let (now_ms, uploads) = (self.now_ms(), self.uploads_due(STEP_ROWS)?);
        let sql =
            "DELETE FROM completed WHERE upload IN (SELECT upload FROM completed WHERE at <= ? LIMIT ?)";
        let count = uploads.len() + self.db.run(sql, [now_ms.saturating_sub(DAY_MS), STEP_ROWS])?;
        for item in uploads {
            let last_part_ms = item.since_ms.unwrap_or(0);
            let (since_ms, end_ms) = match self.expiry(&item) {
                Some(expiry) => (item.entry().modified_ms, expiry.at_ms),
                None => (last_part_ms, last_part_ms + DAY_MS),
            };
            if self.has_come(since_ms, end_ms) {
                self.destroy(&item)?;
                continue;
            }

            let pause_ms = if end_ms > now_ms { LOOK_AGAIN_MS.min(end_ms - now_ms) } else { LOOK_AGAIN_MS };
            self.update(item, |it| it.object.content.address = now_ms + pause_ms)?;
        }
        Ok(count as u64 >= STEP_ROWS)
    }

    /// Each bucket with rules is walked after midnight, when days end, and when its rules change.
    fn walk(&mut self) -> Kept<bool> {
        let now_ms = self.now_ms();
        // Only a wrong clock puts a walk off by more than a day.
        let sql = "SELECT bucket, key, rank, olds FROM walks WHERE due <= ? OR due > ? ORDER BY +due LIMIT 1";
        let Some((bucket, key, rank, mut olds)) = self.db.one(sql, [now_ms, now_ms + DAY_MS], |row| {
            <(u64, Option<Vec<u8>>, Option<i64>, u64)>::try_from(row)
        })?
        else {
            return Ok(false);
        };
        let rules = self.buckets.get(BucketId(bucket)).map_or(&[][..], |held| &held.rules);
        let (prefix, has_rules) = (shared_prefix(rules), !rules.is_empty());
        let mut at = key.zip(rank).map_or_else(|| Cursor::before(prefix), |(key, rank)| Cursor(key, rank));
        let place = (&[Table::Objects, Table::History][..], BucketId(bucket));
        let items =
            self.between(place, (&at, &Cursor::past(prefix)), if has_rules { STEP_ROWS } else { 0 }, true)?;
        for item in &items {
            olds = if item.entry().key.as_bytes() == at.0 { olds } else { 0 }
                + u64::from(item.since_ms.is_some());
            at = item.cursor();
            self.expire(item, olds)?;
        }
        let sql = "REPLACE INTO walks VALUES (?, ?, ?, ?, ?)";
        match items.len() as u64 {
            _ if !has_rules => self.db.run("DELETE FROM walks WHERE bucket = ?", [bucket]),
            // After the other buckets that are due.
            STEP_ROWS => self.db.run(sql, params![bucket, now_ms, at.0, at.1, olds]),
            _ => {
                self.db.run(sql, params![bucket, Rule::days_after(now_ms + 1, 0), None::<u8>, None::<u8>, 0])
            }
        }?;
        Ok(true)
    }

    /// `olds`: it is this one of its key's old versions, from the newest.
    fn expire(&mut self, item: &Item, olds: u64) -> Kept {
        let entry = item.entry();
        let is_past = |since_ms, days: Option<u32>| {
            days.is_some_and(|days| self.has_come(since_ms, Rule::days_after(since_ms, days)))
        };
        let goes = match item.since_ms {
            Some(since_ms) => {
                self.rules_for(item)
                    .any(|rule| olds > rule.old_kept.into() && is_past(since_ms, rule.old_days))
                    && (self.require_unlocked(item, false).is_ok() || self.bug(Bug::ExpireLocked))
            }
            None if entry.is_marker => {
                self.first_from(Table::History, &item.name(), item.rank() + 1)?.is_none()
                    && self
                        .rules_for(item)
                        .any(|rule| rule.removes_lone_markers || is_past(entry.modified_ms, rule.expire_days))
            }
            None => {
                if self.expiry(item).is_some_and(|it| self.has_come(entry.modified_ms, it.at_ms)) {
                    // A lock may refuse.
                    Fail::answer(self.delete(&item.name(), None, &Condition::default(), false))?.ok();
                }
                false
            }
        };
        // The row may have been replaced by a delete marker since it was read.
        if goes && self.ranked(Table::History, &item.name(), item.rank())?.is_some() {
            self.remove(item)?;
        }
        Ok(())
    }
}
