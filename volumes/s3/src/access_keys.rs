//! The access keys of a store's users.

use crate::buckets::is_valid_name;
use crate::state::{Outcome, State};
use s3_protocol::{ACCESS_KEYS_MAX, AccessKey, Error, PAGE_MAX};
use volume::{Result, Row, params, require};

pub(crate) fn read_access_key(row: &Row<'_>) -> rusqlite::Result<AccessKey> {
    let (id, secret, user, may_create_buckets, created_ms) = row.try_into()?;
    Ok(AccessKey { id, secret, user, may_create_buckets, created_ms })
}

impl State {
    pub(crate) fn access_key(&self, id: &str) -> Result<Option<AccessKey>> {
        self.db.query_row("SELECT * FROM access_keys WHERE id = ?", [id], read_access_key)
    }

    /// Lists a page of access keys, without their secrets.
    pub(crate) fn access_keys(&self, user: Option<&str>, after: &str) -> Result<Vec<AccessKey>> {
        let sql = "SELECT id, '', user, may_create, created FROM access_keys WHERE id > ?1 AND user = coalesce(?2, user) LIMIT ?3";
        self.db.query_all(sql, params![after, user, PAGE_MAX], read_access_key)
    }

    pub(crate) fn add_access_key(&mut self, key: &AccessKey) -> Outcome {
        for name in [&key.id, &key.secret, &key.user] {
            require(is_valid_name(name), Error::Invalid)?;
        }
        require(self.access_key(&key.id)?.is_none(), Error::Exists)?;
        let count = self.db.query_u64("SELECT count(*) FROM access_keys", [])?.unwrap_or(0);
        require(count < ACCESS_KEYS_MAX, Error::TooMany)?;

        if self.config.limits.is_pool_full && !self.needs_access_key(&key.user)? {
            self.require_free_pool()?;
        }

        let values = params![key.id, key.secret, key.user, key.may_create_buckets, self.now_ms()];
        self.db.execute("INSERT INTO access_keys VALUES (?, ?, ?, ?, ?)", values)?;
        Ok(())
    }

    /// Whether a user gets a further key although there is no space: the owner of a bucket needs one in order to delete, and every user
    /// needs a second one in order to rotate the first.
    fn needs_access_key(&self, user: &str) -> Result<bool> {
        Ok(match self.access_keys(Some(user), "")?.as_slice() {
            [] => !self.buckets.list(Some(user), "", "", 1).is_empty(),
            [_] => true,
            _ => false,
        })
    }

    pub(crate) fn remove_access_key(&mut self, id: &str) -> Outcome {
        let deleted = self.db.execute("DELETE FROM access_keys WHERE id = ?", [id])?;
        require(deleted > 0, Error::NoSuchAccessKey)
    }
}
