//! Requests on a session that this gateway does not know, because another gateway or an earlier process has served it.
//!
//! A client retransmits all unanswered requests when it reconnects. On `BADSESSION` it makes them anew in another session, where
//! nothing tells them from new ones. So a change gets that status only after the leader has cancelled it. One that was made
//! is answered instead, as a persistent session does (RFC 8881, section 2.10.6.5).

use super::Compound;
use super::lease::Member;
use super::operation::*;
use super::session::RequestId;
use crate::xdr::Writer;
use crate::{Host, Status};
use files_protocol::{Body, Handle, Op, Reply};

/// A flag of SEQUENCE, which obliges the client to replace its session. An idle one would otherwise reclaim its locks too late.
const BACKCHANNEL_FAULT: u32 = 0x400;

/// The state of a request on an unknown session. It changes no file and grants nothing.
#[derive(Clone, Copy)]
pub(super) struct DeadSession {
    /// The client wants the reply cached, as it does for changes.
    is_cached: bool,
    /// The leader has made one of its changes.
    was_made: bool,
}

/// Tells the changes of one operation apart. Only OPEN has both.
#[derive(Clone, Copy)]
pub(super) enum Step {
    Modify,
    Create,
}

impl DeadSession {
    /// Writes the result of SEQUENCE, which stands only if a change was made.
    pub(super) fn begin(request: &RequestId, highest_slot: u32, is_cached: bool, out: &mut Writer) -> Self {
        let highest_slot = highest_slot.max(request.slot);
        out.raw(&request.session);
        out.words(&[request.sequence, request.slot, highest_slot, highest_slot, BACKCHANNEL_FAULT]);
        Self { is_cached, was_made: false }
    }

    pub(super) fn is_refused(self) -> bool {
        !self.was_made
    }

    /// Whether an operation needs no state of the client. Requests that only read are refused without waiting for a leader.
    pub(super) fn admits(self, operation: u32) -> bool {
        match operation {
            PUTFH | PUTPUBFH | PUTROOTFH | GETFH | SAVEFH | RESTOREFH => true,
            CREATE | LINK | REMOVE | RENAME | SETATTR | OPEN | WRITE => true,
            ACCESS | COMMIT | GETATTR | LOOKUP | LOOKUPP => self.is_cached || self.was_made,
            _ => false,
        }
    }
}

impl<'a, H: Host> Compound<'a, H> {
    /// Cancels a change of the current operation. Returns the leader's reply if it is too late for that.
    pub(super) async fn cancel(
        &mut self,
        member: &mut Member<'a, H>,
        step: Step,
    ) -> Result<Option<Reply>, Status> {
        member.guest.who.once = None;
        let once = self.request.ok_or(Status::SERVERFAULT)?.once(self.index, step);
        let reply = member.guest.call(Handle::root(member.file.image), Op::Cancel(once)).await?;
        if reply.body != Body::Made(true) {
            return Ok(None);
        }

        self.has_changed = true;
        self.dead_session = self.dead_session.map(|session| DeadSession { was_made: true, ..session });
        Ok(Some(reply))
    }
}
