//! NFS read delegations. Each is a shared lease of a gateway, and a *mark* in the share reservation of one of its clients.
//!
//! Such a client opens and read-locks the file by itself, and registers that only when it returns the delegation. Leases end with
//! every takeover, so writers also wait for the marks, which are stored. A mark that is still there proves that no other client
//! has had a write lock.

use crate::clients::NO_CLIENT;
use crate::inode::InodeRow;
use crate::leases::{Access, Leases, expiry_of};
use crate::state::{Outcome, Progress, STEP_ROWS, State};
use files_protocol::{Body, Call, ClientId, Credentials, Inode, LeaseMode, LockKind, Op, Share, Time};
use reactor::Mono;
use std::collections::BTreeMap;
use volume::{Result, params};

/// What a leader keeps in memory about delegations.
#[derive(Default)]
pub(crate) struct DelegationWaits {
    /// A gateway has subscribed for delegations. Until then changes need not look for marks.
    pub is_in_use: bool,
    /// For each file that a request has lately waited for, when its marks are removed by force.
    deadlines: BTreeMap<Inode, Mono>,
}

impl DelegationWaits {
    pub(crate) fn tick(&mut self, now: Mono) {
        self.deadlines.retain(|_, deadline| now < expiry_of(*deadline));
    }
}

/// Whether an operation may conflict with the opens and locks that a client has taken by itself.
pub(crate) fn conflicts_with_delegations(op: &Op) -> bool {
    match op {
        Op::Open { write, .. } => *write,
        Op::AddShare(share) => share.access & Share::WRITE != 0 || share.deny != 0,
        Op::Lock { lock, reclaim: false } | Op::TestLock(lock) => lock.kind == LockKind::Write,
        _ => false,
    }
}

/// The parts of a leader that delegations concern.
pub(crate) struct Delegations<'a> {
    pub state: &'a mut State,
    pub leases: &'a mut Leases,
    pub waits: &'a mut DelegationWaits,
    pub is_in_grace: bool,
}

impl Delegations<'_> {
    pub(crate) fn delegate(&mut self, call: &Call, gateway: u64, ctime: Time) -> Outcome<Progress> {
        let caller = &call.credentials;
        let file = self.state.resolve(call.handle)?;
        let may_grant = file.ctime == ctime && self.state.may_delegate(&file)?;

        let is_granted = if self.leases.mode(gateway) != Some(LeaseMode::Delegations) {
            // The gateway repeats what the last leader may not have committed, and this stands for the open as well.
            self.state.add_share(caller, &file, Share { access: Share::READ, deny: 0 })?;
            may_grant && self.is_in_grace
        } else if may_grant && !self.is_in_grace {
            self.leases.acquire(gateway, file.id, Access::Read);
            self.leases.granted(gateway, file.id).is_some_and(|lease| !lease.is_exclusive)
        } else {
            false
        };

        if is_granted {
            self.state.add_share(caller, &file, Share::DELEGATION)?;
            self.waits.deadlines.remove(&file.id);
        }
        Ok(Progress::Done(self.state.reply(&file, Body::Applied(is_granted))))
    }

    /// Executes an operation that `conflicts_with_delegations`, once other clients have none of its file.
    pub(crate) fn execute_conflicting(&mut self, call: &Call, gateway: u64) -> Outcome<Progress> {
        let caller = &call.credentials;
        let file = self.state.resolve(call.handle)?;
        let is_permitted = match call.op {
            Op::Open { read, write } => file.may_open(&self.state.db, caller, read, write)?,
            _ => true,
        };

        let own = self.state.lease(caller.client).map_or(NO_CLIENT, |lease| lease.id);
        if is_permitted && self.recall(file.id, own)? {
            return Ok(Progress::AwaitsLeases);
        }
        self.state.execute(call, gateway)
    }

    /// Returns whether a change of a file has to wait.
    pub(crate) fn recall_for_change(&mut self, inode: Inode) -> Result<bool> {
        Ok(self.waits.is_in_use && self.recall(inode, NO_CLIENT)?)
    }

    /// Returns whether there are delegations to wait for, beside that of the client `own`.
    fn recall(&mut self, inode: Inode, own: u64) -> Result<bool> {
        let db = &self.state.db;
        if self.state.is_snapshot() {
            return Ok(false);
        }

        let sql = "SELECT c.name FROM shares s CROSS JOIN clients c ON c.id = s.client
            WHERE s.inode = ? AND s.client != ? AND s.access & ? LIMIT ?";
        let values = [inode.0, own, Share::DELEGATED.into(), STEP_ROWS];
        let clients = db.attempt(|| self.state.query_clients(sql, values))?.unwrap_or_default();
        if clients.is_empty() {
            return Ok(false);
        }

        self.leases.note_contention(inode, Access::Change);
        for (holder, lease) in Vec::from_iter(self.leases.on(inode)) {
            if !self.leases.is_cache(holder) {
                self.leases.recall(holder, lease);
            }
        }

        // A gateway or client that has expired was waited for once, and is not again for each file.
        let is_heard = |client: &ClientId| {
            let lease = self.state.lease(Some(*client)).ok().filter(|_| !self.state.has_expired(*client));
            lease.is_some_and(|lease| self.leases.mode(lease.gateway.cast_unsigned()).is_some())
        };
        let may_return = self.is_in_grace || clients.iter().any(is_heard);
        let now = self.state.now.mono;
        if may_return && now < *self.waits.deadlines.entry(inode).or_insert(expiry_of(now)) {
            return Ok(true);
        }

        let sql = "UPDATE shares SET access = access & ~? WHERE inode = ? AND client != ?";
        db.execute(sql, params![Share::DELEGATED, inode.0, own])?;
        Ok(false)
    }
}

impl State {
    /// A mount's open has no share reservation, and counts as one for writing.
    fn may_delegate(&mut self, file: &InodeRow) -> Result<bool> {
        let can_mark = !self.is_snapshot() && !self.db.is_read_only();
        if !can_mark || file.links == 0 || self.is_being_written(file.id) {
            return Ok(false);
        }

        self.store_opens_of(file.id)?;
        let sql = "SELECT 1 FROM opens o LEFT JOIN shares s USING (inode, client)
            WHERE o.inode = ?1 AND (s.access IS NULL OR s.access & ?2 OR s.deny)
            UNION ALL SELECT 1 FROM locks WHERE inode = ?1 AND writes LIMIT 1";
        Ok(self.db.query_u64(sql, params![file.id.0, Share::WRITE])?.is_none())
    }

    pub(crate) fn test_delegation(&self, caller: &Credentials, file: &InodeRow) -> Outcome<Body> {
        let sql = "SELECT 1 FROM shares WHERE inode = ? AND client = ? AND access & ?";
        let mark =
            self.db.query_u64(sql, params![file.id.0, self.share_holder(caller)?, Share::DELEGATED])?;
        Ok(Body::Applied(mark.is_some()))
    }
}
