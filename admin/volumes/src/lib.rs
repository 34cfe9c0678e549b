//! `admin_volumes`: administration of what lies inside a volume, not in the cluster's metadata: a file system's quotas and locks, a
//! store's access keys, buckets, objects and rights, and the check and repair of both. It asks the volume's leader, as root, so the crates
//! below need no gateway. Each change is an `admin_cluster::operation::Operation`.

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod access_keys;
pub mod buckets;
pub mod check;
pub mod comparison;
pub mod first_user;
pub mod grants;
pub mod key_removal;
pub mod key_rotation;
mod leader;
pub mod locks;
pub mod master_key;
pub mod objects;
pub mod quota;
pub mod repair;
mod repair_space;
mod revocation;
pub mod snapshot_files;
mod store;

use admin_cluster::operation::Definition;

/// All operations: those of `admin_operations`, and those of this crate.
pub fn all_operations() -> impl Iterator<Item = &'static Definition> {
    let modules = [
        quota::OPERATIONS,
        locks::OPERATIONS,
        repair::OPERATIONS,
        check::OPERATIONS,
        access_keys::OPERATIONS,
        buckets::OPERATIONS,
        grants::OPERATIONS,
        master_key::OPERATIONS,
        objects::OPERATIONS,
        key_rotation::OPERATIONS,
        key_removal::OPERATIONS,
    ];
    admin_operations::definitions().chain(modules.into_iter().flatten())
}
