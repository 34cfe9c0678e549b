//! What mounts have buffered: the space for it, whether it may still land, and its recall ahead of a snapshot.
//!
//! A *flush* brings a change that a program has had its answer for. It lands unless another gateway has made a conflicting change
//! since, which takes a lapse of the mount's leases. Then the mount is evicted.

use super::FileSystemVolume;
use crate::Bug;
use crate::evictions::LostChange;
use crate::footprint::Footprint;
use crate::inode::InodeRow;
use crate::leases::Access;
use crate::quota::AccountKey;
use crate::space_grants::{Entitlement, share_of};
use crate::state::{Outcome, Progress};
use files_protocol::{Body, Call, Error, FileKind, Inode, LeaseMode, Op, SPACE_GRANT_BYTES_MAX, buffer_cost};
use reactor::Mono;
use volume::{Limits, Result};

/// How long a snapshot waits for a holder that renews its leases, but does not finish flushing.
const RECALL_MS_MAX: u64 = 10_000;

/// The requests to recall all buffers, by their numbers.
#[derive(Default)]
pub(super) struct BufferRecalls {
    pub requested: u64,
    pub completed: u64,
    /// The last one that was completed without the buffers of some mount.
    pub partial: Option<u64>,
    round: Option<Round>,
}

/// One recall of all buffers. It serves only the requests that came before it began.
#[derive(Clone, Copy)]
struct Round {
    request: u64,
    began: Mono,
}

fn cost_of(op: &Op) -> u64 {
    match op {
        Op::Write { bytes, .. } => buffer_cost(bytes.len()),
        Op::Adopt { len, .. } => buffer_cost(*len as usize),
        _ => 0,
    }
}

impl FileSystemVolume {
    /// Executes the change that an `Op::Flush` has brought.
    pub(super) fn flush(&mut self, call: &Call, gateway: u64) -> Outcome<Progress> {
        let inode = call.handle.inode;
        if self.grace.is_some() && !self.is_timely(gateway) {
            return Ok(Progress::AwaitsLeases);
        }

        let mut may_land = self.is_timely(gateway)
            || self.leases.is_exclusive(gateway, inode)
            || self.state.lapses.admits(
                gateway,
                inode,
                &Footprint::of(&call.op, &self.state.resolve(call.handle)?),
            );
        if self.state.planted.has(Bug::FlushOverLaterChange) {
            may_land = true;
        }
        if self.state.planted.has(Bug::UnstableOverLaterChange) && !call.credentials.is_kernel_checked {
            may_land = true;
        }
        if !may_land && !call.credentials.is_kernel_checked {
            // No program builds on an unstable write of NFS before its COMMIT, which reports this.
            return Err(Error::Changed.into());
        }
        if !may_land {
            let client = call.credentials.client;
            self.state.evict_after_loss(&LostChange {
                gateway,
                client,
                inode,
                name: None,
                error: Error::Changed,
            })?;
            return Err(Error::Expired.into());
        }

        let cost = cost_of(&call.op);
        let is_granted = (1..=self.state.space_grants.of_file(gateway, inode)).contains(&cost);
        self.state.entitlement = if is_granted { Entitlement::Granted } else { Entitlement::Overdraft };
        if self.state.planted.has(Bug::GrantMissingSpace) {
            self.state.entitlement = Entitlement::Free;
        }

        let progress = self.execute_among_leases(call, gateway)?;
        if matches!(progress, Progress::Done(_) | Progress::Writing { .. }) {
            self.state.space_grants.consume(inode, cost);
        }
        Ok(progress)
    }

    /// Renews the space of a file that a gateway has just changed under its exclusive lease, and returns what it may buffer.
    pub(super) fn grant_space(&mut self, gateway: u64, inode: Inode) -> Result<u64> {
        let state = &mut self.state;
        let Some(file) = state.changed.get_mut().iter().find(|file| file.id == inode).copied() else {
            return Ok(0);
        };
        if self.leases.mode(gateway) != Some(LeaseMode::Buffered)
            || file.kind != FileKind::File
            || !state.is_open(inode)?
        {
            return Ok(0);
        }
        self.renew_space(gateway, file)
    }

    /// Answers `Op::Buffer`. It recalls nothing, since the gateway can just as well write through.
    pub(super) fn grant_buffer(&mut self, call: &Call, gateway: u64) -> Outcome<Progress> {
        let file = self.state.resolve(call.handle)?;
        file.require_regular()?;

        let is_written_by_others = self
            .state
            .writes
            .values()
            .any(|write| write.file.id == file.id && write.origin.gateway != gateway);
        if self.leases.mode(gateway) == Some(LeaseMode::Delegations)
            && self.grace.is_none()
            && !is_written_by_others
        {
            self.leases.acquire(gateway, file.id, Access::Change);
        }

        let is_granted = self.leases.granted(gateway, file.id).is_some_and(|lease| lease.is_exclusive);
        let space_bytes = if is_granted { self.renew_space(gateway, file)? } else { 0 };
        Ok(Progress::Done(self.state.reply(&file, Body::Offset(space_bytes))))
    }

    fn renew_space(&mut self, gateway: u64, file: InodeRow) -> Result<u64> {
        let state = &mut self.state;
        if state.planted.has(Bug::GrantMissingSpace) {
            return Ok(SPACE_GRANT_BYTES_MAX);
        }

        let left = state.space_grants.end(gateway, file.id);
        let bytes = state.db.attempt(|| state.grantable_bytes(&file))?.map_or(0, share_of);
        state.space_grants.add(gateway, file, bytes.max(left));
        Ok(bytes)
    }

    /// Recalls the leases of the files that have space of an account.
    pub(super) fn recall_space(&mut self, account: AccountKey) {
        for (gateway, inode) in self.state.space_grants.files_in(account) {
            self.state.holds(self.leases.is_exclusive(gateway, inode));
            self.leases.recall_if_exclusive(gateway, inode);
        }
    }

    /// Takes new limits, and recalls the space that they may no longer have.
    pub(super) fn set_limits(&mut self, limits: Limits) {
        let old = std::mem::replace(&mut self.state.limits, limits);
        let grants = &self.state.space_grants;
        if limits.pool_free_bytes != old.pool_free_bytes {
            grants.used_at_pool_reading.set(None);
        }

        let is_pool_short =
            limits.pool_free_bytes.is_some_and(|free| free < grants.of_account(AccountKey::FILE_SYSTEM));
        if limits.bytes != old.bytes || limits.is_pool_full || is_pool_short {
            self.recall_space(AccountKey::FILE_SYSTEM);
        }
    }

    /// Begins and ends the recalls of all buffers. Mounts flush by themselves during a grace period.
    pub(super) fn advance_buffer_recalls(&mut self) {
        if self.state.planted.has(Bug::SnapshotWithoutRecall) {
            self.buffer_recalls.completed = self.buffer_recalls.requested;
        }

        while self.buffer_recalls.completed < self.buffer_recalls.requested && self.grace.is_none() {
            let round = self.buffer_recalls.round.take().unwrap_or_else(|| self.begin_round());

            if self.leases.awaits_buffers(round.began) {
                if self.state.now.mono < round.began.plus_ms(RECALL_MS_MAX) {
                    self.buffer_recalls.round = Some(round);
                    break;
                }
                tracing::warn!("a mount or NFS server has not flushed its buffers in time for a snapshot");
                self.buffer_recalls.partial = Some(round.request);
            }
            if self.state.lapses.may_have_buffers() {
                self.buffer_recalls.partial = Some(round.request);
            }

            self.buffer_recalls.completed = round.request;
            self.state.must_commit = true;
        }
    }

    fn begin_round(&mut self) -> Round {
        self.leases.recall_buffers();
        Round { request: self.buffer_recalls.requested, began: self.state.now.mono }
    }
}
