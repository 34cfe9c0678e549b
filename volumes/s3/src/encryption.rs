//! The leader's part in encryption: it keeps the store's sealed keys, and refuses plaintext where ciphertext belongs.
//!
//! Gateways encrypt and decrypt. The leader never has a key that it could use.

use crate::CONTENTS;
use crate::state::{Outcome, State};
use s3_protocol::{
    BucketId, Details, ENCRYPTION, Error, KeyId, KeySelection, NAME_BYTES_MAX, STORE_KEYS_MAX, SealedStoreKey,
};
use volume::{Database, Device, Result, Row, params, require};

/// A setting with this prefix and the ID of a master key says that a rotation has replaced that key. Each adds a store key, too, which
/// bounds their number.
const FORMER_MASTER_PREFIX: &str = "former master key ";

fn read_store_key(row: &Row<'_>) -> rusqlite::Result<SealedStoreKey> {
    Ok(SealedStoreKey { id: KeyId(row.get(1)?), master: KeyId(row.get(2)?), sealed: row.get(3)? })
}

/// Reads the sealed keys of a store.
pub fn read_store_keys(db: &Database, selection: KeySelection) -> Result<Vec<SealedStoreKey>> {
    match selection {
        KeySelection::Newest => {
            db.query_all("SELECT * FROM store_keys ORDER BY position DESC LIMIT 1", [], read_store_key)
        }
        KeySelection::Only(id) => {
            db.query_all("SELECT * FROM store_keys WHERE id = ?", [id.0], read_store_key)
        }
        KeySelection::All => db.query_all("SELECT * FROM store_keys ORDER BY position", [], read_store_key),
    }
}

/// Reads the sealed keys of a store that no leader is changing, such as a snapshot.
pub fn store_keys_on(device: Box<dyn Device>) -> Result<Vec<SealedStoreKey>> {
    let db = Database::open_snapshot(device, &CONTENTS)?;
    read_store_keys(&db, KeySelection::All)
}

impl State {
    pub(crate) fn former_master_keys(&self) -> Result<Vec<KeyId>> {
        let sql = "SELECT unhex(substr(name, length(?1) + 1)) FROM settings WHERE name GLOB ?1 || '*'";
        self.db.query_all(sql, [FORMER_MASTER_PREFIX], |row| row.get(0).map(KeyId))
    }

    pub(crate) fn set_store_keys(&mut self, keys: &[SealedStoreKey]) -> Outcome {
        let existing = read_store_keys(&self.db, KeySelection::All)?;
        let (_, resealed) = keys.split_last().ok_or(Error::Invalid)?;
        require(keys.len() <= STORE_KEYS_MAX, Error::TooMany)?;
        require(keys.iter().all(|key| key.sealed.len() <= NAME_BYTES_MAX), Error::Invalid)?;
        // No key is ever dropped, since its objects would go with it.
        require(resealed.iter().map(|key| key.id).eq(existing.iter().map(|key| key.id)), Error::Changed)?;

        self.use_third_format()?;
        if let Some(former) = existing.last() {
            self.db.set(&format!("{FORMER_MASTER_PREFIX}{}", former.master), 1)?;
        }

        self.db.execute("DELETE FROM store_keys", [])?;
        for key in keys {
            let values = params![key.id.0, key.master.0, key.sealed];
            self.db.execute("INSERT INTO store_keys VALUES (NULL, ?, ?, ?)", values)?;
        }

        // The former master key may be destroyed next, so the loss of the log must not undo this.
        self.db.request_checkpoint();
        Ok(())
    }

    fn encrypts_by_default(&self, bucket: BucketId) -> Result<bool> {
        let Ok(cached) = self.buckets.get(bucket) else { return Ok(false) };
        Ok(self.document(cached, ENCRYPTION)?.is_some())
    }

    /// Refuses a new version or upload that began before its bucket got a default.
    pub(crate) fn check_encryption(&self, bucket: BucketId, details: &Details) -> Outcome {
        require(details.is_encrypted() || !self.encrypts_by_default(bucket)?, Error::Changed)
    }
}
