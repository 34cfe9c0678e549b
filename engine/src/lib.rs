//! `engine`: the data core of a node. It owns slices (crate `store`) and takes part in the placement groups
//! whose members they are: as primary it orders and replicates client operations, as member it follows.
//!
//! A PG's record in the metadata store is the configuration; the control core sends it here with every
//! change (`msg`), and everything done carries its epoch. Members obey one primary per epoch; a primary
//! serves only while its node's lease lasts, and only after all acting members have promised its epoch and
//! have been compared with it.
//!
//! It may know `wire`, `placement`, `store`, `erasure` and `reactor`'s traits. Imports run one way: from `core` (the loop, and
//! all that needs a table of PGs) to `primary`, and from both to the files beside them. A file of `core` drives the rules of its namesake.
//!
//! | to learn about | read |
//! |---|---|
//! | the loop, and what all PGs use | `core`, `shared` |
//! | the ways to a primary | `core::admission`, `core::route` |
//! | the data path, peering, recovery and scrub of one PG | `primary` |
//! | the other side of each | `core::member` |
//! | changes that are sent again | `dedup`, `horizon` |
//! | the step from one record to the next | `core::config_change` |
//! | background work beside clients | `rounds`, `share` |
//! | questions about an image, and what removals leave | `image_scan`, `scan_cursors`, `core::orphans` |
//! | disks, and their failures | `slices`, `disk_health`, `stalls`, `reopen` |
//! | erasure-coded pools | `primary::coded`, `shards`, `stable`, `stripe` |
//!
//! Two names recur. `at: usize` is the index of a slice in `Shared::slices`, which never shrinks. A `Key` names an entry of a
//! `Slab`, and stops resolving when that entry is removed: this is how late replies and completions are recognised.

#![forbid(unsafe_code)]

mod compaction;
mod config;
mod core;
mod dedup;
mod disk_health;
mod fairness;
mod fullness;
mod gather;
mod hash;
mod holds;
mod horizon;
mod image_scan;
mod images;
mod inventory;
mod layers;
pub mod load;
mod local_member;
mod loop_lag;
mod member_set;
mod memory;
pub mod metrics;
pub mod msg;
mod noted_crc;
mod op;
mod payload;
mod peer;
mod pg_state;
pub mod planted;
mod primary;
mod reach;
mod read_quota;
mod reopen;
mod rights;
mod rounds;
mod scan_cursors;
mod sealed;
mod session;
mod shards;
mod share;
mod shared;
mod slab;
mod slices;
mod stable;
mod stalls;
mod stripe;
#[cfg(test)]
mod tests;
mod ticket;
mod vote;

pub use crate::core::DataCore;
pub use config::{
    DISK_PROBE_S, DISK_TIMEOUT_S, DataCoreConfig, ScrubRate, SliceConfig, TOMBSTONES_S, WINDOW_OBJECTS,
};
pub use dedup::ORIGINS_PER_PG_MAX;
pub use memory::MemoryBudget;
pub use msg::{MeshMessage, ToControl, ToData};
pub use pg_state::{PgFlags, PgState};
pub use planted::Planted;
pub use primary::peering::{decode as decode_digests, encode as encode_digests};
pub use share::Spindle;
