//! Advisory locks on ranges of bytes. The locks of one owner on one file do not overlap, and neighbours of one kind are one row.

use crate::node::Node;
use crate::state::{Outcome, State, Stored, require};
use files_protocol::*;
use reactor::invariant::OrBug;
use volume::{Row, params};

/// Locks of one client.
const LOCKS_MAX: u64 = 10_000;
/// Locks in one answer.
const LISTED_MAX: u64 = 100;

macro_rules! select {
    ($rest:literal) => {
        concat!(
            "SELECT l.id, l.inode, c.name, c.label, l.owner, l.pid, l.writes, l.first, l.last FROM locks l JOIN clients c ON c.id = l.client ",
            $rest
        )
    };
}

fn stored(offset: u64) -> i64 {
    (offset ^ 1 << 63) as i64
}

fn held(row: &Row<'_>) -> rusqlite::Result<HeldLock> {
    let offset = |column| row.get::<_, i64>(column).map(|it| it as u64 ^ 1 << 63);
    let kind = if row.get(6)? { LockKind::Write } else { LockKind::Read };
    let lock = Lock { owner: row.get(4)?, pid: row.get(5)?, kind, first: offset(7)?, last: offset(8)? };
    let client = ClientId(row.get::<_, i64>(2)? as u64);
    Ok(HeldLock {
        number: row.get(0)?,
        inode: Inode(row.get(1)?),
        path: Vec::new(),
        client,
        label: row.get(3)?,
        lock,
    })
}

impl State {
    pub(crate) fn conflict(&self, who: &Credentials, file: &Node, lock: &Lock) -> Outcome<Body> {
        require(lock.first <= lock.last && lock.owner.len() <= OWNER_BYTES_MAX, Error::Invalid)?;
        if lock.kind == LockKind::None || self.place.snapshot.is_some() {
            return Ok(Body::None);
        }
        let sql = select!(
            "WHERE l.inode = ? AND l.first <= ? AND l.last >= ? AND (l.writes OR ?) AND NOT (l.client = ? AND l.owner = ?)
             ORDER BY l.first LIMIT 1"
        );
        let (own, writes) =
            (self.member(who.client).map_or(0, |member| member.id), lock.kind == LockKind::Write);
        let with = params![file.id.0, stored(lock.last), stored(lock.first), writes, own, lock.owner];
        Ok(self.db.one(sql, with, held)?.map_or(Body::None, Body::Conflict))
    }

    pub(crate) fn lock(
        &mut self,
        who: &Credentials,
        file: &Node,
        lock: &Lock,
        reclaim: bool,
    ) -> Outcome<Body> {
        let conflict = self.conflict(who, file, lock)?;
        if self.place.snapshot.is_some() || conflict != Body::None && !reclaim {
            return Ok(conflict);
        }
        let member = self.member(who.client)?;
        let sql = select!(
            "WHERE l.inode = ? AND l.first <= ? AND l.last >= ? AND +l.client = ? AND l.owner = ? ORDER BY l.first"
        );
        let (first, last) = (stored(lock.first.saturating_sub(1)), stored(lock.last.saturating_add(1)));
        let near = self.db.all(sql, params![file.id.0, last, first, member.id, lock.owner], held)?;
        self.holds(near.is_sorted_by(|one, next| one.lock.last < next.lock.first));
        self.holds(near.len() as u64 <= member.locks);
        if reclaim {
            // A client may have split or joined its ranges in another way.
            let mut enough = near
                .iter()
                .map(|it| &it.lock)
                .filter(|it| it.kind == lock.kind || it.kind == LockKind::Write);
            let reach = enough.try_fold(lock.first, |from, it| match () {
                () if it.first > from || it.last < from => Some(from),
                () => (it.last < lock.last).then(|| it.last + 1),
            });
            return require(reach.is_none(), Error::NotHeld).map(|()| Body::None);
        }
        let (mut wanted, mut rows) = (lock.clone(), Vec::new());
        for HeldLock { lock: old, .. } in &near {
            if old.kind == lock.kind {
                (wanted.first, wanted.last) = (wanted.first.min(old.first), wanted.last.max(old.last));
                continue;
            }
            rows.extend(
                (old.first < lock.first).then(|| Lock { last: old.last.min(lock.first - 1), ..old.clone() }),
            );
            rows.extend(
                (old.last > lock.last).then(|| Lock { first: old.first.max(lock.last + 1), ..old.clone() }),
            );
        }
        rows.extend((lock.kind != LockKind::None).then_some(wanted));
        let count = (member.locks + rows.len() as u64).saturating_sub(near.len() as u64);
        require(count <= LOCKS_MAX, Error::TooMany)?;
        for old in &near {
            self.db.run("DELETE FROM locks WHERE id = ?", [old.number])?;
        }
        for Lock { owner, pid, kind, first, last } in &rows {
            self.holds(first <= last && *kind != LockKind::None);
            let with = params![
                file.id.0,
                member.id,
                owner,
                pid,
                *kind == LockKind::Write,
                stored(*first),
                stored(*last)
            ];
            self.db.run("INSERT INTO locks VALUES (NULL, ?, ?, ?, ?, ?, ?, ?)", with)?;
        }
        self.member_mut(who.client)?.locks = count;
        self.must_commit |= !near.is_empty() || !rows.is_empty();
        Ok(Body::None)
    }

    pub(crate) fn drop_locks_of(&mut self, inode: Inode) -> Stored {
        for gone in self.db.all(select!("WHERE l.inode = ?"), [inode.0], held)? {
            self.db.run("DELETE FROM locks WHERE id = ?", [gone.number])?;
            if let Some(member) = self.members.get_mut(&gone.client).or_bug() {
                member.locks = member.locks.checked_sub(1).or_bug().unwrap_or(0);
            }
        }
        Ok(())
    }

    pub(crate) fn list_locks(&self, after: u64) -> Outcome<Body> {
        let with = [after.min(i64::MAX as u64), LISTED_MAX];
        let mut all = self.db.all(select!("WHERE l.id > ? ORDER BY l.id LIMIT ?"), with, held)?;
        for lock in &mut all {
            lock.path = self.path_of(lock.inode)?;
        }
        Ok(Body::Locks(all))
    }
}
