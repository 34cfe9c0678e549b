//! The former paths of the crates in this folder, until their dependents name those crates.

pub use admin_cluster::{
    Error, Failure, Kind, THIS_PROGRAM, access, cluster, cluster_lock, context, disk_status, error, family,
    files, formats, own_snapshots, periodic, plan, quotas, scrape, secret_files, standalone, state, units,
    users, words,
};
pub use admin_operations::{headroom, present_access, repair_lock, retirement, salvage};
pub use admin_reports::{
    audit, bench, explain, health, layout, links, rates, s3_traffic, tasks, tree, usage,
};

pub mod listings {
    pub use admin_cluster::operation::fields::parse_pg;
    pub use admin_reports::listings::*;
}

pub mod operations {
    pub use admin_cluster::operation::*;
    pub use admin_operations::{
        clone, cluster_name, cost, definitions, disk, files, join, key, late, layout, names_pool, node,
        object_lock, pool, quota_settings, raw, repair, resize, s3_endpoint, scrub, secure, settings,
        snapshot, split, stores, tenant_trash, trash, voters,
    };
    pub use admin_transfer::operations::*;

    pub mod image {
        pub use admin_cluster::quotas::describe_limits;
        pub use admin_operations::image::*;
    }
}

pub mod data {
    pub use admin_cluster::data::{footprint, shrink, transfer};

    pub mod stream {
        pub use admin_cluster::data::{changes, lost, source};
        pub use admin_transfer::stream::*;
    }
}
