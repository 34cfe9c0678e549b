//! The kernel's requests about locks, of both `fcntl` and `flock`.

use super::env::{FileHandle, MountEnv};
use super::errno::{Errno, KernelResult, errno};
use super::interrupt::abort_on;
use super::request::RequestContext;
use super::state::OwnerId;
use files_protocol::{Attr, Body, Credentials, Error, Lock, LockKind, Op, Reply};
use reactor::Backoff;

/// The pause before a waiter asks again, if the leader does not queue it.
const BACKOFF: Backoff = Backoff { min_ms: 2, max_ms: 200 };

pub struct LockRequest {
    pub owner: OwnerId,
    pub lock: Lock,
    /// The caller waits while another lock conflicts.
    pub waits: bool,
    pub is_flock: bool,
}

impl<E: MountEnv> RequestContext<E> {
    /// Returns a lock that conflicts with this one.
    pub async fn test_lock(&self, lock: Lock) -> KernelResult<Option<Lock>> {
        if self.handle.snapshot.is_some() {
            return Ok(None);
        }

        self.client.wait_for_releases(self.handle).await;
        let test = async |credentials: &Credentials| {
            let reply = self.client.env.call(credentials, self.handle, Op::TestLock(lock.clone())).await?;
            let Body::Conflict(held) = reply.body else { return Ok(None) };

            // A process of another host has no id here.
            let pid = if credentials.client == Some(held.client) { held.lock.pid } else { 0 };
            Ok(Some(Lock { pid, ..held.lock }))
        };
        self.client.with_lease(&self.credentials, self.handle, self.fh, test).await.map_err(errno)
    }

    /// Takes, converts or releases a lock.
    pub async fn set_lock(&self, request: &LockRequest) -> KernelResult<()> {
        let lock = &request.lock;
        let fh = self.fh.ok_or(Errno::BADF)?;
        if self.handle.snapshot.is_some() {
            return if lock.kind == LockKind::Write { Err(Errno::ROFS) } else { Ok(()) };
        }

        self.interrupt.note_change();
        let is_whole_file = lock.first == 0 && lock.last == u64::MAX;
        if lock.kind == LockKind::None && is_whole_file {
            self.client.unlock(self.handle, request.owner).await;
            return Ok(());
        }

        if lock.kind != LockKind::Write && self.client.may_hold_exclusive(self.handle, request.owner) {
            self.client.finish_writes().await;
        }

        if !request.waits {
            self.client.wait_for_releases(self.handle).await;
        }
        let attr = self.acquire(request, fh).await?;
        self.client.note_lock(self.handle, request.owner, fh, lock.kind);
        if lock.kind != LockKind::None {
            self.client.revalidate_after_lock(&attr).await;
        }
        Ok(())
    }

    /// Asks the leader until it grants a lock, and returns the file's attributes. Any signal ends the wait.
    async fn acquire(&self, request: &LockRequest, fh: FileHandle) -> KernelResult<Attr> {
        let client = &self.client;
        let attempt = async |credentials: &Credentials| {
            client.note_lock(self.handle, request.owner, fh, LockKind::None);
            let op = Op::Lock { lock: request.lock.clone(), reclaim: false };
            client.env.call(credentials, self.handle, op).await
        };

        let mut conflicts = 0;
        loop {
            match client.with_lease(&self.credentials, self.handle, self.fh, attempt).await {
                Ok(Reply { body: Body::Conflict(_), .. }) => {}
                Ok(reply) => return Ok(reply.attr),
                Err(Error::TooMany) => return Err(Errno::NOLCK),
                Err(error) => return Err(errno(error)),
            }

            // As on a local file system, `flock` drops the old lock at the first conflict. Otherwise two owners that both turn a
            // shared lock into an exclusive one would wait for each other.
            if request.is_flock && conflicts == 0 {
                client.unlock(self.handle, request.owner).await;
            }
            if !request.waits {
                return Err(Errno::AGAIN);
            }

            self.wait_for_turn(&request.lock, BACKOFF.pause_ms(conflicts)).await?;
            conflicts = conflicts.saturating_add(1);
        }
    }

    /// Waits in the leader's queue. If that is full, it only pauses.
    async fn wait_for_turn(&self, lock: &Lock, backoff_ms: u64) -> KernelResult<()> {
        let call = |lock| self.client.call(&self.credentials, self.handle, self.fh, Op::AwaitLock(lock));
        let turn = async {
            if call(lock.clone()).await.is_err() {
                self.client.env.sleep(backoff_ms).await;
            }
        };
        if abort_on(self.interrupt.wait_for_signal(), turn).await.is_some() {
            return Ok(());
        }

        // The place expires by itself, so the signal need not wait for a leader that is away.
        let withdrawal = call(Lock { kind: LockKind::None, ..lock.clone() });
        abort_on(self.client.env.sleep(BACKOFF.max_ms), withdrawal).await;
        Err(Errno::INTR)
    }
}
