//! Volatile changes: those that a write-back mount gets answered before their commit, and replays if that never comes.
//!
//! They are made only under exclusive leases, and committed before one of those ends. So no other gateway depends on them, and the
//! replays of different mounts need no order.
//!
//! A mount that misses the grace period replays *late*. Each change raises a `ctime`, whatever the clocks say, and a replay gives the
//! same one again. So that tells whether another host has changed a file meanwhile. If the two conflict, that host's change stays.
//!
//! A program may have built on any answer, so a mount's replays end at their first refusal: what is kept is a prefix of its changes.

use super::{FileSystemVolume, Request};
use crate::Bug;
use crate::evictions::LostChange;
use crate::footprint::Footprint;
use crate::inode::InodeRow;
use crate::space_grants::Entitlement;
use crate::state::{Outcome, Progress, ReplayedChange};
use files_protocol::{Body, Call, Error, Handle, Inode, LeaseMode, Op, Receipt, Reply, Time};
use volume::codec::decode;
use volume::{OpError, REPLIES_MAX, Replies, ReplyTo, Result, Steps, require};

/// With less than this left in the pool, the data of a replay might find no room. Changes are then committed before their answer.
const POOL_FREE_BYTES_MIN: u64 = 16 << 20;

impl FileSystemVolume {
    /// Spares the change that has just been made its commit, if it can be replayed. No commit may have been due before it.
    pub(super) fn make_volatile(
        &mut self,
        gateway: u64,
        reply: &Reply,
        replies: &Replies,
    ) -> Option<Box<Receipt>> {
        let limits = self.state.limits;
        let is_pool_tight =
            limits.is_pool_full || limits.pool_free_bytes.is_some_and(|free| free < POOL_FREE_BYTES_MIN);
        if is_pool_tight || self.leases.mode(gateway) != Some(LeaseMode::Buffered) {
            return None;
        }

        let is_replayable =
            self.state.changed.borrow().iter().all(|file| self.is_replayable(gateway, file, reply));
        if !self.state.must_commit || !is_replayable {
            return None;
        }

        let receipt = Receipt {
            time: self.state.last_timestamp,
            next_reply: replies.next_number(),
            old_ctimes: self.old_ctimes(),
            inodes: self.state.changed_inodes(),
            created: reply.child.map(|child| child.handle),
        };
        self.state.must_commit = false;
        self.has_volatile_changes = true;
        Some(Box::new(receipt))
    }

    /// A change of names leaves out its directories: other hosts' names in them are not in its way.
    fn old_ctimes(&self) -> Vec<(Inode, Time)> {
        let changed = self.state.changed.borrow();
        let replaced = changed.iter().filter(|file| changed.len() == 1 || !file.is_dir());
        replaced.filter_map(|file| Some((file.id, file.old_ctime?))).collect()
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
        // A takeover changes a hot file's times, and a replay would undo the overwrites that need no commit.
        let may_be_hot = self.state.hot.contains_key(&file.id) || self.state.has_uncommitted_unmark;

        is_exclusive && !may_be_hot && !is_moved_directory && !is_removed_while_open && !lacks_durable_number
    }

    /// Makes a change again that has no stored reply. A refusal is final, since other hosts continue without the change.
    pub(super) fn replay_change(
        &mut self,
        request: &Request,
        receipt: &Receipt,
        op: &[u8],
        replies: &mut Replies,
    ) -> Outcome<Progress> {
        let Request { reply_to, gateway, ref call } = *request;
        if self.grace.is_some() && !self.is_timely(gateway) {
            return Ok(Progress::AwaitsLeases);
        }

        let outcome = if self.ended_replays.contains(&reply_to.connection) {
            Err(Error::Cancelled.into())
        } else {
            self.try_replay(call, gateway, receipt, op, replies)
        };
        if let (Err(OpError::Refused(_)), Some(key)) = (&outcome, call.credentials.idempotency_key) {
            self.state.cancel(replies, Handle::root(call.handle.image), key)?;
        }
        outcome
    }

    /// Ensures that nothing follows a replay which has failed.
    pub(super) fn end_replays(&mut self, reply_to: ReplyTo, lost: &LostChange<'_>) -> Result {
        if self.state.planted.has(Bug::ReplayPastRefusal) {
            return Ok(());
        }

        // Drop in 0.16.0, with `ended_replays`: mounts of 0.9.0 name no client, and their hello is that of 0.14.0. They also repeat a
        // refused replay after they have subscribed again and continued.
        if lost.client.is_some() {
            self.state.step(|state| state.evict_after_loss(lost))?;
        } else if lost.error != Error::Cancelled || !self.is_timely(lost.gateway) {
            self.ended_replays.insert(reply_to.connection);
        }
        Ok(())
    }

    fn try_replay(
        &mut self,
        call: &Call,
        gateway: u64,
        receipt: &Receipt,
        op: &[u8],
        replies: &Replies,
    ) -> Outcome<Progress> {
        // The change may have been made, and forgotten since. That is sure if its mount has been subscribed at this leader.
        if replies.next_number().saturating_sub(receipt.next_reply) >= REPLIES_MAX {
            require(self.leases.is_cache(gateway) || self.state.lapses.has_begun_here(gateway), Error::Io)?;
            let root = self.state.resolve(Handle::root(call.handle.image))?;
            return Ok(Progress::Replayed(self.state.reply(&root, Body::None)));
        }

        let mut op = decode(op).map(Op::into_plain).filter(Op::may_be_volatile).ok_or(Error::Invalid)?;
        if receipt.inodes.iter().any(|inode| self.state.is_being_written(*inode)) {
            return Ok(Progress::Blocked);
        }
        self.prepare_replay(receipt, &mut op)?;

        let mut change = ReplayedChange::from(receipt);
        let superseded = if self.grace.is_none() { self.superseded_files(receipt)? } else { Vec::new() };
        for file in superseded {
            require(self.commutes(gateway, &op, &file), Error::Changed)?;

            // With its old time the change would hide those of the other host from the replays that follow.
            change.time = self.state.next_timestamp();
        }

        self.state.entitlement = Entitlement::Overdraft;
        self.state.replayed = Some(change);
        if self.state.planted.has(Bug::ReplayAsNew) {
            self.state.replayed = None;
        }

        let call = Call { credentials: call.credentials.clone(), handle: call.handle, op };
        let outcome = self.execute_among_leases(&call, gateway);
        let replayed = self.state.replayed.take();

        match outcome? {
            Progress::Writing { mut write, pieces } => {
                write.origin.replayed = replayed;
                Ok(Progress::Writing { write, pieces })
            }
            // A name leads to another host's file by now.
            Progress::Done(_) if self.state.changed_inodes() != receipt.inodes => {
                self.state.undo_step()?;
                Err(Error::Changed.into())
            }
            progress => Ok(progress),
        }
    }

    /// The files that another host has changed since.
    fn superseded_files(&self, receipt: &Receipt) -> Result<Vec<InodeRow>> {
        let mut files = Vec::new();
        for (inode, old_ctime) in &receipt.old_ctimes {
            files.extend(self.state.find(*inode)?.filter(|file| file.ctime != *old_ctime));
        }
        Ok(files)
    }

    /// Whether a late replay leaves intact what other hosts have done to a file. Its data counts as a whole.
    fn commutes(&self, gateway: u64, op: &Op, file: &InodeRow) -> bool {
        // The others may have meant whichever file has that name.
        let takes_name = matches!(op, Op::Remove { .. } | Op::Rename { .. });
        let change = Footprint::from_parts(Footprint::of(op, file).parts());
        !takes_name && self.state.lapses.admits(gateway, file.id, &change)
    }

    fn prepare_replay(&self, receipt: &Receipt, op: &mut Op) -> Outcome {
        let state = &self.state;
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
