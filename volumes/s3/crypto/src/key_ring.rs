//! The keys with which a command opens encrypted objects without their store's leader.

use crate::{DataKey, Error, KeyWrapper, MasterKeys, SealedBy, StoreKey};
use s3_protocol::SealedStoreKey;

#[derive(Default)]
pub struct KeyRing {
    /// Each is also tried as a client's key.
    pub given: MasterKeys,
    pub store_keys: Vec<SealedStoreKey>,
}

impl KeyRing {
    /// Opens an object's key, or says why that cannot be done.
    pub fn open(&self, sealed: &[u8]) -> Result<DataKey, String> {
        let SealedBy::Store(id) = SealedBy::of(sealed).map_err(|why| why.to_string())? else {
            let mut opened =
                self.given.as_customer_keys().map(|key| DataKey::open(sealed, KeyWrapper::Customer(&key)));
            let missing =
                "it is encrypted with its client's key: add that as a line to the file of --master-key";
            return opened.find_map(Result::ok).ok_or_else(|| missing.to_owned());
        };

        let store_key =
            self.store_keys.iter().find(|key| key.id == id).ok_or("the store has lost its key")?;
        let opened = StoreKey::open(store_key, &self.given)
            .and_then(|key| DataKey::open(sealed, KeyWrapper::Store(&key)));
        opened.map_err(|why| match why {
            Error::LacksMasterKey(id) => {
                format!("it is encrypted: give the file with master key {id} to --master-key")
            }
            other => other.to_string(),
        })
    }
}
