//! Locks on ranges of bytes. The leader decides; the gateway notes what it has granted.

use super::lease::Member;
use super::open::WRITING;
use super::state::{Grant, Granted, Ranges, StateId};
use super::{Compound, OPAQUE_BYTES_MAX};
use crate::xdr::{Reader, Writer};
use crate::{Host, Status};
use files_protocol::{Body, Lock, LockKind, Op};

/// States in one TEST_STATEID.
const TESTS_MAX: u32 = 4096;
/// Linux has no room for more of another's name.
const SHOWN_OWNER_BYTES_MAX: usize = 128;

/// Whether the client means to wait makes no difference: it asks again.
fn read_kind(args: &mut Reader) -> Result<LockKind, Status> {
    match args.u32()? {
        1 | 3 => Ok(LockKind::Read),
        2 | 4 => Ok(LockKind::Write),
        _ => Err(Status::BADXDR),
    }
}

fn read_range(args: &mut Reader) -> Result<(u64, u64), Status> {
    match (args.u64()?, args.u64()?) {
        (_, 0) => Err(Status::INVAL),
        (first, u64::MAX) => Ok((first, u64::MAX)),
        (first, len) => Ok((first, first.checked_add(len).ok_or(Status::INVAL)? - 1)),
    }
}

fn read_owner(args: &mut Reader) -> Result<Vec<u8>, Status> {
    args.u64().and_then(|_client| args.bytes_up_to(OPAQUE_BYTES_MAX)).map(<[u8]>::to_vec)
}

fn lock(owner: Vec<u8>, kind: LockKind, (first, last): (u64, u64)) -> Lock {
    Lock { owner, pid: 0, kind, first, last }
}

impl<'a, H: Host> Compound<'a, H> {
    /// Fails with `Status::DENIED`, and says whose lock is in the way, if one is.
    async fn try_lock(&mut self, member: &mut Member<'a, H>, op: Op, out: &mut Writer) -> Result<(), Status> {
        // Nobody writes in a snapshot, so nothing there is ever in the way.
        if member.file.snapshot.is_some() {
            return Status::ROFS.when(op.changes());
        }
        let Body::Conflict(held) = self.ask(member, op).await?.body else { return Ok(()) };
        let Lock { owner, kind, first, last, .. } = held.lock;
        out.u64(first).u64(if last == u64::MAX { last } else { last - first + 1 });
        out.u32(if kind == LockKind::Write { 2 } else { 1 }).u64(held.client.0);
        out.bytes(owner.get(..SHOWN_OWNER_BYTES_MAX).unwrap_or(&owner));
        Err(Status::DENIED)
    }

    pub(super) async fn release(
        &mut self,
        member: &mut Member<'a, H>,
        owner: Vec<u8>,
        range: (u64, u64),
    ) -> Result<(), Status> {
        let op = Op::Lock { lock: lock(owner, LockKind::None, range), reclaim: false };
        match self.try_lock(member, op, &mut Writer::default()).await {
            Err(Status::STALE) => Ok(()),
            result => result,
        }
    }

    async fn reclaim(
        &mut self,
        member: &mut Member<'a, H>,
        lock: Lock,
        out: &mut Writer,
    ) -> Result<(), Status> {
        match self.try_lock(member, Op::Lock { lock: lock.clone(), reclaim: true }, out).await {
            Err(Status::RECLAIM_BAD) => {}
            result => return result,
        }
        // The client was changing the lock's kind, and the answer was lost with the gateway. Nobody has written there since.
        let kind = if lock.kind == LockKind::Write { LockKind::Read } else { LockKind::Write };
        let other = Op::Lock { lock: Lock { kind, ..lock.clone() }, reclaim: true };
        let mut result = self.try_lock(member, other, out).await;
        if result.is_ok() {
            result = self.try_lock(member, Op::Lock { lock, reclaim: false }, out).await;
        }
        result.map_err(|status| {
            if matches!(status, Status::DENIED | Status::ROFS) { Status::RECLAIM_BAD } else { status }
        })
    }

    pub(super) async fn lock(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let (kind, is_reclaim, range) = (read_kind(args)?, args.bool()?, read_range(args)?);
        let (id, new_owner) = match args.bool()? {
            true => (
                args.u32().and_then(|_sequence| self.read_state(args))?,
                Some(args.u32().and_then(|_| read_owner(args))?),
            ),
            false => (self.read_state(args)?, args.u32().map(|_sequence| None)?),
        };
        let mut member = self.enter(self.file_or(Status::ISDIR)?).await?;
        self.check_grace(is_reclaim)?;
        if !is_reclaim {
            self.sweep(&member).await?;
        }
        if new_owner.is_some() {
            self.state().check_room(member.client)?;
        }
        let (open, owner) = self.look(id, |grant| match (&grant.what, new_owner) {
            (Granted::Open(_), Some(owner)) => Some((id.name, owner)),
            (Granted::Locks { open, .. }, None) => Some((*open, grant.owner.clone())),
            _ => None,
        })?;
        // Linux lets a file that is open only for writing be locked for reading by `flock`.
        Status::OPENMODE.when(kind == LockKind::Write && self.access_of(id)? & WRITING == 0)?;
        let wanted = lock(owner.clone(), kind, range);
        match is_reclaim {
            true => self.reclaim(&mut member, wanted, out).await?,
            false => self.try_lock(&mut member, Op::Lock { lock: wanted, reclaim: false }, out).await?,
        }
        self.check_lease(&member)?;
        if !self.state().grants.contains_key(&open) {
            return self.release(&mut member, owner, range).await.and(Err(Status::BAD_STATEID));
        }
        // In a snapshot no leader bounds the ranges, and none has to be told of them.
        let (client, file, what) =
            (member.client, member.file, Granted::Locks { open, ranges: Ranges::default() });
        let id = self.state().grant(Grant { client, file, owner, version: 0, what }, |what| {
            if let (Granted::Locks { ranges, .. }, None) = (what, file.snapshot) {
                ranges.add(range);
            }
        })?;
        self.return_state(id, out);
        Ok(())
    }

    pub(super) async fn test_lock(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let (kind, range, owner) = (read_kind(args)?, read_range(args)?, read_owner(args)?);
        let mut member = self.enter(self.file_or(Status::ISDIR)?).await?;
        self.try_lock(&mut member, Op::TestLock(lock(owner, kind, range)), out).await
    }

    pub(super) async fn unlock(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let (_kind, _sequence, id, range) =
            (read_kind(args)?, args.u32()?, self.read_state(args)?, read_range(args)?);
        let mut member = self.enter(self.file_or(Status::ISDIR)?).await?;
        let owner = self.look(id, |grant| grant.share().is_none().then(|| grant.owner.clone()))?;
        self.release(&mut member, owner, range).await?;
        let id = self.state().change(id.name, |what| {
            if let Granted::Locks { ranges, .. } = what {
                ranges.remove(range);
            }
        })?;
        self.return_state(id, out);
        Ok(())
    }

    pub(super) fn test_states(&mut self, args: &mut Reader, out: &mut Writer) -> Result<(), Status> {
        let count = args.up_to(TESTS_MAX)?;
        out.u32(count);
        for _ in 0..count {
            out.u32(self.state().named(self.client()?, StateId::read(args)?).err().unwrap_or(Status::OK).0);
        }
        Ok(())
    }

    pub(super) fn free_state(&mut self, args: &mut Reader) -> Result<(), Status> {
        let (id, client, mut state) = (self.read_state(args)?, self.client()?, self.state());
        if !state.client(client)?.revoked.remove(&id.name) {
            let grant = state.named(client, id)?;
            Status::LOCKS_HELD.when(grant.share().is_some() || !grant.ranges().is_empty())?;
            state.remove_grant(id.name);
        }
        Ok(())
    }
}
