//! The log of evictions, from which operators and the evicted mounts learn the cause.
//!
//! Each is a row of `settings`, which leaders of all releases keep. Its values are integers, so the name holds the record.

use crate::clients::ClientLease;
use crate::state::State;
use files_protocol::{Body, ClientId, Error, Eviction, EvictionCause, Inode, Time};
use reactor::invariant::OrBug;
use volume::codec::{decode, encode};
use volume::{Result, params};

/// A rising number and the encoded record follow this prefix, both in hexadecimal. The value is the client's verifier.
const PREFIX: &str = "eviction ";
const HEXADECIMAL: u32 = 16;
const EVICTIONS_MAX: u64 = 512;
/// With these bounds a row needs no overflow page.
const LABEL_BYTES_MAX: usize = 100;
const PATH_BYTES_MAX: usize = 200;
const ELLIPSIS: &str = "...";

/// A flush or a replay that has failed.
pub(crate) struct LostChange<'a> {
    pub gateway: u64,
    pub client: Option<ClientId>,
    pub inode: Inode,
    /// The entry, if the inode is its directory.
    pub name: Option<&'a [u8]>,
    pub error: Error,
}

/// Leaves out the middle of a long text.
fn shorten(text: &str, bytes_max: usize) -> String {
    if text.len() <= bytes_max {
        return text.to_owned();
    }

    let half = (bytes_max - ELLIPSIS.len()) / 2;
    let head = (0..=half).rev().find_map(|end| text.get(..end));
    let tail = (text.len() - half..=text.len()).find_map(|start| text.get(start..));
    [head, Some(ELLIPSIS), tail].into_iter().flatten().collect()
}

fn prefix_of(number: u64) -> String {
    format!("{PREFIX}{number:016x} ")
}

fn number_in(name: &str) -> Option<u64> {
    u64::from_str_radix(name.split(' ').nth(1)?, HEXADECIMAL).ok()
}

fn record_in(name: &str) -> Option<Eviction> {
    let digits = name.split(' ').nth(2)?;
    let byte_at = |index| u8::from_str_radix(digits.get(index..index + 2)?, HEXADECIMAL).ok();
    let bytes: Option<Vec<u8>> = (0..digits.len()).step_by(2).map(byte_at).collect();
    decode(&bytes?)
}

impl State {
    fn label_of(&self, client: Option<ClientId>) -> Result<Option<String>> {
        let Ok(lease) = self.lease(client) else { return Ok(None) };
        let label: Option<String> =
            self.db.query_row("SELECT label FROM clients WHERE id = ?", [lease.id], |row| row.get(0))?;
        Ok(label.map(|label| shorten(&label, LABEL_BYTES_MAX)))
    }

    /// Evicts the client whose change is lost, unless that has been done.
    pub(crate) fn evict_after_loss(&mut self, lost: &LostChange<'_>) -> Result {
        let Some(client) = lost.client else { return Ok(()) };
        if !self.fence(client, lost.gateway)? {
            return Ok(());
        }

        // A lost page must not undo the fence.
        let mut path = self.db.attempt(|| self.path_of(lost.inode))?.unwrap_or_else(|| b"?".to_vec());
        if let Some(name) = lost.name {
            path = [path.strip_suffix(b"/").unwrap_or(&path), name].join(&b'/');
        }
        let path = shorten(&String::from_utf8_lossy(&path), PATH_BYTES_MAX);

        let cause = if lost.error == Error::Changed {
            let changer = self.lapses.last_changer(lost.gateway, lost.inode).filter(|_| lost.name.is_none());
            EvictionCause::Conflict {
                path,
                changed_by: self.db.attempt(|| self.label_of(changer))?.flatten(),
            }
        } else {
            EvictionCause::FailedReplay { path, error: lost.error }
        };
        self.record_eviction(client, cause)
    }

    /// This needs the client's row, and so precedes its removal.
    pub(crate) fn record_eviction(&self, client: ClientId, cause: EvictionCause) -> Result {
        let Ok(lease) = self.lease(Some(client)) else { return Ok(()) };

        // Gateways and NFSv3 hosts simply stop renewing when they are idle.
        let is_lapsed_mount = !lease.is_gateway && self.lapses.contains(lease.gateway.cast_unsigned());
        let may_hold_files = lease.locks > 0 || lease.opens > 0 || is_lapsed_mount;
        if cause == EvictionCause::Expired && !may_hold_files {
            return Ok(());
        }

        let label = self.db.attempt(|| self.label_of(Some(client)))?.flatten().unwrap_or_default();
        let lost_locks =
            if matches!(cause, EvictionCause::Expired | EvictionCause::Operator) { lease.locks } else { 0 };
        tracing::warn!(lost_locks, "client {:016x}, {label:?}, is evicted: {cause}", client.0);

        let eviction = Eviction { time: Time(self.now.wall.0), client, label, lost_locks, cause };
        self.db.attempt(|| self.store_eviction(&eviction, lease))?;
        Ok(())
    }

    fn store_eviction(&self, eviction: &Eviction, lease: ClientLease) -> Result {
        let Some(record) = encode(eviction).ok().or_bug() else { return Ok(()) };
        let last = self.eviction_rows(None, 1)?.pop().and_then(|name| number_in(&name));
        let number = last.unwrap_or(0) + 1;

        let sql = "INSERT INTO settings VALUES (? || hex(?), ?)";
        self.db.execute(sql, params![prefix_of(number), record, lease.verifier])?;

        self.forget_evictions_before((number + 1).saturating_sub(EVICTIONS_MAX))
    }

    /// The hosts and paths of a parent are no business of its clone.
    pub(crate) fn forget_evictions(&self) -> Result {
        self.forget_evictions_before(u64::MAX)
    }

    fn forget_evictions_before(&self, number: u64) -> Result {
        let oldest_kept = prefix_of(number);
        self.db.execute("DELETE FROM settings WHERE name BETWEEN ? AND ?", params![PREFIX, oldest_kept])?;
        Ok(())
    }

    /// The names of the rows, the newest first.
    fn eviction_rows(&self, verifier: Option<u64>, limit: u64) -> Result<Vec<String>> {
        let sql = "SELECT name FROM settings WHERE name BETWEEN ? AND ? AND value = coalesce(?, value) ORDER BY name DESC LIMIT ?";
        self.db.query_all(
            sql,
            params![PREFIX, prefix_of(u64::MAX), verifier.map(u64::cast_signed), limit],
            |row| row.get(0),
        )
    }

    pub(crate) fn list_evictions(&self, verifier: Option<u64>) -> Result<Body> {
        let rows = self.eviction_rows(verifier, EVICTIONS_MAX)?;
        Ok(Body::Evictions(rows.iter().filter_map(|name| record_in(name)).collect()))
    }
}
