//! Copies images: from and to files, between pools, and to other clusters as backups.
//!
//! - [`operations`] has the commands that import, export, send and move one image. Start reading there.
//! - [`stream`] is what they are built on: the format of streams, their sender and their receiver.
//! - [`backup`] is the job that pulls all images of another cluster as streams, and the ways back from it.

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod backup;
pub mod operations;
pub mod stream;

use admin_cluster::operation::Definition;

/// All operations: those of `admin_operations`, of `admin_volumes`, and of this crate.
pub fn all_operations() -> impl Iterator<Item = &'static Definition> {
    let modules = [
        operations::relocate::OPERATIONS,
        operations::import::OPERATIONS,
        operations::export::OPERATIONS,
        operations::send::OPERATIONS,
        backup::operations::OPERATIONS,
    ];
    admin_volumes::all_operations().chain(modules.into_iter().flatten())
}
