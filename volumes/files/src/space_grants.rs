//! The space that is set aside for what mounts buffer, so that no write fails for a quota after it was answered.
//!
//! The invariants:
//!
//! - A file has a grant only while the same gateway has its exclusive lease. That bounds their number, and a recall ends one.
//! - A grant shrinks only by flushes, so it always covers what its mount has buffered.

use crate::inode::InodeRow;
use crate::quota::{AccountKey, accounts_of};
use files_protocol::{Inode, SPACE_GRANT_BYTES_MAX, SPACE_GRANT_BYTES_MIN};
use reactor::invariant::OrBug;
use std::cell::Cell;
use std::collections::BTreeMap;

/// One file gets at most the free space divided by this.
const FREE_SPACE_DIVISOR: u64 = 4;

/// The space that a request may take.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Entitlement {
    /// What is neither used nor granted.
    Free,
    /// The request is a flush within its file's grant.
    Granted,
    /// A program has had its answer, but the space has ended with a lease or a leader. The change may exceed a quota.
    Overdraft,
}

struct SpaceGrant {
    gateway: u64,
    /// This names the accounts.
    file: InodeRow,
    bytes: u64,
}

#[derive(Default)]
pub(crate) struct SpaceGrants {
    by_file: BTreeMap<Inode, SpaceGrant>,
    /// The sums over `by_file`, unless they are 0.
    by_account: BTreeMap<AccountKey, u64>,
    /// The account in which only grants have stood in the way of the current request.
    pub contended: Cell<Option<AccountKey>>,
    /// What the file system held at the first grant after the pool's free space was last read.
    pub used_at_pool_reading: Cell<Option<u64>>,
}

/// The size of a grant out of this much free space.
pub(crate) fn share_of(free_bytes: u64) -> u64 {
    let share = (free_bytes / FREE_SPACE_DIVISOR).min(SPACE_GRANT_BYTES_MAX);
    if share < SPACE_GRANT_BYTES_MIN { 0 } else { 1 << share.ilog2() }
}

impl SpaceGrants {
    pub(crate) fn of_account(&self, account: AccountKey) -> u64 {
        self.by_account.get(&account).copied().unwrap_or(0)
    }

    pub(crate) fn of_file(&self, gateway: u64, inode: Inode) -> u64 {
        self.by_file.get(&inode).filter(|grant| grant.gateway == gateway).map_or(0, |grant| grant.bytes)
    }

    /// The files that have space of an account, each after its gateway.
    pub(crate) fn files_in(&self, account: AccountKey) -> impl Iterator<Item = (u64, Inode)> {
        let grants =
            self.by_file.values().filter(move |grant| accounts_of(&grant.file).any(|key| key == account));
        grants.map(|grant| (grant.gateway, grant.file.id))
    }

    /// Gives space to a file that has none.
    pub(crate) fn add(&mut self, gateway: u64, file: InodeRow, bytes: u64) {
        if bytes == 0 {
            return;
        }

        for account in accounts_of(&file) {
            *self.by_account.entry(account).or_default() += bytes;
        }
        let earlier = self.by_file.insert(file.id, SpaceGrant { gateway, file, bytes });
        reactor::invariant::holds(earlier.is_none());
    }

    fn take(&mut self, inode: Inode) -> Option<SpaceGrant> {
        let grant = self.by_file.remove(&inode)?;
        for account in accounts_of(&grant.file) {
            if let Some(sum) = self.by_account.remove(&account).or_bug()
                && sum > grant.bytes
            {
                self.by_account.insert(account, sum - grant.bytes);
            }
        }
        Some(grant)
    }

    pub(crate) fn consume(&mut self, inode: Inode, bytes: u64) {
        if let Some(grant) = self.take(inode) {
            self.add(grant.gateway, grant.file, grant.bytes.saturating_sub(bytes));
        }
    }

    /// Returns what was left of the grant.
    pub(crate) fn end(&mut self, gateway: u64, inode: Inode) -> u64 {
        let left = self.of_file(gateway, inode);
        if left > 0 {
            self.take(inode);
        }
        left
    }

    pub(crate) fn end_all(&mut self, gateway: u64) {
        for inode in Vec::from_iter(self.by_file.keys().copied()) {
            self.end(gateway, inode);
        }
    }
}
