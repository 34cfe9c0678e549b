//! HTTP connections and TLS, for S3 and the API. Each of them implements [`Site`].

pub mod bounds;
mod connection;
mod tls;

pub use connection::{Link, RejectReason, Site, serve_connection};
pub use tls::{Tls, TlsError};
