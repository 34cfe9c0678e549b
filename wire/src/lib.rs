//! `wire`: everything that crosses a core, a socket or a disk under a name both ends agree on.
//!
//! Here live identifiers and units (`id`), the fixed frame header of every connection (`frame`), what of it stays the
//! same in every version (`prelude`), the lists that some carry (`entry`), block checksums (`crc`), the shards of coded objects (`shard`), the outcomes that cross the wire (`status`) and the messages of the
//! control plane (`control`), with the receiving side of a `subscription`, and keys (`access`). This room knows nobody; everybody knows it. It does no I/O.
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
pub mod layers;
pub mod layout;
pub mod pages;
pub mod prelude;
pub mod shard;
pub mod status;
pub mod subscription;

pub use crc::{BlockCrcs, block_crc};
pub use entry::{Holds, ListEntry, LookupEntry, OriginEntry, StableEntry, VerifyEntry};
pub use frame::{FrameKind, HEADER_BYTES, Header, HeaderError};
pub use id::*;
pub use status::Status;
