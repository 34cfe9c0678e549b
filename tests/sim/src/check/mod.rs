//! Checkers: what must hold whatever happened.

pub mod history;
pub mod linear;
pub mod primaries;
pub mod registrations;
pub mod replicas;
pub mod sessions;
pub mod shards;
pub mod space;
pub mod waits;
