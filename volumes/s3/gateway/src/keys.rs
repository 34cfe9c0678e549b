//! The keys of objects that the server encrypts. Store keys are fetched for each request, so a change takes effect at once.

use crate::Store;
use s3_crypto::{DataKey, KeyWrapper, MasterKeys, SealedBy, StoreKey};
use s3_protocol::{Error, KeyId, KeySelection, Op, SealedStoreKey};

/// Why an object's key cannot be sealed or opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum KeyError {
    #[error(transparent)]
    Store(#[from] Error),
    #[error(transparent)]
    Crypto(#[from] s3_crypto::Error),
    #[error("the object is encrypted with a key that only its client has")]
    NeedsCustomerKey,
    #[error("the store has lost the key that the object needs")]
    StoreKeyLost,
}

impl Store {
    async fn store_keys(&self, selection: KeySelection) -> Result<Vec<SealedStoreKey>, Error> {
        self.call(Op::StoreKeys(selection)).await
    }

    /// The master key that the store needs, if it has ever used one.
    pub async fn master_key_id(&self) -> Result<Option<KeyId>, Error> {
        let keys = self.store_keys(KeySelection::Newest).await?;
        Ok(keys.first().map(|key| key.master))
    }

    /// All sealed keys, the oldest first.
    pub async fn all_store_keys(&self) -> Result<Vec<SealedStoreKey>, Error> {
        self.store_keys(KeySelection::All).await
    }

    /// The master keys that rotations have replaced, as far as the leader knows.
    pub async fn former_master_keys(&self) -> Result<Vec<KeyId>, Error> {
        self.call(Op::FormerMasterKeys).await
    }

    /// The key that seals those of new objects. The first use creates it, under the newest of the master keys.
    pub async fn current_store_key(&self, masters: &MasterKeys) -> Result<StoreKey, KeyError> {
        loop {
            if let Some(sealed) = self.store_keys(KeySelection::Newest).await?.first() {
                return Ok(StoreKey::open(sealed, masters)?);
            }

            let first = StoreKey::generate()?.seal(masters.newest()?)?;
            match self.call::<()>(Op::SetStoreKeys(vec![first])).await {
                // If another gateway has been faster, its key counts.
                Ok(()) | Err(Error::Changed) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Opens an object's key that was sealed with a store key.
    pub async fn open_data_key(&self, sealed: &[u8], masters: &MasterKeys) -> Result<DataKey, KeyError> {
        let SealedBy::Store(id) = SealedBy::of(sealed)? else { return Err(KeyError::NeedsCustomerKey) };

        let found = self.store_keys(KeySelection::Only(id)).await?;
        let store_key = StoreKey::open(found.first().ok_or(KeyError::StoreKeyLost)?, masters)?;
        Ok(DataKey::open(sealed, KeyWrapper::Store(&store_key))?)
    }

    /// Seals all store keys with the newest of the master keys. New objects get a new store key, so that the former master key
    /// does not open them even together with an old snapshot.
    pub async fn rotate_master_key(&self, masters: &MasterKeys) -> Result<(), KeyError> {
        let master = masters.newest()?;

        let mut keys = Vec::new();
        for sealed in self.store_keys(KeySelection::All).await? {
            keys.push(StoreKey::open(&sealed, masters)?.seal(master)?);
        }
        keys.push(StoreKey::generate()?.seal(master)?);

        Ok(self.call(Op::SetStoreKeys(keys)).await?)
    }
}
