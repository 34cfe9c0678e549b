//! Share reservations. A client has one for each file, the union of those of its owners, which its gateway keeps apart.

use crate::node::Node;
use crate::state::{Outcome, STEP_ROWS, State, Stored, require};
use files_protocol::{Body, Credentials, Error, Inode, SECOND_FORMAT, Share};
use volume::params;

impl State {
    pub(crate) fn has_second_format(&self) -> bool {
        self.db.format() >= SECOND_FORMAT
    }

    /// The number of the client that asks about share reservations.
    fn share_holder(&self, who: &Credentials) -> Outcome<u64> {
        require(self.has_second_format() && self.place.snapshot.is_none(), Error::Unsupported)?;
        Ok(self.member(who.client)?.id)
    }

    pub(crate) fn test_share(&self, who: &Credentials, file: &Node, share: Share) -> Outcome<Body> {
        // Those of former clients are removed in steps, and count no longer.
        let sql = "SELECT 1 FROM shares s CROSS JOIN clients c ON c.id = s.client
            WHERE s.inode = ? AND s.client != ? AND (s.deny & ? OR s.access & ?) LIMIT 1";
        let conflict =
            self.db.number(sql, params![file.id.0, self.share_holder(who)?, share.access, share.deny])?;
        Ok(if conflict.is_some() { Body::ShareConflict } else { Body::None })
    }

    pub(crate) fn add_share(&mut self, who: &Credentials, file: &Node, share: Share) -> Outcome<Body> {
        if self.test_share(who, &file.regular()?, share)? == Body::ShareConflict {
            return Ok(Body::ShareConflict);
        }
        self.note_open(who, file)?;

        let sql = "INSERT INTO shares VALUES (?1, ?2, ?3, ?4)
            ON CONFLICT DO UPDATE SET access = access | ?3, deny = deny | ?4";
        self.db.run(sql, params![file.id.0, self.share_holder(who)?, share.access, share.deny])?;
        // One that denies nothing is an ordinary open, which its gateway repeats to the next leader.
        self.must_commit |= share.deny != 0;
        Ok(Body::None)
    }

    pub(crate) fn downgrade_share(&mut self, who: &Credentials, file: &Node, kept: Share) -> Outcome<Body> {
        let sql = "UPDATE shares SET access = access & ?, deny = deny & ? WHERE inode = ? AND client = ?";
        self.db.run(sql, params![kept.access, kept.deny, file.id.0, self.share_holder(who)?])?;
        // From now on the gateway repeats this, and no longer the open.
        self.must_commit = true;
        Ok(Body::None)
    }

    pub(crate) fn list_shares(&self, who: &Credentials, after: Inode) -> Outcome<Body> {
        let sql = "SELECT o.inode, s.access, s.deny FROM opens o CROSS JOIN shares s USING (inode, client)
            WHERE o.client = ? AND o.inode > ? ORDER BY o.inode LIMIT ?";
        let with = [self.share_holder(who)?, after.0.min(i64::MAX as u64), STEP_ROWS];
        let all = self.db.all(sql, with, |row| {
            Ok((Inode(row.get(0)?), Share { access: row.get(1)?, deny: row.get(2)? }))
        })?;
        Ok(Body::Shares(all))
    }

    pub(crate) fn remove_share(&self, inode: Inode, client: u64) -> Stored {
        if self.has_second_format() {
            self.db.run("DELETE FROM shares WHERE inode = ? AND client = ?", [inode.0, client])?;
        }
        Ok(())
    }

    /// A leader that knows only the first format closes files, and leaves their share reservations behind.
    pub(crate) fn remove_orphaned_shares(&self) -> Stored {
        if self.has_second_format() {
            let sql = "DELETE FROM shares WHERE NOT EXISTS
                (SELECT 1 FROM opens o WHERE o.inode = shares.inode AND o.client = shares.client)";
            self.db.run(sql, [])?;
        }
        Ok(())
    }
}
