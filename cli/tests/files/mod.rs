//! File systems on real clusters, with real services.

mod commands;
mod failover;
mod mount;
mod mounted;
mod nfs;
pub mod rig;
pub mod user;
