//! The keys that stand between a master key and the keys of objects.

use crate::secret::{Secret, random};
use crate::{Error, MasterKey, MasterKeys};
use s3_protocol::{KeyId, SealedStoreKey};

pub struct StoreKey {
    pub(crate) id: KeyId,
    pub(crate) secret: Secret,
}

impl StoreKey {
    pub fn generate() -> Result<Self, Error> {
        Ok(Self { id: KeyId(random()?), secret: Secret::generate()? })
    }

    pub fn seal(&self, master: &MasterKey) -> Result<SealedStoreKey, Error> {
        Ok(SealedStoreKey {
            id: self.id,
            master: master.id(),
            sealed: master.secret.seal(&self.secret, &self.id.0)?,
        })
    }

    pub fn open(sealed: &SealedStoreKey, masters: &MasterKeys) -> Result<Self, Error> {
        let master = masters.find(sealed.master)?;
        Ok(Self { id: sealed.id, secret: master.secret.open(&sealed.sealed, &sealed.id.0)? })
    }
}
