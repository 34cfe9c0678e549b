//! Share reservations. The gateway keeps those of its clients' owners apart. The leader has each client's union, so that they hold
//! between gateways and outlast them. In a snapshot they hold only within the gateway.

use super::lease::{LeaseAction, LeaseTask, LeasedFile};
use super::{Compound, StateTable};
use crate::{Host, Server, Status};
use files_protocol::{Body, Credentials, Error, Files, Handle, Inode, Op, Share};
use std::cell::RefCell;

pub(super) const OPEN4_SHARE_ACCESS_READ: u32 = 1;
pub(super) const OPEN4_SHARE_ACCESS_WRITE: u32 = 2;
pub(super) const OPEN4_SHARE_ACCESS_BOTH: u32 = 3;
pub(super) const OPEN4_SHARE_DENY_NONE: u32 = 0;
pub(super) const OPEN4_SHARE_DENY_BOTH: u32 = 3;

pub(super) const PLAIN_READ: Share = Share { access: OPEN4_SHARE_ACCESS_READ, deny: OPEN4_SHARE_DENY_NONE };

/// An open that the leader may know, and that is not granted yet.
pub(super) struct PendingOpen {
    clientid: u64,
    file: Handle,
    share: Share,
}

/// Keeps an open pending. If the open fails or its connection ends, dropping the guard takes it back at the leader.
pub(super) struct OpenGuard<'a> {
    state: &'a RefCell<StateTable>,
    serial: u64,
}

impl OpenGuard<'_> {
    /// Leaves the reservation at the leader, because the open has been granted.
    pub(super) fn commit(self) {
        self.state.borrow_mut().pending_opens.remove(&self.serial);
    }
}

impl Drop for OpenGuard<'_> {
    fn drop(&mut self) {
        let state = &mut *self.state.borrow_mut();
        let Some(open) = state.pending_opens.remove(&self.serial) else { return };

        // What a client may still reclaim stays until the sweep.
        if state.clients.get(&open.clientid).is_some_and(|client| client.has_reclaimed) {
            state.queue_release(open.clientid, open.file);
        }
    }
}

impl StateTable {
    /// The union of a client's opens of a file, granted or pending, and of its delegation, if it has any.
    fn share_of(&self, clientid: u64, file: Handle) -> Option<Share> {
        let granted =
            self.grants_of(file).filter(|(_, grant)| grant.clientid == clientid).filter_map(|(_, grant)| {
                if grant.is_delegation() { Some(Share::DELEGATION) } else { grant.share() }
            });
        // The generation is not compared, since a sweep does not know it.
        let pending = self
            .pending_opens
            .values()
            .filter(|open| open.clientid == clientid)
            .filter(|open| open.file.image == file.image && open.file.file_id() == file.file_id())
            .map(|open| open.share);

        granted.chain(pending).reduce(Share::union)
    }

    /// Returns the task that was queued, if a leader has to be told.
    pub(super) fn queue_release(&mut self, clientid: u64, file: Handle) -> Option<LeaseTask> {
        if file.snapshot.is_some() {
            return None;
        }

        let task = self.clients.get(&clientid)?.task(clientid, file.image, LeaseAction::Release(file));
        self.tasks.push_back(task);
        Some(task)
    }

    /// The operation that brings the leader in line with a client's remaining opens. Returns `None` if the lease has ended.
    fn prepare_release(&mut self, task: LeaseTask, file: Handle) -> Option<Op> {
        let serial = self.next_serial();
        let remaining = self.share_of(task.clientid, file);
        let lease = self.lease_mut(task.clientid, task.image, task.lease)?;
        if let Some(share) = remaining {
            return Some(Op::DowngradeShare(share));
        }

        *lease.last_close_mut(file) = serial;
        Some(Op::Close)
    }
}

impl<H: Host> Server<H> {
    /// Makes the leader keep no more of a file than the client has at this gateway.
    pub(super) async fn release(
        &self,
        task: LeaseTask,
        credentials: &Credentials,
        file: Handle,
    ) -> Result<(), Error> {
        let op = self.state.borrow_mut().prepare_release(task, file);
        let Some(op) = op else { return Ok(()) };

        // A close ends the file's space at the leader.
        if op == Op::Close && self.buffers.borrow_mut().end_lease(file) {
            self.queue_lease_return(file);
        }

        match self.host.files().call(credentials, file, op).await {
            Ok(_) | Err(Error::Stale) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Ends the share reservations that a client has not reclaimed.
    pub(super) async fn sweep_shares(&self, task: LeaseTask, credentials: &Credentials) -> Result<(), Error> {
        let root = Handle::root(task.image);
        let mut after = Inode::ROOT;
        loop {
            let answer = self.host.files().call(credentials, root, Op::ListShares { after }).await;
            let shares = match answer.map(|reply| reply.body) {
                Ok(Body::Shares(shares)) if !shares.is_empty() => shares,
                Ok(_) => return Ok(()),
                Err(error) => return Err(error),
            };

            for (inode, share) in shares {
                let file = Handle { inode, ..root };
                let reclaimed = self.state.borrow().share_of(task.clientid, file);
                if reclaimed != Some(share) {
                    self.release(task, credentials, file).await?;
                }
                after = inode;
            }
        }
    }
}

impl<'a, H: Host> Compound<'a, H> {
    /// Whether `share` conflicts with an open at this gateway.
    pub(super) fn conflicts_locally(&self, file: Handle, share: Share) -> bool {
        self.state()
            .grants_of(file)
            .filter_map(|(_, grant)| grant.share())
            .any(|other| other.conflicts_with(share))
    }

    /// Sends `Op::AddShare` or `Op::TestShare`. Returns whether it conflicts with another client's reservation.
    pub(super) async fn conflicts_at_leader(
        &self,
        target: &LeasedFile<'a, H>,
        op: Op,
    ) -> Result<bool, Status> {
        if target.file.snapshot.is_some() {
            return Ok(false);
        }

        let result = target.fs.call(target.file, op).await;
        Ok(self.handle_expiry(target, result)?.body == Body::ShareConflict)
    }

    /// Takes a share reservation at the leader.
    pub(super) async fn reserve_share(
        &self,
        target: &LeasedFile<'a, H>,
        share: Share,
    ) -> Result<OpenGuard<'a>, Status> {
        let serial = self.state().next_serial();
        let open = PendingOpen { clientid: target.clientid, file: target.file, share };
        self.state().pending_opens.insert(serial, open);
        let guard = OpenGuard { state: &self.caller.server.state, serial };

        if self.conflicts_at_leader(target, Op::AddShare(share)).await? {
            return Err(Status::SHARE_DENIED);
        }
        Ok(guard)
    }

    /// Tells the leader that an open with the reservation `held` has ended or was downgraded.
    pub(super) async fn release_share(&self, clientid: u64, file: Handle, held: Share) {
        // A delegation keeps the file open for reading.
        if held == PLAIN_READ && self.state().find_delegation(clientid, file).is_some() {
            return;
        }

        // The task is queued even if it also runs here, because this request ends with its connection.
        let task = self.state().queue_release(clientid, file);

        // Whoever was denied must get in as soon as the client has its reply.
        if let Some(task) = task
            && held.deny != OPEN4_SHARE_DENY_NONE
        {
            Box::pin(self.caller.server.run_lease_task(task)).await;
        }
    }
}
