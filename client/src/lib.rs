//! `client`: images of one cluster as a state machine without threads, sockets or clocks.
//!
//! `ClientCore` keeps a map of the placement groups it needs, splits operations at object borders, sends
//! each part to the core that is the PG's primary, and sends it again until it is answered. Overlapping
//! operations of one client are performed in the order of submission, others in any order; every
//! completion means durable (`docs/internals/client.md`).
//!
//! This room may know `wire`, `placement` and the traits of `reactor`. The simulator drives it as it is;
//! `client/native` puts it on a real network and behind a C interface.
//!
//! Start reading at `core`, then `io` (acceptance and order), `send`, `reply`; `control` and `map` are how
//! it knows the cluster.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod classes;
mod control;
mod core;
mod error;
mod fence;
mod hold;
mod io;
mod map;
mod me;
mod near;
#[doc(hidden)]
pub mod offload;
mod op;
mod open;
mod options;
mod order;
mod parent_read;
mod part;
mod peer;
mod pin;
#[cfg(feature = "planted")]
pub mod planted;
mod reply;
mod scan;
mod send;
mod share;
mod slab;
mod spread;
mod stall_reports;
mod stalled_operations;
mod stalls;
mod successor;
mod tenants;
mod throttle;
mod usage;
mod volume;
mod watch;
mod window;
mod worker;
mod zeroes;

pub use self::core::ClientCore;
pub use error::{AdminError, IoError, SubmitError, parse_refusal};
pub use hold::{FencingToken, PreviousHolders};
pub use io::Counters;
pub use near::Host;
pub use op::{AdminDone, AdminTicket, ImageHandle, ImageInfo, IoDone, Op, Ticket};
pub use options::{
    FAULT_TRIES_MAX, IMAGES_MAX, IN_FLIGHT_MAX, MAX_IO_BYTES, OPS_MAX, OnNoSpace, OpenMode, Options,
    PARTS_MAX,
};
pub use peer::IDLE_CONNECTION_MS;
pub use pin::Pin;
pub use placement::Program;
pub use scan::{ImageScan, ScanResult, ScanWindow, Space};
pub use stalls::{StallNote, StallTimer};
pub use usage::{CLASSES, ImageUsage, Usage, Work, class_end_ns};
pub use wire::layers::Question;
