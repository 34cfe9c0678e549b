//! How holders of cache leases come and go, also across a takeover.
//!
//! Leases are not stored, but their holders are. A new leader has a *grace period*, in which it reads and changes no file until each
//! of them has replayed its volatile changes, flushed its buffers and dropped its caches, or would have expired.

use super::{FileSystemVolume, Request};
use crate::Bug;
use crate::lapses::{Lapses, LeasedFiles};
use crate::leases::expiry_of;
use crate::state::{Outcome, Progress};
use files_protocol::{Answer, Body, Create, Error, Inode, LEASE_TERM_MS, LeaseMode, Op};
use reactor::Mono;
use std::collections::BTreeSet;
use volume::{Outbox, Result, require};
use wire::HoldNumber;

pub(super) struct Grace {
    /// The last leader's holders that have not subscribed again. `None` if their table is on a lost page.
    awaited: Option<BTreeSet<u64>>,
    /// This is set in the first turn, so that a slow start takes no time from the holders.
    pub end: Option<Mono>,
}

impl FileSystemVolume {
    /// Whether the grace period waits for a gateway, so that nobody has cached or changed its files since the last leader.
    pub(super) fn is_timely(&self, gateway: u64) -> bool {
        if self.state.planted.has(Bug::ReplayInLaterGrace) {
            return self.grace.is_some();
        }

        match &self.grace {
            Some(Grace { awaited: Some(awaited), .. }) => awaited.contains(&gateway),
            Some(Grace { awaited: None, .. }) => !self.state.lapses.contains(gateway),
            None => false,
        }
    }

    /// The holders in a clone, or in a volume that was rolled back, are not its own.
    pub(super) fn load_holders(&mut self, has_new_identity: bool, last_hold: Option<HoldNumber>) -> Result {
        let db = &self.state.db;

        // Those of a former identity have no clients, and so end at the first tick.
        let lapses = db.attempt(|| {
            Lapses::load(db, last_hold, self.state.identity.hold, Inode(self.state.next_inode))
        })?;
        self.state.lapses = lapses.unwrap_or_default();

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
        require(!self.state.is_snapshot(), Error::Unsupported)?;
        let gateway = request.gateway;
        self.end_lapse(gateway)?;

        let awaited = self.grace.as_mut().and_then(|grace| grace.awaited.as_mut());
        if awaited.is_some_and(|awaited| awaited.remove(&gateway)) || self.leases.remove(gateway, outbox) {
            self.forget_holder(gateway)?;
        }

        let root = self.state.resolve(request.call.handle)?;
        let Some(mode) = mode else {
            self.state.must_commit = true;
            return Ok(Progress::Done(self.state.reply(&root, Body::None)));
        };

        // Such a mount would keep its buffers from snapshots. Without leases it buffers nothing, and writes through.
        require(mode != LeaseMode::RetiredWriteBack, Error::Unsupported)?;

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

    /// Takes back leases that a holder has returned, with their space.
    pub(super) fn take_back(&mut self, gateway: u64, inodes: &[Inode]) {
        self.leases.take_back(gateway, inodes);
        for inode in inodes {
            if !self.leases.is_exclusive(gateway, *inode) {
                self.state.space_grants.end(gateway, *inode);
            }
        }
        self.after_leases_ended();
    }

    fn begin_lapse(&mut self, gateway: u64, files: LeasedFiles) -> Result {
        // The volume may have the row of an earlier lapse, which leaders before 0.10.0 did not remove.
        self.end_lapse(gateway)?;

        // The next leader must not take the gateway's replays and flushes for timely ones.
        let state = &mut self.state;
        state.must_commit = true;
        state.db.attempt(|| state.lapses.begin(&state.db, state.identity.hold, gateway, files))?;
        Ok(())
    }

    fn end_lapse(&mut self, gateway: u64) -> Result {
        let state = &mut self.state;
        if state.lapses.end(&state.db, gateway)? {
            state.retention.unpin_all(state.now.mono);
        }
        Ok(())
    }

    /// Follows the opens of uncached mounts. On a new connection their repetitions precede all other requests.
    pub(super) fn track_uncached(&mut self, request: &Request) -> Result {
        let Request { gateway, ref call, .. } = *request;
        let is_holder = self.leases.mode(gateway).is_some() || self.is_timely(gateway);
        let state = &mut self.state;
        if is_holder || state.is_snapshot() {
            return Ok(());
        }

        if !call.op.changes_client_state() && state.lapses.note_reopened(gateway) {
            state.retention.unpin_all(state.now.mono);
        }

        let is_open = matches!(call.op, Op::Open { .. } | Op::Create(Create { open: true, .. }));
        if is_open && call.credentials.is_kernel_checked {
            let has_stored = state.db.attempt(|| state.lapses.note_uncached(&state.db, gateway))?;
            state.must_commit |= has_stored == Some(true);
        }
        Ok(())
    }

    /// A mount without a client has no open files, and can flush nothing. One that has expired pins no removed files.
    pub(super) fn end_abandoned_lapses(&mut self) -> Result {
        let gateways = self.state.lapses.gateways();
        if gateways.is_empty() {
            return Ok(());
        }

        let now = self.state.now.mono;
        let present = self.state.gateways_with_clients(|_| true);
        let awaited = self.state.gateways_with_clients(|lease| !lease.silence.has_expired(now));
        for gateway in gateways {
            if !present.contains(&gateway) {
                self.end_lapse(gateway)?;
            } else if self.state.lapses.set_expired(gateway, !awaited.contains(&gateway)) {
                self.state.retention.unpin_all(now);
            }
        }
        Ok(())
    }

    fn forget_holder(&mut self, gateway: u64) -> Result {
        self.state.space_grants.end_all(gateway);
        self.after_leases_ended();

        let db = &self.state.db;
        db.attempt(|| db.execute("DELETE FROM holders WHERE gateway = ?", [gateway.cast_signed()]))?;
        Ok(())
    }

    /// Others can continue, and must not build on changes that are still volatile.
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
            let files = self.leases.files_of(gateway);
            if self.leases.is_cache(gateway) || files.values().any(|is_exclusive| *is_exclusive) {
                self.begin_lapse(gateway, LeasedFiles::Known(files))?;
            }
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
                self.begin_lapse(gateway, LeasedFiles::AllBelow(Inode(self.state.next_inode)))?;
                self.forget_holder(gateway)?;
            }
        }
        Ok(())
    }
}
