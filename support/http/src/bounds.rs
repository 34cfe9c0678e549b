//! The memory and time that one connection may take.

use std::time::Duration;

/// A connection's buffer in each direction, and so the longest request line with its headers.
pub const BUFFER_BYTES: usize = 64 << 10;
/// The timeout for a TLS handshake, for a request's headers, for each part of its body, and for an idle connection.
pub const RECEIVE_TIME: Duration = Duration::from_secs(30);
/// How long a client may leave a response unread.
pub const SEND_TIME: Duration = Duration::from_secs(60);
/// How long input is discarded after an error, so that the response reaches the client.
pub const LINGER_TIME: Duration = Duration::from_secs(5);
