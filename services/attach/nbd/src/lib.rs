//! `attach_nbd`: images for programs that know nothing of Drystone. It serves NBD, the protocol that QEMU, libvirt, fio and the
//! Linux kernel have clients for.
//!
//! `Attach` is a service that owns a `client::ClientCore`: connections that come to its listeners are its own, everything else
//! on its core is the client's. `handshake` is what a client asks before it uses an image, `transmission` what it does with it;
//! both are state machines that take bytes and give bytes. `proto` has the protocol's numbers, `limits` the bounds, `problem`
//! why a request fails, `bitmaps` finds the snapshots that a client wants to compare with. `block_status` and `listing` put
//! long answers together. `space_wait` keeps changes while the pool is full, also for `local`. `tls` lies beneath
//! connections that must prove a key. `routes` spreads images over several such services, one for each thread.
//!
//! This room may know `wire`, `placement`, `client` and the traits of `reactor`; `cli` puts it on sockets. Start reading at
//! `service`.

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod bitmaps;
mod block_status;
mod extents;
pub mod handshake;
pub mod inbox;
pub mod limits;
mod listing;
pub mod outbox;
pub mod problem;
pub mod proto;
pub mod routes;
mod service;
pub mod space_wait;
pub mod tls;
pub mod tokens;
pub mod transmission;

pub use service::{Attach, DEVICE_USER, Handover, LISTENER};
