//! A client's lease at each file system's leader: it begins with the first request there, and the gateway looks after it.

use super::Compound;
use super::failover::ChangeKind;
use super::state::{ByteRange, Lease, RangeSet};
use crate::caller::{FsAccess, is_non_idempotent};
use crate::{Host, Server, Status};
use files_protocol::{
    Body, ClientId, Credentials, Error, Files, Handle, HeldLock, Lock, LockKind, Op, Reply,
};
use reactor::Mono;
use std::rc::Rc;
use wire::ImageId;

/// A serial that no lease has.
pub(super) const NO_LEASE: u64 = 0;
/// Stands for the unknown client of a dead session.
const NO_CLIENTID: u64 = 0;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LeaseAction {
    Renew,
    Leave,
    /// Closes a file, or downgrades its share reservation to the opens that are left.
    Release(Handle),
    /// Ends the locks and share reservations that the client has not reclaimed. It may have given them up while it had no gateway.
    Sweep,
    /// Joins the leader, and repeats the reclaims of a provisional lease.
    Confirm,
}

/// Background work at a leader, which no client waits for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseTask {
    pub(super) clientid: u64,
    pub(super) id_at_leader: Option<ClientId>,
    pub(super) image: ImageId,
    pub(super) lease: u64,
    pub(super) action: LeaseAction,
}

impl LeaseTask {
    pub(super) fn credentials(&self) -> Credentials {
        Credentials { client: self.id_at_leader, ..Credentials::default() }
    }

    /// Whether a lock is of this task's client. Leaders replace the top bit of a client's id, to mark those of keys that only read.
    fn owns(&self, held: &HeldLock) -> bool {
        self.id_at_leader.is_some_and(|own| own.0 << 1 == held.client.0 << 1)
    }
}

impl<H: Host> Server<H> {
    pub(crate) fn next_lease_task(&self) -> Option<LeaseTask> {
        self.state.borrow_mut().tasks.pop_front()
    }

    /// Runs a task. This waits for as long as the file system has no leader.
    pub(crate) async fn run_lease_task(&self, task: LeaseTask) {
        let files = self.host.files();
        let root = Handle::root(task.image);
        let credentials = task.credentials();

        let result = match task.action {
            LeaseAction::Renew => {
                let result = files.call(&credentials, root, Op::Renew).await;
                self.with_lease(task, |lease| lease.is_renewing = false);
                result.map(drop)
            }
            LeaseAction::Leave if self.has_rejoined(task) => Ok(()),
            LeaseAction::Leave => files.call(&credentials, root, Op::Leave).await.map(drop),
            LeaseAction::Release(file) => self.release(task, &credentials, file).await,
            LeaseAction::Sweep => self.sweep(task, &credentials).await,
            LeaseAction::Confirm => self.confirm(task).await,
        };

        // Nobody waits for the result, so an error matters only if it says that the lease is gone.
        let is_lost = match result {
            Err(Error::Expired) => true,
            Err(_) if task.action == LeaseAction::Confirm => true,
            Err(Error::Stale) => task.action == LeaseAction::Renew,
            _ => false,
        };
        if is_lost {
            self.state.borrow_mut().revoke(task.clientid, task.image, task.lease);
        }
    }

    /// Returns `None` if the task's lease has ended.
    pub(super) fn with_lease<T>(&self, task: LeaseTask, visit: impl FnOnce(&mut Lease) -> T) -> Option<T> {
        self.state.borrow_mut().lease_mut(task.clientid, task.image, task.lease).map(visit)
    }

    /// Whether the client has taken a new lease at this leader since the task was queued.
    fn has_rejoined(&self, task: LeaseTask) -> bool {
        let state = self.state.borrow();
        state
            .clients
            .values()
            .any(|client| client.id_at_leader == task.id_at_leader && client.leases.contains_key(&task.image))
    }

    fn needs_sweep(&self, task: LeaseTask) -> bool {
        self.with_lease(task, |lease| lease.needs_sweep) == Some(true)
    }

    /// Several sweeps may run at once. New locks wait until one of them has ended, and after that none sends anything.
    async fn sweep(&self, task: LeaseTask, credentials: &Credentials) -> Result<(), Error> {
        if self.needs_sweep(task) {
            self.sweep_shares(task, credentials).await?;
        }

        let root = Handle::root(task.image);
        let mut after = 0;
        while self.needs_sweep(task) {
            let listed = self.host.files().call(credentials, root, Op::ListLocks { after }).await?.body;
            let Body::Locks(locks) = listed else { return Err(Error::Io) };
            let Some(last) = locks.last() else {
                self.with_lease(task, |lease| lease.needs_sweep = false);
                break;
            };
            after = last.number;

            for held in locks.iter().filter(|held| task.owns(held)) {
                self.unlock_unreclaimed(task, credentials, held).await?;
            }
        }
        Ok(())
    }

    /// Unlocks the parts of a lock at the leader that its owner does not hold at this gateway.
    async fn unlock_unreclaimed(
        &self,
        task: LeaseTask,
        credentials: &Credentials,
        held: &HeldLock,
    ) -> Result<(), Error> {
        let file = Handle { inode: held.inode, ..Handle::root(task.image) };

        let mut unreclaimed = RangeSet(vec![ByteRange { first: held.lock.first, last: held.lock.last }]);
        for (_, grant) in self.state.borrow().grants_of(file) {
            if grant.clientid == task.clientid && grant.owner == held.lock.owner {
                for range in grant.ranges() {
                    unreclaimed.remove(*range);
                }
            }
        }

        for ByteRange { first, last } in unreclaimed.0 {
            if !self.needs_sweep(task) {
                break;
            }

            let lock = Lock { kind: LockKind::None, first, last, ..held.lock.clone() };
            match self.host.files().call(credentials, file, Op::Lock { lock, reclaim: false }).await {
                Ok(_) | Err(Error::Stale) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// A file, with the caller's access to its file system and the client's lease there.
pub(super) struct LeasedFile<'a, H> {
    pub(super) fs: FsAccess<'a, H>,
    pub(super) file: Handle,
    pub(super) clientid: u64,
    /// The lease's serial. This is `NO_LEASE` in a snapshot, which needs none, and on a dead session.
    pub(super) lease: u64,
    /// This keeps the lease from ending for lack of use.
    _user: Option<Rc<()>>,
}

impl<'a, H> LeasedFile<'a, H> {
    fn without_lease(fs: FsAccess<'a, H>, file: Handle, clientid: u64) -> Self {
        Self { fs, file, clientid, lease: NO_LEASE, _user: None }
    }

    pub(super) fn under(
        lease: &mut Lease,
        now: Mono,
        fs: FsAccess<'a, H>,
        file: Handle,
        clientid: u64,
    ) -> Self {
        lease.used = now;
        Self { fs, file, clientid, lease: lease.serial, _user: Some(lease.users.clone()) }
    }
}

impl<'a, H: Host> Compound<'a, H> {
    /// Authorizes the caller for a file, and joins that file's leader if the client has no lease there yet.
    pub(super) async fn ensure_lease(&self, file: Handle) -> Result<LeasedFile<'a, H>, Status> {
        let mut fs = self.caller.authorize(file).await?;
        if self.dead_session.is_some() {
            // Told to try later, the client would send its change as a new request.
            fs.may_delay = false;
            return Ok(LeasedFile::without_lease(fs, file, NO_CLIENTID));
        }

        let clientid = self.clientid()?;
        fs.may_delay = !self.has_changed;
        if file.snapshot.is_some() {
            return Ok(LeasedFile::without_lease(fs, file, clientid));
        }

        let now = self.caller.server.now();
        let join = {
            let mut state = self.state();
            let client = state.client_mut(clientid)?;
            fs.credentials.client = client.id_at_leader;
            match client.leases.get_mut(&file.image) {
                Some(lease) if lease.unconfirmed.is_some() => return Err(Status::DELAY),
                Some(lease) => return Ok(LeasedFile::under(lease, now, fs, file, clientid)),
                None => {}
            }

            if client.losses_seen != client.losses {
                return Err(Status::DELAY);
            }
            client.join()
        };

        let reply = fs.call(Handle::root(file.image), join).await?;
        let serial = self.record_lease(clientid, file.image, now, &reply)?;

        let mut state = self.state();
        let lease = state.lease_mut(clientid, file.image, serial).filter(|lease| lease.unconfirmed.is_none());
        Ok(LeasedFile::under(lease.ok_or(Status::DELAY)?, now, fs, file, clientid))
    }

    /// Records the lease that `Op::Join` has brought, unless a concurrent request was first. Returns the lease's serial.
    fn record_lease(
        &self,
        clientid: u64,
        image: ImageId,
        renewed: Mono,
        reply: &Reply,
    ) -> Result<u64, Status> {
        let state = &mut *self.state();
        let serial = state.next_serial();
        let client = state.clients.get_mut(&clientid).ok_or(Status::BADSESSION)?;
        if let Some(lease) = client.leases.get(&image) {
            return Ok(lease.serial);
        }

        let was_kept = reply.body == Body::Joined { kept: true };
        client
            .leases
            .insert(image, Lease { serial, renewed, was_kept, needs_sweep: was_kept, ..Lease::default() });
        if was_kept && client.has_reclaimed {
            state.tasks.push_back(client.task(clientid, image, LeaseAction::Sweep));
        }
        Ok(serial)
    }

    /// Passes a leader's answer on, unless it says that the lease has expired. Then the client retries, and learns what it has lost.
    pub(super) fn handle_expiry<T>(
        &self,
        target: &LeasedFile<H>,
        result: Result<T, Status>,
    ) -> Result<T, Status> {
        if matches!(result, Err(Status::EXPIRED)) {
            self.state().revoke(target.clientid, target.file.image, target.lease);
            return Err(Status::DELAY);
        }
        result
    }

    /// Fails if the lease has ended meanwhile, and with it whatever the leader has granted under it.
    pub(super) fn check_lease(&self, target: &LeasedFile<H>) -> Result<(), Status> {
        let LeasedFile { file, clientid, lease, .. } = *target;
        if file.snapshot.is_none() && self.state().lease_mut(clientid, file.image, lease).is_none() {
            return Err(Status::DELAY);
        }
        Ok(())
    }

    /// Gives the next call for `target` the key of a change of the current operation.
    pub(super) fn assign_idempotency_key(&self, target: &mut LeasedFile<H>, kind: ChangeKind) {
        target.fs.credentials.idempotency_key =
            self.request.map(|request| request.idempotency_key(self.op_index, kind));
    }

    /// Sends an operation to the leader in such a way that a change is executed at most once.
    pub(super) async fn call_leased(
        &mut self,
        target: &mut LeasedFile<'a, H>,
        op: Op,
    ) -> Result<Reply, Status> {
        target.fs.credentials.idempotency_key = None;
        if is_non_idempotent(&op) {
            let kind = if matches!(op, Op::Create(_)) { ChangeKind::Create } else { ChangeKind::Modify };
            // On a dead session only a change that was executed continues, so that the leader merely repeats its reply.
            if self.dead_session.is_some() && self.cancel(target, kind).await?.is_none() {
                return Err(Status::DELAY);
            }

            self.assign_idempotency_key(target, kind);
            self.has_changed = true;
        }

        let result = target.fs.call(target.file, op).await;
        self.handle_expiry(target, result)
    }

    pub(super) async fn call(&mut self, file: Handle, op: Op) -> Result<Reply, Status> {
        let mut target = self.ensure_lease(file).await?;
        self.call_leased(&mut target, op).await
    }

    /// Returns when the leader has no lock of this client that the gateway does not know.
    pub(super) async fn sweep(&self, target: &LeasedFile<'a, H>) -> Result<(), Status> {
        let task = LeaseTask {
            clientid: target.clientid,
            id_at_leader: target.fs.credentials.client,
            image: target.file.image,
            lease: target.lease,
            action: LeaseAction::Sweep,
        };

        let result = Box::pin(self.caller.server.sweep(task, &task.credentials())).await;
        self.handle_expiry(target, result.map_err(Status::from))
    }
}
