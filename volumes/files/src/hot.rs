//! Hot files: those whose overwrites are answered without a commit, so that their stored times may lag behind.
//!
//! A file's row in the table `hot` is durable before the first such answer. That tells the next leader whose times to advance.

use crate::Bug;
use crate::state::State;
use files_protocol::{Inode, Time};
use volume::Result;

const HOT_FILES_MAX: usize = 4096;
/// How long a file stays hot after its last write.
const HOT_MS: u64 = 5_000;
/// An overwrite that was not committed came at most this long after one that was, with a margin for a slow commit.
const UNCOMMITTED_NS_MAX: i64 = 2 * HOT_MS as i64 * 1_000_000;

impl State {
    pub(crate) fn mark_hot(&mut self, inode: Inode) -> Result {
        if let Some(last_write) = self.hot.untracked().get_mut(&inode) {
            *last_write = self.now.mono;
        } else if self.hot.len() < HOT_FILES_MAX {
            // Without its row the file is just not hot.
            let stored =
                self.db.attempt(|| self.db.execute("INSERT OR IGNORE INTO hot VALUES (?)", [inode.0]))?;
            if stored.is_some() {
                self.hot.insert(inode, self.now.mono);
            }
        }
        Ok(())
    }

    /// From the next commit on, the file's times are as they are stored.
    pub(crate) fn unmark_hot(&mut self, inode: Inode) -> Result {
        if self.hot.remove(&inode).is_some() {
            self.has_uncommitted_unmark = true;
            self.db.execute("DELETE FROM hot WHERE inode = ?", [inode.0])?;
        }
        Ok(())
    }

    pub(crate) fn unmark_idle_hot_files(&mut self) -> Result {
        let idle: Vec<Inode> = self
            .hot
            .iter()
            .filter(|(_, last_write)| last_write.plus_ms(HOT_MS) <= self.now.mono)
            .map(|(inode, _)| *inode)
            .collect();

        for inode in idle {
            self.unmark_hot(inode)?;
        }
        Ok(())
    }

    /// Advances the times of the last leader's hot files. They may lack the last overwrites, so caches must not trust them.
    pub(crate) fn recover_hot_files(&self, now: Time) -> Result {
        let inodes: Vec<i64> = self.db.query_all("SELECT inode FROM hot", [], |row| row.get(0))?;
        for inode in inodes {
            self.db.attempt(|| self.recover_hot_file(inode, now))?;
        }
        Ok(())
    }

    /// Makes a file look changed, as the last leader may have overwritten it without a commit.
    fn advance_times(&self, inode: i64, now: Time) -> Result {
        if self.planted.has(Bug::ForgetHotFiles) {
            return Ok(());
        }

        // The time of the last overwrite is lost. The mtime becomes the latest that is possible, so that no incremental backup misses it.
        // The ctime has to pass the lost one even if this leader's clock is behind.
        // The new ctime is whole milliseconds from now, so it has this leader's microseconds (`State::next_timestamp`).
        let sql = "UPDATE inodes SET mtime = max(mtime + 1, min(?1, mtime + ?3)),
            ctime = ?1 + max(0, (ctime + ?3 - ?1) / 1000000 + 2) * 1000000
            WHERE id = ?2";
        self.db.execute(sql, [now.0, inode, UNCOMMITTED_NS_MAX])?;
        Ok(())
    }

    fn recover_hot_file(&self, inode: i64, now: Time) -> Result {
        self.advance_times(inode, now)?;
        self.db.execute("DELETE FROM hot WHERE inode = ?", [inode])?;
        Ok(())
    }
}
