//! The fields by which the changes of a client without a hold take effect at most once.

use crate::{Epoch, Header, Status, Version};

/// `Write`, `Zero` that is resent: unless the primary recognises it, it is not applied, and is answered with `UNRECOGNISED`.
pub const FLAG_INQUIRY: u8 = 16;
/// The answer to an inquiry that brings a `Coverage`. `Status` is public and gets no new variant, and no change has had this one before.
pub const UNRECOGNISED: Status = Status::ChangeUnderWay;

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
    /// What a reply with `UNRECOGNISED` says.
    pub fn coverage(&self) -> Coverage {
        Coverage { after_epoch: self.version.epoch, within_ns: self.version.counter }
    }
}
