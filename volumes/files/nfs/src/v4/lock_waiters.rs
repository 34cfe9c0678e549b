//! Clients that wait for a lock, in the same queue as mounts.
//!
//! A blocking LOCK is denied at once, and the gateway then waits at the leader in its place. When the leader answers, CB_NOTIFY_LOCK
//! (RFC 8881, section 20.11) makes the client ask again. That either takes the lock or keeps the place, so an owner that has given up
//! leaves the queue by itself.

use super::Compound;
use super::lease::LeasedFile;
use crate::handle::HandleFormat;
use crate::{Host, Server};
use files_protocol::{Credentials, Files, Handle, Lock, Op};

/// Further owners of one client are not notified, and poll.
const CLIENT_WAITERS_MAX: usize = 256;
/// The same for one range of a file. A notification makes Linux repeat all its waits in that file, each under a new owner's name,
/// so without this bound they would multiply.
const RANGE_WAITERS_MAX: usize = 4;
/// The longest name of an owner that fits every back channel.
const NOTIFIED_OWNER_BYTES_MAX: usize = 64;
/// The pause before a client asks again, if the leader does not queue it.
const RETRY_MS: u64 = 200;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct LockWaiter {
    pub(super) clientid: u64,
    pub(super) file: Handle,
    pub(super) format: HandleFormat,
    pub(super) lock: Lock,
}

impl LockWaiter {
    fn has_range_of(&self, other: &Self) -> bool {
        self.file == other.file && self.lock.first == other.lock.first && self.lock.last == other.lock.last
    }
}

impl<H: Host> Compound<'_, H> {
    /// Whether the session's back channel works.
    pub(super) fn is_callable(&self) -> bool {
        let state = self.state();
        let session = self.slot.as_ref().and_then(|slot| state.sessions.get(&slot.session));
        session.and_then(|session| session.back_channel.as_ref()).is_some_and(|channel| channel.is_up())
    }

    pub(super) fn queue_for_lock(&self, target: &LeasedFile<H>, lock: Lock) {
        if !self.is_callable() || lock.owner.len() > NOTIFIED_OWNER_BYTES_MAX {
            return;
        }

        let state = &mut *self.state();
        let Some(client) = state.clients.get_mut(&target.clientid) else { return };
        let waiter =
            LockWaiter { clientid: target.clientid, file: target.file, format: target.fs.format, lock };
        let known = || client.lock_waiters.iter().chain(&client.unsent_notifications);
        let in_range = known().filter(|other| other.has_range_of(&waiter)).count();

        let has_room = known().count() < CLIENT_WAITERS_MAX && in_range < RANGE_WAITERS_MAX;
        if has_room && !client.lock_waiters.contains(&waiter) {
            client.lock_waiters.push(waiter.clone());
            state.new_lock_waiters.push_back(waiter);
        }
    }
}

impl<H: Host> Server<H> {
    pub(crate) fn next_lock_waiter(&self) -> Option<LockWaiter> {
        self.state.borrow_mut().new_lock_waiters.pop_front()
    }

    pub(crate) async fn await_lock(&self, waiter: LockWaiter) {
        let clientid = waiter.clientid;
        let client = self.state.borrow().clients.get(&clientid).and_then(|client| client.id_at_leader);
        let credentials = Credentials { client, ..Credentials::default() };
        let op = Op::AwaitLock(waiter.lock.clone());
        if self.host.files().call(&credentials, waiter.file, op).await.is_err() {
            self.host.sleep(RETRY_MS).await;
        }

        let mut state = self.state.borrow_mut();
        let Some(client) = state.clients.get_mut(&clientid) else { return };
        client.lock_waiters.retain(|other| *other != waiter);
        client.unsent_notifications.push_back(waiter);
        state.resume_callbacks(clientid, None);
    }
}
