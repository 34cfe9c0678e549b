//! Clients, their leases, and the files that they have open.
//!
//! A lease lives in the leader's memory, and a new leader gives each its whole time. So there is no grace period.

use crate::node::{Node, READ, SEARCH, WRITE};
use crate::retention::RETAINER;
use crate::state::{Outcome, STEP_ROWS, State, Stored, require};
use files_protocol::*;
use reactor::Mono;
use reactor::invariant::OrBug;
use volume::{Owner, params};

/// Clients of one file system.
const CLIENTS_MAX: usize = 16_384;
/// Files that one of them has open.
const OPENS_MAX: u64 = 1 << 20;

/// A client that has joined.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Member {
    /// Of its row. It gets another when it has lost what it held.
    pub id: u64,
    verifier: i64,
    /// The gateway through which it has joined last. Requests that another still brings are older.
    via: i64,
    expires: Mono,
    opens: u64,
    pub locks: u64,
}

impl Member {
    pub(crate) fn owner(&self) -> Owner {
        Owner(self.id)
    }
}

impl State {
    fn lease_end(&self) -> Mono {
        self.now.mono.plus_ms(LEASE_S * 1000)
    }

    pub(crate) fn load_members(&mut self) -> Stored {
        let sql = "SELECT name, id, verifier, via, (SELECT count(*) FROM opens WHERE client = c.id),
            (SELECT count(*) FROM locks WHERE client = c.id) FROM clients c";
        let expires = self.lease_end();
        let all = self.db.all(sql, [], |row| {
            let (id, verifier, via, opens, locks) =
                (row.get(1)?, row.get(2)?, row.get(3)?, row.get(4)?, row.get(5)?);
            Ok((ClientId(row.get::<_, i64>(0)? as u64), Member { id, verifier, via, expires, opens, locks }))
        });
        self.members = all?.into_iter().collect();
        Ok(())
    }

    pub(crate) fn member(&self, client: Option<ClientId>) -> Result<Member, Error> {
        client.and_then(|client| self.members.get(&client)).copied().ok_or(Error::Expired)
    }

    pub(crate) fn member_mut(&mut self, client: Option<ClientId>) -> Result<&mut Member, Error> {
        client.and_then(|client| self.members.get_mut(&client)).ok_or(Error::Expired)
    }

    /// A request of a client has come.
    pub(crate) fn renew(&mut self, client: ClientId, via: u64) -> Outcome<()> {
        require(self.member(Some(client))?.via == via as i64, Error::Expired)?;
        Ok(self.keep_alive(client).map(drop)?)
    }

    pub(crate) fn keep_alive(&mut self, client: ClientId) -> Result<Member, Error> {
        let expires = self.lease_end();
        let member = self.member_mut(Some(client))?;
        member.expires = expires;
        Ok(*member)
    }

    pub(crate) fn join(&mut self, who: &Credentials, via: u64, verifier: u64, label: &str) -> Outcome<Body> {
        let (client, via, verifier) = (who.client.ok_or(Error::Invalid)?, via as i64, verifier as i64);
        require(label.len() <= OWNER_BYTES_MAX, Error::NameTooLong)?;
        let (known, expires) = (self.member(who.client).ok(), self.lease_end());
        require(known.is_some() || self.members.len() < CLIENTS_MAX, Error::TooMany)?;
        self.must_commit = true;
        if let Some(member) = known.filter(|member| member.verifier == verifier) {
            self.db
                .run("UPDATE clients SET via = ?, label = ? WHERE id = ?", params![via, label, member.id])?;
            self.members.insert(client, Member { via, expires, ..member });
            return Ok(Body::Joined { kept: true });
        }
        self.expel(client)?;
        let sql = "INSERT INTO clients VALUES (NULL, ?, ?, ?, ?) RETURNING id";
        let id = self.db.all(sql, params![client.0 as i64, verifier, via, label], |row| row.get(0))?.pop();
        self.members
            .insert(client, Member { id: id.ok_or(Error::Io)?, verifier, via, expires, opens: 0, locks: 0 });
        Ok(Body::Joined { kept: false })
    }

    /// Takes all from a client. Returns whether there was one.
    pub(crate) fn expel(&mut self, client: ClientId) -> Stored<bool> {
        let Some(member) = self.members.remove(&client) else { return Ok(false) };
        self.db.run("DELETE FROM clients WHERE id = ?", [member.id])?;
        let locks = self.db.run("DELETE FROM locks WHERE client = ?", [member.id])?;
        self.holds(locks as u64 == member.locks);
        self.db.run("INSERT INTO leaving VALUES (?)", [member.id])?;
        (self.must_commit, self.has_chores) = (true, true);
        self.space.revoke(&self.db, member.owner()).map(|()| true)
    }

    pub(crate) fn expel_silent(&mut self) -> Stored {
        let silent = self.members.iter().filter(|(_, member)| member.expires <= self.now.mono);
        for client in silent.map(|(client, _)| *client).take(STEP_ROWS as usize).collect::<Vec<_>>() {
            let member = self.member(Some(client)).ok().filter(|member| member.locks > 0);
            let sql = "SELECT label FROM clients WHERE id = ?";
            if let Some(label) = self.db.one(sql, [member.map(|it| it.id)], |row| row.get::<_, String>(0))? {
                tracing::warn!(client = label, "a client was silent for {LEASE_S} s, and has lost its locks");
            }
            self.expel(client)?;
        }
        Ok(())
    }

    /// The leader itself has not run for this long, which must not count against its clients.
    pub(crate) fn prolong_leases(&mut self, ns: u64) {
        self.members.values_mut().for_each(|member| member.expires = member.expires.plus_ns(ns));
    }

    pub(crate) fn open(&mut self, who: &Credentials, file: Node, read: bool, write: bool) -> Outcome<Body> {
        let access = file.regular()?.access(who);
        require((!read || access & (READ | SEARCH) != 0) && (!write || access & WRITE != 0), Error::Denied)?;
        self.note_open(who, &file).map(|()| Body::None)
    }

    pub(crate) fn note_open(&mut self, who: &Credentials, file: &Node) -> Outcome<()> {
        if self.place.snapshot.is_none() {
            let member = self.member(who.client)?;
            require(member.opens < OPENS_MAX, Error::TooMany)?;
            let added = self.db.run("INSERT OR IGNORE INTO opens VALUES (?, ?)", [file.id.0, member.id])?;
            self.member_mut(who.client)?.opens += added as u64;
            // The next leader would hide a revived file, and refuse the gateway's repetition of this open.
            self.must_commit |= file.links == 0;
        }
        Ok(())
    }

    pub(crate) fn close(&mut self, who: &Credentials, inode: Inode) -> Outcome<()> {
        let id = self.member(who.client)?.id;
        if self.find(inode)?.is_some() && self.remove_open(inode, id)? {
            let member = self.member_mut(who.client)?;
            member.opens = member.opens.checked_sub(1).or_bug().unwrap_or(0);
        }
        Ok(())
    }

    /// Returns whether the client had the file open.
    pub(crate) fn remove_open(&mut self, inode: Inode, client: u64) -> Stored<bool> {
        if self.db.run("DELETE FROM opens WHERE inode = ? AND client = ?", [inode.0, client])? == 0 {
            return Ok(false);
        }
        self.remove_share(inode, client)?;
        if let Some(file) = self.find(inode)?.or_bug() {
            self.destroy_if_unused(&file)?;
        }
        Ok(true)
    }

    /// Closes some files of a former client. Returns whether there may be more.
    pub(crate) fn close_for_leaving(&mut self) -> Stored<bool> {
        let sql = "SELECT min(client) FROM leaving WHERE client > ?";
        let Some(client) = self.db.number(sql, [RETAINER])? else { return Ok(false) };
        let sql = "SELECT inode FROM opens WHERE client = ? LIMIT ?";
        let inodes: Vec<u64> = self.db.all(sql, [client, STEP_ROWS / 10], |row| row.get(0))?;
        if inodes.is_empty() {
            self.db.run("DELETE FROM leaving WHERE client = ?", [client])?;
        }
        for inode in inodes {
            self.remove_open(Inode(inode), client)?;
        }
        Ok(true)
    }
}
