//! The memory and time that one connection may take.

use std::time::Duration;

/// A connection's buffer in each direction, and so the longest request line with its headers.
pub const BUFFER_BYTES: usize = 64 << 10;
/// For a TLS handshake, for a request's headers, and for each part of its body. An idle connection lasts as long.
pub const RECEIVE_TIME: Duration = Duration::from_secs(30);
/// How long a client may leave an answer unread.
pub const SEND_TIME: Duration = Duration::from_secs(60);
/// How long a connection is kept that is only there to deliver an error.
pub const LINGER_TIME: Duration = Duration::from_secs(5);
