//! `drystone`: images of a Drystone cluster, on a real network, for Rust and C programs.
//!
//! `Client` puts `client::ClientCore` on the reactor's loop with TCP, in the caller's thread: submit,
//! poll, and an eventfd to wait on; no other thread, no wake-up. Use several in several threads.
//! `blocking` is a convenience on top, with a thread of its own. `capi` is the C interface, whose header
//! `include/drystone.h` is generated from it. `docs/internals/client.md` has the rules of ordering and failure.
//!
//! This room may know `client`, `wire`, `reactor` and the transports. Start reading at `nonblocking`.

#![warn(missing_docs)]

mod addresses;
pub mod blocking;
pub mod capi;
mod errno;
mod key;
mod nonblocking;
mod own_node;

pub use addresses::{AddressError, DEFAULT_CONTROL_PORT, NodeAddresses};
pub use client::{
    AdminDone, AdminError, AdminTicket, Counters, FencingToken, IMAGES_MAX, ImageHandle, ImageInfo,
    ImageScan, ImageUsage, IoDone, IoError, MAX_IO_BYTES, OPS_MAX, OnNoSpace, Op, OpenMode, Options,
    Question, ScanResult, ScanWindow, Space, SubmitError, Ticket, Usage, Work,
};
pub use key::{KeySource, KeySourceError};
pub use net_rdma::{Choice as TransportChoice, ChoiceError as TransportChoiceError};
pub use nonblocking::{Client, Hosting, this_host, this_program};
#[doc(hidden)]
pub use own_node::OwnNode;
pub use reactor::IoBuf;
pub use reactor::backend::CoreError;
pub use wire::access::{Denial, Key, KeyError};
pub use wire::control::{Change, Compare, KeyValue, MetaReply, MetaRequest, Write};
pub use wire::{BLOCK_BYTES, Layer};
