//! `s3_crypto`: the keys and the ciphertext of server-side encryption. All of it is AES-256-GCM.
//!
//! Each object has a random [`DataKey`], which encrypts its `packages`. That key is stored with the object, sealed with the client's
//! key (SSE-C) or with a [`StoreKey`] (SSE-S3). Store keys are stored too, sealed with a [`MasterKey`], which only gateways have. So a
//! change of the master key seals a few store keys again, and touches no object.

#![forbid(unsafe_code)]

mod data_key;
mod key_ring;
mod master;
mod packages;
#[cfg(test)]
mod released;
mod secret;
mod store_key;

pub use data_key::{CustomerKey, DataKey, KeyWrapper, SealedBy};
pub use key_ring::KeyRing;
pub use master::{MasterKey, MasterKeyError, MasterKeyFile, MasterKeys};
pub use packages::{PackageSealer, PackageSpan};
pub use store_key::StoreKey;

use s3_protocol::KeyId;

/// Why something cannot be encrypted or decrypted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    #[error("there is no master key")]
    NoMasterKey,
    #[error("the master key {0} is missing")]
    LacksMasterKey(KeyId),
    #[error("the key is wrong, or the encrypted bytes have been altered")]
    NotAuthentic,
    #[error("the system gives no random numbers")]
    NoRandomness,
}
