//! The holder's side of a lease in the metadata store. Keys that are written under a lease vanish when it expires.
//!
//! The one request that renews a lease also creates it. So a renewal succeeds even after the lease has expired, when its keys are
//! gone, and the reply does not say so. `LeaseHolder` tells the two apart by the holder's own clock. It does no I/O.
//!
//! # Invariant
//!
//! While the holder's clock is before `valid_until`, no key that its owner relies on has expired.
//!
//! # Why that holds
//!
//! 1. The store keeps a lease for its time to live from the moment when it handles a renewal, and a new leader starts that time
//!    again. That moment lies between the sending of the renewal and the arrival of its reply.
//! 2. The holder counts from the sending, and leaves out `DRIFT_MARGIN_PERCENT`. So from that moment until `LeaseGrant::end` the lease
//!    exists without a break, however late either message is.
//! 3. If the reply arrives before `valid_until`, that moment was before it too. The two spans join, so the keys last until the grant's
//!    end: `Renewal::Extended`.
//! 4. Otherwise there may have been a break: `Renewal::Lapsed`, which leaves `valid_until` in the past. The owner reads or writes
//!    each key again, or gives it up, and only then calls `resume`. A key that the store has after the reply lasts until the grant's
//!    end, by 2.
//!
//! # Limits
//!
//! A lease also ends when it is revoked, and when the voters lose their memory together. A clock may stop, and a process may be paused
//! just after it has read `valid_until`. So a lease alone never guards stored data: epochs and hold numbers do.

use crate::Mono;
use wire::control::{MetaReply, MetaRequest};

/// The part of a lease that its holder does not rely on, in percent. chrony slews a clock by up to a twelfth, so a slowed one may run
/// at 11/13 of the rate of a hastened one.
pub const DRIFT_MARGIN_PERCENT: u64 = 16;

/// How much of a time to live a holder relies on.
pub const fn usable_ms(ttl_ms: u64) -> u64 {
    ttl_ms * (100 - DRIFT_MARGIN_PERCENT) / 100
}

/// The periods of a lease, in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaseTerms {
    /// How long the store keeps it after a renewal.
    pub ttl_ms: u64,
    /// The time between two renewals.
    pub renew_ms: u64,
}

/// A renewal in flight. The owner keeps it with its request, and drops it if no reply comes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RenewalTicket {
    /// The lease that it is for.
    pub lease: u64,
    /// A time before the request was sent.
    pub sent: Mono,
}

/// A renewal that the store has granted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaseGrant {
    ticket: RenewalTicket,
    ttl_ms: u64,
}

impl LeaseGrant {
    /// The lease that it is for.
    pub fn lease(self) -> u64 {
        self.ticket.lease
    }

    /// Until when a key lasts that the store has had at any time since this grant.
    pub fn end(self) -> Mono {
        self.ticket.sent.plus_ms(usable_ms(self.ttl_ms))
    }

    /// The part of it that still holds if the lease is given this time to live later.
    pub fn limited_to(self, ttl_ms: u64) -> Self {
        Self { ttl_ms: self.ttl_ms.min(ttl_ms), ..self }
    }
}

/// What the reply to a renewal means.
#[must_use = "after a lapse the lease's keys may be gone"]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Renewal {
    /// The lease has lasted without a break.
    Extended(LeaseGrant),
    /// The lease may be a new one, without its keys. The first renewal ends so, too.
    Lapsed(LeaseGrant),
    /// Nothing was granted.
    Failed,
}

/// Schedules the renewals of one lease, and knows until when its keys last.
#[derive(Clone, Debug)]
pub struct LeaseHolder {
    lease: u64,
    terms: LeaseTerms,
    /// The shortest time to live that it has ever had. A request with that may still reach the store, and a new leader goes by it then.
    shortest_ttl_ms: u64,
    due: Mono,
    valid_until: Mono,
}

impl LeaseHolder {
    /// The holder of a lease that need not exist yet. Its first renewal is due at once.
    pub fn new(lease: u64, terms: LeaseTerms) -> Self {
        Self { lease, terms, shortest_ttl_ms: terms.ttl_ms, due: Mono(0), valid_until: Mono(0) }
    }

    /// Sets the terms of the next renewals. A time to live that is shorter than ever counts as a lapse.
    pub fn set_terms(&mut self, terms: LeaseTerms) {
        self.terms = terms;
        if terms.ttl_ms < self.shortest_ttl_ms {
            self.shortest_ttl_ms = terms.ttl_ms;
            self.valid_until = Mono(0);
        }
    }

    /// When the next renewal is to be sent.
    pub fn due(&self) -> Mono {
        self.due
    }

    /// Makes the next renewal due at once.
    pub fn expedite(&mut self) {
        self.due = Mono(0);
    }

    /// Until when the keys that the owner relies on cannot have expired.
    pub fn valid_until(&self) -> Mono {
        self.valid_until
    }

    /// Starts a renewal, for which the owner then sends `request`. Several may be in flight.
    pub fn start_renewal(&mut self, now: Mono) -> RenewalTicket {
        self.due = now.plus_ms(self.terms.renew_ms);
        RenewalTicket { lease: self.lease, sent: now }
    }

    /// The request that creates or renews the lease.
    pub fn request(&self) -> MetaRequest {
        MetaRequest::LeaseKeep { lease: self.lease, ttl_ms: self.terms.ttl_ms }
    }

    /// Takes the reply to a renewal. Replies may come in any order.
    pub fn on_reply(&mut self, now: Mono, ticket: RenewalTicket, reply: &MetaReply) -> Renewal {
        let grant = match *reply {
            MetaReply::Lease { ttl_ms: ttl_ms @ 1.. } if ticket.lease == self.lease => {
                LeaseGrant { ticket, ttl_ms }.limited_to(self.shortest_ttl_ms)
            }
            _ => return Renewal::Failed,
        };
        if now >= self.valid_until {
            return Renewal::Lapsed(grant);
        }

        self.resume(grant);
        Renewal::Extended(grant)
    }

    /// Ends a lapse. Since it got this grant, the owner must have found, written or given up each key that it had relied on.
    pub fn resume(&mut self, grant: LeaseGrant) {
        crate::invariant::holds(grant.lease() == self.lease);
        self.valid_until = self.valid_until.max(grant.limited_to(self.shortest_ttl_ms).end());
    }
}

#[cfg(test)]
mod tests;
