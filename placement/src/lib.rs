//! `placement`: where data lives. Topology, pools and images as the metadata store keeps them (`records`),
//! and the rule that assigns slices to placement groups. Pure functions, no I/O, knows `wire` only.
//!
//! - `records`: the keys and values of the metadata store. Start reading there.
//! - `scheme`: what members hold, copies or shards, and how many are enough.
//! - `positions`: which member of a coded PG holds which shard.
//! - `topology`: the slices and the failure domains they lie in.
//! - `rule`: what a pool asks for, and why it cannot have it.
//! - `assign`: the rule: an ordered list of slices for every PG of a pool, balanced, moving little; at once or in
//!   bounded steps. `balance` has its single moves.
//! - `rails`: which slices a PG may use, so that a core has few partners.
//! - `fair`: how many PGs each slice should hold.
//! - `tree`: who reads which blocks of snapshots and clones.
//! - `primary`: which member of each PG comes first, so that slices and cores serve alike.

#![forbid(unsafe_code)]

mod assign;
mod balance;
mod fair;
mod positions;
mod primary;
pub mod rails;
mod records;
mod rule;
mod scheme;
pub mod serial;
mod topology;
pub mod tree;

pub use assign::{Assigner, LOOKS_PER_STEP, assign};
pub use fair::{DISK_TOLERANCE_PERCENT, TOLERANCE_PERCENT, pgs_per_slice};
pub use positions::{PgTarget, Positions};
pub use records::cluster_network::ClusterNetwork;
pub use records::decoding::FromJson;
pub use records::failure::{DiskFailure, FailureReason};
pub use records::features::{Announcement, Feature, Unsupported};
pub use records::hold::{Hold, Successor};
pub use records::image_pools::{FIRST_DATA_OBJECT, ImagePools};
pub use records::limits::LimitMet;
pub use records::map::*;
pub use records::memory::{MEMORY_BYTES_MIN, Memory, memory_budget};
pub use records::nvme::NvmeHealth;
pub use records::state::{PgWord, SliceCondition};
pub use records::users::{Access, Handle, ImageUser, Introduction, Program, USERS, user_key, users_of};
pub use records::{
    absentee, access, connectivity, files, gaps, late, layers, layout, losses, map, quotas, restored, skips,
    split, stalls, tenants, trouble,
};
pub use rule::{COPIES_MAX, PlacementError, Rule};
pub use scheme::Scheme;
pub use topology::{Spot, Topology};
pub use wire::Release;

/// How long changes wait for a full slice to evict copies, in milliseconds: some rounds of reports, and the erasing. It ends before a client
/// reports its request as stalled.
pub const EVICTION_GRACE_MS: u64 = 8_000;
