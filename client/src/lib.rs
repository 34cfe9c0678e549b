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
//! Imports run one way, from the top of this table down. Start reading at `io`.
//!
//! | modules | what they own |
//! |---|---|
//! | `core` | the interface, the timer, and the routing of events |
//! | `open`, `hold`, `stalls`, `watch` | the procedures that talk to the metadata store |
//! | `context`, `subscriptions` | what those work on, and the keys that the map follows |
//! | `io`; `control`, `identity` | the data path; the control connection |
//! | `image`, `fence`, `peer` | the tables of open images and of data connections |
//! | `order`, `throttle`, `window`, `share` | when a part may go |
//! | `near`, `spread`, `scan`, `offload` | where it goes, and on which thread |
//! | `map`, `part`, `parent_read` | the cluster, and a part on its way |

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod bounds;
mod context;
mod control;
mod core;
mod error;
mod fence;
mod hold;
mod identity;
mod image;
mod index;
mod io;
mod list;
mod map;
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
#[doc(hidden)]
pub mod planted;
mod reach;
mod scan;
mod share;
mod slab;
mod spread;
mod stall_timer;
mod stalls;
mod stored_hold;
mod subscriptions;
mod throttle;
mod usage;
mod watch;
mod window;
mod zeroes;

pub use self::core::ClientCore;
pub use bounds::{FAULT_TRIES_MAX, IMAGES_MAX, IN_FLIGHT_MAX, MAX_IO_BYTES, OPS_MAX, PARTS_MAX};
pub use error::{AdminError, IoError, SubmitError};
pub use hold::HoldRecords;
pub use io::Counters;
pub use map::Host;
pub use op::{AdminDone, AdminTicket, ImageHandle, ImageInfo, IoDone, Op, Ticket};
pub use options::{OnNoSpace, OpenMode, Options};
pub use peer::IDLE_CONNECTION_MS;
pub use pin::{FencingToken, Pin, UserHistory};
pub use placement::Program;
pub use reach::LeaderNote;
pub use scan::{ImageScan, ScanResult, ScanWindow, Space};
pub use stall_timer::StallTimer;
pub use stalls::StallNote;
pub use stored_hold::Machine;
pub use usage::{CLASSES, ImageUsage, Usage, Work, class_end_ns};
pub use wire::layers::Question;
