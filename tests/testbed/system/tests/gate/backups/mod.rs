//! Backup jobs between two sites.

mod access;
mod coverage;
mod failover;
mod files;
mod jobs;
mod pages;
mod removed;
mod restore;
mod settings;
mod takeover;
mod year;
