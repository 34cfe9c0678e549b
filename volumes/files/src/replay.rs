//! Changes that come a second time, or are cancelled: what is stored of a reply, and how the reply is built again from that.

use crate::state::{Outcome, Progress, State};
use files_protocol::{Body, Call, Error, FileKind, Handle, IdempotencyKey, Inode, Op, Reply};
use volume::{Replies, require};

/// The number of the inode that a change has created or changed, with flags above it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct StoredReply(pub u64);

impl StoredReply {
    const CREATED_FLAG: u64 = 1 << 62;
    /// This value stands in place of a reply: the change must never be made.
    const CANCELLED: Self = Self(1 << 61);

    pub(crate) fn of(reply: &Reply) -> Self {
        let inode = reply.child.unwrap_or(reply.attr).handle.inode;
        let flags = if reply.body == Body::Applied(true) { Self::CREATED_FLAG } else { 0 };
        Self(inode.0 | flags)
    }

    fn inode(self) -> Inode {
        Inode(self.0 & !Self::CREATED_FLAG)
    }

    fn was_created(self) -> bool {
        self.0 & Self::CREATED_FLAG != 0
    }
}

/// Whether an operation can be applied again without harm, and so needs no stored reply.
pub(crate) fn is_idempotent(op: &Op) -> bool {
    match op {
        Op::Open { .. }
        | Op::Lock { .. }
        | Op::AwaitLock(_)
        | Op::Buffer
        | Op::Reserve
        | Op::Sync
        | Op::Abandon { .. }
        | Op::SetQuota { .. }
        | Op::Cancel(_) => true,
        _ => !op.is_write(),
    }
}

impl State {
    /// Builds the reply to a change that was made before, with the current attributes.
    pub(crate) fn replay(&mut self, call: &Call, stored: StoredReply) -> Outcome<Reply> {
        require(stored != StoredReply::CANCELLED, Error::Cancelled)?;
        if let Op::Adopt { address, len, owner, .. } = call.op {
            // The change may have come through another gateway the first time, with other addresses.
            self.abandon(Some(owner), address, len.into())?;
        }

        // A later change of the same mount may have removed the file of a volatile one.
        let handle =
            if matches!(call.op, Op::Replay { .. }) { Handle::root(call.handle.image) } else { call.handle };
        let mut reply = self.reply(&self.resolve(handle)?, Body::None);
        match &call.op {
            Op::Create(create) => {
                let child = self.find(stored.inode())?.ok_or(Error::Stale)?;
                if create.open && create.kind == FileKind::File {
                    // The gateway may have repeated an earlier close.
                    self.add_open(&call.credentials, &child)?;
                }
                reply.child = Some(self.attr(&child));
                reply.body = Body::Applied(stored.was_created());
            }
            Op::Link { .. } => {
                let child = self.find(stored.inode())?.ok_or(Error::Stale)?;
                reply.child = Some(self.attr(&child));
            }
            Op::Rename { to, .. } => reply.target = Some((None, self.attr(&self.resolve(*to)?))),
            _ => {}
        }
        Ok(reply)
    }

    /// Ensures that a change is never made, or reports that it has been.
    pub(crate) fn cancel(
        &mut self,
        replies: &mut Replies,
        handle: Handle,
        key: IdempotencyKey,
    ) -> Outcome<Progress> {
        if self.keys_in_flight().any(|other| other == key) {
            return Ok(Progress::Blocked);
        }

        let mut reply = self.reply(&self.resolve(handle)?, Body::Applied(false));
        match replies.get(&key.0).map(StoredReply) {
            None => {
                replies.insert(&self.db, key.0, StoredReply::CANCELLED.0)?;
                self.must_commit = true;
            }
            Some(StoredReply::CANCELLED) => {}
            Some(stored) => {
                reply.body = Body::Applied(true);
                reply.child = self.find(stored.inode())?.map(|file| self.attr(&file));
            }
        }
        Ok(Progress::Done(reply))
    }
}
