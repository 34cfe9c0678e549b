//! `admin_volumes`: administration of what lies inside a volume, not in the cluster's metadata: a file system's quotas and locks, a
//! store's access keys, buckets and rights, and the check and repair of both. It asks the volume's leader, as root, so `admin` itself needs
//! no gateway. Each change is an `admin::operations::Operation`.

#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod access_keys;
pub mod buckets;
pub mod check;
pub mod first_user;
pub mod grants;
mod leader;
pub mod locks;
pub mod quota;
pub mod repair;
mod store;

use admin::operations::Definition;

/// All operations: those of `admin`, and those of this crate.
pub fn all_operations() -> impl Iterator<Item = &'static Definition> {
    let modules = [
        quota::OPERATIONS,
        locks::OPERATIONS,
        repair::OPERATIONS,
        check::OPERATIONS,
        access_keys::OPERATIONS,
        buckets::OPERATIONS,
        grants::OPERATIONS,
    ];
    admin::operations::definitions().chain(modules.into_iter().flatten())
}
