//! `placement`: where data lives. Topology, pools and images as the metadata store keeps them (`map`),
//! and the rule that assigns slices to placement groups. Pure functions, no I/O, knows `wire` only.
//!
//! - `map`: the JSON values and their keys: the cluster's whole persistent state. Start reading there.
//! - `state`: the words in which nodes publish the states of slices and PGs.
//! - `restored`: keys that stand beside the map after metadata was restored.
//! - `scheme`: what members hold, copies or shards, and how many are enough.
//! - `positions`: which member of a coded PG holds which shard.
//! - `layout`: racks, classes and weights, and what pools ask of them.
//! - `topology`: the slices and the failure domains they lie in.
//! - `rule`: what a pool asks for, and why it cannot have it.
//! - `assign`: the rule: an ordered list of slices for every PG of a pool, balanced, moving little; at once or in
//!   bounded steps. `balance` has its single moves.
//! - `fair`: how many PGs each slice should hold.
//! - `layers`: the records of snapshots and clones; `tree`: who reads which of their blocks.
//! - `trouble`: the records of lost blocks, and of background work that stands still.
//! - `gaps`: when the layers that a rollback has cut out can be forgotten.
//! - `files`: the records of file systems and their services.
//! - `split`: the records of a pool that gets more PGs.
//! - `hold`: who has an image for itself.
//! - `users`: who has an image open, as the nodes say.
//! - `primary`: which member of each PG comes first, so that slices and cores serve alike.

pub mod access;
mod assign;
mod balance;
mod fair;
pub mod files;
pub mod gaps;
mod hold;
pub mod layers;
pub mod layout;
pub mod map;
mod memory;
mod pg_record;
mod positions;
mod primary;
pub mod restored;
mod rule;
mod scheme;
pub mod split;
mod state;
mod topology;
pub mod tree;
pub mod trouble;
mod users;

pub use assign::{Assigner, LOOKS_PER_STEP, assign};
pub use fair::{DISK_TOLERANCE_PERCENT, TOLERANCE_PERCENT};
pub use hold::{Hold, Successor};
pub use map::*;
pub use memory::{MEMORY_BYTES_MIN, Memory, memory_budget};
pub use positions::{Aim, Positions};
pub use rule::{COPIES_MAX, PG_COUNT_MAX, PlacementError, Rule};
pub use scheme::Scheme;
pub use state::{PgWord, SliceCondition, SsdFailure};
pub use topology::{Spot, Topology};
pub use users::{Access, Handle, ImageUser, Introduction, Program, USERS, user_key, users_of};
