//! The client library against real nodes: from Rust in the caller's thread and with a thread of its own, and
//! from C.

mod blocking;
mod c_program;
#[path = "../../../client/native/examples/first_block.rs"]
#[allow(dead_code, reason = "its `main` runs only in the example's own program")]
mod first_block;
mod nonblocking;

const MIB: u64 = 1 << 20;
