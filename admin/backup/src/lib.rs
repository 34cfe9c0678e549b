//! The former paths of `admin_transfer::backup`, until its dependents name that crate.

pub use admin_transfer::all_operations;
pub use admin_transfer::backup::*;
