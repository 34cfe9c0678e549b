//! Keys as bytes, and how one is sealed with another.
//!
//! A sealed key is a random salt of 32 bytes, the ciphertext, and a tag. The cipher's key is derived from the outer key and the salt.
//! It is used only once, so the nonce can be constant, and an outer key can seal any number of keys.

use crate::Error;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac::{self, HMAC_SHA256};
use ring::rand::{SecureRandom, SystemRandom};

pub(crate) const KEY_BYTES: usize = 32;
const SALT_BYTES: usize = 32;

pub(crate) fn random<const BYTES: usize>() -> Result<[u8; BYTES], Error> {
    let mut bytes = [0; BYTES];
    SystemRandom::new().fill(&mut bytes).map_err(|_| Error::NoRandomness)?;
    Ok(bytes)
}

/// It has no `Debug`, so that it cannot end up in a log.
#[derive(Clone)]
pub(crate) struct Secret(pub [u8; KEY_BYTES]);

impl Secret {
    pub(crate) fn generate() -> Result<Self, Error> {
        random().map(Self)
    }

    /// Derives bytes that reveal nothing of the secret, or of what is derived for another purpose.
    pub(crate) fn derive<const BYTES: usize>(&self, purpose: &str, input: &[u8]) -> [u8; BYTES] {
        const { assert!(BYTES <= KEY_BYTES) };

        let message = [purpose.as_bytes(), b"\0", input].concat();
        let tag = hmac::sign(&hmac::Key::new(HMAC_SHA256, &self.0), &message);
        let mut bytes = [0; BYTES];
        bytes.copy_from_slice(&tag.as_ref()[..BYTES]);
        bytes
    }

    pub(crate) fn cipher(&self, purpose: &str, input: &[u8]) -> Result<LessSafeKey, Error> {
        let bytes: [u8; KEY_BYTES] = self.derive(purpose, input);
        let key = UnboundKey::new(&AES_256_GCM, &bytes).map_err(|_| Error::NotAuthentic)?;
        Ok(LessSafeKey::new(key))
    }

    /// Seals another secret. The same context is needed to open it.
    pub(crate) fn seal(&self, inner: &Self, context: &[u8]) -> Result<Vec<u8>, Error> {
        let salt: [u8; SALT_BYTES] = random()?;
        let nonce = Nonce::assume_unique_for_key([0; NONCE_LEN]);

        let mut ciphertext = inner.0.to_vec();
        self.cipher("seal", &salt)?
            .seal_in_place_append_tag(nonce, Aad::from(context), &mut ciphertext)
            .map_err(|_| Error::NotAuthentic)?;
        Ok([&salt, ciphertext.as_slice()].concat())
    }

    pub(crate) fn open(&self, sealed: &[u8], context: &[u8]) -> Result<Self, Error> {
        let (salt, ciphertext) = sealed.split_at_checked(SALT_BYTES).ok_or(Error::NotAuthentic)?;
        let nonce = Nonce::assume_unique_for_key([0; NONCE_LEN]);

        let mut bytes = ciphertext.to_vec();
        let inner = self
            .cipher("seal", salt)?
            .open_in_place(nonce, Aad::from(context), &mut bytes)
            .map_err(|_| Error::NotAuthentic)?;
        (&*inner).try_into().map(Self).map_err(|_| Error::NotAuthentic)
    }
}
