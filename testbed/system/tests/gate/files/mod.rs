//! File systems on real clusters, with real services.

mod commands;
mod failover;
mod mount;
mod nfs;
mod services;
