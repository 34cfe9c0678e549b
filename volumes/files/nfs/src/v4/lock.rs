//! Locks on ranges of bytes. The leader decides; the gateway notes what it has granted.

use super::lease::LeasedFile;
use super::share::OPEN4_SHARE_ACCESS_WRITE;
use super::state::{ByteRange, Grant, GrantKind, RangeSet};
use super::stateid::{GrantId, StateId};
use super::{Compound, NFS4_OPAQUE_LIMIT};
use crate::xdr::{Reader, Writer};
use crate::{Host, Status};
use files_protocol::{Body, HeldLock, Lock, LockKind, Op};

// enum nfs_lock_type4
const READ_LT: u32 = 1;
const WRITE_LT: u32 = 2;
const READW_LT: u32 = 3;
const WRITEW_LT: u32 = 4;

/// As the length of a lock, this means up to the end of the file.
const NFS4_UINT64_MAX: u64 = u64::MAX;
/// Linux has no room for more of the name of a conflicting lock's owner.
const DENIED_OWNER_BYTES_MAX: usize = 128;

/// A `locker4`.
struct Locker {
    /// The stateid of an open if the lock owner is new, and otherwise that of its locks.
    stateid: StateId,
    new_owner: Option<Vec<u8>>,
}

struct LockOwner {
    name: Vec<u8>,
    /// The open under which the owner locks.
    open: GrantId,
}

fn lock_kind(lock_type: u32) -> Result<LockKind, Status> {
    match lock_type {
        READ_LT | READW_LT => Ok(LockKind::Read),
        WRITE_LT | WRITEW_LT => Ok(LockKind::Write),
        _ => Err(Status::BADXDR),
    }
}

fn read_range(args: &mut Reader<'_>) -> Result<ByteRange, Status> {
    let first = args.u64()?;
    let last = match args.u64()? {
        0 => return Err(Status::INVAL),
        NFS4_UINT64_MAX => u64::MAX,
        length => first.checked_add(length).ok_or(Status::INVAL)? - 1,
    };
    Ok(ByteRange { first, last })
}

fn read_lock_owner(args: &mut Reader<'_>) -> Result<Vec<u8>, Status> {
    let _clientid = args.u64()?;
    Ok(args.bytes_up_to(NFS4_OPAQUE_LIMIT)?.to_vec())
}

/// Writes a `LOCK4denied`.
fn write_denied(held: &HeldLock, out: &mut Writer) {
    let lock = &held.lock;
    let length = if lock.last == u64::MAX { NFS4_UINT64_MAX } else { lock.last - lock.first + 1 };
    let lock_type = if lock.kind == LockKind::Write { WRITE_LT } else { READ_LT };
    let owner = lock.owner.get(..DENIED_OWNER_BYTES_MAX).unwrap_or(&lock.owner);

    out.u64(lock.first).u64(length).u32(lock_type).u64(held.client.0).bytes(owner);
}

fn new_lock(owner: Vec<u8>, kind: LockKind, range: ByteRange) -> Lock {
    Lock { owner, pid: 0, kind, first: range.first, last: range.last }
}

impl<'a, H: Host> Compound<'a, H> {
    fn read_locker(&self, args: &mut Reader<'_>) -> Result<Locker, Status> {
        let is_new_owner = args.bool()?;
        if is_new_owner {
            let _open_seqid = args.u32()?;
        }
        let stateid = self.read_stateid(args)?;
        let _lock_seqid = args.u32()?;
        let new_owner = if is_new_owner { Some(read_lock_owner(args)?) } else { None };

        Ok(Locker { stateid, new_owner })
    }

    fn resolve_locker(&self, locker: Locker) -> Result<LockOwner, Status> {
        self.with_grant(locker.stateid, |grant| match (&grant.kind, locker.new_owner) {
            (GrantKind::Open(_), Some(name)) => Some(LockOwner { name, open: locker.stateid.other }),
            (GrantKind::Locks { open, .. }, None) => {
                Some(LockOwner { name: grant.owner.clone(), open: *open })
            }
            _ => None,
        })
    }

    /// Sends `Op::Lock` or `Op::TestLock`. If another lock conflicts, this writes it to `out` and fails with `Status::DENIED`.
    async fn try_lock(
        &mut self,
        target: &mut LeasedFile<'a, H>,
        op: Op,
        out: &mut Writer,
    ) -> Result<(), Status> {
        // Nobody writes in a snapshot, so no lock there ever conflicts.
        if target.file.snapshot.is_some() {
            return if op.is_write() { Err(Status::ROFS) } else { Ok(()) };
        }

        let Body::Conflict(held) = self.call_leased(target, op).await?.body else { return Ok(()) };
        write_denied(&held, out);
        Err(Status::DENIED)
    }

    pub(super) async fn unlock_at_leader(
        &mut self,
        target: &mut LeasedFile<'a, H>,
        owner: Vec<u8>,
        range: ByteRange,
    ) -> Result<(), Status> {
        let op = Op::Lock { lock: new_lock(owner, LockKind::None, range), reclaim: false };
        match self.try_lock(target, op, &mut Writer::default()).await {
            // The file is gone, and its locks with it.
            Err(Status::STALE) => Ok(()),
            result => result,
        }
    }

    async fn reclaim_lock(
        &mut self,
        target: &mut LeasedFile<'a, H>,
        lock: Lock,
        out: &mut Writer,
    ) -> Result<(), Status> {
        let result = self.try_lock(target, Op::Lock { lock: lock.clone(), reclaim: true }, out).await;
        if result != Err(Status::RECLAIM_BAD) {
            return result;
        }

        // The client may have been changing the lock's kind, and the answer was lost with the gateway. If the leader has the other
        // kind, nobody has written there since.
        let other_kind = if lock.kind == LockKind::Write { LockKind::Read } else { LockKind::Write };
        let reclaim_other = Op::Lock { lock: Lock { kind: other_kind, ..lock.clone() }, reclaim: true };
        let mut result = self.try_lock(target, reclaim_other, out).await;
        if result.is_ok() {
            result = self.try_lock(target, Op::Lock { lock, reclaim: false }, out).await;
        }

        match result {
            Err(Status::DENIED | Status::ROFS) => Err(Status::RECLAIM_BAD),
            result => result,
        }
    }

    pub(super) async fn lock(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let lock_type = args.u32()?;
        let kind = lock_kind(lock_type)?;
        let is_reclaim = args.bool()?;
        let range = read_range(args)?;
        let locker = self.read_locker(args)?;

        let file = self.current_file_or(Status::ISDIR)?;
        let mut provisional = None;
        if is_reclaim {
            self.check_may_reclaim()?;
            provisional = Box::pin(self.provisional_target(file)).await?;
        }

        let is_provisional = provisional.is_some();
        let mut target = match provisional {
            Some(target) => target,
            None => self.ensure_lease(file).await?,
        };
        if !is_reclaim {
            self.check_reclaim_complete()?;
            self.sweep(&target).await?;
        }
        if locker.new_owner.is_some() {
            self.state().check_grant_limits(target.clientid)?;
        }

        let stateid = locker.stateid;
        let owner = self.resolve_locker(locker)?;
        // Read locks are not checked, since Linux lets `flock` take one on a file that is open only for writing.
        if kind == LockKind::Write && self.open_access(stateid)? & OPEN4_SHARE_ACCESS_WRITE == 0 {
            return Err(Status::OPENMODE);
        }

        let delegation = self.state().find_delegation(target.clientid, target.file);
        let lock = new_lock(owner.name.clone(), kind, range);
        if is_provisional {
            self.defer_reclaim(&target, [Op::Lock { lock, reclaim: true }])?;
        } else if is_reclaim {
            self.reclaim_lock(&mut target, lock, out).await?;
        } else {
            let result =
                self.try_lock(&mut target, Op::Lock { lock: lock.clone(), reclaim: false }, out).await;
            if result == Err(Status::DENIED) && matches!(lock_type, READW_LT | WRITEW_LT) {
                self.queue_for_lock(&target, lock);
            }
            result?;
        }

        // The client may have held this lock by itself so far, and must learn if a writer has come in between.
        if let Some(id) = delegation
            && kind == LockKind::Read
            && !is_reclaim
            && !Box::pin(self.verify_delegation(&target, id)).await
        {
            self.unlock_at_leader(&mut target, owner.name, range).await?;
            return Err(Status::DELEG_REVOKED);
        }

        // The lease or the open may have ended while the leader was asked.
        self.check_lease(&target)?;
        if !self.state().grants.contains_key(&owner.open) {
            self.unlock_at_leader(&mut target, owner.name, range).await?;
            return Err(Status::BAD_STATEID);
        }

        let stateid = self.record_lock(&target, owner, range)?;
        self.return_stateid(stateid, out);
        Ok(())
    }

    fn record_lock(
        &self,
        target: &LeasedFile<H>,
        owner: LockOwner,
        range: ByteRange,
    ) -> Result<StateId, Status> {
        let initial = Grant {
            clientid: target.clientid,
            file: target.file,
            owner: owner.name,
            seqid: 0,
            kind: GrantKind::Locks { open: owner.open, ranges: RangeSet::default() },
        };

        self.state().upsert_grant(initial, |kind| {
            // In a snapshot no leader bounds the ranges, and none has to be told of them.
            if let GrantKind::Locks { ranges, .. } = kind
                && target.file.snapshot.is_none()
            {
                ranges.add(range);
            }
        })
    }

    pub(super) async fn test_lock(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let kind = lock_kind(args.u32()?)?;
        let range = read_range(args)?;
        let owner = read_lock_owner(args)?;

        let mut target = self.ensure_lease(self.current_file_or(Status::ISDIR)?).await?;
        self.try_lock(&mut target, Op::TestLock(new_lock(owner, kind, range)), out).await
    }

    pub(super) async fn unlock(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let _kind = lock_kind(args.u32()?)?;
        let _seqid = args.u32()?;
        let stateid = self.read_stateid(args)?;
        let range = read_range(args)?;

        let mut target = self.ensure_lease(self.current_file_or(Status::ISDIR)?).await?;
        let owner = self.resolve_locker(Locker { stateid, new_owner: None })?;
        self.unlock_at_leader(&mut target, owner.name, range).await?;

        let stateid = self.state().update_grant(stateid.other, |kind| {
            if let GrantKind::Locks { ranges, .. } = kind {
                ranges.remove(range);
            }
        })?;
        self.return_stateid(stateid, out);
        Ok(())
    }
}
