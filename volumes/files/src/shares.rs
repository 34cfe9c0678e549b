//! Share reservations. A client has one for each file, the union of those of its owners, which its gateway keeps apart.

use crate::inode::InodeRow;
use crate::state::{Outcome, STEP_ROWS, State, clamp_to_sql};
use files_protocol::{Body, ClientId, Credentials, Error, Inode, Share};
use volume::{Result, params, require};

impl State {
    /// The number of the client that asks about share reservations.
    pub(crate) fn share_holder(&self, caller: &Credentials) -> Outcome<u64> {
        require(!self.is_snapshot(), Error::Unsupported)?;
        Ok(self.lease(caller.client)?.id)
    }

    pub(crate) fn test_share(&self, caller: &Credentials, file: &InodeRow, share: Share) -> Outcome<Body> {
        let client = self.share_holder(caller)?;
        let conflicting = self.conflicting_sharers(client, file.id, share)?;
        Ok(if conflicting.is_empty() { Body::None } else { Body::ShareConflict })
    }

    /// The clients other than `own` whose reservations conflict with this one.
    pub(crate) fn conflicting_sharers(&self, own: u64, inode: Inode, share: Share) -> Result<Vec<ClientId>> {
        // The reservations of former clients are removed in steps, and do not count.
        let sql = "SELECT c.name FROM shares s CROSS JOIN clients c ON c.id = s.client
            WHERE s.inode = ? AND s.client != ? AND (s.deny & ? OR s.access & ?)";
        self.query_clients(sql, params![inode.0, own, share.access, share.deny])
    }

    pub(crate) fn add_share(&mut self, caller: &Credentials, file: &InodeRow, share: Share) -> Outcome<Body> {
        file.require_regular()?;
        if self.test_share(caller, file, share)? == Body::ShareConflict {
            return Ok(Body::ShareConflict);
        }
        self.add_open(caller, file)?;
        self.store_opens_of(file.id)?;

        let client = self.share_holder(caller)?;
        let sql = "INSERT INTO shares VALUES (?1, ?2, ?3, ?4)
            ON CONFLICT DO UPDATE SET access = access | ?3, deny = deny | ?4";
        self.db.execute(sql, params![file.id.0, client, share.access, share.deny])?;

        // A reservation that denies nothing is an ordinary open, which its gateway repeats to the next leader.
        self.must_commit |= share.deny != 0;
        Ok(Body::None)
    }

    pub(crate) fn downgrade_share(
        &mut self,
        caller: &Credentials,
        file: &InodeRow,
        kept: Share,
    ) -> Outcome<Body> {
        let client = self.share_holder(caller)?;
        let sql = "UPDATE shares SET access = access & ?, deny = deny & ? WHERE inode = ? AND client = ?";
        self.db.execute(sql, params![kept.access, kept.deny, file.id.0, client])?;

        // From now on the gateway repeats the downgrade, and no longer the open.
        self.must_commit = true;
        Ok(Body::None)
    }

    pub(crate) fn list_shares(&self, caller: &Credentials, after: Inode) -> Outcome<Body> {
        let sql = "SELECT o.inode, s.access, s.deny FROM opens o CROSS JOIN shares s USING (inode, client)
            WHERE o.client = ? AND o.inode > ? ORDER BY o.inode LIMIT ?";
        let values = [self.share_holder(caller)?, clamp_to_sql(after.0), STEP_ROWS];
        let shares = self.db.query_all(sql, values, |row| {
            Ok((Inode(row.get(0)?), Share { access: row.get(1)?, deny: row.get(2)? }))
        })?;
        Ok(Body::Shares(shares))
    }

    pub(crate) fn remove_share(&self, inode: Inode, client: u64) -> Result {
        self.db.execute("DELETE FROM shares WHERE inode = ? AND client = ?", [inode.0, client])?;
        Ok(())
    }

    /// The volume's last leader may have known only the first format. That one closed files, and left their share reservations behind.
    pub(crate) fn remove_orphaned_shares(&self) -> Result {
        let sql = "DELETE FROM shares WHERE NOT EXISTS
            (SELECT 1 FROM opens o WHERE o.inode = shares.inode AND o.client = shares.client)";
        self.db.execute(sql, [])?;
        Ok(())
    }
}
