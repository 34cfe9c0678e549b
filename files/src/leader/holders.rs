//! How holders of cache leases come and go, also across a takeover.
//!
//! Leases are not stored, but their holders are. A new leader has a *grace period*, in which it reads and changes no file until each
//! of them has replayed its volatile changes and dropped its caches, or would have expired.

use super::{FileSystemVolume, Request};
use crate::Bug;
use crate::leases::expiry_of;
use crate::state::{Outcome, Progress};
use files_protocol::{Answer, Body, Error, FOURTH_FORMAT, LEASE_TERM_MS, LeaseMode};
use reactor::Mono;
use std::collections::BTreeSet;
use volume::{Outbox, Result, require};

pub(super) struct Grace {
    /// The last leader's holders that have not subscribed again. `None` if their table is on a lost page.
    awaited: Option<BTreeSet<u64>>,
    /// This is set in the first turn, so that a slow start takes no time from the holders.
    pub end: Option<Mono>,
}

impl Grace {
    /// Whether a gateway has missed an earlier grace period, so that others may have cached or changed its files since.
    pub(super) fn excludes(&self, gateway: u64) -> bool {
        self.awaited.as_ref().is_some_and(|awaited| !awaited.contains(&gateway))
    }
}

impl FileSystemVolume {
    /// The holders in a clone, or in a volume that was rolled back, are not its own.
    pub(super) fn load_holders(&mut self, has_new_identity: bool) -> Result {
        let db = &self.state.db;
        if db.format() < FOURTH_FORMAT {
            return Ok(());
        }

        let mut are_foreign = has_new_identity;
        if self.state.planted.has(Bug::ForgetHolders) {
            are_foreign = true;
        }
        if are_foreign {
            db.attempt(|| db.execute("DELETE FROM holders", []))?;
            return Ok(());
        }

        let rows = db.attempt(|| db.query_all("SELECT gateway FROM holders", [], |row| row.get(0)))?;
        let awaited = rows.map(|rows| rows.into_iter().map(i64::cast_unsigned).collect());
        if !awaited.as_ref().is_some_and(BTreeSet::is_empty) {
            self.grace = Some(Grace { awaited, end: None });
        }
        Ok(())
    }

    /// `has_waiting_change` says that an earlier change of the gateway is still queued.
    pub(super) fn subscribe(
        &mut self,
        request: &Request,
        mode: Option<LeaseMode>,
        has_waiting_change: bool,
        outbox: &mut Outbox<Answer>,
    ) -> Outcome<Progress> {
        require(self.state.db.format() >= FOURTH_FORMAT && !self.state.is_snapshot(), Error::Unsupported)?;
        let gateway = request.gateway;
        let awaited = self.grace.as_mut().and_then(|grace| grace.awaited.as_mut());
        if awaited.is_some_and(|awaited| awaited.remove(&gateway)) || self.leases.remove(gateway, outbox) {
            self.forget_holder(gateway)?;
        }

        let root = self.state.resolve(request.call.handle)?;
        let Some(mode) = mode else {
            self.state.must_commit = true;
            return Ok(Progress::Done(self.state.reply(&root, Body::None)));
        };

        // Nobody may be waiting for that change any more, so that a new cache would miss it.
        if has_waiting_change && mode != LeaseMode::Delegations {
            return Ok(Progress::AwaitsLeases);
        }
        require(outbox.write_fault.is_none(), Error::ReadOnly)?;
        require(self.leases.has_room_for_holder(), Error::TooMany)?;

        self.state.db.execute("INSERT OR IGNORE INTO holders VALUES (?)", [gateway.cast_signed()])?;
        self.state.must_commit = true;
        self.leases.subscribe(gateway, request.reply_to.connection, mode);
        self.delegation_waits.is_in_use |= mode == LeaseMode::Delegations;

        let body = Body::Recalls { valid_ms: LEASE_TERM_MS, inodes: Vec::new() };
        Ok(Progress::Done(self.state.reply(&root, body)))
    }

    fn forget_holder(&mut self, gateway: u64) -> Result {
        self.after_leases_ended();

        let db = &self.state.db;
        db.attempt(|| db.execute("DELETE FROM holders WHERE gateway = ?", [gateway.cast_signed()]))?;
        Ok(())
    }

    /// Others can go on, and must not build on changes that are still volatile.
    pub(super) fn after_leases_ended(&mut self) {
        self.is_runnable = true;
        if self.state.planted.has(Bug::ShareVolatileChanges) {
            return;
        }
        self.state.must_commit |= self.has_volatile_changes;
    }

    /// Sends recalls and renewals, and ends what has expired.
    pub(super) fn maintain_holders(&mut self, outbox: &mut Outbox<Answer>) -> Result {
        for gateway in self.leases.scan(outbox) {
            self.leases.remove(gateway, outbox);
            self.forget_holder(gateway)?;
        }

        let now = self.state.now.mono;
        let is_over = |grace: &mut Grace| {
            *grace.end.get_or_insert(expiry_of(now)) <= now
                || grace.awaited.as_ref().is_some_and(BTreeSet::is_empty)
        };
        if let Some(grace) = self.grace.take_if(is_over) {
            self.is_runnable = true;
            for gateway in grace.awaited.into_iter().flatten() {
                // The next leader must not take its replays for timely ones.
                self.state.must_commit = true;
                self.forget_holder(gateway)?;
            }
        }
        Ok(())
    }
}
