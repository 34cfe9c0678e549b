//! HTTP connections and TLS, for S3 and the API. Each of them implements [`RequestHandler`].

pub mod bounds;
mod connection;
mod tls;

pub use connection::{ConnectionState, RejectReason, RequestHandler, serve_connection};
pub use tls::{Tls, TlsError};
