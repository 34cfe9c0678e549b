//! File systems on real clusters, with real services.

mod acls;
mod commands;
mod failover;
mod mount;
mod names_pool;
mod nfs;
mod on_demand;
mod services;
mod snapshot_readers;
