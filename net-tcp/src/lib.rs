//! `net-tcp`: connections over kernel TCP, as a `Transport` of the reactor's production loop.
//!
//! `transport` routes one core's calls, completions and timeouts to its `listener`s and to the connections in its `table`. `conn` is
//! one connection's life, `recv` cuts the byte stream into frames, `send` gathers queued frames into few system calls, `zero_copy`
//! keeps the memory of large ones, `records` encrypts, and `socket` makes sockets.
//! Everything runs on the core's own ring: one receive and one send outstanding per connection.
//!
//! Payloads land block-aligned in the core's arena (or where `expect` said): copied once from the stream
//! buffer when they are small, received in place when they are large. Payload checksums are the
//! receiver's business; headers are checked here, and a stream that is not ours is closed.
//!
//! This room may know `wire` and `reactor`. Start reading at `transport`.

mod aligned;
mod congestion;
mod conn;
mod info;
mod listener;
mod op;
mod raw;
mod records;
mod recv;
mod send;
mod socket;
mod table;
mod transport;
mod zero_copy;

pub use congestion::{avoid_pacing, pace_if_distant};
pub use socket::{peer_process, prepare_for_failover};
pub use transport::TcpTransport;
pub use zero_copy::ZeroCopy;
