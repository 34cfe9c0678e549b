//! `engine_control`: the control core of a node. One per node, beside the data cores.
//!
//! It hosts the node's metadata voter (package `consensus`) or a connection to one, keeps the node's
//! lease, tells the data cores which PGs they take part in, carries what their primaries want into the
//! metadata, serves clients and tools, and runs the director on the node whose voter leads.
//!
//! Start reading at `core`, which routes the events, and at `drive`, which runs the parts between them. A part keeps its own
//! state, and its `plan` returns the metadata request that is due.
//!
//! | subject | modules |
//! |---|---|
//! | what keeps data safe across failures | `lease`, `registration`, `claims`, `fence`, `barrier`, `director::decide` |
//! | the route to the metadata | `voters`, `links`, `own_group`, `incoming`, `mirror` |
//! | nodes and voters that half work | `detour`, `staleness`, `laggards`, `resignation` |
//! | the data cores | `feed`, `pg_requests`, `scrubs`, `stats`, `sums`, `quotas` |
//! | the links to other nodes | `probes` |
//! | the node's disks | `own_slices`, `opening`, `new_disks`, `damaged` |
//! | untrusted peers | `server`, `secrets`, `pages` |
//! | the leader's work | `director`, `arbiter`, `reconciler`, `retention`, `expiry` |
//! | lost metadata | `copies`, `restored`, `restoring` |
//!
//! The parsed map and the transactions of administrators are in the package `meta`.
//!
//! The package knows the environment's traits only; the simulator runs this very code.

#![forbid(unsafe_code)]

pub mod arbiter;
mod awaited;
mod barrier;
pub mod claims;
mod client_stalls;
mod config;
mod copies;
mod core;
mod damaged;
mod detour;
pub mod director;
mod drive;
pub mod expiry;
mod feed;
mod fence;
mod frames;
mod health;
mod history;
mod identity;
mod incoming;
mod laggards;
mod layout;
mod layout_metrics;
mod lease;
mod link_metrics;
mod links;
pub mod marks;
mod metrics;
mod mirror;
mod mounts;
mod new_disks;
mod nvme_metrics;
mod opening;
mod orphans;
mod own_group;
mod own_slices;
mod pages;
mod pg_requests;
mod probes;
mod problem_metrics;
mod publisher;
mod quotas;
mod readers;
pub mod reconciler;
mod records;
mod recovery;
mod registration;
mod resignation;
pub mod restored;
mod restoring;
mod retention;
mod rollback;
mod schedules;
mod scrubs;
mod secrets;
mod server;
mod skips;
mod space_metrics;
mod spindles;
mod splits;
mod staleness;
mod stats;
mod stop;
mod sums;
mod suspects;
mod units;
mod untrusted;
mod voters;
mod wanted;

pub use clock::CLOCK_INTERVAL_MS;
pub use config::{
    Awaited, CONNS_MAX, ControlConfig, ControlError, ControlStatus, DiskLabel, LEASE_RENEW_MS, LEASE_TTL_MS,
    LinksPage, MetaRegion, Phase, StartupCause, StartupProblem, StatusInner, Voter,
};
pub use copies::{CopyPart, MetaCopy, PartKind};
pub use core::ControlCore;
pub use meta::{clock, date, forgotten, planted, problems, space, split, txn, view};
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
