//! A client's lease at each file system's leader: it begins with the first request there, and the gateway looks after it.

use super::Compound;
use super::failover::Step;
use super::state::{Lease, Ranges};
use crate::caller::{Guest, is_once_only};
use crate::{Host, Server, Status};
use files_protocol::{Body, ClientId, Credentials, Error, Files, Handle, Lock, LockKind, Op, Reply};
use wire::ImageId;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Work {
    Renew,
    Leave,
    /// Closes a file, or downgrades its share reservation to the opens that are left.
    Release(Handle),
    /// Ends the locks and share reservations that the client has not reclaimed. It may have given them up while it had no gateway.
    Sweep,
}

/// Something that a leader is to be told, and that no client waits for.
#[derive(Clone, Copy, Debug)]
pub struct Chore {
    pub(super) client: u64,
    pub(super) id: Option<ClientId>,
    pub(super) image: ImageId,
    pub(super) lease: u64,
    pub(super) work: Work,
}

/// Leaders replace the top bit of a client's id, to mark those of keys that only read.
fn is_same_client(listed: ClientId, own: Option<ClientId>) -> bool {
    own.is_some_and(|own| own.0 << 1 == listed.0 << 1)
}

impl<H: Host> Server<H> {
    /// Chores are to be begun in this order, and before any request that comes later.
    pub fn next_chore(&self) -> Option<Chore> {
        self.state.borrow_mut().chores.pop_front()
    }

    /// Waits for as long as the file system has no leader.
    pub async fn do_chore(&self, chore: Chore) {
        let (files, root) = (self.host.files(), Handle::root(chore.image));
        let who = Credentials { client: chore.id, ..Credentials::default() };
        let result = match chore.work {
            Work::Renew => {
                let result = files.call(&who, root, Op::Renew).await;
                self.with_lease(chore, |lease| lease.is_renewing = false);
                result.map(drop)
            }
            Work::Leave if !self.has_come_back(chore) => files.call(&who, root, Op::Leave).await.map(drop),
            Work::Release(file) => self.release(chore, &who, file).await,
            Work::Sweep => self.sweep(chore, &who).await,
            Work::Leave => Ok(()),
        };
        if result == Err(Error::Expired) || (result == Err(Error::Stale) && chore.work == Work::Renew) {
            self.state.borrow_mut().revoke(chore.client, chore.image, chore.lease);
        }
    }

    fn with_lease<T>(&self, chore: Chore, look: impl FnOnce(&mut Lease) -> T) -> Option<T> {
        self.state.borrow_mut().lease(chore.client, chore.image, chore.lease).map(look)
    }

    fn has_come_back(&self, chore: Chore) -> bool {
        self.state
            .borrow()
            .clients
            .values()
            .any(|it| it.id == chore.id && it.leases.contains_key(&chore.image))
    }

    /// Several may run at once. New locks wait until one has ended, and after that none sends anything.
    async fn sweep(&self, chore: Chore, who: &Credentials) -> Result<(), Error> {
        let (files, mut after) = (self.host.files(), 0);
        let goes_on = || self.with_lease(chore, |lease| lease.has_leftovers) == Some(true);
        if goes_on() {
            self.sweep_shares(chore, who).await?;
        }
        while goes_on() {
            let listed = files.call(who, Handle::root(chore.image), Op::ListLocks { after }).await?.body;
            let Body::Locks(locks) = listed else { return Err(Error::Io) };
            match locks.last() {
                Some(last) => after = last.number,
                None => _ = self.with_lease(chore, |lease| lease.has_leftovers = false),
            }
            for held in locks.into_iter().filter(|held| is_same_client(held.client, chore.id)) {
                let file = Handle { inode: held.inode, ..Handle::root(chore.image) };
                let mut left = Ranges(vec![(held.lock.first, held.lock.last)]);
                for (_, grant) in self.state.borrow().grants_of(file) {
                    if grant.client == chore.client && grant.owner == held.lock.owner {
                        grant.ranges().iter().for_each(|range| left.remove(*range));
                    }
                }
                for (first, last) in left.0.into_iter().take_while(|_| goes_on()) {
                    let lock = Lock { kind: LockKind::None, first, last, ..held.lock.clone() };
                    match files.call(who, file, Op::Lock { lock, reclaim: false }).await {
                        Ok(_) | Err(Error::Stale) => {}
                        Err(error) => return Err(error),
                    }
                }
            }
        }
        Ok(())
    }
}

/// A caller in a file system, whose client has a lease there. In a snapshot it needs none, and on a dead session it has none.
pub(super) struct Member<'a, H> {
    pub(super) guest: Guest<'a, H>,
    pub(super) file: Handle,
    pub(super) client: u64,
    pub(super) lease: u64,
}

impl<'a, H: Host> Compound<'a, H> {
    pub(super) async fn enter(&self, file: Handle) -> Result<Member<'a, H>, Status> {
        let mut guest = self.caller.enter(file).await?;
        if self.dead_session.is_some() {
            // Told to try later, the client would make its change anew.
            guest.may_give_up = false;
            return Ok(Member { guest, file, client: 0, lease: 0 });
        }

        let client = self.client()?;
        guest.may_give_up = !self.has_changed;
        if file.snapshot.is_some() {
            return Ok(Member { guest, file, client, lease: 0 });
        }
        let join = {
            let mut state = self.state();
            let it = state.client(client)?;
            guest.who.client = it.id;
            if let Some(lease) = it.leases.get(&file.image) {
                return Ok(Member { guest, file, client, lease: lease.number });
            }
            Status::DELAY.when(it.losses_seen != it.losses)?;
            Op::Join { verifier: it.verifier, label: it.label.clone() }
        };
        let renewed = self.caller.server.now();
        let has_leftovers =
            guest.call(Handle::root(file.image), join).await?.body == Body::Joined { kept: true };
        let state = &mut *self.state();
        let number = state.next_serial();
        let it = state.clients.get_mut(&client).ok_or(Status::BADSESSION)?;
        let lease = it
            .leases
            .entry(file.image)
            .or_insert(Lease { number, renewed, has_leftovers, ..Lease::default() })
            .number;
        if lease == number && has_leftovers && it.has_reclaimed {
            state.chores.push_back(it.chore(client, file.image, Work::Sweep));
        }
        Ok(Member { guest, file, client, lease })
    }

    /// Looks at what a leader has answered. If the lease has ended the client tries again, and learns then what it has lost.
    pub(super) fn judge<T>(&self, member: &Member<H>, result: Result<T, Status>) -> Result<T, Status> {
        if matches!(result, Err(Status::EXPIRED)) {
            self.state().revoke(member.client, member.file.image, member.lease);
            return Err(Status::DELAY);
        }
        result
    }

    /// Fails if what was granted under a lease has ended with it meanwhile.
    pub(super) fn check_lease(&self, member: &Member<H>) -> Result<(), Status> {
        let Member { file, client, lease, .. } = *member;
        Status::DELAY.when(file.snapshot.is_none() && self.state().lease(client, file.image, lease).is_none())
    }

    /// The next call of this member is a change.
    pub(super) fn name_change(&self, member: &mut Member<H>, step: Step) {
        member.guest.who.once = self.request.map(|request| request.once(self.index, step));
    }

    pub(super) async fn ask(&mut self, member: &mut Member<'a, H>, op: Op) -> Result<Reply, Status> {
        member.guest.who.once = None;
        if is_once_only(&op) {
            let step = if matches!(op, Op::Create(_)) { Step::Create } else { Step::Modify };
            if self.dead_session.is_some() {
                // Past this, the leader only repeats its reply.
                self.cancel(member, step).await?.ok_or(Status::DELAY)?;
            }
            self.name_change(member, step);
            self.has_changed = true;
        }
        let result = member.guest.call(member.file, op).await;
        self.judge(member, result)
    }

    pub(super) async fn call(&mut self, file: Handle, op: Op) -> Result<Reply, Status> {
        let mut member = self.enter(file).await?;
        self.ask(&mut member, op).await
    }

    /// Returns when the leader has no lock of this client that the gateway does not know.
    pub(super) async fn sweep(&self, member: &Member<'a, H>) -> Result<(), Status> {
        let Member { file, client, lease, .. } = *member;
        let chore =
            Chore { client, id: member.guest.who.client, image: file.image, lease, work: Work::Sweep };
        let who = Credentials { client: chore.id, ..Credentials::default() };
        let result = Box::pin(self.caller.server.sweep(chore, &who)).await;
        self.judge(member, result.map_err(Status::from))
    }
}
