//! Backup jobs between two sites.

mod access;
mod coverage;
mod failover;
mod jobs;
mod pages;
mod restore;
mod settings;
