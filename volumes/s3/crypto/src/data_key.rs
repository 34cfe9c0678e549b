//! The key of one object.
//!
//! Its sealed form begins with a byte that says what has sealed it: 1 for a store key, whose id of 8 bytes follows, and 2 for the
//! client's key. Then comes the sealed secret, with those bytes as its context. It does not depend on the object's name, so a copy
//! can share it.

use crate::secret::{KEY_BYTES, Secret};
use crate::{Error, StoreKey};
use ring::aead::LessSafeKey;
use s3_protocol::KeyId;
use std::rc::Rc;

const BY_STORE: u8 = 1;
const BY_CUSTOMER: u8 = 2;

/// The key that a client sends with SSE-C. It is never stored.
#[derive(Clone)]
pub struct CustomerKey(Secret);

impl CustomerKey {
    pub fn new(bytes: [u8; KEY_BYTES]) -> Self {
        Self(Secret(bytes))
    }
}

/// Which key opens a sealed [`DataKey`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SealedBy {
    Store(KeyId),
    Customer,
}

impl SealedBy {
    pub fn of(sealed: &[u8]) -> Result<Self, Error> {
        match sealed.split_first() {
            Some((&BY_STORE, rest)) => {
                Ok(Self::Store(KeyId(*rest.first_chunk().ok_or(Error::NotAuthentic)?)))
            }
            Some((&BY_CUSTOMER, _)) => Ok(Self::Customer),
            _ => Err(Error::NotAuthentic),
        }
    }
}

/// A key that seals those of objects.
#[derive(Clone, Copy)]
pub enum KeyWrapper<'a> {
    Store(&'a StoreKey),
    Customer(&'a CustomerKey),
}

impl KeyWrapper<'_> {
    fn prefix(&self) -> Vec<u8> {
        match self {
            Self::Store(key) => [&[BY_STORE], key.id.0.as_slice()].concat(),
            Self::Customer(_) => vec![BY_CUSTOMER],
        }
    }

    fn secret(&self) -> &Secret {
        match self {
            Self::Store(key) => &key.secret,
            Self::Customer(key) => &key.0,
        }
    }
}

/// Clones refer to the same key.
#[derive(Clone)]
pub struct DataKey {
    secret: Secret,
    pub(crate) cipher: Rc<LessSafeKey>,
}

impl DataKey {
    fn new(secret: Secret) -> Result<Self, Error> {
        Ok(Self { cipher: Rc::new(secret.cipher("data", &[])?), secret })
    }

    pub fn generate() -> Result<Self, Error> {
        Self::new(Secret::generate()?)
    }

    pub fn seal(&self, wrapper: KeyWrapper<'_>) -> Result<Vec<u8>, Error> {
        let prefix = wrapper.prefix();
        let sealed = wrapper.secret().seal(&self.secret, &prefix)?;
        Ok([prefix, sealed].concat())
    }

    pub fn open(sealed: &[u8], wrapper: KeyWrapper<'_>) -> Result<Self, Error> {
        let prefix = wrapper.prefix();
        let sealed = sealed.strip_prefix(prefix.as_slice()).ok_or(Error::NotAuthentic)?;
        Self::new(wrapper.secret().open(sealed, &prefix)?)
    }

    /// An ETag in place of an MD5, with which nobody who lacks the key can confirm a guess at the data.
    pub fn conceal_md5(&self, md5: [u8; 16]) -> [u8; 16] {
        self.secret.derive("etag", &md5)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_key_opens_a_sealed_one_and_every_bit_counts() {
        let key = DataKey::generate().unwrap();
        let store_key = StoreKey::generate().unwrap();
        let customer = CustomerKey::new([1; KEY_BYTES]);
        let stranger = CustomerKey::new([2; KEY_BYTES]);

        for wrapper in [KeyWrapper::Store(&store_key), KeyWrapper::Customer(&customer)] {
            let sealed = key.seal(wrapper).unwrap();
            assert_eq!(DataKey::open(&sealed, wrapper).unwrap().secret.0, key.secret.0);
            assert!(DataKey::open(&sealed, KeyWrapper::Customer(&stranger)).is_err());

            for index in 0..sealed.len() {
                let mut altered = sealed.clone();
                altered[index] ^= 1;
                assert!(DataKey::open(&altered, wrapper).is_err(), "byte {index}");
                assert!(DataKey::open(&sealed[..index], wrapper).is_err(), "{index} bytes");
            }
        }
    }
}
