//! Backup jobs between two sites.

mod access;
mod failover;
mod jobs;
mod pages;
mod restore;
