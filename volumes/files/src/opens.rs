//! Opens that have no row yet. Most files are closed again at once, and their rows would add two pages to each of two commits.
//!
//! No open is durable when it is answered: gateways repeat those of their last second to a new leader. The invariants:
//!
//! - An open is deferred or has a row, never both.
//! - A file without a name has no deferred opens, and neither has one with a share reservation of the same client.

use crate::state::State;
use files_protocol::Inode;
use reactor::Mono;
use volume::{Result, Settlement, Steps, UndoMap};

/// An open gets its row after this time, which the next commit takes along.
const DEFERRAL_MS: u64 = 200;
/// If the leader is this late with a row, no answer leaves before the commit, since gateways would take the open for durable.
const OVERDUE_MS: u64 = 100;
const DEFERRED_MAX: usize = 256;

#[derive(Default)]
pub(crate) struct DeferredOpens {
    /// Each is a file and the id of a client's row, with the time at which it is to be stored.
    opens: UndoMap<(Inode, u64), Mono>,
    /// No open is to be stored before this time.
    pub due: Option<Mono>,
}

impl DeferredOpens {
    pub(crate) fn settle(&mut self, settlement: Settlement) {
        self.opens.settle(settlement);
    }

    pub(crate) fn clients_of(&self, inode: Inode) -> impl Iterator<Item = u64> {
        self.opens.range((inode, 0)..=(inode, u64::MAX)).map(|((_, client), _)| *client)
    }

    /// Returns whether the open was deferred.
    pub(crate) fn remove(&mut self, inode: Inode, client: u64) -> bool {
        self.opens.remove(&(inode, client)).is_some()
    }

    pub(crate) fn remove_client(&mut self, client: u64) {
        for (inode, _) in Vec::from_iter(self.opens.keys().copied()) {
            self.remove(inode, client);
        }
    }
}

impl State {
    /// Returns whether the open is new.
    pub(crate) fn defer_open(&mut self, inode: Inode, client: u64) -> Result<bool> {
        let deferred = &mut self.deferred_opens;
        let sql = "SELECT 1 FROM opens WHERE inode = ? AND client = ?";
        if deferred.opens.contains_key(&(inode, client))
            || self.db.query_u64(sql, [inode.0, client])?.is_some()
        {
            return Ok(false);
        }

        let due = self.now.mono.plus_ms(DEFERRAL_MS);
        deferred.opens.insert((inode, client), due);
        deferred.due.get_or_insert(due);
        if deferred.opens.len() > DEFERRED_MAX {
            self.store_opens_of(inode)?;
        }
        Ok(true)
    }

    /// Whether any client has a file open, as far as no lost page hides that.
    pub(crate) fn is_open(&self, inode: Inode) -> Result<bool> {
        let is_deferred = self.deferred_opens.opens.range((inode, 0)..=(inode, u64::MAX)).next().is_some();
        Ok(is_deferred || self.db.attempt(|| self.last_opener(inode))?.flatten().is_some())
    }

    pub(crate) fn store_opens_of(&mut self, inode: Inode) -> Result {
        for client in Vec::from_iter(self.deferred_opens.clients_of(inode)) {
            self.db.execute("INSERT INTO opens VALUES (?, ?)", [inode.0, client])?;
            self.deferred_opens.remove(inode, client);
        }
        Ok(())
    }

    /// An open whose row would be on a lost page stays in memory.
    pub(crate) fn store_due_opens(&mut self) -> Result {
        let now = self.now.mono;
        let deferred = &mut self.deferred_opens;
        if deferred.due.is_none_or(|due| now < due) {
            return Ok(());
        }
        deferred.due = deferred.opens.values().copied().filter(|due| now < *due).min();

        let opens = deferred.opens.iter().map(|((inode, _), due)| (*inode, *due));
        for (inode, due) in Vec::from_iter(opens.filter(|(_, due)| *due <= now)) {
            let is_stored = self.step(|state| state.store_opens_of(inode))?.is_some();
            self.must_commit |= is_stored && due.plus_ms(OVERDUE_MS) <= now;
        }
        Ok(())
    }
}
