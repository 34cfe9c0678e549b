//! `engine_control`: the control core of a node. One per node, beside the data cores.
//!
//! It hosts the node's metadata voter (package `consensus`) or a connection to one, keeps the node's
//! lease, tells the data cores which PGs they take part in, carries what their primaries want into the
//! metadata, serves clients and tools, and runs the director on the node whose voter leads.
//!
//! Start reading at `core`: the events, and who handles them. `lease` is how a node comes to have
//! authority; `director::decide` is what a PG's next configuration is: everything that keeps data safe
//! across failures is in these two, and in `claims`, which keeps out disks that are not what they were.
//! `server` and `http` face untrusted peers, `secrets` says whom they let in, `pages` is what `http` shows. The parsed map and the
//! transactions of administrators are the package `meta`. `reconciler` has the data of dead nodes re-replicated.
//! `voters` follows changes of who keeps the metadata,
//! `own_group` says whose the node is and what happens while it has no metadata, `awaited` what a start waits for.
//!
//! The package knows the environment's traits only; the simulator runs this very code.

#![forbid(unsafe_code)]

mod awaited;
mod barrier;
pub mod claims;
mod client_stalls;
mod config;
mod copies;
mod core;
mod damaged;
pub mod director;
mod drive;
pub mod expiry;
mod feed;
mod fence;
mod frames;
mod health;
mod layout;
mod layout_metrics;
mod lease;
mod links;
mod me;
mod metrics;
mod mirror;
mod mounts;
mod new_disks;
mod opening;
mod orphans;
mod own_group;
mod own_slices;
mod pages;
mod pg_requests;
mod problem_metrics;
mod quotas;
mod readers;
pub mod reconciler;
mod registration;
pub mod restored;
mod restoring;
mod retention;
mod scrubs;
mod secrets;
mod server;
mod slow_disks;
mod space_metrics;
mod spindles;
mod splits;
mod stats;
mod stop;
mod voters;

pub use clock::CLOCK_INTERVAL_MS;
pub use config::{
    Awaited, CONNS_MAX, ControlConfig, ControlError, ControlStatus, DRIFT_MARGIN_PERCENT, DiskLabel,
    LEASE_RENEW_MS, LEASE_TTL_MS, LinksPage, MetaRegion, Phase, Problem, StatusInner, Voter,
};
pub use copies::MetaCopy;
pub use core::ControlCore;
pub use meta::{clock, date, planted, problems, space, split, txn, view};
pub use metrics::ControlMetrics;
pub use new_disks::{NEW_DISKS_MAX, NewDiskError};
pub use planted::Planted;

impl txn::Source for mirror::Mirror {
    fn item(&self, key: &str) -> Option<&wire::control::KeyValue> {
        self.get(key)
    }

    fn below<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a wire::control::KeyValue> {
        self.range(prefix).map(|item| &**item)
    }
}
