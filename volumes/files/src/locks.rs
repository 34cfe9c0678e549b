//! Advisory locks on ranges of bytes. The locks of one owner on one file do not overlap, and neighbours of one kind are one row.

use crate::clients::{ClientLease, NO_CLIENT};
use crate::inode::InodeRow;
use crate::state::{Outcome, State, clamp_to_sql};
use files_protocol::{Body, ClientId, Credentials, Error, HeldLock, Inode, Lock, LockKind, OWNER_BYTES_MAX};
use reactor::invariant::OrBug;
use volume::{Result, Row, params, require};

/// The most locks of one client.
const LOCKS_MAX: u64 = 10_000;
/// The most locks of all clients in a full pool. Readers such as SQLite need a few, but their rows take the space that deletions need.
const FULL_POOL_LOCKS_MAX: u64 = 256;
/// The most locks in one answer.
const LISTED_MAX: u64 = 100;
/// Offsets are stored with this bit flipped, so that they sort as signed numbers.
const SIGN_BIT: u64 = 1 << 63;

/// A query for the columns that `read_lock` wants.
macro_rules! select {
    ($rest:literal) => {
        concat!(
            "SELECT l.id, l.inode, c.name, c.label, l.owner, l.pid, l.writes, l.first, l.last FROM locks l JOIN clients c ON c.id = l.client ",
            $rest
        )
    };
}

fn encode_offset(offset: u64) -> i64 {
    (offset ^ SIGN_BIT) as i64
}

fn decode_offset(stored: i64) -> u64 {
    stored as u64 ^ SIGN_BIT
}

fn read_lock(row: &Row<'_>) -> rusqlite::Result<HeldLock> {
    Ok(HeldLock {
        number: row.get(0)?,
        inode: Inode(row.get(1)?),
        path: Vec::new(),
        client: ClientId(row.get::<_, i64>(2)? as u64),
        label: row.get(3)?,
        lock: Lock {
            owner: row.get(4)?,
            pid: row.get(5)?,
            kind: if row.get(6)? { LockKind::Write } else { LockKind::Read },
            first: decode_offset(row.get(7)?),
            last: decode_offset(row.get(8)?),
        },
    })
}

/// Whether an owner's sorted locks cover a range at least as strongly as wanted.
fn covers(held: &[HeldLock], wanted: &Lock) -> bool {
    let mut first_uncovered = wanted.first;
    for HeldLock { lock, .. } in held {
        let is_strong_enough = lock.kind == wanted.kind || lock.kind == LockKind::Write;
        if is_strong_enough && (lock.first..=lock.last).contains(&first_uncovered) {
            if lock.last >= wanted.last {
                return true;
            }
            first_uncovered = lock.last + 1;
        }
    }
    false
}

/// The locks that replace those which a new one touches. It absorbs those of its own kind, and trims the others.
fn split_and_merge(touched: &[HeldLock], new: &Lock) -> Vec<Lock> {
    let mut merged = new.clone();
    let mut locks = Vec::new();
    for HeldLock { lock: old, .. } in touched {
        if old.kind == new.kind {
            merged.first = merged.first.min(old.first);
            merged.last = merged.last.max(old.last);
            continue;
        }

        if old.first < new.first {
            locks.push(Lock { last: old.last.min(new.first - 1), ..old.clone() });
        }
        if old.last > new.last {
            locks.push(Lock { first: old.first.max(new.last + 1), ..old.clone() });
        }
    }

    if new.kind != LockKind::None {
        locks.push(merged);
    }
    locks
}

pub(crate) fn validate(lock: &Lock) -> Outcome {
    require(lock.first <= lock.last && lock.owner.len() <= OWNER_BYTES_MAX, Error::Invalid)
}

impl State {
    /// Returns the first lock of another owner that conflicts with this one.
    pub(crate) fn test_lock(&self, caller: &Credentials, file: &InodeRow, lock: &Lock) -> Outcome<Body> {
        validate(lock)?;
        if lock.kind == LockKind::None || self.is_snapshot() {
            return Ok(Body::None);
        }

        Ok(self.find_conflict(caller.client, file.id, lock)?.map_or(Body::None, Body::Conflict))
    }

    pub(crate) fn find_conflict(
        &self,
        client: Option<ClientId>,
        inode: Inode,
        lock: &Lock,
    ) -> Result<Option<HeldLock>> {
        // A test needs no lease.
        let client = self.lease(client).map_or(NO_CLIENT, |lease| lease.id);
        let is_write = lock.kind == LockKind::Write;
        let first = encode_offset(lock.first);
        let last = encode_offset(lock.last);

        let sql = select!(
            "WHERE l.inode = ? AND l.first <= ? AND l.last >= ? AND (l.writes OR ?) AND NOT (l.client = ? AND l.owner = ?)
             ORDER BY l.first LIMIT 1"
        );
        self.db.query_row(sql, params![inode.0, last, first, is_write, client, lock.owner], read_lock)
    }

    /// The clients other than `own` whose locks conflict with this one.
    pub(crate) fn conflicting_lockers(&self, own: u64, inode: Inode, lock: &Lock) -> Result<Vec<ClientId>> {
        let sql = "SELECT DISTINCT c.name FROM locks l JOIN clients c ON c.id = l.client
            WHERE l.inode = ? AND l.first <= ? AND l.last >= ? AND (l.writes OR ?) AND l.client != ?";
        let is_write = lock.kind == LockKind::Write;
        self.query_clients(
            sql,
            params![inode.0, encode_offset(lock.last), encode_offset(lock.first), is_write, own],
        )
    }

    /// The locks of the same owner that overlap or adjoin this one, in order.
    fn touched_locks(&self, lease: &ClientLease, file: &InodeRow, lock: &Lock) -> Result<Vec<HeldLock>> {
        let sql = select!(
            "WHERE l.inode = ? AND l.first <= ? AND l.last >= ? AND +l.client = ? AND l.owner = ? ORDER BY l.first"
        );
        let first = encode_offset(lock.first.saturating_sub(1));
        let last = encode_offset(lock.last.saturating_add(1));
        let touched =
            self.db.query_all(sql, params![file.id.0, last, first, lease.id, lock.owner], read_lock)?;

        self.holds(touched.is_sorted_by(|previous, next| previous.lock.last < next.lock.first));
        self.holds(touched.len() as u64 <= lease.locks);
        Ok(touched)
    }

    /// Confirms that the owner still has a lock. The client may have split or joined its ranges in another way.
    pub(crate) fn reclaim_lock(&self, caller: &Credentials, file: &InodeRow, lock: &Lock) -> Outcome<Body> {
        // This refuses a malformed lock. A conflict needs no answer of its own, as the owner cannot have the lock then.
        self.test_lock(caller, file, lock)?;

        if !self.is_snapshot() {
            let lease = self.lease(caller.client)?;
            let touched = self.touched_locks(&lease, file, lock)?;
            require(covers(&touched, lock), Error::NotHeld)?;
        }
        Ok(Body::None)
    }

    /// Takes, changes or ends a lock, or returns the conflict.
    pub(crate) fn lock(&mut self, caller: &Credentials, file: &InodeRow, lock: &Lock) -> Outcome<Body> {
        let mut conflict = self.test_lock(caller, file, lock)?;
        if let Some(client) = caller.client {
            if conflict == Body::None && lock.kind != LockKind::None {
                conflict =
                    self.find_earlier_waiter(file.id, client, lock)?.map_or(Body::None, Body::Conflict);
            }
            match conflict {
                Body::None => self.lock_queue.withdraw(file.id, client, lock),
                _ => self.lock_queue.note_conflict(file.id, client, lock, self.now.mono),
            }
        }
        if self.is_snapshot() || conflict != Body::None {
            return Ok(conflict);
        }

        let lease = self.lease(caller.client)?;
        let touched = self.touched_locks(&lease, file, lock)?;
        let replacements = split_and_merge(&touched, lock);
        let count = (lease.locks + replacements.len() as u64).saturating_sub(touched.len() as u64);
        require(count <= LOCKS_MAX, Error::TooMany)?;
        // A release is never refused, even if it splits a lock.
        let needs_space = lock.kind != LockKind::None && count > lease.locks;
        if needs_space && self.limits.is_pool_full {
            let sql = "SELECT count(*) FROM (SELECT 1 FROM locks LIMIT ?)";
            let held = self.db.query_u64(sql, [FULL_POOL_LOCKS_MAX])?.unwrap_or(0);
            require(held + (count - lease.locks) <= FULL_POOL_LOCKS_MAX, Error::NoSpace)?;
        }

        for old in &touched {
            self.db.execute("DELETE FROM locks WHERE id = ?", [old.number])?;
        }
        for new in &replacements {
            self.insert_lock(&lease, file, new)?;
        }

        self.lease_mut(caller.client)?.locks = count;
        self.must_commit |= !touched.is_empty() || !replacements.is_empty();
        Ok(Body::None)
    }

    fn insert_lock(&self, lease: &ClientLease, file: &InodeRow, lock: &Lock) -> Result {
        self.holds(lock.first <= lock.last && lock.kind != LockKind::None);

        let is_write = lock.kind == LockKind::Write;
        let first = encode_offset(lock.first);
        let last = encode_offset(lock.last);
        let values = params![file.id.0, lease.id, lock.owner, lock.pid, is_write, first, last];
        self.db.execute("INSERT INTO locks VALUES (NULL, ?, ?, ?, ?, ?, ?, ?)", values)?;
        Ok(())
    }

    pub(crate) fn drop_locks_of(&mut self, inode: Inode) -> Result {
        for lock in self.db.query_all(select!("WHERE l.inode = ?"), [inode.0], read_lock)? {
            self.db.execute("DELETE FROM locks WHERE id = ?", [lock.number])?;
            if let Some(lease) = self.leases.get_mut(&lock.client).or_bug() {
                reactor::invariant::holds(lease.locks > 0 || self.are_counts_partial);
                lease.locks = lease.locks.saturating_sub(1);
            }
        }
        Ok(())
    }

    pub(crate) fn list_locks(&self, after: u64) -> Outcome<Body> {
        let values = [clamp_to_sql(after), LISTED_MAX];
        let mut locks =
            self.db.query_all(select!("WHERE l.id > ? ORDER BY l.id LIMIT ?"), values, read_lock)?;
        for lock in &mut locks {
            lock.path = self.path_of(lock.inode)?;
        }
        Ok(Body::Locks(locks))
    }
}
