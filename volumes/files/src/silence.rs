//! Clients that are not heard. After a lease of silence a client has *expired*: it keeps its locks, open files and buffers, but only
//! until somebody wants them. Linux's NFS server calls this a courtesy client.
//!
//! The invariants:
//!
//! - Silence counts only while a leader runs and its volume is open.
//! - A client that has not expired loses nothing to a rival.
//! - A client that returns after a lease is evicted if another has meanwhile changed the data of a file that it may be writing.
//! - That a client has expired, or has such a rival, outlasts the leader. It is stored in a row of `settings`.

use crate::clients::{ClientLease, NO_CLIENT};
use crate::lapses::numbered_settings;
use crate::state::{STEP_ROWS, State};
use files_protocol::{Call, ClientId, EvictionCause, Inode, LEASE_S, LockKind, Op, Share};
use reactor::Mono;
use std::collections::BTreeMap;
use volume::{Result, Steps};
use wire::HoldNumber;

const LEASE_MS: u64 = LEASE_S * 1000;
const NS_PER_MS: u64 = 1_000_000;
/// The id of a client's row follows this prefix. The value is `Silence::row`.
const SILENT: &str = "silent client ";
/// This setting has the hold of the last leader that has looked after those rows.
const VOUCHER: &str = "silences of hold";
/// The stored length of a silence is rounded down to a multiple of this, so that it is seldom written.
const STORED_GRANULARITY_S: u64 = 3_600;
/// That a client has a rival is stored after this much silence. Clients that write one file together would otherwise cause commits.
const STORE_RIVAL_AFTER_MS: u64 = 5_000;
/// When an expired client returns, those that fell silent with it get this long to return too. TCP retransmits at different times.
const REUNION_MS: u64 = 60_000;

/// How long a client has not been heard, and what has happened meanwhile.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Silence {
    /// When this leader began to count.
    since: Mono,
    /// What earlier leaders have counted.
    earlier_ms: u64,
    /// Another client has changed a file that this one may be writing.
    has_rival: bool,
    /// No rival evicts the client before this time.
    spared_until: Mono,
    /// The value of its row, or 0 if it has none.
    stored: u64,
}

impl Silence {
    pub(crate) fn beginning(now: Mono) -> Self {
        Self { since: now, ..Self::default() }
    }

    fn from_row(value: u64, now: Mono) -> Self {
        let earlier_ms = (value >> 1).saturating_mul(1000);
        Self { earlier_ms, has_rival: value & 1 != 0, stored: value, ..Self::beginning(now) }
    }

    /// The seconds of an expired client's silence, and below them a bit for a rival. 0 needs no row.
    fn row(&self, now: Mono) -> u64 {
        let length_ms = self.length_ms(now);
        let rounded_s = length_ms / 1000 / STORED_GRANULARITY_S * STORED_GRANULARITY_S;
        let seconds = if self.has_expired(now) { rounded_s.max(LEASE_S) } else { 0 };

        let has_lasted = length_ms >= STORE_RIVAL_AFTER_MS || self.stored & 1 != 0;
        seconds << 1 | u64::from(self.has_rival && has_lasted)
    }

    fn length_ms(&self, now: Mono) -> u64 {
        self.earlier_ms + now.since(self.since) / NS_PER_MS
    }

    pub(crate) fn has_expired(&self, now: Mono) -> bool {
        self.length_ms(now) >= LEASE_MS
    }

    fn yields_to_rivals(&self, now: Mono) -> bool {
        self.has_expired(now) && now >= self.spared_until
    }
}

fn row_name(id: u64) -> String {
    format!("{SILENT}{id}")
}

fn changes_data(op: &Op) -> bool {
    match op {
        Op::Write { .. } | Op::Adopt { .. } => true,
        Op::Punch { len, .. } => *len > 0,
        Op::SetAttr { changes, .. } => changes.size.is_some(),
        _ => false,
    }
}

impl State {
    /// Takes over what the last leader has stored. One of an older release has not kept the rows up to date, so they are void after it.
    pub(crate) fn load_silences(&mut self, last_hold: Option<HoldNumber>) -> Result {
        let mut rows: BTreeMap<u64, u64> = numbered_settings(&self.db, SILENT)?.into_iter().collect();
        if rows.is_empty() {
            return Ok(());
        }

        if self.db.setting(VOUCHER)? == last_hold.map(|hold| hold.0) {
            self.db.set(VOUCHER, self.identity.hold.0)?;
            for lease in self.leases.untracked().values_mut() {
                if let Some(value) = rows.remove(&lease.id) {
                    lease.silence = Silence::from_row(value, self.now.mono);
                    self.has_expired_clients |= lease.silence.has_expired(self.now.mono);
                }
            }
        }

        rows.into_keys().try_for_each(|id| self.remove_silence(id))
    }

    /// Ends a client's silence. Returns `None` if it has no lease.
    pub(crate) fn hear(&mut self, client: ClientId) -> Option<ClientLease> {
        let now = self.now.mono;
        let lease = self.leases.untracked().get_mut(&client)?;
        let ended = lease.silence;
        lease.silence = Silence { stored: ended.stored, ..Silence::beginning(now) };
        let lease = *lease;

        self.has_outdated_silences |= ended.stored != 0;
        if ended.has_expired(now) {
            self.spare_companions(ended.length_ms(now));
        }
        Some(lease)
    }

    /// Clients that fell silent together were probably behind the same switch, and the first that is back has not replaced the others.
    fn spare_companions(&mut self, length_ms: u64) {
        let now = self.now.mono;
        for ClientLease { silence, .. } in self.leases.untracked().values_mut() {
            if silence.length_ms(now).abs_diff(length_ms) <= LEASE_MS {
                silence.spared_until = now.plus_ms(REUNION_MS);
            }
        }
    }

    /// Takes some time out of all silences, because no client could be heard in it.
    pub(crate) fn discount_silence(&mut self, unheard_ns: u64) {
        for lease in self.leases.untracked().values_mut() {
            lease.silence.since = lease.silence.since.plus_ns(unheard_ns);
        }
    }

    /// Brings the rows up to date. A client that is back must not count as expired at the next leader, so this commits.
    pub(crate) fn store_silences(&mut self) -> Result {
        self.has_outdated_silences = false;
        if self.db.is_read_only() {
            return Ok(());
        }

        let now = self.now.mono;
        let outdated = self.leases.iter().filter(|(_, lease)| lease.silence.row(now) != lease.silence.stored);
        for client in Vec::from_iter(outdated.map(|(client, _)| *client)) {
            self.step(|state| state.store_silence(client))?;
        }
        Ok(())
    }

    fn store_silence(&mut self, client: ClientId) -> Result {
        let Some(lease) = self.leases.get_mut(&client) else { return Ok(()) };
        lease.silence.stored = lease.silence.row(self.now.mono);
        let ClientLease { id, silence, .. } = *lease;

        self.must_commit = true;
        if silence.stored == 0 {
            return self.remove_silence(id);
        }
        self.db.set(VOUCHER, self.identity.hold.0)?;
        self.db.set(&row_name(id), silence.stored)
    }

    pub(crate) fn remove_silence(&self, id: u64) -> Result {
        self.db.execute("DELETE FROM settings WHERE name = ?", [row_name(id)])?;
        Ok(())
    }

    /// Evicts the expired clients that are kept for nothing, or have been kept for long enough.
    pub(crate) fn evict_expired(&mut self) -> Result {
        let now = self.now.mono;
        let is_space_wanted = std::mem::take(&mut self.has_lacked_space) || self.limits.is_pool_full;
        let expired = self.leases.iter().filter(|(_, lease)| lease.silence.has_expired(now));

        let mut due = Vec::new();
        self.has_expired_clients = false;
        for (client, lease) in expired {
            self.has_expired_clients = true;
            let silence = &lease.silence;
            let is_wanted = silence.has_rival || (is_space_wanted && self.keeps_removed_files(lease)?);
            let is_over = silence.length_ms(now) >= self.keep_expired_ms;

            if is_over || !self.has_state(lease) || (is_wanted && silence.yields_to_rivals(now)) {
                due.push(*client);
            }
        }

        for client in due.into_iter().take(STEP_ROWS as usize) {
            // An eviction that meets a lost page is tried again after another lease.
            if self.step(|state| state.evict_silent(client))?.is_none() {
                self.hear(client);
            }
        }
        self.store_silences()
    }

    fn has_state(&self, lease: &ClientLease) -> bool {
        let may_have_buffers =
            !lease.is_gateway && self.lapses.may_have_buffers_of(lease.gateway.cast_unsigned());
        lease.locks > 0 || lease.opens > 0 || may_have_buffers
    }

    fn keeps_removed_files(&self, lease: &ClientLease) -> Result<bool> {
        let sql = "SELECT 1 FROM opens o CROSS JOIN inodes i ON i.id = o.inode WHERE o.client = ? AND i.links = 0 LIMIT 1";
        Ok(self.db.attempt(|| self.db.query_u64(sql, [lease.id]))?.flatten().is_some())
    }

    fn evict_silent(&mut self, client: ClientId) -> Result {
        self.record_eviction(client, EvictionCause::Expired)?;
        self.evict_by_force(client)
    }

    /// Makes room for another client, if one has expired.
    pub(crate) fn evict_longest_silent(&mut self) -> Result {
        let now = self.now.mono;
        let expired = self.leases.iter().filter(|(_, lease)| lease.silence.has_expired(now));
        match expired.max_by_key(|(_, lease)| lease.silence.length_ms(now)) {
            Some((client, _)) => self.evict_silent(*client),
            None => Ok(()),
        }
    }

    pub(crate) fn has_expired(&self, client: ClientId) -> bool {
        self.leases.get(&client).is_some_and(|lease| lease.silence.has_expired(self.now.mono))
    }

    fn yields_to_rivals(&self, client: ClientId) -> bool {
        self.leases.get(&client).is_some_and(|lease| lease.silence.yields_to_rivals(self.now.mono))
    }

    /// Evicts the expired clients that are in a call's way. Returns whether there were any.
    pub(crate) fn displace_expired(&mut self, call: &Call) -> Result<bool> {
        let inode = call.handle.inode;
        let own = self.lease(call.credentials.client).map_or(NO_CLIENT, |lease| lease.id);
        if self.is_snapshot() || self.leases.len() <= usize::from(own != NO_CLIENT) {
            return Ok(false);
        }

        let mut displaced = if changes_data(&call.op) {
            self.note_rival(inode, own)?
        } else {
            self.expired_opponents(call, own)?
        };
        displaced.retain(|client| self.yields_to_rivals(*client));

        for client in &displaced {
            self.evict_silent(*client)?;
        }
        Ok(!displaced.is_empty())
    }

    /// The holders of the locks or share reservations that conflict with a call, unless one of them would refuse it anyway.
    fn expired_opponents(&self, call: &Call, own: u64) -> Result<Vec<ClientId>> {
        if !self.has_expired_clients {
            return Ok(Vec::new());
        }

        let inode = call.handle.inode;
        let find = || match &call.op {
            Op::Lock { lock, reclaim: false } | Op::TestLock(lock) if lock.kind != LockKind::None => {
                self.conflicting_lockers(own, inode, lock)
            }
            Op::AddShare(share) | Op::TestShare(share) => self.conflicting_sharers(own, inode, *share),
            _ => Ok(Vec::new()),
        };

        let opponents = self.db.attempt(find)?.unwrap_or_default();
        let all_yield = opponents.iter().all(|client| self.yields_to_rivals(*client));
        Ok(if all_yield { opponents } else { Vec::new() })
    }

    /// Marks and returns the other clients that may be writing a file. A mount's open has no share reservation, and counts as a writer's.
    fn note_rival(&mut self, inode: Inode, own: u64) -> Result<Vec<ClientId>> {
        let sql = "SELECT c.name FROM opens o CROSS JOIN clients c ON c.id = o.client LEFT JOIN shares s USING (inode, client)
            WHERE o.inode = ?1 AND o.client != ?2 AND coalesce(s.access, ?3) & ?3";
        let values = [inode.0, own, Share::WRITE.into()];
        let stored = self.db.attempt(|| self.query_clients(sql, values))?;

        let mut writers = stored.unwrap_or_default();
        for id in self.deferred_opens.clients_of(inode).filter(|id| *id != own) {
            writers.extend(self.leases.iter().find(|(_, lease)| lease.id == id).map(|(client, _)| *client));
        }

        for client in &writers {
            if let Some(lease) = self.leases.untracked().get_mut(client) {
                lease.silence.has_rival = true;
            }
        }
        Ok(writers)
    }
}
