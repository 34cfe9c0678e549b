//! Requests on a session that this gateway does not know, because another gateway or an earlier process has served it.
//!
//! A client retransmits all unanswered requests when it reconnects. On `BADSESSION` it sends them again in another session, where
//! nothing tells them from new ones. So a change gets that status only after the leader has cancelled it. One that was executed
//! is answered instead, as a persistent session does (RFC 8881, section 2.10.6.5).

use super::Compound;
use super::callback::SEQ4_STATUS_BACKCHANNEL_FAULT;
use super::lease::LeasedFile;
use super::operation::{
    ACCESS, COMMIT, CREATE, DEALLOCATE, GETATTR, GETFH, LINK, LOOKUP, LOOKUPP, OPEN, PUTFH, PUTPUBFH,
    PUTROOTFH, REMOVE, REMOVEXATTR, RENAME, RESTOREFH, SAVEFH, SETATTR, SETXATTR, WRITE,
};
use super::session::RequestId;
use crate::xdr::Writer;
use crate::{Host, Status};
use files_protocol::{Body, Handle, Op, Reply};

/// The state of a request on an unknown session. It changes no file and grants nothing.
#[derive(Clone, Copy)]
pub(super) struct DeadSession {
    /// The client wants the reply cached, as it does for changes.
    cache_this: bool,
    /// The leader has executed one of the request's changes.
    was_executed: bool,
}

/// Tells the changes of one operation apart. Only OPEN has both. The discriminants are part of idempotency keys.
#[derive(Clone, Copy)]
pub(super) enum ChangeKind {
    Modify,
    Create,
}

impl DeadSession {
    /// Writes the result of SEQUENCE, which is kept only if a change turns out to have been executed.
    pub(super) fn begin(request: &RequestId, highest_slot: u32, cache_this: bool, out: &mut Writer) -> Self {
        // Without the flag, an idle client would reclaim its locks too late.
        request.write_sequence_result(highest_slot.max(request.slot), SEQ4_STATUS_BACKCHANNEL_FAULT, out);
        Self { cache_this, was_executed: false }
    }

    /// Whether the whole request is to be answered with `BADSESSION`.
    pub(super) fn is_refused(self) -> bool {
        !self.was_executed
    }

    /// Whether an operation needs no state of the client. Requests that only read are refused without waiting for a leader.
    pub(super) fn admits(self, opcode: u32) -> bool {
        match opcode {
            PUTFH | PUTPUBFH | PUTROOTFH | GETFH | SAVEFH | RESTOREFH => true,
            CREATE | LINK | REMOVE | RENAME | SETATTR | OPEN | WRITE => true,
            DEALLOCATE | SETXATTR | REMOVEXATTR => true,
            ACCESS | COMMIT | GETATTR | LOOKUP | LOOKUPP => self.cache_this || self.was_executed,
            _ => false,
        }
    }
}

impl<'a, H: Host> Compound<'a, H> {
    /// Cancels a change of the current operation. Returns the leader's reply if it is too late for that.
    pub(super) async fn cancel(
        &mut self,
        target: &mut LeasedFile<'a, H>,
        kind: ChangeKind,
    ) -> Result<Option<Reply>, Status> {
        // The client uses none of its mounts until this is answered. A leader that stops has answered all changes that it has made.
        if self.caller.server.is_stopped(target.file.image) {
            return Ok(None);
        }

        target.fs.credentials.idempotency_key = None;
        let request = self.request.ok_or(Status::SERVERFAULT)?;
        let key = request.idempotency_key(self.op_index, kind);

        let reply = target.fs.call(Handle::root(target.file.image), Op::Cancel(key)).await?;
        if reply.body != Body::Applied(true) {
            return Ok(None);
        }

        self.has_changed = true;
        if let Some(session) = &mut self.dead_session {
            session.was_executed = true;
        }
        Ok(Some(reply))
    }
}
