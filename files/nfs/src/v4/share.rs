//! Share reservations. The gateway keeps those of its clients' owners apart. The leader has each client's union, so that they hold
//! between gateways and outlast them. Where the leader answers `Unsupported`, they hold only within the gateway.

use super::lease::{Chore, Member, Work};
use super::{Compound, State};
use crate::{Host, Server, Status};
use files_protocol::{Body, Credentials, Error, Files, Handle, Inode, Op, Share};
use std::cell::RefCell;

/// An open that the leader may know, and that is not granted yet.
pub(super) struct PendingOpen {
    client: u64,
    file: Handle,
    share: Share,
}

/// Keeps an open pending. If that fails or its connection ends, this takes it back at the leader.
pub(super) struct OpenGuard<'a> {
    state: &'a RefCell<State>,
    serial: u64,
}

impl OpenGuard<'_> {
    /// The open is granted.
    pub(super) fn keep(self) {
        self.state.borrow_mut().opening.remove(&self.serial);
    }
}

impl Drop for OpenGuard<'_> {
    fn drop(&mut self) {
        let state = &mut *self.state.borrow_mut();
        // What a client may still reclaim stays until the sweep.
        if let Some(PendingOpen { client, file, .. }) = state.opening.remove(&self.serial)
            && state.clients.get(&client).is_some_and(|it| it.has_reclaimed)
        {
            state.queue_release(client, file);
        }
    }
}

impl State {
    /// The union of a client's opens of a file, granted or pending, if it has any.
    pub(super) fn share_of(&self, client: u64, file: Handle) -> Option<Share> {
        let granted =
            self.grants_of(file).filter(|(_, it)| it.client == client).filter_map(|(_, it)| it.share());
        let is_same = |other: Handle| (other.image, other.number()) == (file.image, file.number());
        let pending = self.opening.values().filter(|it| it.client == client && is_same(it.file));
        granted.chain(pending.map(|it| it.share)).reduce(Share::union)
    }

    fn queue_release(&mut self, client: u64, file: Handle) -> Option<Chore> {
        let holder = self.clients.get(&client).filter(|_| file.snapshot.is_none())?;
        let chore = holder.chore(client, file.image, Work::Release(file));
        self.chores.push_back(chore);
        Some(chore)
    }
}

impl<H: Host> Server<H> {
    /// Has the leader keep no more of a file than the client has here.
    pub(super) async fn release(&self, chore: Chore, who: &Credentials, file: Handle) -> Result<(), Error> {
        let op = {
            let state = &mut *self.state.borrow_mut();
            let serial = state.next_serial();
            let kept = state.share_of(chore.client, file);
            let lease = state.lease(chore.client, chore.image, chore.lease);
            let Some(closed) = lease.and_then(|it| it.closed(file)) else { return Ok(()) };
            if kept.is_none() {
                *closed = serial;
            }
            kept.map_or(Op::Close, Op::DowngradeShare)
        };
        match self.host.files().call(who, file, op).await {
            Ok(_) | Err(Error::Unsupported | Error::Stale) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Ends the share reservations that a client has not reclaimed.
    pub(super) async fn sweep_shares(&self, chore: Chore, who: &Credentials) -> Result<(), Error> {
        let root = Handle::root(chore.image);
        let mut after = Inode::ROOT;
        loop {
            let shares =
                match self.host.files().call(who, root, Op::ListShares { after }).await.map(|it| it.body) {
                    Ok(Body::Shares(shares)) if !shares.is_empty() => shares,
                    Ok(_) | Err(Error::Unsupported) => return Ok(()),
                    Err(error) => return Err(error),
                };
            for (inode, share) in shares {
                let file = Handle { inode, ..root };
                if self.state.borrow().share_of(chore.client, file) != Some(share) {
                    self.release(chore, who, file).await?;
                }
                after = inode;
            }
        }
    }
}

impl<'a, H: Host> Compound<'a, H> {
    /// Whether an open at this gateway is in the way.
    pub(super) fn conflicts_here(&self, file: Handle, share: Share) -> bool {
        self.state().grants_of(file).filter_map(|(_, it)| it.share()).any(|other| other.conflicts_with(share))
    }

    /// Sends `Op::AddShare` or `Op::TestShare`. Returns whether another client is in the way.
    pub(super) async fn conflicts_at_leader(&self, member: &Member<'a, H>, op: Op) -> Result<bool, Status> {
        if member.file.snapshot.is_some() {
            return Ok(false);
        }
        match self.judge(member, member.guest.call(member.file, op).await) {
            Ok(reply) => Ok(reply.body == Body::ShareConflict),
            Err(Status::NOTSUPP) => Ok(false),
            Err(status) => Err(status),
        }
    }

    /// Takes a share reservation at the leader.
    pub(super) async fn reserve(
        &self,
        member: &Member<'a, H>,
        share: Share,
    ) -> Result<OpenGuard<'a>, Status> {
        let serial = self.state().next_serial();
        self.state().opening.insert(serial, PendingOpen { client: member.client, file: member.file, share });
        let guard = OpenGuard { state: &self.caller.server.state, serial };

        Status::SHARE_DENIED.when(self.conflicts_at_leader(member, Op::AddShare(share)).await?)?;
        Ok(guard)
    }

    /// Tells the leader that an open has ended or shrunk. Whoever it has kept out must get in as soon as the client has its reply.
    pub(super) async fn give_back(&self, client: u64, file: Handle, had: Share) {
        // Queued in either case, because this request ends with its connection.
        let chore = self.state().queue_release(client, file);
        if let Some(chore) = chore.filter(|_| had.deny != 0) {
            Box::pin(self.caller.server.do_chore(chore)).await;
        }
    }
}
