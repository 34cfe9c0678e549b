//! Images with their snapshots, clones and backups; the trash.

mod backup_tools;
mod backups;
mod expiry;
mod in_use;
mod snapshots;
mod streams;
