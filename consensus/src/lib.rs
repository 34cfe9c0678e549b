//! `consensus`: the metadata store. A Raft group of 1, 3, 5 or 7 voters inside the storage processes
//! holds an ordered map of keys to JSON values with revisions, transactions, leases and watches.
//!
//! [`MetaNode`] is a synchronous state machine over the environment's traits: its owner hands in disk
//! completions, ticks, messages and requests, calls `flush`, and takes outputs with `poll`.
//!
//! | module | job |
//! |---|---|
//! | `node` | the phases of a voter. Start reading here |
//! | `running`, `waiting`, `stalled` | a voter with a state, without one, and with a failed disk |
//! | `journal`, `region` | the durable log and snapshots; a group's first state |
//! | `machine`, `kv`, `members`, `leap` | the replicated state |
//! | `leader` | what only a leader knows: pending proposals, and the deadlines of leases |
//! | `requests`, `reads`, `transfer` | requests, linearizable reads and snapshots in flight |
//! | `codec`, `check`, `guard`, `memlog` | messages, their validation, and the adapters to the crate `raft` |
//! | `bounds` | every limit |
//!
//! `docs/internals/metadata.md` says what is guaranteed.

#![forbid(unsafe_code)]

pub mod bounds;
mod check;
pub mod codec;
mod context;
mod error;
mod group;
mod guard;
mod journal;
mod kv;
mod leader;
mod leap;
mod machine;
mod members;
mod memlog;
mod node;
pub mod planted;
mod position;
mod reader;
mod reads;
pub mod region;
mod requests;
mod running;
mod stalled;
mod status;
#[cfg(test)]
mod tests;
mod transfer;
mod waiting;

pub use bounds::META_TICK_MS;
pub use context::{MetaConfig, MetaOutput};
pub use error::{MetaError, WaitReason};
pub use group::{GROUP_KEY, Group};
pub use kv::{Item, Items, Kv, difference};
pub use leap::{LEAPS, Leap};
pub use members::{KnownVoters, VOTERS_KEY};
pub use node::MetaNode;
pub use status::{DiskPace, MetaCounters, MetaStatus, MetaUsage, Standing};

/// The stored formats, for the fuzzer (`tests/sim/decoders`) and its first inputs.
pub mod internals {
    pub use crate::journal::blocks::{
        Anchor, Geometry, HardState, LOG_PAYLOAD_BYTES, LogRecord, SnapshotHeader, Superblock,
        decode_log_block, encode_batch,
    };
    pub use crate::journal::recover::{ReadableBlocks, recover};
    pub use crate::machine::StateMachine;
    pub use crate::machine::image::{ImageParts, decode as decode_image, encode as encode_image};
    pub use crate::members::Members;
    pub use crate::reader::Reader;
}
