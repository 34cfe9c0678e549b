//! Clients, their leases, and the files that they have open.
//!
//! A new leader gives each lease that has not expired its whole time. So locks need not be reclaimed. `silence` has what follows a lease.
//!
//! A client's id is its fence: every change names it, and is refused from the client's eviction on. A client that is evicted only
//! because its buffers or replays come too late is *fenced*: its locks and open files wait for the id under which it rejoins.

use crate::inode::InodeRow;
use crate::silence::Silence;
use crate::state::{Outcome, STEP_ROWS, State};
use files_protocol::{Body, ClientId, Credentials, Error, GATEWAY_LABEL, Inode, OWNER_BYTES_MAX};
use reactor::invariant::OrBug;
use std::collections::BTreeSet;
use volume::{Owner, Result, Steps, params, require};

/// The most clients of one file system.
const CLIENTS_MAX: usize = 16_384;
/// No row of `clients` has this id.
pub(crate) const NO_CLIENT: u64 = 0;
/// The most files that one client has open.
const OPENS_MAX: u64 = 1 << 20;
/// The settings with this prefix are the tombstones of clients that have lost locks or open files. They form a ring.
const TOMBSTONE: &str = "evicted client ";
const TOMBSTONES_MAX: u64 = 256;
/// A close may destroy its file, which touches many rows.
pub(crate) const CLOSES_PER_STEP: u64 = STEP_ROWS / 10;

/// The lease of a client that has joined. `opens` and `locks` count its rows in those tables, and its deferred opens.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientLease {
    /// The id of the client's row. A client gets another when it has lost what it held.
    pub id: u64,
    /// A client that joins with another verifier has restarted.
    pub verifier: i64,
    /// The gateway through which the client has joined last. Requests that another still brings are older.
    /// A fenced client has the complement, so that the leaders of all releases refuse it.
    pub gateway: i64,
    /// The client is a gateway itself, and has only reservations.
    pub is_gateway: bool,
    pub silence: Silence,
    pub opens: u64,
    pub locks: u64,
}

impl ClientLease {
    pub(crate) fn owner(&self) -> Owner {
        Owner(self.id)
    }

    fn tombstone(&self, client: ClientId) -> u64 {
        // SQLite's integers are signed.
        (client.0 ^ self.verifier.cast_unsigned()) & (u64::MAX >> 1)
    }
}

impl State {
    pub(crate) fn load_leases(&mut self) -> Result {
        let sql = "SELECT name, id, verifier, via, instr(label, ?) IS 1 FROM clients";
        let rows: Vec<(i64, u64, i64, i64, bool)> =
            self.db.query_all(sql, [GATEWAY_LABEL], |row| row.try_into())?;
        let silence = Silence::beginning(self.now.mono);

        for (name, id, verifier, gateway, is_gateway) in rows {
            let opens = self.count_rows("SELECT count(*) FROM opens WHERE client = ?", id)?;
            let locks = self.count_rows("SELECT count(*) FROM locks WHERE client = ?", id)?;
            let lease = ClientLease { id, verifier, gateway, is_gateway, silence, opens, locks };
            self.leases.insert(ClientId(name as u64), lease);
        }
        Ok(())
    }

    /// Runs a query whose only column is the `name` of clients.
    pub(crate) fn query_clients(&self, sql: &str, values: impl rusqlite::Params) -> Result<Vec<ClientId>> {
        self.db.query_all(sql, values, |row| Ok(ClientId(row.get::<_, i64>(0)?.cast_unsigned())))
    }

    fn count_rows(&mut self, sql: &str, client: u64) -> Result<u64> {
        let count = self.db.attempt(|| self.db.query_u64(sql, [client]))?.flatten();
        self.are_counts_partial |= count.is_none();
        Ok(count.unwrap_or(0))
    }

    pub(crate) fn lease(&self, client: Option<ClientId>) -> Result<ClientLease, Error> {
        client.and_then(|client| self.leases.get(&client)).copied().ok_or(Error::Expired)
    }

    pub(crate) fn lease_mut(&mut self, client: Option<ClientId>) -> Result<&mut ClientLease, Error> {
        client.and_then(|client| self.leases.get_mut(&client)).ok_or(Error::Expired)
    }

    /// Renews a client's lease for a request, unless the client has moved on to another gateway.
    pub(crate) fn renew_through(&mut self, client: ClientId, gateway: u64) -> Outcome {
        require(self.lease(Some(client))?.gateway == gateway as i64, Error::Expired)?;
        self.renew(client)?;
        Ok(())
    }

    pub(crate) fn renew(&mut self, client: ClientId) -> Result<ClientLease, Error> {
        self.hear(client).ok_or(Error::Expired)
    }

    pub(crate) fn join(
        &mut self,
        caller: &Credentials,
        gateway: u64,
        verifier: u64,
        label: &str,
    ) -> Outcome<Body> {
        let client = caller.client.ok_or(Error::Invalid)?;
        require(label.len() <= OWNER_BYTES_MAX, Error::NameTooLong)?;
        let existing = self.hear(client);
        if existing.is_none() && self.leases.len() >= CLIENTS_MAX {
            self.evict_longest_silent()?;
        }
        require(existing.is_some() || self.leases.len() < CLIENTS_MAX, Error::TooMany)?;

        // SQLite stores all 64 bits only as a signed integer.
        let gateway = gateway as i64;
        let verifier = verifier as i64;
        self.must_commit = true;

        if let Some(lease) = existing
            && lease.verifier == verifier
        {
            let sql = "UPDATE clients SET via = ?, label = ? WHERE id = ?";
            self.db.execute(sql, params![gateway, label, lease.id])?;
            self.leases.insert(client, ClientLease { gateway, ..lease });
            return Ok(Body::Joined { kept: true });
        }

        self.evict(client)?;
        let sql = "INSERT INTO clients VALUES (NULL, ?, ?, ?, ?) RETURNING id";
        let mut ids =
            self.db.query_all(sql, params![client.0 as i64, verifier, gateway, label], |row| row.get(0))?;
        let id = ids.pop().ok_or(Error::Io)?;

        let is_gateway = label.starts_with(GATEWAY_LABEL);
        let silence = Silence::beginning(self.now.mono);
        self.leases
            .insert(client, ClientLease { id, verifier, gateway, is_gateway, silence, opens: 0, locks: 0 });
        Ok(Body::Joined { kept: false })
    }

    /// Ends a client's lease, if it has one. Its locks and reservations go at once, and its open files in the background.
    pub(crate) fn evict(&mut self, client: ClientId) -> Result {
        let Some(lease) = self.leases.remove(&client) else { return Ok(()) };
        self.db.execute("DELETE FROM clients WHERE id = ?", [lease.id])?;
        self.db.attempt(|| self.remove_silence(lease.id))?;
        self.must_commit = true;

        let locks = self.db.execute("DELETE FROM locks WHERE client = ?", [lease.id])?;
        self.holds(locks as u64 == lease.locks || self.are_counts_partial);

        self.deferred_opens.remove_client(lease.id);
        self.db.execute("INSERT INTO leaving VALUES (?)", [lease.id])?;
        self.has_background_work = true;

        self.space.revoke(&self.db, lease.owner())
    }

    /// Evicts a client that may still run, and believe that it has its locks and open files.
    pub(crate) fn evict_by_force(&mut self, client: ClientId) -> Result {
        if let Some(lease) = self.leases.get(&client).filter(|lease| lease.locks > 0 || lease.opens > 0) {
            self.db.set(&format!("{TOMBSTONE}{}", lease.id % TOMBSTONES_MAX), lease.tombstone(client))?;
        }
        self.evict(client)
    }

    pub(crate) fn has_tombstone(&self, caller: &Credentials) -> Outcome<bool> {
        let client = caller.client.ok_or(Error::Invalid)?;
        let tombstone = self.lease(Some(client))?.tombstone(client);
        let sql = "SELECT 1 FROM settings WHERE instr(name, ?) = 1 AND value = ?";
        Ok(self.db.query_u64(sql, params![TOMBSTONE, tombstone])?.is_some())
    }

    /// Refuses all further requests of a gateway's client, and leaves it its locks and open files. Returns whether that is new.
    pub(crate) fn fence(&mut self, client: ClientId, gateway: u64) -> Result<bool> {
        let gateway = gateway.cast_signed();
        let Some(lease) = self.leases.get_mut(&client).filter(|lease| lease.gateway == gateway) else {
            return Ok(false);
        };
        lease.gateway = !gateway;

        self.db.execute("UPDATE clients SET via = ? WHERE id = ?", params![!gateway, lease.id])?;
        self.must_commit = true;
        Ok(true)
    }

    pub(crate) fn rejoin(&mut self, caller: &Credentials, gateway: u64, former: ClientId) -> Outcome<Body> {
        let client = caller.client.ok_or(Error::Invalid)?;
        let is_repetition = self.leases.contains_key(&client);
        if !is_repetition {
            let gateway = gateway.cast_signed();
            let lease = self.lease(Some(former))?;
            require(lease.gateway == !gateway, Error::Expired)?;

            let sql = "UPDATE clients SET name = ?, via = ? WHERE id = ?";
            self.db.execute(sql, params![client.0.cast_signed(), gateway, lease.id])?;
            self.leases.remove(&former);
            self.leases.insert(client, ClientLease { gateway, ..lease });
            self.must_commit = true;
        }

        self.renew_through(client, gateway)?;
        Ok(Body::Joined { kept: true })
    }

    /// A set that has every gateway with such a client, fenced or not.
    pub(crate) fn gateways_with_clients(&self, counts: impl Fn(&ClientLease) -> bool) -> BTreeSet<u64> {
        self.leases
            .values()
            .filter(|lease| counts(lease))
            .flat_map(|lease| [lease.gateway, !lease.gateway])
            .map(i64::cast_unsigned)
            .collect()
    }

    /// Whether a write has begun before its client's eviction, and could still land under a successor's lock.
    pub(crate) fn has_write_of_evicted(&self) -> bool {
        self.writes
            .values()
            .filter_map(|write| write.origin.client)
            .any(|client| !self.leases.contains_key(&client))
    }

    pub(crate) fn evict_all(&mut self) -> Result {
        while let Some(client) = self.leases.keys().next().copied() {
            self.evict(client)?;
        }
        Ok(())
    }

    /// Records that the caller has a file open, so that it outlives its last name.
    pub(crate) fn add_open(&mut self, caller: &Credentials, file: &InodeRow) -> Outcome {
        if self.is_snapshot() {
            return Ok(());
        }

        let lease = self.lease(caller.client)?;
        require(lease.opens < OPENS_MAX, Error::TooMany)?;
        let added = self.defer_open(file.id, lease.id)?;
        self.lease_mut(caller.client)?.opens += u64::from(added);

        // The next leader would hide a revived file, and refuse the gateway's repetition of this open.
        if file.links == 0 {
            self.store_opens_of(file.id)?;
            self.must_commit = true;
        }
        Ok(())
    }

    pub(crate) fn close(&mut self, caller: &Credentials, inode: Inode) -> Outcome {
        let ClientLease { id, opens, .. } = self.lease(caller.client)?;
        if self.find(inode)?.is_some() && self.remove_open(inode, id)? {
            self.holds(opens > 0 || self.are_counts_partial);
            self.lease_mut(caller.client)?.opens = opens.saturating_sub(1);
        }
        Ok(())
    }

    /// Returns whether the client had the file open.
    pub(crate) fn remove_open(&mut self, inode: Inode, client: u64) -> Result<bool> {
        if self.deferred_opens.remove(inode, client) {
            return Ok(true);
        }
        if self.db.execute("DELETE FROM opens WHERE inode = ? AND client = ?", [inode.0, client])? == 0 {
            return Ok(false);
        }

        self.remove_share(inode, client)?;
        if let Some(file) = self.find(inode)?.or_bug() {
            self.destroy_if_unused(&file)?;
        }
        Ok(true)
    }

    /// Closes some files of a former client. Returns whether there may be more.
    pub(crate) fn close_files_of_evicted(&mut self) -> Result<bool> {
        // The client that retains files has the number 0, and so is never found.
        let sql = "SELECT min(client) FROM leaving WHERE client > ?";
        let Some(client) = self.db.attempt(|| self.db.query_u64(sql, [self.stuck_client]))?.flatten() else {
            return Ok(false);
        };

        if self.step(|state| state.close_files_of(client))?.is_none() {
            self.stuck_client = client;
        }
        Ok(true)
    }

    fn close_files_of(&mut self, client: u64) -> Result {
        let sql = "SELECT inode FROM opens WHERE client = ? LIMIT ?";
        let inodes: Vec<u64> = self.db.query_all(sql, [client, CLOSES_PER_STEP], |row| row.get(0))?;
        if inodes.is_empty() {
            self.db.execute("DELETE FROM leaving WHERE client = ?", [client])?;
        }

        for inode in inodes {
            self.remove_open(Inode(inode), client)?;
        }
        Ok(())
    }
}
