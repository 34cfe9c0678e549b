//! What the file system, each user, each group and each tree holds, and may hold.
//!
//! Every file names its tree, which it inherits from its directory. When a directory gets a quota, or loses it, the files below it
//! are *retagged* in steps.

use crate::node::{Node, is_root};
use crate::state::{Outcome, STEP_ROWS, State, Step, Stored, require};
use files_protocol::*;
use volume::params;

/// Accounts in one answer.
const LISTED_MAX: u64 = 200;
/// What is called free while nothing is known of the pool.
const UNKNOWN_FREE_BYTES: u64 = 1 << 40;

/// Kind and number of an account.
pub(crate) type Key = (u64, u64);

const WHOLE: Key = (0, 0);
const TREE: u64 = 3;

fn key(account: Account) -> Key {
    match account {
        Account::User(uid) => (1, uid.into()),
        Account::Group(gid) => (2, gid.into()),
        Account::Tree(inode) => (TREE, inode.0.min(i64::MAX as u64)),
    }
}

pub(crate) fn keys(file: &Node) -> impl Iterator<Item = Key> + use<> {
    let tree = (file.tree != 0).then_some((TREE, file.tree));
    [WHOLE, key(Account::User(file.uid)), key(Account::Group(file.gid))].into_iter().chain(tree)
}

fn quota(row: &volume::Row<'_>) -> rusqlite::Result<Quota> {
    let account = match row.get(0)? {
        TREE => Account::Tree(Inode(row.get(1)?)),
        2 => Account::Group(row.get(1)?),
        _ => Account::User(row.get(1)?),
    };
    let (used_bytes, used_files, bytes, files) = (row.get(2)?, row.get(3)?, row.get(4)?, row.get(5)?);
    Ok(Quota { account, path: Vec::new(), used_bytes, used_files, bytes, files })
}

impl State {
    /// An account without its hidden files, which the stored one counts.
    fn without_hidden(&self, account: Key, mut stored: Quota) -> Quota {
        let hidden = self.retention.usage(account);
        self.holds(hidden.bytes <= stored.used_bytes && hidden.files <= stored.used_files);
        stored.used_bytes = stored.used_bytes.saturating_sub(hidden.bytes);
        stored.used_files = stored.used_files.saturating_sub(hidden.files);
        stored
    }

    fn account(&self, (kind, id): Key) -> Stored<Option<Quota>> {
        let found = self.db.one("SELECT * FROM accounts WHERE kind = ? AND id = ?", [kind, id], quota)?;
        let found = found.map(|stored| self.without_hidden((kind, id), stored));
        let (bytes, files) = (self.limits.bytes, self.limits.files);
        Ok(found.map(|it| if (kind, id) == WHOLE { Quota { bytes, files, ..it } } else { it }))
    }

    fn check_account(&self, key: Key, bytes: u64, files: u64) -> Outcome<()> {
        let Some(account) = self.account(key)? else { return Ok(()) };
        let writes = self.writes.values().filter(|write| keys(&write.file).any(|own| own == key));
        let promised = || writes.map(|write| write.growth).sum::<u64>();
        let fits =
            account.bytes.is_none_or(|most| bytes == 0 || account.used_bytes + promised() + bytes <= most)
                && account.files.is_none_or(|most| files == 0 || account.used_files + files <= most);
        require(fits, if key == WHOLE { Error::NoSpace } else { Error::Quota })
    }

    pub(crate) fn check_quotas(&self, file: &Node, bytes: u64, files: u64) -> Outcome<()> {
        keys(file)
            .filter(|_| bytes > 0 || files > 0)
            .try_for_each(|key| self.check_account(key, bytes, files))
    }

    /// Refuses growth past a quota, or in a full pool.
    pub(crate) fn check_room(&self, file: &Node, bytes: u64, files: u64) -> Outcome<()> {
        require(!self.limits.is_pool_full || bytes + files == 0, Error::NoSpace)?;
        self.check_quotas(file, bytes, files)
    }

    fn add(&self, (kind, id): Key, bytes: i64, files: i64) -> Stored {
        let sql = "UPDATE accounts SET bytes = bytes + ?3, files = files + ?4
            WHERE kind = ?1 AND id = ?2 AND bytes + ?3 >= 0 AND files + ?4 >= 0";
        if self.db.run(sql, params![kind, id, bytes, files])? == 0 {
            // An account begins with its first file, and never gives back more than it has.
            self.holds(bytes >= 0 && files > 0);
            let sql = "INSERT INTO accounts VALUES (?1, ?2, max(0, ?3), max(0, ?4), NULL, NULL)
                ON CONFLICT DO UPDATE SET bytes = max(0, bytes + ?3), files = max(0, files + ?4)";
            self.db.run(sql, params![kind, id, bytes, files])?;
        }
        if files < 0 { self.forget_if_unused((kind, id)) } else { Ok(()) }
    }

    fn forget_if_unused(&self, (kind, id): Key) -> Stored {
        let sql = "DELETE FROM accounts WHERE kind = ? AND id = ? AND files = 0 AND bytes_max IS NULL AND files_max IS NULL";
        self.db.run(sql, [kind, id]).map(drop)
    }

    pub(crate) fn charge(&self, file: &Node, bytes: i64, files: i64) -> Stored {
        keys(file).filter(|_| bytes != 0 || files != 0).try_for_each(|key| self.add(key, bytes, files))
    }

    /// Refuses to give a file to an account that has no room for it.
    pub(crate) fn check_transfer(&self, old: &Node, new: &Node) -> Outcome<()> {
        let mut others = keys(new).filter(|key| keys(old).all(|own| own != *key));
        others.try_for_each(|key| self.check_account(key, new.used, 1))
    }

    /// Moves a file between accounts.
    pub(crate) fn transfer(&self, old: &Node, new: &Node) -> Stored {
        for (one, other, sign) in [(old, new, -1), (new, old, 1)] {
            let mut only = keys(one).filter(|key| keys(other).all(|own| own != *key));
            only.try_for_each(|key| self.add(key, sign * one.used as i64, sign))?;
        }
        Ok(())
    }

    /// Of the file system, or of the file's tree if that has a quota.
    pub(crate) fn space_of(&self, tree: u64) -> Stored<Space> {
        let pool_bytes = self.limits.pool_free_bytes.unwrap_or(UNKNOWN_FREE_BYTES);
        let free_bytes = if self.limits.is_pool_full { 0 } else { pool_bytes };
        let mut space =
            Space { free_bytes, free_files: (1 << Inode::BITS) - self.next_inode, ..Space::default() };
        for account in [self.account(WHOLE)?, self.account((TREE, tree))?].into_iter().flatten() {
            let left = |most: Option<u64>, used| most.map_or(u64::MAX, |most| most.saturating_sub(used));
            space = Space {
                used_bytes: account.used_bytes,
                free_bytes: space.free_bytes.min(left(account.bytes, account.used_bytes)),
                files: account.used_files,
                free_files: space.free_files.min(left(account.files, account.used_files)),
            };
        }
        Ok(space)
    }

    fn with_path(&self, mut quota: Quota) -> Stored<Quota> {
        if let Account::Tree(inode) = quota.account {
            quota.path = self.path_of(inode)?;
        }
        Ok(quota)
    }

    pub(crate) fn list_quotas(&self, after: Option<Account>) -> Outcome<Body> {
        let (kind, id) = after.map_or(WHOLE, key);
        let sql = "SELECT * FROM accounts WHERE (kind, id) > (?, ?) ORDER BY kind, id LIMIT ?";
        // Accounts that have only hidden files are left out, and must not make the answer empty before the end.
        let stored = self.db.all(sql, [kind, id, LISTED_MAX + self.retention.accounts()], quota)?;
        let all = stored
            .into_iter()
            .map(|it| self.without_hidden(key(it.account), it))
            .filter(|it| it.used_files > 0 || it.bytes.or(it.files).is_some())
            .take(LISTED_MAX as usize)
            .map(|it| self.with_path(it));
        Ok(Body::Quotas(all.collect::<Stored<_>>()?))
    }

    pub(crate) fn set_limits(&self, account: Account, bytes: Option<u64>, files: Option<u64>) -> Stored {
        let ((kind, id), most) = (key(account), |limit: Option<u64>| limit.map(|it| it.min(i64::MAX as u64)));
        let sql = "INSERT INTO accounts VALUES (?1, ?2, 0, 0, ?3, ?4) ON CONFLICT DO UPDATE SET bytes_max = ?3, files_max = ?4";
        self.db.run(sql, params![kind, id, most(bytes), most(files)])?;
        self.forget_if_unused((kind, id))
    }

    pub(crate) fn set_quota(
        &mut self,
        who: &Credentials,
        at: Node,
        mut account: Account,
        (bytes, files): (Option<u64>, Option<u64>),
    ) -> Outcome<Step> {
        require(is_root(who), Error::NotPermitted)?;
        if let Account::Tree(inode) = &mut account {
            require(at.is_dir(), Error::NotDirectory)?;
            *inode = at.id;
            if self.retagging()?.is_some() {
                return Ok(Step::More);
            }
            let above =
                self.find(at.parent)?.filter(|parent| parent.id != at.id).map_or(0, |parent| parent.tree);
            let wanted = if bytes.or(files).is_some() { at.id.0 } else { above };
            if at.tree != wanted && (wanted == at.id.0 || at.tree == at.id.0) {
                self.set_limits(account, bytes, files)?;
                self.retag(at, wanted)?;
                return Ok(Step::More);
            }
        }
        self.set_limits(account, bytes, files)?;
        let none = Quota { account, path: Vec::new(), used_bytes: 0, used_files: 0, bytes, files };
        let quota = self.with_path(self.account(key(account))?.unwrap_or(none))?;
        Ok(Step::Done(self.reply(&at, Body::Quotas(vec![quota]))))
    }

    /// A directory that is being retagged: its number, how far it has come, the old tree and the new one.
    fn retagging(&self) -> Stored<Option<(u64, u64, u64, u64)>> {
        self.db.one("SELECT * FROM retagging ORDER BY dir DESC LIMIT 1", [], |row| row.try_into())
    }

    fn retag(&mut self, file: Node, tree: u64) -> Stored {
        let new = Node { tree, ..file };
        self.transfer(&file, &new)?;
        if file.is_dir() {
            self.db.run("REPLACE INTO retagging VALUES (?, 0, ?, ?)", [file.id.0, file.tree, tree])?;
            self.has_chores = true;
        }
        self.store(&new)
    }

    /// A file may have been moved to where the retagging has passed already.
    pub(crate) fn follow_retagging(&mut self, file: Node, into: &Node) -> Stored {
        match file.tree != into.tree && file.tree != file.id.0 {
            true => self.retag(file, into.tree),
            false => Ok(()),
        }
    }

    /// Returns whether there may be more.
    pub(crate) fn retag_some(&mut self) -> Stored<bool> {
        let mut rows = 0;
        while rows < STEP_ROWS / 4 {
            let Some((dir, cookie, old, new)) = self.retagging()? else { return Ok(false) };
            let entries = self.entries(Inode(dir), cookie, STEP_ROWS / 4)?;
            rows += entries.len() as u64 + 1;
            match entries.last() {
                Some((cookie, ..)) => {
                    self.db.run("UPDATE retagging SET cookie = ? WHERE dir = ?", [*cookie, dir])?
                }
                None => self.db.run("DELETE FROM retagging WHERE dir = ?", [dir])?,
            };
            for (_, _, listed) in entries {
                // It may have two names here.
                if let Some(file) = self.find(listed.id)?.filter(|file| file.tree == old) {
                    self.retag(file, new)?;
                }
            }
        }
        Ok(true)
    }
}
