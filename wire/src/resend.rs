//! The fields by which the changes of a client without a hold take effect at most once. Older nodes ignore them.

use crate::{Epoch, FrameKind, Header, Revision, Status, Version};

/// `Write`, `Zero`: the request number has a `writer_term`.
pub const FLAG_TERM: u8 = 1;
/// `Write`, `Zero` that is resent: unless the primary recognises it, it is not applied, and is answered with `UNRECOGNISED`.
pub const FLAG_INQUIRY: u8 = 16;
/// The answer to an inquiry that brings a `Coverage`. `Status` is public and gets no new variant, and no change has had this one before.
pub const UNRECOGNISED: Status = Status::ChangeUnderWay;

/// The low bits of a request number that stay the client's own beside a term. The header has no other field left.
const OWN_REQUEST_BITS: u32 = 26;

/// For which first tries a primary that does not recognise a change is sure that it was not applied. Either field suffices.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Coverage {
    /// For those of later epochs than this.
    pub after_epoch: Epoch,
    /// For those sent within this many nanoseconds, by the primary's clock.
    pub within_ns: u64,
}

impl Coverage {
    /// The version field of the reply.
    pub fn encode(self) -> Version {
        Version { epoch: self.after_epoch, counter: self.within_ns }
    }
}

impl Header {
    /// The last revision of the image's hold and writer records that the sender of a change has seen.
    #[inline]
    pub fn writer_term(&self) -> Option<Revision> {
        let has_term = self.flags & FLAG_TERM != 0 && matches!(self.kind, FrameKind::Write | FrameKind::Zero);
        has_term.then_some(Revision(self.request >> OWN_REQUEST_BITS))
    }

    /// Sets `writer_term`, which replaces the upper 38 bits of the request number.
    #[inline]
    #[must_use]
    pub fn with_writer_term(mut self, term: Revision) -> Self {
        self.flags |= FLAG_TERM;
        self.request = term.0 << OWN_REQUEST_BITS | self.request & ((1 << OWN_REQUEST_BITS) - 1);
        self
    }

    /// What a reply with `UNRECOGNISED` says.
    pub fn coverage(&self) -> Coverage {
        Coverage { after_epoch: self.version.epoch, within_ns: self.version.counter }
    }
}
