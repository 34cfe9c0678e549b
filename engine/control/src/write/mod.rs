//! What the node writes: to the metadata, and to its data cores (`feed`).
//!
//! All background work that writes to the metadata is a `Part`. `SCHEDULE` lists them in the order in which they plan. Only the
//! `lease` is apart, since all others depend on its session.

pub(crate) mod awaited;
mod barrier;
mod clients;
mod damaged;
mod feed;
mod leader;
pub(crate) mod lease;
mod marks;
mod new_disks;
mod node;
mod opening;
mod own_slices;
mod part;
mod parts;
pub(crate) mod pg_requests;
mod publisher;
mod quotas;
mod reports;
mod restoring;
mod scrubs;
mod secrets;
mod skips;
mod splits;
mod sums;

pub use new_disks::{NEW_DISKS_MAX, NewDiskError};
pub(crate) use node::{NodeState, StopStage};
pub(crate) use part::{Answer, Part, Tag, Turn};
pub(crate) use parts::{PartId, Parts, SCHEDULE};
