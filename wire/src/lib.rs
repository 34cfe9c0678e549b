//! `wire`: everything that crosses a core, a socket or a disk under a name both ends agree on.
//!
//! | modules | subject |
//! |---|---|
//! | `id`, `status` | identifiers, units and outcomes |
//! | `frame`, `prelude` | the frame header, and the part of it that is the same in every protocol version |
//! | `entry`, `layers`, `shard` | lists in payloads, snapshots and clones, and the shards of coded objects |
//! | `crc` | block checksums |
//! | `control`, `subscription`, `query`, `pages` | the control plane |
//! | `release` | this release, and the oldest one that may run beside it |
//! | `access` | keys and rights |
//! | `layout`, `fields` | helpers for little-endian and big-endian layouts |
//!
//! This crate depends on no other of the workspace, and does no I/O.
//!
//! Start reading at `frame`: a connection is a sequence of frames, and a frame is a 104-byte header,
//! its checksums, and a payload. `docs/internals/wire.md` describes the same bytes for people.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod access;
pub mod control;
pub mod crc;
pub mod entry;
pub mod fields;
pub mod frame;
pub mod id;
mod in_flight;
pub mod layers;
pub mod layout;
pub mod pages;
pub mod prelude;
pub mod query;
pub mod release;
pub mod resend;
pub mod shard;
pub mod status;
pub mod stripe_query;
pub mod subscription;

pub use crc::{BlockCrcs, block_crc};
pub use entry::{Holds, ListEntry, LookupEntry, OriginEntry, StableEntry, VerifyEntry};
pub use frame::{FrameKind, HEADER_BYTES, Header, HeaderError, ListOrder};
pub use id::*;
pub use in_flight::InFlightBound;
pub use release::Release;
pub use status::Status;
