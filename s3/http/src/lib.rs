//! `s3_http`: S3's requests and answers.
//!
//! `connection` runs HTTP and TLS. `endpoint` takes each request through its route, its signature and its rights to one of the
//! operations, which speak to the store through `s3_gateway`. Nothing about a key or a bucket is remembered between requests.
//! `bounds` has what a client can make a gateway keep. What is not implemented is refused, and never ignored.

mod access;
mod answer;
mod bounds;
mod bucket;
mod call;
mod checksum;
mod chunked;
mod connection;
mod copy;
mod cors;
mod counts;
mod delete;
mod details;
mod endpoint;
mod failure;
mod form;
mod form_data;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod lifecycle;
mod list;
mod lock;
mod multipart;
mod payload;
mod policy;
mod read;
mod request;
mod route;
mod signature;
mod tags;
mod time;
mod tls;
mod write;
mod xml;

pub use connection::{Link, Site, Unwelcome, serve_connection};
pub use counts::{Counts, Figures};
pub use endpoint::Endpoint;
pub use tls::{Tls, TlsError};
