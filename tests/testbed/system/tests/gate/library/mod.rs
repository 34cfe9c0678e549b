//! The client library against real nodes: from Rust in the caller's thread and with a thread of its own, from C,
//! and from fio.

mod blocking;
mod c_program;
mod fio;
#[path = "../../../../../../client/native/examples/first_block.rs"]
#[allow(dead_code, reason = "its `main` runs only in the example's own program")]
mod first_block;
mod holds;
mod near;
mod nonblocking;
mod verification;

const MIB: u64 = 1 << 20;
