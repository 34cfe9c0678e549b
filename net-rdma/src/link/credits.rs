//! Flow control: a credit is the right to use one receive of the other side.
//!
//! # Invariants
//!
//! - No message is sent without a credit, and we never have more credits than the peer has receives.
//! - The last two credits go only to messages that free something at the peer, and the very last only to one that returns credits.
//!   Two sides that had spent all on frames would wait for each other for ever.

use super::LinkError;
use super::message::CREDITS_MAX;
use reactor::invariant::holds;

/// The credits that frames may not use.
const RESERVED: u16 = 2;

pub(super) struct Credits {
    /// The messages that we may send.
    available: u16,
    peer_receives: u16,
    /// The credits that our next message returns.
    owed: u16,
    /// When this many are owed, they go in a message of their own.
    owed_max: u16,
    /// The messages that the peer may send. Without this check it could make us owe credits and queue replies without bound.
    granted: u16,
}

impl Credits {
    pub(super) fn new(own_receives: u16) -> Self {
        Self { available: 0, peer_receives: 0, owed: 0, owed_max: own_receives / 2, granted: own_receives }
    }

    pub(super) fn set_peer_receives(&mut self, receives: u16) {
        self.available = receives;
        self.peer_receives = receives;
    }

    pub(super) fn may_send_frame(&self) -> bool {
        self.available > RESERVED
    }

    pub(super) fn may_send_signal(&self) -> bool {
        self.available > 1 || self.available == 1 && self.owed > 0
    }

    /// Whether a message with nothing but credits is due.
    pub(super) fn must_return(&self) -> bool {
        self.owed >= self.owed_max && self.available > 0
    }

    /// Notes that this many of the peer's messages have been dealt with.
    pub(super) fn owe(&mut self, credits: u16) {
        self.owed += credits;
    }

    /// Spends a credit on a message. The result is the number of credits that this message returns.
    pub(super) fn spend(&mut self) -> u16 {
        holds(self.available > 0);
        self.available -= 1;

        let returned = self.owed.min(CREDITS_MAX);
        self.owed -= returned;
        self.granted += returned;
        returned
    }

    /// Accounts for a message of the peer, which has `returned` credits.
    pub(super) fn on_message(&mut self, returned: u16) -> Result<(), LinkError> {
        self.granted = self.granted.checked_sub(1).ok_or(LinkError::Uncredited)?;
        self.available = self.available.saturating_add(returned);
        if self.available > self.peer_receives { Err(LinkError::Credits) } else { Ok(()) }
    }
}
