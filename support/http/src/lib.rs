//! HTTP connections, their limit and TLS, for S3 and the API. Each of them implements [`RequestHandler`].

#![forbid(unsafe_code)]

pub mod bounds;
mod connection;
mod evictable;
mod table;
mod tls;

pub use connection::{ConnectionState, RejectReason, RequestHandler, serve_connection};
pub use table::{ConnectionGroup, ConnectionSlot, ConnectionTable};
pub use tls::{Tls, TlsError};
