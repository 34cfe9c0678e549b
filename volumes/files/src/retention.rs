//! Removed files are retained for some seconds. A kernel looks a name up and opens the file in two requests, and another host may
//! remove or replace it in between.
//!
//! A retained file that nobody has open is *hidden*: it is stale and counts for no quota, until `Op::Revive` asks for it. So clients
//! that cache names still learn at once that theirs is out of date.
//!
//! A mount opens a file under its lease alone. If that has lapsed, the file is *pinned*: it stays retained until the lapse ends, or the
//! mount expires.
//!
//! In the tables it is a file that a former client has open. A leader that knows nothing of retention simply deletes it.

use crate::Bug;
use crate::clients::CLOSES_PER_STEP;
use crate::inode::InodeRow;
use crate::quota::{AccountKey, accounts_of};
use crate::state::{Outcome, State};
use files_protocol::{Handle, Inode, RETENTION_MS};
use reactor::Mono;
use reactor::invariant::OrBug;
use volume::{Result, Settlement, Steps, UndoMap};

/// The client that has retained files open. Those of the table `clients` count from 1.
pub(crate) const RETAINER: u64 = 0;
/// The most files that are retained. Beyond that the oldest goes early.
const RETAINED_MAX: usize = 4096;
const PINNED_MAX: usize = 1 << 16;
/// Expiries are rounded up to a multiple of this. Files that expired one by one would add their pages to every commit of a long `rm -r`.
const EXPIRY_GRANULARITY_NS: u64 = 500_000_000;

/// What the hidden files of an account take.
#[derive(Clone, Copy, Default)]
pub(crate) struct HiddenUsage {
    pub bytes: u64,
    pub files: u64,
}

#[derive(Clone, Copy)]
struct RetainedFile {
    inode: Inode,
    expires: Mono,
}

#[derive(Default)]
pub(crate) struct Retention {
    /// The retained files by a rising number, and so the oldest first.
    queue: UndoMap<u64, RetainedFile>,
    /// The retained files that are not in `queue`.
    pinned: UndoMap<Inode, ()>,
    /// Nothing finds a hidden file, so these rows stay as they are stored.
    hidden: UndoMap<Inode, InodeRow>,
    /// The sums over `hidden`. An account without hidden files has no entry.
    usage: UndoMap<AccountKey, HiddenUsage>,
}

impl Retention {
    fn enqueue(&mut self, inode: Inode, now: Mono) {
        let number = self.queue.last_key_value().map_or(0, |(last, _)| last + 1);
        let expires = Mono(now.plus_ms(RETENTION_MS).0.next_multiple_of(EXPIRY_GRANULARITY_NS));
        self.queue.insert(number, RetainedFile { inode, expires });
    }

    fn dequeue(&mut self) -> Option<RetainedFile> {
        let oldest = *self.queue.keys().next()?;
        self.queue.remove(&oldest)
    }

    /// The number of files whose retention ends by itself.
    pub(crate) fn expiring(&self) -> usize {
        self.queue.len()
    }

    /// Restarts the time of all pinned files, after which those that are still needed are pinned again.
    pub(crate) fn unpin_all(&mut self, now: Mono) {
        while let Some(inode) = self.pinned.keys().next().copied() {
            self.pinned.remove(&inode);
            self.enqueue(inode, now);
        }
    }

    pub(crate) fn settle(&mut self, settlement: Settlement) {
        self.queue.settle(settlement);
        self.pinned.settle(settlement);
        self.hidden.settle(settlement);
        self.usage.settle(settlement);
    }

    pub(crate) fn is_hidden(&self, inode: Inode) -> bool {
        self.hidden.contains_key(&inode)
    }

    pub(crate) fn usage(&self, account: AccountKey) -> HiddenUsage {
        self.usage.get(&account).copied().unwrap_or_default()
    }

    /// How many accounts have hidden files.
    pub(crate) fn accounts(&self) -> u64 {
        self.usage.len() as u64
    }

    pub(crate) fn hide(&mut self, file: InodeRow) {
        self.hidden.insert(file.id, file);
        for account in accounts_of(&file) {
            let usage = self.usage(account);
            self.usage
                .insert(account, HiddenUsage { bytes: usage.bytes + file.used, files: usage.files + 1 });
        }
    }

    pub(crate) fn unhide(&mut self, inode: Inode) {
        let Some(file) = self.hidden.remove(&inode) else { return };
        for account in accounts_of(&file) {
            let Some(usage) = self.usage.remove(&account).or_bug() else { continue };
            if usage.files > 1 {
                self.usage
                    .insert(account, HiddenUsage { bytes: usage.bytes - file.used, files: usage.files - 1 });
            }
        }
    }
}

impl State {
    /// A new leader gives each file its whole time.
    pub(crate) fn load_retained(&mut self) -> Result {
        let sql = "SELECT inode FROM opens WHERE client = ?";
        let inodes = self.db.attempt(|| self.db.query_all(sql, [RETAINER], |row| row.get(0).map(Inode)))?;
        for inode in inodes.into_iter().flatten() {
            self.step(|state| state.resume_retention(inode))?;
        }
        Ok(())
    }

    fn resume_retention(&mut self, inode: Inode) -> Result {
        self.retention.enqueue(inode, self.now.mono);
        if self.last_opener(inode)? == Some(RETAINER)
            && let Some(file) = self.find(inode)?
            && file.links == 0
        {
            self.retention.hide(file);
        }
        Ok(())
    }

    /// The newest client that has a file open. That is `RETAINER` only if there is no other.
    pub(crate) fn last_opener(&self, inode: Inode) -> Result<Option<u64>> {
        let stored = self.db.query_u64("SELECT max(client) FROM opens WHERE inode = ?", [inode.0])?;
        Ok(stored.max(self.deferred_opens.clients_of(inode).max()))
    }

    /// Retains a file that has lost its last name.
    pub(crate) fn retain(&mut self, file: &InodeRow) -> Result {
        // The format has no directories without a name.
        if file.is_dir() || self.limits.is_pool_full {
            return Ok(());
        }
        if self.retention.queue.len() >= RETAINED_MAX {
            self.release_oldest()?;
        }

        self.db.execute("INSERT OR IGNORE INTO leaving VALUES (?)", [RETAINER])?;
        self.db.execute("INSERT OR IGNORE INTO opens VALUES (?, ?)", [file.id.0, RETAINER])?;
        self.retention.enqueue(file.id, self.now.mono);
        Ok(())
    }

    /// Makes a hidden file visible again, if its quotas allow that.
    pub(crate) fn revive(&mut self, handle: Handle) -> Outcome {
        if let Some(file) = self.retention.hidden.get(&handle.inode)
            && file.has_generation_of(handle)
        {
            self.check_quotas(file, file.used, 1)?;
            self.retention.unhide(handle.inode);
        }
        Ok(())
    }

    /// Ends the retention of some files whose time is over, or whose space the pool needs. Returns whether there may be more.
    pub(crate) fn release_expired(&mut self) -> Result<bool> {
        if self.limits.is_pool_full {
            self.retention.unpin_all(self.now.mono);
        }

        for _ in 0..CLOSES_PER_STEP {
            let Some(oldest) = self.retention.queue.values().next() else { return Ok(false) };
            if oldest.expires > self.now.mono && !self.limits.is_pool_full {
                return Ok(false);
            }

            // A file that cannot be destroyed stays hidden, and must not hold up the others.
            if self.step(Self::release_oldest)?.is_none() {
                self.retention.dequeue();
            }
        }
        Ok(true)
    }

    fn release_oldest(&mut self) -> Result {
        let Some(oldest) = self.retention.dequeue().or_bug() else { return Ok(()) };
        let mut may_be_open = self.lapses.may_be_open(oldest.inode);
        if self.planted.has(Bug::ForgetLapsedOpens) {
            may_be_open = false;
        }

        if may_be_open && !self.limits.is_pool_full && self.retention.pinned.len() < PINNED_MAX {
            self.retention.pinned.insert(oldest.inode, ());
        } else {
            self.retention.unhide(oldest.inode);
            self.remove_open(oldest.inode, RETAINER)?;
        }
        Ok(())
    }
}
