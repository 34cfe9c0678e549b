//! Granting and returning read delegations (RFC 8881, section 10.4).
//!
//! At the leader a delegation is a shared lease of this gateway, and a bit in its client's share reservation. The lease brings the
//! recall. The bit outlasts leaders and gateways, and vouches for the opens and read locks that the client has taken by itself.

use super::Compound;
use super::lease::LeasedFile;
use super::recall::RETURN_ALL_MS;
use super::state::{Grant, GrantKind, StateTable};
use super::stateid::{GrantId, StateId};
use crate::xdr::{Reader, Writer};
use crate::{Host, Status};
use files_protocol::{Body, Op, Time};
use std::cell::RefCell;

/// Beyond these bounds, files are opened without a delegation.
const DELEGATIONS_MAX: usize = 32_768;
const CLIENT_DELEGATIONS_MAX: usize = 4096;

pub(super) const OPEN4_SHARE_ACCESS_WANT_DELEG_MASK: u32 = 0xff00;
const OPEN4_SHARE_ACCESS_WANT_NO_PREFERENCE: u32 = 0x0000;
const OPEN4_SHARE_ACCESS_WANT_READ_DELEG: u32 = 0x0100;
const OPEN4_SHARE_ACCESS_WANT_ANY_DELEG: u32 = 0x0300;
const OPEN4_SHARE_ACCESS_WANT_NO_DELEG: u32 = 0x0400;
const OPEN4_SHARE_ACCESS_WANT_CANCEL: u32 = 0x0500;

// enum open_delegation_type4
const OPEN_DELEGATE_NONE: u32 = 0;
pub(super) const OPEN_DELEGATE_READ: u32 = 1;
const OPEN_DELEGATE_NONE_EXT: u32 = 3;

// enum why_no_delegation4
const WND4_NOT_WANTED: u32 = 0;
const WND4_RESOURCE: u32 = 2;
const WND4_NOT_SUPP_FTYPE: u32 = 3;
const WND4_CANCELLED: u32 = 7;

/// An `nfsace4` that allows nothing, so the client asks with ACCESS for each of its users.
const EMPTY_ACE: [u32; 4] = [0; 4];

#[derive(Clone, Copy)]
pub(super) struct ReadDelegation {
    stateid: StateId,
    is_recalled: bool,
}

pub(super) fn accepts_read_delegation(wanted: u32) -> bool {
    matches!(
        wanted,
        OPEN4_SHARE_ACCESS_WANT_NO_PREFERENCE
            | OPEN4_SHARE_ACCESS_WANT_READ_DELEG
            | OPEN4_SHARE_ACCESS_WANT_ANY_DELEG
    )
}

/// Writes an `open_delegation4`. A client that has said whether it wants one is told why it gets none.
pub(super) fn write_delegation(delegation: Option<ReadDelegation>, wanted: u32, out: &mut Writer) {
    if let Some(ReadDelegation { stateid, is_recalled }) = delegation {
        out.words(&[OPEN_DELEGATE_READ, stateid.seqid])
            .raw(&stateid.other)
            .bool(is_recalled)
            .words(&EMPTY_ACE);
        return;
    }

    let will_signal = false;
    match wanted {
        OPEN4_SHARE_ACCESS_WANT_NO_PREFERENCE => out.u32(OPEN_DELEGATE_NONE),
        OPEN4_SHARE_ACCESS_WANT_NO_DELEG => out.words(&[OPEN_DELEGATE_NONE_EXT, WND4_NOT_WANTED]),
        OPEN4_SHARE_ACCESS_WANT_CANCEL => out.words(&[OPEN_DELEGATE_NONE_EXT, WND4_CANCELLED]),
        _ if accepts_read_delegation(wanted) => {
            out.words(&[OPEN_DELEGATE_NONE_EXT, WND4_RESOURCE]).bool(will_signal)
        }
        _ => out.words(&[OPEN_DELEGATE_NONE_EXT, WND4_NOT_SUPP_FTYPE]),
    };
}

/// Ends a delegation that its client has not been given, also if the request is dropped.
struct PendingDelegation<'a> {
    state: &'a RefCell<StateTable>,
    id: Option<GrantId>,
}

impl Drop for PendingDelegation<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.state.borrow_mut().end_delegation(id);
        }
    }
}

impl<'a, H: Host> Compound<'a, H> {
    fn may_delegate(&self, target: &LeasedFile<H>) -> bool {
        let is_callable = self.is_callable();
        let state = self.state();
        let Some(client) = state.clients.get(&target.clientid) else { return false };

        let is_allowed = target.fs.allows_delegations
            && target.file.snapshot.is_none()
            && !self.caller.server.is_draining.get();
        let is_responsive = is_callable && client.revoked_delegations.is_empty();
        let has_room =
            state.delegations.all.len() < DELEGATIONS_MAX && client.delegation_count < CLIENT_DELEGATIONS_MAX;
        let is_in_the_way =
            |(id, holder)| holder == target.clientid || state.delegations.recalls.contains_key(&id);
        is_allowed && is_responsive && has_room && !state.delegations_of(target.file).any(is_in_the_way)
    }

    fn record_delegation(&self, target: &LeasedFile<H>) -> Option<StateId> {
        self.check_lease(target).ok()?;
        let kind = GrantKind::Delegation(target.fs.format);
        let grant = Grant { clientid: target.clientid, file: target.file, owner: Vec::new(), seqid: 0, kind };

        let mut state = self.state();
        let stateid = state.upsert_grant(grant, |_| {}).ok()?;
        if state.delegations.all.insert((target.file.image, stateid.other)) {
            state.client_mut(target.clientid).ok()?.delegation_count += 1;
        }
        Some(stateid)
    }

    /// Tries to delegate a file that has been opened for reading, and had this `ctime` when it was found.
    pub(super) async fn delegate(&self, target: &LeasedFile<'a, H>, ctime: Time) -> Option<ReadDelegation> {
        let server = self.caller.server;
        let image = target.file.image;
        let is_subscribed = self.may_delegate(target) && server.ensure_subscribed(image).await;
        if !is_subscribed || !self.may_delegate(target) {
            return None;
        }

        // The grant comes first, so that a recall finds it, and nobody returns the file's lease meanwhile.
        let stateid = self.record_delegation(target)?;
        let mut pending = PendingDelegation { state: &server.state, id: Some(stateid.other) };
        let reply = target.fs.call(target.file, Op::Delegate { ctime }).await.ok()?;
        if reply.body != Body::Applied(true) {
            // The leader has nothing to release, unless a close has relied on this grant meanwhile.
            let mut state = self.state();
            if state
                .grants_of(target.file)
                .any(|(_, grant)| grant.clientid == target.clientid && grant.is_open())
            {
                state.remove_grant(stateid.other);
            }
            return None;
        }

        let is_recalled = self.state().delegations.recalls.contains_key(&stateid.other);
        if is_recalled || !server.is_subscribed(image) || !self.state().grants.contains_key(&stateid.other) {
            return None;
        }
        pending.id = None;
        Some(ReadDelegation { stateid, is_recalled })
    }

    /// A delegation from another gateway is granted and recalled at once, so that the client registers its locks. If it has ended, it is
    /// granted and revoked: Linux would take a refusal without noticing that those locks are gone.
    pub(super) async fn reclaim_delegation(&self, target: &LeasedFile<'a, H>) -> Option<ReadDelegation> {
        if target.file.snapshot.is_some() {
            return None;
        }

        self.caller.server.ensure_subscribed(target.file.image).await;
        let stateid = self.record_delegation(target)?;
        self.state().recall(stateid.other, Some(self.caller.server.now().plus_ms(RETURN_ALL_MS)));
        self.verify_delegation(target, stateid.other).await;
        Some(ReadDelegation { stateid, is_recalled: true })
    }

    /// Returns whether the leader has kept all writers out since a delegation was granted, and otherwise revokes it.
    pub(super) async fn verify_delegation(&self, target: &LeasedFile<'a, H>, id: GrantId) -> bool {
        let answer = target.fs.forward(target.file, Op::TestDelegation, None).await;
        let is_intact = answer.is_ok_and(|reply| reply.body == Body::Applied(true));
        if !is_intact {
            self.state().revoke_delegation(id);
        }
        is_intact
    }

    /// Checks that a stateid is the client's delegation of the current file.
    pub(super) fn check_delegation(&self, stateid: StateId) -> Result<(), Status> {
        self.with_grant(stateid, |grant| grant.is_delegation().then_some(()))
    }

    pub(super) fn delegreturn(&mut self, args: &mut Reader<'_>) -> Result<(), Status> {
        let stateid = self.read_stateid(args)?;
        self.check_delegation(stateid)?;

        self.state().end_delegation(stateid.other);
        Ok(())
    }
}
