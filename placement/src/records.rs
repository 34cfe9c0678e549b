//! The keys and values of the metadata store. They know nothing of the placement rule, and the crate's top exports them.
//!
//! - `map`: the JSON values and their keys: the cluster's whole persistent state. Start reading there.
//! - `decoding`: their decoders, compiled once.
//! - `state`: the words in which nodes publish the states of slices and PGs.
//! - `failure`: why a slice does not serve.
//! - `features`: what a node of the previous release may lack.
//! - `restored`: keys that stand beside the map after metadata was restored.
//! - `skips`: the numbers that forgotten changes of the metadata may have issued.
//! - `layout`: racks, classes and weights, and what pools ask of them.
//! - `layers`: the records of snapshots and clones.
//! - `trouble`: the records of lost blocks, and of background work that stands still.
//! - `gaps`: when the layers that a rollback has cut out can be forgotten.
//! - `files`: the records of file systems and their services.
//! - `losses`: where file systems and stores may have lost data.
//! - `image_pools`: which pool holds which objects of a volume.
//! - `split`: the records of a pool that gets more PGs.
//! - `hold`: who has an image for itself.
//! - `users`: who has an image open, as the nodes say.
//! - `stalls`: requests that have waited for long, as their clients say.
//! - `connectivity`: faulty links between nodes, and the nodes that are excluded for them.
//! - `access`: clients' keys, and changes of the cluster's secret.
//! - `quotas`: what the images of a key or a pool may take, and what they do take.
//! - `limits`: the limit on connections that a node has met.
//! - `memory`: the memory budget that a node publishes.

pub mod absentee;
pub mod access;
pub mod cluster_network;
pub mod connectivity;
pub mod decoding;
mod directory_export;
pub mod failure;
pub mod features;
pub mod files;
pub mod gaps;
pub mod hold;
pub mod image_pools;
pub mod late;
pub mod layers;
pub mod layout;
pub mod limits;
pub mod losses;
pub mod map;
pub mod memory;
mod network;
pub mod nvme;
mod pg_record;
pub mod quotas;
pub mod restored;
pub mod skips;
pub mod split;
pub mod stalls;
pub mod state;
pub mod tenants;
pub mod trouble;
pub mod users;
