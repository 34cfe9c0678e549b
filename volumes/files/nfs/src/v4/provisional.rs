//! Reclaims in a file system that does not answer. Linux recovers the state of all its mounts from one server in one pass, and uses none
//! of them until that has ended. So the gateway grants such reclaims itself, under a *provisional* lease, and has the leader confirm them
//! when there is one.
//!
//! Invariant: nothing is read, changed or locked under a provisional lease. If the leader has not kept all that was reclaimed, the client
//! loses its state in that file system, as after an eviction.

use super::Compound;
use super::lease::{LeaseAction, LeaseTask, LeasedFile};
use super::state::{Client, Lease};
use crate::wakers::unless;
use crate::{Host, Server, Status};
use files_protocol::{Body, Credentials, Error, Files, Handle, Op};
use std::collections::VecDeque;
use std::collections::btree_map::Entry;
use wire::ImageId;

/// How long a reclaim waits for a leader, in milliseconds. A takeover is shorter.
const LEADER_WAIT_MS: u64 = 10_000;
/// The most reclaims that one lease has to confirm. Further ones wait for the leader.
const UNCONFIRMED_MAX: usize = 1 << 17;

impl<H: Host> Server<H> {
    pub(super) fn is_stopped(&self, image: ImageId) -> bool {
        let file_systems = self.host.files().file_systems();
        file_systems.is_some_and(|all| all.iter().any(|fs| fs.image == image && fs.options.stopped))
    }

    /// Whether a file system answers in time, be it with an error.
    async fn has_leader(&self, image: ImageId) -> bool {
        let credentials = Credentials::default();
        let probe = self.host.files().call(&credentials, Handle::root(image), Op::Format);
        !self.is_stopped(image) && unless(self.host.sleep(LEADER_WAIT_MS), probe).await.is_some()
    }

    /// Makes a provisional lease an ordinary one. After an error the caller revokes it.
    pub(super) async fn confirm(&self, task: LeaseTask) -> Result<(), Error> {
        let files = self.host.files();
        let root = Handle::root(task.image);
        let credentials = task.credentials();

        let join = self.state.borrow().clients.get(&task.clientid).map(Client::join);
        let Some(join) = join else { return Ok(()) };
        let was_kept = files.call(&credentials, root, join).await?.body == Body::Joined { kept: true };
        if !was_kept && files.call(&credentials, root, Op::TestEvicted).await?.body == Body::Applied(true) {
            return Err(Error::Expired);
        }

        while let Some((file, op)) =
            self.with_lease(task, |lease| lease.unconfirmed.as_mut()?.pop_front()).flatten()
        {
            match files.call(&credentials, file, op).await {
                Ok(reply) if reply.body == Body::ShareConflict => return Err(Error::NotHeld),
                // A file that is gone is stale by itself.
                Ok(_) | Err(Error::Stale) => {}
                Err(error) => return Err(error),
            }
        }

        let state = &mut *self.state.borrow_mut();
        let Some(lease) = state.lease_mut(task.clientid, task.image, task.lease) else { return Ok(()) };
        lease.unconfirmed = None;
        lease.was_kept = was_kept;
        lease.needs_sweep = was_kept;

        if was_kept && state.clients.get(&task.clientid).is_some_and(|client| client.has_reclaimed) {
            state.tasks.push_back(LeaseTask { action: LeaseAction::Sweep, ..task });
        }
        Ok(())
    }
}

impl<'a, H: Host> Compound<'a, H> {
    /// Returns a file under a provisional lease, or `None` if its leader has answered and the reclaim takes the ordinary way.
    pub(super) async fn provisional_target(&self, file: Handle) -> Result<Option<LeasedFile<'a, H>>, Status> {
        let server = self.caller.server;
        let clientid = self.clientid()?;
        let has_lease = self.state().client_mut(clientid)?.leases.contains_key(&file.image);
        if file.snapshot.is_some() || (!has_lease && server.has_leader(file.image).await) {
            return Ok(None);
        }

        // Among nested exports only the leader could choose. Each use of the file checks them again.
        let fs = self.caller.authorize_without_leader(file)?;
        let state = &mut *self.state();
        let serial = state.next_serial();
        let client = state.clients.get_mut(&clientid).ok_or(Status::BADSESSION)?;
        if let Entry::Vacant(entry) = client.leases.entry(file.image) {
            entry.insert(Lease { serial, unconfirmed: Some(VecDeque::new()), ..Lease::default() });
            state.tasks.push_back(client.task(clientid, file.image, LeaseAction::Confirm));
        }

        let provisional = client.leases.get_mut(&file.image).filter(|lease| lease.unconfirmed.is_some());
        Ok(provisional.map(|lease| LeasedFile::under(lease, server.now(), fs, file, clientid)))
    }

    /// Keeps the operations by which the leader is to confirm a reclaim.
    pub(super) fn defer_reclaim(
        &self,
        target: &LeasedFile<'a, H>,
        ops: impl IntoIterator<Item = Op>,
    ) -> Result<(), Status> {
        let mut state = self.state();
        let lease = state.lease_mut(target.clientid, target.file.image, target.lease);
        let unconfirmed = lease.and_then(|lease| lease.unconfirmed.as_mut());
        let queue = unconfirmed.filter(|queue| queue.len() < UNCONFIRMED_MAX).ok_or(Status::DELAY)?;

        queue.extend(ops.into_iter().map(|op| (target.file, op)));
        Ok(())
    }
}
