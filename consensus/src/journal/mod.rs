//! The durable memory of a voter: its log and its snapshots, in a region of a disk.
//!
//! `blocks` has the layout. `open` reads or formats a region, `scan` says how much of its ring, and `recover` decides what the log
//! blocks mean. `writer` appends. `anchor` guards against the loss of adjacent blocks.

mod anchor;
mod anchorless_snapshot;

pub(crate) mod blocks;
mod io;
mod open;
pub(crate) mod recover;
mod reread;
mod scan;
mod writer;

pub(crate) use io::RegionLocation;
pub(crate) use open::{FillGrant, InitialState, OpenProgress, Opening, Recovered, RegionConfig};
pub(crate) use writer::{Journal, JournalEvent};
