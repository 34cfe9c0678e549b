//! Removed files are retained for some seconds. A kernel looks a name up and opens the file in two requests, and another host may
//! remove or replace it in between.
//!
//! A retained file that nobody has open is *hidden*: it is stale and counts for no quota, until `Op::Revive` asks for it. So clients
//! that cache names still learn at once that theirs is out of date.
//!
//! In the tables it is a file that a former client has open. A leader that knows nothing of retention simply deletes it.

use crate::node::Node;
use crate::quota::{Key, keys};
use crate::state::{Outcome, STEP_ROWS, State, Stored};
use files_protocol::{Handle, Inode, RETENTION_MS};
use reactor::Mono;
use std::collections::{BTreeMap, VecDeque};
use volume::invariant::OrBug;

/// The client that has retained files open. Those of the table `clients` count from 1.
pub(crate) const RETAINER: u64 = 0;
/// Files that are retained. Beyond that the oldest goes early.
const RETAINED_MAX: usize = 4096;

/// What the hidden files of an account take.
#[derive(Clone, Copy, Default)]
pub(crate) struct Usage {
    pub bytes: u64,
    pub files: u64,
}

#[derive(Default)]
pub(crate) struct Retention {
    /// All retained files with the end of their time, the oldest first.
    queue: VecDeque<(Mono, Inode)>,
    /// Nothing finds a hidden file, so these rows stay as they are stored.
    hidden: BTreeMap<Inode, Node>,
    usage: BTreeMap<Key, Usage>,
}

impl Retention {
    pub(crate) fn is_hidden(&self, inode: Inode) -> bool {
        self.hidden.contains_key(&inode)
    }

    pub(crate) fn usage(&self, account: Key) -> Usage {
        self.usage.get(&account).copied().unwrap_or_default()
    }

    /// How many accounts have hidden files.
    pub(crate) fn accounts(&self) -> u64 {
        self.usage.len() as u64
    }

    pub(crate) fn hide(&mut self, file: Node) {
        self.hidden.insert(file.id, file);
        for account in keys(&file) {
            let usage = self.usage.entry(account).or_default();
            usage.bytes += file.used;
            usage.files += 1;
        }
    }

    fn unhide(&mut self, inode: Inode) {
        let Some(file) = self.hidden.remove(&inode) else { return };
        for account in keys(&file) {
            let Some(usage) = self.usage.remove(&account).or_bug() else { continue };
            if usage.files > 1 {
                self.usage.insert(account, Usage { bytes: usage.bytes - file.used, files: usage.files - 1 });
            }
        }
    }
}

impl State {
    /// A new leader gives each file its whole time.
    pub(crate) fn load_retained(&mut self) -> Stored {
        let sql = "SELECT inode FROM opens WHERE client = ?";
        for inode in self.db.all(sql, [RETAINER], |row| row.get(0).map(Inode))? {
            self.retention.queue.push_back((self.now.mono.plus_ms(RETENTION_MS), inode));
            if self.last_opener(inode)? == Some(RETAINER)
                && let Some(file) = self.find(inode)?.filter(|file| file.links == 0)
            {
                self.retention.hide(file);
            }
        }
        Ok(())
    }

    /// The newest client that has a file open. That is `RETAINER` only if there is no other.
    pub(crate) fn last_opener(&self, inode: Inode) -> Stored<Option<u64>> {
        self.db.number("SELECT max(client) FROM opens WHERE inode = ?", [inode.0])
    }

    /// A file has lost its last name.
    pub(crate) fn retain(&mut self, file: &Node) -> Stored {
        // The format has no directories without a name.
        if file.is_dir() || self.limits.is_pool_full {
            return Ok(());
        }
        if self.retention.queue.len() >= RETAINED_MAX {
            self.release_oldest()?;
        }

        self.db.run("INSERT OR IGNORE INTO leaving VALUES (?)", [RETAINER])?;
        self.db.run("INSERT OR IGNORE INTO opens VALUES (?, ?)", [file.id.0, RETAINER])?;
        self.retention.queue.push_back((self.now.mono.plus_ms(RETENTION_MS), file.id));
        Ok(())
    }

    pub(crate) fn revive(&mut self, at: Handle) -> Outcome<()> {
        let Some(file) = self.retention.hidden.get(&at.inode).filter(|file| file.has_generation_of(at))
        else {
            return Ok(());
        };
        self.check_quotas(file, file.used, 1)?;
        self.retention.unhide(at.inode);
        Ok(())
    }

    /// Ends the retention of some files whose time is over, or whose space the pool needs. Returns whether there may be more.
    pub(crate) fn release_expired(&mut self) -> Stored<bool> {
        for _ in 0..STEP_ROWS / 10 {
            match self.retention.queue.front() {
                Some((end, _)) if *end <= self.now.mono || self.limits.is_pool_full => {
                    self.release_oldest()?
                }
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    fn release_oldest(&mut self) -> Stored {
        let Some((_, inode)) = self.retention.queue.pop_front().or_bug() else { return Ok(()) };
        self.retention.unhide(inode);
        self.remove_open(inode, RETAINER).map(drop)
    }
}
