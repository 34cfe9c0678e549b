//! The encoding of messages and stored records. It is postcard, which identifies fields and variants by their position.

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::convert::Infallible;

/// Most messages fit into this many bytes, and so need only one allocation.
const INITIAL_CAPACITY: usize = 256;

/// A value's `Serialize` implementation has failed, or has used a form that postcard lacks.
#[derive(Debug, thiserror::Error)]
#[error("a value cannot be encoded: {0}")]
pub struct EncodeError(postcard::SerializerError<Infallible, Infallible>);

pub fn encode(value: &impl Serialize) -> Result<Vec<u8>, EncodeError> {
    postcard::serialize_with_flavor(value, Vec::with_capacity(INITIAL_CAPACITY)).map_err(EncodeError)
}

/// Returns `None` unless the bytes begin with a `T`. What follows it is ignored, so that later releases can append to a record.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes).ok()
}
