//! What the file system, each user, each group and each tree holds, and may hold.
//!
//! Every file names its tree, which it inherits from its directory. When a directory gets a quota, or loses it, the files below it
//! are *retagged* in steps.

use crate::inode::{InodeRow, NO_TREE, is_root};
use crate::space_grants::Entitlement;
use crate::state::{Outcome, Progress, STEP_ROWS, State, clamp_to_sql};
use files_protocol::{Account, Body, Credentials, Error, Inode, Quota, SpaceUsage};
use volume::{Result, Row, params, require};

/// The most accounts in one answer.
const LISTED_MAX: u64 = 200;
/// What is called free while nothing is known of the pool.
const UNKNOWN_FREE_BYTES: u64 = 1 << 40;
/// How far changes that were answered before a lapse or a takeover may exceed a quota. That covers several mounts' whole buffers.
const OVERDRAFT_BYTES_MAX: u64 = 256 << 20;
const OVERDRAFT_FILES_MAX: u64 = 1 << 16;
/// Retagging one file touches several rows.
const RETAGS_PER_STEP: u64 = STEP_ROWS / 4;

// The values of the column `accounts.kind`.
const KIND_FILE_SYSTEM: u64 = 0;
const KIND_USER: u64 = 1;
const KIND_GROUP: u64 = 2;
pub(crate) const KIND_TREE: u64 = 3;

/// The primary key of the table `accounts`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AccountKey {
    pub kind: u64,
    pub id: u64,
}

impl AccountKey {
    pub(crate) const FILE_SYSTEM: Self = Self { kind: KIND_FILE_SYSTEM, id: 0 };

    fn tree(id: u64) -> Self {
        Self { kind: KIND_TREE, id }
    }
}

impl From<Account> for AccountKey {
    fn from(account: Account) -> Self {
        match account {
            Account::User(uid) => Self { kind: KIND_USER, id: uid.into() },
            Account::Group(gid) => Self { kind: KIND_GROUP, id: gid.into() },
            Account::Tree(inode) => Self::tree(clamp_to_sql(inode.0)),
        }
    }
}

/// A directory whose entries are being moved from one tree to another.
struct Retagging {
    dir: u64,
    /// The entries up to this cookie are done.
    cookie: u64,
    old_tree: u64,
    new_tree: u64,
}

/// The accounts that a file is charged to.
pub(crate) fn accounts_of(file: &InodeRow) -> impl Iterator<Item = AccountKey> + use<> {
    let user = Account::User(file.uid).into();
    let group = Account::Group(file.gid).into();
    let tree = if file.tree == NO_TREE { None } else { Some(AccountKey::tree(file.tree)) };
    [AccountKey::FILE_SYSTEM, user, group].into_iter().chain(tree)
}

fn is_charged_to(file: &InodeRow, key: AccountKey) -> bool {
    accounts_of(file).any(|account| account == key)
}

/// `Account` cannot name the whole file system, so its row is read as a user's. That row is never listed.
fn read_quota(row: &Row<'_>) -> rusqlite::Result<Quota> {
    let account = match row.get(0)? {
        KIND_TREE => Account::Tree(Inode(row.get(1)?)),
        KIND_GROUP => Account::Group(row.get(1)?),
        _ => Account::User(row.get(1)?),
    };
    Ok(Quota {
        account,
        path: Vec::new(),
        used_bytes: row.get(2)?,
        used_files: row.get(3)?,
        bytes: row.get(4)?,
        files: row.get(5)?,
    })
}

impl State {
    /// An account without its hidden files, which the stored one counts.
    fn without_hidden(&self, key: AccountKey, mut quota: Quota) -> Quota {
        let hidden = self.retention.usage(key);
        self.holds(hidden.bytes <= quota.used_bytes && hidden.files <= quota.used_files);

        quota.used_bytes = quota.used_bytes.saturating_sub(hidden.bytes);
        quota.used_files = quota.used_files.saturating_sub(hidden.files);
        quota
    }

    fn load_quota(&self, key: AccountKey) -> Result<Option<Quota>> {
        let sql = "SELECT * FROM accounts WHERE kind = ? AND id = ?";
        let Some(mut quota) = self.db.query_row(sql, [key.kind, key.id], read_quota)? else {
            return Ok(None);
        };

        // The limits of the whole file system are in the cluster's metadata.
        if key == AccountKey::FILE_SYSTEM {
            quota.bytes = self.limits.bytes;
            quota.files = self.limits.files;
        }
        Ok(Some(self.without_hidden(key, quota)))
    }

    /// The bytes that the writes in flight may still add to an account.
    fn growth_in_flight(&self, key: AccountKey) -> u64 {
        self.writes.values().filter(|write| is_charged_to(&write.file, key)).map(|write| write.growth).sum()
    }

    fn check_account(&self, key: AccountKey, bytes: u64, files: u64) -> Outcome {
        let Some(mut quota) = self.load_quota(key)? else { return Ok(()) };
        let error = if key == AccountKey::FILE_SYSTEM { Error::NoSpace } else { Error::Quota };

        match self.entitlement {
            Entitlement::Free => {}
            Entitlement::Granted => return Ok(()),
            Entitlement::Overdraft => {
                quota.bytes = quota.bytes.map(|limit| limit.saturating_add(OVERDRAFT_BYTES_MAX));
                quota.files = quota.files.map(|limit| limit.saturating_add(OVERDRAFT_FILES_MAX));
            }
        }

        if bytes > 0
            && let Some(limit) = quota.bytes
        {
            let needed = quota.used_bytes + self.growth_in_flight(key) + bytes;
            require(needed <= limit, error)?;

            if self.entitlement == Entitlement::Free && needed + self.space_grants.of_account(key) > limit {
                self.space_grants.contended.set(Some(key));
                return Err(error.into());
            }
        }
        if files > 0
            && let Some(limit) = quota.files
        {
            require(quota.used_files + files <= limit, error)?;
        }
        Ok(())
    }

    /// What a file's quotas and the pool leave, beside all writes in flight and all grants.
    pub(crate) fn grantable_bytes(&self, file: &InodeRow) -> Result<u64> {
        let mut free = if self.limits.is_pool_full { 0 } else { u64::MAX };
        for key in accounts_of(file) {
            let Some(quota) = self.load_quota(key)? else { continue };
            let of_pool =
                if key == AccountKey::FILE_SYSTEM { self.pool_limit(quota.used_bytes) } else { None };

            if let Some(limit) = quota.bytes.into_iter().chain(of_pool).min() {
                let taken = quota.used_bytes + self.growth_in_flight(key) + self.space_grants.of_account(key);
                free = free.min(limit.saturating_sub(taken));
            }
        }
        Ok(free)
    }

    /// The usage at which the file system would fill its pool. The pool's figure is seconds old, and lacks the growth since.
    fn pool_limit(&self, used_bytes: u64) -> Option<u64> {
        let reading = &self.space_grants.used_at_pool_reading;
        let used_then = reading.get().unwrap_or(used_bytes).min(used_bytes);
        reading.set(Some(used_then));
        Some(used_then.saturating_add(self.limits.pool_free_bytes?))
    }

    /// Whether the pool refuses growth. A change that has been answered is tried all the same.
    pub(crate) fn is_out_of_space(&self) -> bool {
        self.limits.is_pool_full && self.entitlement == Entitlement::Free
    }

    /// Refuses growth past any quota that applies to a file.
    pub(crate) fn check_quotas(&self, file: &InodeRow, bytes: u64, files: u64) -> Outcome {
        if bytes == 0 && files == 0 {
            return Ok(());
        }

        for key in accounts_of(file) {
            self.check_account(key, bytes, files)?;
        }
        Ok(())
    }

    /// Refuses growth past a quota, or in a full pool.
    pub(crate) fn check_space(&self, file: &InodeRow, bytes: u64, files: u64) -> Outcome {
        require(!self.is_out_of_space() || bytes + files == 0, Error::NoSpace)?;
        self.check_quotas(file, bytes, files)
    }

    fn charge_account(&self, key: AccountKey, bytes: i64, files: i64) -> Result {
        let values = params![key.kind, key.id, bytes, files];
        let sql = "UPDATE accounts SET bytes = bytes + ?3, files = files + ?4
            WHERE kind = ?1 AND id = ?2 AND bytes + ?3 >= 0 AND files + ?4 >= 0";
        if self.db.execute(sql, values)? == 0 {
            // An account begins with its first file, and never gives back more than it has.
            self.holds(bytes >= 0 && files > 0);
            let sql = "INSERT INTO accounts VALUES (?1, ?2, max(0, ?3), max(0, ?4), NULL, NULL)
                ON CONFLICT DO UPDATE SET bytes = max(0, bytes + ?3), files = max(0, files + ?4)";
            self.db.execute(sql, values)?;
        }

        if files < 0 {
            self.delete_account_if_unused(key)?;
        }
        Ok(())
    }

    fn delete_account_if_unused(&self, key: AccountKey) -> Result {
        let sql = "DELETE FROM accounts WHERE kind = ? AND id = ? AND files = 0 AND bytes_max IS NULL AND files_max IS NULL";
        self.db.execute(sql, [key.kind, key.id])?;
        Ok(())
    }

    /// Adds to all accounts of a file, or takes from them.
    pub(crate) fn charge(&self, file: &InodeRow, bytes: i64, files: i64) -> Result {
        if bytes == 0 && files == 0 {
            return Ok(());
        }

        for key in accounts_of(file) {
            self.charge_account(key, bytes, files)?;
        }
        Ok(())
    }

    /// Refuses to add the row of an account in a full pool.
    fn check_new_account(&self, key: AccountKey) -> Outcome {
        require(!self.is_out_of_space() || self.load_quota(key)?.is_some(), Error::NoSpace)
    }

    /// Refuses to give a file to an account that has no room for it.
    pub(crate) fn check_transfer(&self, old: &InodeRow, new: &InodeRow) -> Outcome {
        for key in accounts_of(new) {
            if !is_charged_to(old, key) {
                self.check_new_account(key)?;
                self.check_account(key, new.used, 1)?;
            }
        }
        Ok(())
    }

    /// Moves a file between accounts.
    pub(crate) fn transfer(&self, old: &InodeRow, new: &InodeRow) -> Result {
        for key in accounts_of(old) {
            if !is_charged_to(new, key) {
                self.charge_account(key, -(old.used as i64), -1)?;
            }
        }

        for key in accounts_of(new) {
            if !is_charged_to(old, key) {
                self.charge_account(key, new.used as i64, 1)?;
            }
        }
        Ok(())
    }

    /// The usage of a tree, or of the file system for `NO_TREE`, and what the tightest limit leaves free.
    pub(crate) fn space_of(&self, tree: u64) -> Result<SpaceUsage> {
        let pool_free_bytes = self.limits.pool_free_bytes.unwrap_or(UNKNOWN_FREE_BYTES);
        let mut space = SpaceUsage {
            used_bytes: 0,
            free_bytes: if self.limits.is_pool_full { 0 } else { pool_free_bytes },
            files: 0,
            free_files: (1 << Inode::BITS) - self.next_inode,
        };

        for key in [AccountKey::FILE_SYSTEM, AccountKey::tree(tree)] {
            let Some(quota) = self.load_quota(key)? else { continue };
            space.used_bytes = quota.used_bytes;
            space.files = quota.used_files;

            if let Some(limit) = quota.bytes {
                space.free_bytes = space.free_bytes.min(limit.saturating_sub(quota.used_bytes));
            }
            if let Some(limit) = quota.files {
                space.free_files = space.free_files.min(limit.saturating_sub(quota.used_files));
            }
        }
        Ok(space)
    }

    fn with_path(&self, mut quota: Quota) -> Result<Quota> {
        if let Account::Tree(inode) = quota.account {
            quota.path = self.path_of(inode)?;
        }
        Ok(quota)
    }

    pub(crate) fn list_quotas(&self, after: Option<Account>) -> Outcome<Body> {
        let after = after.map_or(AccountKey::FILE_SYSTEM, AccountKey::from);
        // Accounts that have only hidden files are left out, and must not make the answer empty before the end.
        let limit = LISTED_MAX + self.retention.accounts();
        let sql = "SELECT * FROM accounts WHERE (kind, id) > (?, ?) ORDER BY kind, id LIMIT ?";

        let mut quotas = Vec::new();
        for stored in self.db.query_all(sql, [after.kind, after.id, limit], read_quota)? {
            let quota = self.without_hidden(stored.account.into(), stored);
            if quota.used_files > 0 || quota.bytes.is_some() || quota.files.is_some() {
                quotas.push(self.with_path(quota)?);
            }
            if quotas.len() as u64 == LISTED_MAX {
                break;
            }
        }
        Ok(Body::Quotas(quotas))
    }

    pub(crate) fn set_limits(&self, account: Account, bytes: Option<u64>, files: Option<u64>) -> Result {
        let key = AccountKey::from(account);
        let sql = "INSERT INTO accounts VALUES (?1, ?2, 0, 0, ?3, ?4) ON CONFLICT DO UPDATE SET bytes_max = ?3, files_max = ?4";
        self.db.execute(sql, params![key.kind, key.id, bytes.map(clamp_to_sql), files.map(clamp_to_sql)])?;
        self.delete_account_if_unused(key)
    }

    /// Sets an account's limits. For a tree, which begins at `dir`, the reply waits until all its files are counted.
    pub(crate) fn set_quota(
        &mut self,
        caller: &Credentials,
        dir: InodeRow,
        mut account: Account,
        bytes: Option<u64>,
        files: Option<u64>,
    ) -> Outcome<Progress> {
        require(is_root(caller), Error::NotPermitted)?;

        if matches!(account, Account::Tree(_)) {
            require(dir.is_dir(), Error::NotDirectory)?;
            account = Account::Tree(dir.id);
        }
        if bytes.is_some() || files.is_some() {
            self.check_new_account(account.into())?;
        }

        if matches!(account, Account::Tree(_)) {
            if self.next_retagging()?.is_some() {
                require(!self.is_retagging_stuck, Error::Io)?;
                return Ok(Progress::Partial);
            }

            let outer_tree = self.tree_above(&dir)?;
            let tree = if bytes.is_some() || files.is_some() { dir.id.0 } else { outer_tree };
            let was_tree_root = dir.tree == dir.id.0;
            let is_tree_root = tree == dir.id.0;
            if was_tree_root != is_tree_root {
                self.set_limits(account, bytes, files)?;
                self.retag(dir, tree)?;
                return Ok(Progress::Partial);
            }
        }

        self.set_limits(account, bytes, files)?;

        let unused = Quota { account, path: Vec::new(), used_bytes: 0, used_files: 0, bytes, files };
        let quota = self.load_quota(account.into())?.unwrap_or(unused);
        let body = Body::Quotas(vec![self.with_path(quota)?]);
        Ok(Progress::Done(self.reply(&dir, body)))
    }

    fn tree_above(&self, dir: &InodeRow) -> Result<u64> {
        match self.find(dir.parent)? {
            // The root is its own parent.
            Some(parent) if parent.id != dir.id => Ok(parent.tree),
            _ => Ok(NO_TREE),
        }
    }

    fn next_retagging(&self) -> Result<Option<Retagging>> {
        self.db.query_row("SELECT * FROM retagging ORDER BY dir DESC LIMIT 1", [], |row| {
            let (dir, cookie, old_tree, new_tree) = row.try_into()?;
            Ok(Retagging { dir, cookie, old_tree, new_tree })
        })
    }

    /// Moves a file to another tree. The entries of a directory follow in the background.
    fn retag(&mut self, file: InodeRow, tree: u64) -> Result {
        let retagged = InodeRow { tree, ..file };
        self.transfer(&file, &retagged)?;

        if file.is_dir() {
            self.db.execute("REPLACE INTO retagging VALUES (?, 0, ?, ?)", [file.id.0, file.tree, tree])?;
            self.has_background_work = true;
        }
        self.store(&retagged)
    }

    /// Retags a file that has been moved to where the retagging has passed already.
    pub(crate) fn follow_retagging(&mut self, file: InodeRow, dir: &InodeRow) -> Result {
        let is_tree_root = file.tree == file.id.0;
        if file.tree != dir.tree && !is_tree_root {
            self.retag(file, dir.tree)?;
        }
        Ok(())
    }

    /// Retags one step's files. Returns whether there may be more.
    pub(crate) fn continue_retagging(&mut self) -> Result<bool> {
        let mut rows = 0;
        while rows < RETAGS_PER_STEP {
            let Some(Retagging { dir, cookie, old_tree, new_tree }) = self.next_retagging()? else {
                return Ok(false);
            };
            let entries = self.entries(Inode(dir), cookie, RETAGS_PER_STEP)?;
            rows += entries.len() as u64 + 1;

            if let Some(last) = entries.last() {
                self.db.execute("UPDATE retagging SET cookie = ? WHERE dir = ?", [last.cookie, dir])?;
            } else {
                self.db.execute("DELETE FROM retagging WHERE dir = ?", [dir])?;
            }

            for entry in entries {
                // The file is read again, because it may have two names here.
                if let Some(file) = self.find(entry.file.id)?
                    && file.tree == old_tree
                {
                    self.retag(file, new_tree)?;
                }
            }
        }
        Ok(true)
    }
}
