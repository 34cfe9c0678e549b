//! Stateids (RFC 8881, section 8.2), by which clients refer to their opens and locks.

use super::Compound;
use super::state::{Grant, GrantKind};
use crate::xdr::{Reader, Writer};
use crate::{Host, Status};

const NFS4_OTHER_SIZE: usize = 12;
/// The most stateids in one TEST_STATEID.
const TESTED_MAX: u32 = 4096;

/// The `other` field of a stateid, which identifies a [`Grant`].
pub(super) type GrantId = [u8; NFS4_OTHER_SIZE];

pub(super) const ALL_ZEROS: GrantId = [0; NFS4_OTHER_SIZE];
pub(super) const ALL_ONES: GrantId = [0xff; NFS4_OTHER_SIZE];

/// With this `seqid` a client means a grant as it is now.
pub(super) const LATEST_SEQID: u32 = 0;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct StateId {
    /// Counts the changes of the grant.
    pub(super) seqid: u32,
    pub(super) other: GrantId,
}

impl StateId {
    pub(super) const ANONYMOUS: Self = Self { seqid: 0, other: ALL_ZEROS };
    pub(super) const READ_BYPASS: Self = Self { seqid: u32::MAX, other: ALL_ONES };
    /// Stands for the stateid that the last operation has returned.
    const CURRENT: Self = Self { seqid: 1, other: ALL_ZEROS };
    pub(super) const INVALID: Self = Self { seqid: u32::MAX, other: ALL_ZEROS };

    pub(super) fn read(args: &mut Reader<'_>) -> Result<Self, Status> {
        Ok(Self { seqid: args.u32()?, other: args.array()? })
    }
}

impl<H: Host> Compound<'_, H> {
    /// Reads a stateid, and resolves `StateId::CURRENT`.
    pub(super) fn read_stateid(&self, args: &mut Reader<'_>) -> Result<StateId, Status> {
        let stateid = StateId::read(args)?;
        if stateid != StateId::CURRENT {
            return Ok(stateid);
        }
        Ok(self.current.and_then(|current| current.stateid).unwrap_or(StateId::INVALID))
    }

    /// Writes a stateid to the results, and makes it the current one.
    pub(super) fn return_stateid(&mut self, stateid: StateId, out: &mut Writer) {
        if let Some(current) = &mut self.current {
            current.stateid = Some(stateid);
        }
        out.u32(stateid.seqid).raw(&stateid.other);
    }

    /// Reads from the grant behind a stateid of the current file. `extract` returns `None` if the grant is of the wrong kind.
    pub(super) fn with_grant<T>(
        &self,
        stateid: StateId,
        extract: impl FnOnce(&Grant) -> Option<T>,
    ) -> Result<T, Status> {
        let current_file = self.require_current()?.file;
        let state = self.state();
        let grant = state.resolve(self.clientid()?, stateid)?;
        if Some(grant.file) != current_file {
            return Err(Status::BAD_STATEID);
        }

        extract(grant).ok_or(Status::BAD_STATEID)
    }

    /// The `OPEN4_SHARE_ACCESS_*` bits of an open, given its own stateid or that of locks under it.
    pub(super) fn open_access(&self, stateid: StateId) -> Result<u32, Status> {
        let open = self.with_grant(stateid, |grant| match grant.kind {
            GrantKind::Open(_) => Some(stateid.other),
            GrantKind::Locks { open, .. } => Some(open),
            GrantKind::Delegation(_) => None,
        })?;

        let share = self.with_grant(StateId { seqid: LATEST_SEQID, other: open }, Grant::share)?;
        Ok(share.access)
    }

    pub(super) fn test_stateid(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let count = args.up_to(TESTED_MAX)?;
        out.u32(count);

        for _ in 0..count {
            let clientid = self.clientid()?;
            let stateid = StateId::read(args)?;
            let status = match self.state().resolve(clientid, stateid) {
                Ok(_) => Status::OK,
                Err(status) => status,
            };
            out.u32(status.0);
        }
        Ok(())
    }

    pub(super) fn free_stateid(&mut self, args: &mut Reader<'_>) -> Result<(), Status> {
        let stateid = self.read_stateid(args)?;
        let clientid = self.clientid()?;

        let mut state = self.state();
        let client = state.client_mut(clientid)?;
        client.lost_opens.note_freed(stateid.other, self.caller.server.now());

        let was_revoked =
            client.revoked.remove(&stateid.other) || client.revoked_delegations.remove(&stateid.other);
        if was_revoked {
            return Ok(());
        }

        let grant = state.resolve(clientid, stateid)?;
        if grant.is_open() || grant.is_delegation() || !grant.ranges().is_empty() {
            return Err(Status::LOCKS_HELD);
        }
        state.remove_grant(stateid.other);
        Ok(())
    }
}
