//! `s3_client`: the S3 client of the demonstration, the benchmarks and the tests.
//!
//! A [`Request`] is sent as it is, however wrong, and a [`Signer`] gives it a signature of version 4. The caller brings the connection
//! and the time, so both blocking and asynchronous programs can use it.
//!
//! The crate shares no code with `volumes/s3/http`. A mistake in the service's verification therefore shows in the tests, where shared code
//! would make the same mistake on both sides.

#![forbid(unsafe_code)]

mod request;
mod response;
mod signer;
#[cfg(test)]
mod tests;

pub use request::{ChunkSigning, Request, UNSIGNED_PAYLOAD, percent_encode};
pub use response::{Response, ResponseHead};
pub use signer::{Signer, sha256_hex, timestamp};
