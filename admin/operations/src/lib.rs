//! The operations that change a cluster. Each is an [`admin_cluster::operation::Operation`]: start reading there, and then in
//! [`definitions`], which lists the modules that have some.
//!
//! The other modules are steps that operations share: [`cost`] and [`headroom`] say whether a job fits, `pg_capacity` whether placement
//! groups do, [`retirement`] and [`salvage`] what is lost with a disk, and [`present_access`] keeps revoked access from returning.
//! [`offline`] and [`locked_objects`] read a store that need not run.
//!
//! The operations that ask a volume's leader are in `admin_volumes`, and those that stream images are in `admin_transfer`. Nodes link
//! neither.

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod clone;
pub mod cluster_name;
pub mod cost;
pub mod disk;
pub mod files;
pub mod headroom;
pub mod image;
pub mod join;
pub mod key;
pub mod late;
pub mod layout;
pub mod locked_objects;
pub mod names_pool;
pub mod node;
pub mod object_lock;
pub mod offline;
mod pg_capacity;
pub mod pool;
pub mod present_access;
pub mod quota_settings;
pub mod raw;
pub mod repair;
pub mod repair_lock;
pub mod resize;
pub mod retirement;
pub mod s3_endpoint;
pub mod salvage;
pub mod scrub;
pub mod secure;
pub mod settings;
pub mod snapshot;
pub mod split;
pub mod stores;
pub mod tenant_trash;
pub mod trash;
pub mod voters;

use admin_cluster::operation::Definition;

/// The operations of this crate.
pub fn definitions() -> impl Iterator<Item = &'static Definition> {
    let modules = [
        image::OPERATIONS,
        resize::OPERATIONS,
        clone::OPERATIONS,
        snapshot::OPERATIONS,
        trash::OPERATIONS,
        tenant_trash::OPERATIONS,
        pool::OPERATIONS,
        split::OPERATIONS,
        node::OPERATIONS,
        layout::OPERATIONS,
        disk::OPERATIONS,
        scrub::OPERATIONS,
        repair::OPERATIONS,
        late::OPERATIONS,
        settings::OPERATIONS,
        cluster_name::OPERATIONS,
        raw::OPERATIONS,
        voters::OPERATIONS,
        files::OPERATIONS,
        stores::OPERATIONS,
        s3_endpoint::OPERATIONS,
        key::OPERATIONS,
        secure::OPERATIONS,
        join::OPERATIONS,
    ];
    modules.into_iter().flatten()
}
