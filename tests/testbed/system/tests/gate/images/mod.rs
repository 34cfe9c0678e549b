//! Images with their snapshots, clones and backups; the trash.

mod backup_tools;
mod backups;
mod copies;
mod expiry;
mod holes;
mod in_use;
mod lost_blocks;
mod many;
mod moves;
mod moving_in;
mod rbd_diffs;
mod snapshots;
mod streams;
mod windows;
mod zeroes;
