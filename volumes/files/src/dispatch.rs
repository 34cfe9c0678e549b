//! From an operation to the function that does it.

use crate::Bug;
use crate::inode::{MAY_WRITE, is_root};
use crate::state::{Outcome, Progress, State, clamp_to_sql};
use files_protocol::{Body, Call, Error, EvictionCause, Handle, Inode, MappedExtent, Op, XattrMode};
use volume::{OpError, Steps, require};

impl State {
    /// Executes a call within a step, so that it leaves nothing behind if it is refused.
    pub(crate) fn execute(&mut self, call: &Call, gateway: u64) -> Outcome<Progress> {
        // These are refused before they change anything, and decide themselves whether they need a commit.
        if !call.op.is_write() || matches!(call.op, Op::Open { .. } | Op::Lock { .. } | Op::Write { .. }) {
            return self.dispatch(call, gateway);
        }
        if self.planted.has(Bug::SyncWithoutCommit) && call.op == Op::Sync {
            return self.dispatch(call, gateway);
        }

        let outcome = self.dispatch(call, gateway);
        match outcome {
            Ok(Progress::Done(_) | Progress::Partial) => self.must_commit = true,
            Err(OpError::Refused(_)) => self.undo_step()?,
            Ok(_) | Err(OpError::Fatal(_)) => {}
        }
        outcome
    }

    fn dispatch(&mut self, call: &Call, gateway: u64) -> Outcome<Progress> {
        let caller = &call.credentials;

        // These come before the handle is resolved: a close may destroy the file, and a revival brings it back.
        let mut handle = call.handle;
        match call.op {
            Op::Close if !self.is_snapshot() => {
                self.close(caller, handle.inode)?;
                self.space_grants.end(gateway, handle.inode);
                handle = Handle::root(handle.image);
            }
            // A mount that comes back may read a file before it has registered the open, or repeat an open that was lost.
            Op::Revive | Op::Open { .. } | Op::Map { .. } | Op::Seek { .. }
                if caller.client.is_some() && self.lapses.may_have_open(gateway, handle.inode) =>
            {
                self.retention.unhide(handle.inode);
            }
            Op::Revive if !self.is_snapshot() => self.revive(handle)?,
            _ => {}
        }
        let file = self.resolve(handle)?;

        let body = match &call.op {
            // These operations may take more than one turn.
            Op::SetAttr { changes, ctime } => {
                require(ctime.is_none_or(|ctime| ctime == file.ctime), Error::Changed)?;
                return self.set_attr(caller, file, changes);
            }
            Op::Create(create) => return self.create(caller, file, create),
            Op::Punch { offset, len } => return self.punch(caller, file, *offset, *len),
            Op::Write { offset, bytes } => return self.start_write(caller, file, *offset, bytes),
            Op::Adopt { offset, len, address, owner } => {
                let piece = MappedExtent { offset: *offset, len: (*len).into(), address: *address };
                return self.adopt(caller, file, piece, *owner);
            }
            Op::SetQuota { account, bytes, files } => {
                return self.set_quota(caller, file, *account, *bytes, *files);
            }

            // These build their whole reply.
            Op::Lookup { name } => return self.lookup(caller, file, name).map(Progress::Done),
            Op::Locate { path } => return self.locate(caller, &file, path).map(Progress::Done),
            Op::List { cookie, limit: most } => {
                return self.list(caller, file, *cookie, *most).map(Progress::Done);
            }
            Op::Link { name, file: linked } => {
                return self.link(caller, file, name, *linked).map(Progress::Done);
            }
            Op::Remove { name, mode: what } => {
                return self.remove(caller, file, name, *what).map(Progress::Done);
            }
            Op::Rename { name, to, to_name, mode: how } => {
                return self.rename(caller, file, name, *to, to_name, *how).map(Progress::Done);
            }
            Op::SetXattr { name, value, mode } => {
                return self.set_xattr(caller, file, name, Some(value), *mode).map(Progress::Done);
            }
            Op::SetAcl { kind, value } => {
                return self.set_acl(caller, file, *kind, value.as_deref()).map(Progress::Done);
            }
            Op::RemoveXattr { name } => {
                return self.set_xattr(caller, file, name, None, XattrMode::Replace).map(Progress::Done);
            }

            // All others leave the file's attributes as they are, and return only a body.
            Op::Access if self.is_snapshot() => {
                Body::Access((file.access(&self.db, caller)? & !MAY_WRITE) as u8)
            }
            Op::Access => Body::Access(file.access(&self.db, caller)? as u8),
            Op::ReadLink => self.read_link(&file)?,
            Op::Seek { offset, hole: true } => Body::Offset(self.seek_hole(&file, *offset)?),
            Op::Seek { offset, hole: false } => Body::Offset(self.seek_data(&file, *offset)?),
            Op::Map { offset, len } => self.map(caller, &file, *offset, *len)?,
            Op::Space => Body::Space(self.space_of(file.tree)?),
            Op::GetXattr { name } => self.get_xattr(caller, &file, name)?,
            Op::ListXattrs => self.list_xattrs(&file)?,
            Op::ListQuotas { after } => self.list_quotas(*after)?,
            Op::CheckQuotas { offset, len } => self.check_quotas_for_range(&file, *offset, *len)?,
            Op::PathOf(inode) => Body::Bytes(self.path_of(Inode(clamp_to_sql(inode.0)))?),
            Op::Format => Body::Format(self.db.format()),

            Op::Open { read, write } => {
                file.require_regular()?;
                require(file.may_open(&self.db, caller, *read, *write)?, Error::Denied)?;
                self.add_open(caller, &file)?;
                Body::None
            }
            Op::Lock { lock, reclaim: false } => self.lock(caller, &file, lock)?,
            Op::Lock { lock, reclaim: true } => self.reclaim_lock(caller, &file, lock)?,
            Op::TestLock(lock) => self.test_lock(caller, &file, lock)?,
            Op::ListLocks { after } => self.list_locks(*after)?,
            Op::AddShare(share) => self.add_share(caller, &file, *share)?,
            Op::DowngradeShare(kept) => self.downgrade_share(caller, &file, *kept)?,
            Op::TestShare(share) => self.test_share(caller, &file, *share)?,
            Op::TestDelegation => self.test_delegation(caller, &file)?,
            Op::ListShares { after } => self.list_shares(caller, *after)?,

            Op::Join { .. } if self.is_snapshot() => Body::Joined { kept: true },
            Op::Join { verifier, label } => self.join(caller, gateway, *verifier, label)?,
            Op::Rejoin(former) => self.rejoin(caller, gateway, *former)?,
            Op::TestEvicted => Body::Applied(self.has_tombstone(caller)?),
            Op::ListEvictions { verifier } => self.list_evictions(*verifier)?,
            Op::Leave => {
                let client = caller.client.ok_or(Error::Invalid)?;
                // An NFS gateway also sends this for a client that has fallen silent.
                if !caller.is_kernel_checked {
                    self.record_eviction(client, EvictionCause::Expired)?;
                }
                self.evict_by_force(client)?;
                Body::None
            }
            Op::Evict(client) => {
                require(is_root(caller), Error::NotPermitted)?;
                require(self.leases.contains_key(client), Error::NotFound)?;
                self.record_eviction(*client, EvictionCause::Operator)?;
                self.evict_by_force(*client)?;
                Body::None
            }

            Op::Free { generation, ranges } => self.free_leaked(caller, *generation, ranges)?,
            Op::Reserve => self.reserve(caller)?,
            Op::Abandon { address, len } => {
                self.abandon(caller.client, *address, *len)?;
                Body::None
            }

            // Like any change, this ends with a commit.
            Op::Sync => Body::None,

            // Whatever these do has been done on the way here.
            Op::AwaitLock(_) => Body::None,
            Op::GetAttr
            | Op::Renew
            | Op::Close
            | Op::Revive
            | Op::Recall(_)
            | Op::Mount
            | Op::Cancel(_)
            | Op::Subscribe(_)
            | Op::Delegate { .. }
            | Op::Buffer
            | Op::AwaitRecalls
            | Op::Return(_)
            | Op::Flush(_)
            | Op::Replay { .. } => Body::None,
        };
        Ok(Progress::Done(self.reply(&file, body)))
    }
}
