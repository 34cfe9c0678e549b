//! Volatile changes: those that a write-back mount gets answered before their commit, and replays if that never comes.
//!
//! They are made only under exclusive leases, and committed before one of those ends. So no other gateway depends on them, and the
//! replays of different mounts need no order.

use super::FileSystemVolume;
use crate::Bug;
use crate::inode::InodeRow;
use crate::state::{Outcome, Progress, ReplayedChange};
use files_protocol::{AttrChanges, Call, Error, Handle, Inode, LeaseMode, Op, Receipt, Reply};
use volume::codec::decode;
use volume::{OpError, REPLIES_MAX, Replies, Steps, require};

/// Each takeover raises the `mtime` of a hot file by a nanosecond, which is no change by another host.
const MTIME_TOLERANCE_NS: i64 = 100;

impl FileSystemVolume {
    /// Spares the change that has just been made its commit, if it can be replayed. No commit may have been due before it.
    pub(super) fn make_volatile(
        &mut self,
        gateway: u64,
        reply: &Reply,
        replies: &Replies,
    ) -> Option<Box<Receipt>> {
        if self.leases.mode(gateway) != Some(LeaseMode::WriteBack) {
            return None;
        }

        // The overwrite of a hot file needs no commit, but the replay of an earlier write would undo it.
        self.state.must_commit |= self.has_volatile_changes;
        let is_replayable =
            self.state.changed.borrow().iter().all(|file| self.is_replayable(gateway, file, reply));
        if !self.state.must_commit || !is_replayable {
            return None;
        }

        let receipt = Receipt {
            time: self.state.last_timestamp,
            next_reply: replies.next_number(),
            old_mtime: reply.before?.mtime,
            inodes: self.state.changed_inodes(),
            created: reply.child.map(|child| child.handle),
        };
        self.state.must_commit = false;
        self.has_volatile_changes = true;
        Some(Box::new(receipt))
    }

    fn is_replayable(&self, gateway: u64, file: &InodeRow, reply: &Reply) -> bool {
        let is_exclusive = self.leases.granted(gateway, file.id).is_some_and(|lease| lease.is_exclusive);
        let is_subject = file.id == reply.attr.handle.inode;

        // Other gateways' checks for loops depend on where a directory is.
        let is_moved_directory = file.is_dir()
            && !is_subject
            && reply.target.is_some_and(|(_, target)| target.handle.inode != file.id);
        // Opens are repeated after the changes, which is too late to keep such a file.
        let is_removed_while_open = file.links == 0 && !is_subject && !self.is_gone(file);
        // The next leader might give the number to another file.
        let lacks_durable_number = file.id.0 >= self.inodes_durable_below;

        is_exclusive && !is_moved_directory && !is_removed_while_open && !lacks_durable_number
    }

    /// Makes a change again that has no stored reply. A refusal is final, since other hosts go on without the change.
    pub(super) fn replay_change(
        &mut self,
        call: &Call,
        gateway: u64,
        receipt: &Receipt,
        op: &[u8],
        replies: &mut Replies,
    ) -> Outcome<Progress> {
        if self.grace.as_ref().is_some_and(|grace| grace.excludes(gateway)) {
            return Ok(Progress::AwaitsLeases);
        }

        let outcome = self.try_replay(call, gateway, receipt, op, replies);
        if let (Err(OpError::Refused(_)), Some(key)) = (&outcome, call.credentials.idempotency_key) {
            self.state.cancel(replies, Handle::root(call.handle.image), key)?;
        }
        outcome
    }

    fn try_replay(
        &mut self,
        call: &Call,
        gateway: u64,
        receipt: &Receipt,
        op: &[u8],
        replies: &Replies,
    ) -> Outcome<Progress> {
        // The change may have been made, and forgotten since.
        require(replies.next_number().saturating_sub(receipt.next_reply) < REPLIES_MAX, Error::Io)?;
        let mut op = decode(op).filter(Op::may_be_volatile).ok_or(Error::Invalid)?;
        if self.state.is_being_written(call.handle.inode) {
            return Ok(Progress::Blocked);
        }
        self.prepare_replay(call, receipt, &mut op)?;

        // With its old time a late append would hide another host's write from the replays that follow.
        let mut change = ReplayedChange::from(receipt);
        if matches!(op, Op::Write { .. }) && self.is_written_since(call, receipt)? {
            change.time = self.state.next_timestamp();
        }

        self.state.replayed = Some(change).filter(|_| !self.state.has_bug(Bug::ReplayAsNew));
        let call = Call { credentials: call.credentials.clone(), handle: call.handle, op };
        let outcome = self.execute_among_leases(&call, gateway);
        let replayed = self.state.replayed.take();

        match outcome? {
            Progress::Writing { mut write, pieces } => {
                write.origin.replayed = replayed;
                Ok(Progress::Writing { write, pieces })
            }
            Progress::Done(_) if self.is_superseded(receipt) => {
                self.state.undo_step()?;
                Err(Error::Changed.into())
            }
            progress => Ok(progress),
        }
    }

    fn is_written_since(&self, call: &Call, receipt: &Receipt) -> Outcome<bool> {
        let mtime = self.state.resolve(call.handle)?.mtime;
        Ok(self.grace.is_none() && mtime.0.saturating_sub(receipt.old_mtime.0) > MTIME_TOLERANCE_NS)
    }

    /// Whether the replay that has just been executed came too late: a name leads to another host's file by now, or it has removed
    /// a file that was written since.
    fn is_superseded(&self, receipt: &Receipt) -> bool {
        let changed = self.state.changed.borrow();
        let has_lost_newer_data = |file: &InodeRow| {
            file.links == 0
                && !file.is_dir()
                && file.mtime.0.saturating_sub(receipt.time.0) > MTIME_TOLERANCE_NS
        };
        let is_late_change_of_names = self.grace.is_none() && changed.iter().any(InodeRow::is_dir);

        self.state.changed_inodes() != receipt.inodes
            || (is_late_change_of_names && changed.iter().any(has_lost_newer_data))
    }

    fn prepare_replay(&self, call: &Call, receipt: &Receipt, op: &mut Op) -> Outcome {
        let state = &self.state;

        // After the grace period another host may have written, and its data is the newer.
        let changes_data = matches!(
            op,
            Op::Write { offset: Some(_), .. }
                | Op::SetAttr { changes: AttrChanges { size: Some(_), .. }, .. }
        );
        require(!changes_data || !self.is_written_since(call, receipt)?, Error::Changed)?;

        match op {
            Op::Create(create) => {
                let inode = receipt.created.ok_or(Error::Invalid)?.inode;
                let was_reserved = Inode::SNAPSHOTS < inode && inode.0 < state.next_inode;
                let is_free = state.find(inode)?.is_none() && !state.retention.is_hidden(inode);
                require(was_reserved && is_free, Error::Invalid)?;
                create.open = false;
            }
            // The condition has held the first time.
            Op::SetAttr { ctime, .. } => *ctime = None,
            _ => {}
        }
        Ok(())
    }
}
