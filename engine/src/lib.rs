//! `engine`: the data core of a node. It owns slices (crate `store`) and takes part in the placement groups
//! whose members they are: as primary it orders and replicates client operations, as member it follows.
//!
//! A PG's record in the metadata store is the configuration; the control core sends it here with every
//! change (`msg`), and everything done carries its epoch. Members obey one primary per epoch; a primary
//! serves only while its node's lease lasts, and only after all acting members have promised its epoch and
//! have been compared with it.
//!
//! It may know `wire`, `placement`, `store` and `reactor`'s traits. Start reading at `core` (tables, routing),
//! then `append`, `commit` and `read` (the data path), `member` (the other side), `dedup` (changes sent
//! again), `config_change`, `activate`, `peering` and `listing` (from record to serving), `newest` (who wins where
//! copies differ), `recovery`, `push`, `priority`, `purge` and `scrub` (the background), which `share` keeps from getting in clients' way, `slices`
//! and `disk_health` (what a disk does, and when it goes).

mod activate;
mod append;
mod comeback;
mod commit;
mod config;
mod config_change;
mod core;
mod damage;
mod dedup;
mod disk_health;
mod fetch;
#[cfg(feature = "fuzzing")]
pub mod fuzz;
mod hash;
mod holds;
mod images;
mod listing;
mod member;
mod merge;
pub mod metrics;
pub mod msg;
mod newest;
mod op;
mod orphans;
mod own_list;
mod payload;
mod peer;
mod peering;
mod pg;
pub mod planted;
mod prefetch;
mod priority;
mod purge;
mod push;
mod reach;
mod read;
mod read_quota;
mod recovery;
mod report;
mod scrub;
mod session;
mod share;
mod slab;
mod slices;
mod stock;
#[cfg(test)]
mod tests;
mod unknown_epochs;

pub use crate::core::DataCore;
pub use config::{
    DISK_PROBE_S, DISK_TIMEOUT_S, DataCoreConfig, SCRUB_BYTES_PER_SECOND, SliceConfig, TOMBSTONES_S,
};
pub use damage::PgFlags;
pub use dedup::ORIGINS_PER_PG_MAX;
pub use msg::CoreMsg;
pub use planted::Planted;
pub use report::PgState;
