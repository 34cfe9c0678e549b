//! `engine_control`: the control core of a node. One per node, beside the data cores.
//!
//! It takes part in the metadata, keeps the node's lease, tells the data cores which PGs are theirs, and serves clients and tools. On
//! the node whose voter leads, it also directs the cluster. The package knows the environment's traits only, so the simulator runs
//! this very code.
//!
//! # One step
//!
//! 1. **Observe.** Events and changes of the metadata update what the node knows (`observe`). Nothing else follows from them yet.
//! 2. **Decide.** Each piece of background work asks its decision what is due by that knowledge (`decide`).
//! 3. **Write.** It submits that as a transaction which compares what it was decided from (`write`). The outcome comes back as a
//!    change of the metadata, so a failure needs no handling: what is still due is decided again.
//!
//! | it observes | `decide::` | and writes |
//! |---|---|---|
//! | **on every node** | | |
//! | its disks, and their records | `registration`, `claims`, `admission`: which disks may serve | `/nodes`, `/disks`, `/live` |
//! | its disks' stalls and errors | `suspects`: which are to be emptied | `/live` |
//! | a damaged slice, and its PGs | `salvage`, `untrusted`: when it may drop what is damaged | `/pg`, `/disks` |
//! | its primaries' requests | `director::pg_record`: whether they still apply | `/pg` |
//! | the records of its PGs, and `/seen` | `fence`: when an epoch may serve | the data cores, `/seen` |
//! | the records of PGs that have left | `orphans`: what may be erased | the data cores |
//! | a leap of the store | `leaps`: which numbers to skip | `/skips` |
//! | **on the leader** | | |
//! | who is live, the layout, the verdict | `director`: each PG's members, primary and epoch | `/pg` |
//! | all nodes' reports on their links | `arbiter`: which nodes to continue without | the verdict |
//! | who keeps the others waiting | `laggards`: whose lease runs out | |
//! | for how long nodes are down | `reconciler`: who is out, and who votes | the marks, the voters |
//! | the cluster's time | `retention`, `expiry`: snapshots, the trash, tokens | their records |
//! | who has kept a step of a new secret | `secrets`: the next step | the change's record |
//!
//! Statistics, faulty links, usage, scrubs and the state of clients are only reported. `write::parts` lists all that writes.
//!
//! # Folders
//!
//! Each imports only from those before it, which `tests/folders.rs` checks:
//!
//! | folder | what it has |
//! |---|---|
//! | `observe` | the node's copy of the metadata, its slices, statistics, probes |
//! | `restored` | copies of the metadata, and the way back from them |
//! | `config` | the set-up, and the status that other threads read |
//! | `keeper` | which copy of the metadata each disk gets, and when. It runs outside the loop |
//! | `decide` | the decisions |
//! | `route` | the way to the metadata store: the node's own voter, or another |
//! | `server` | the connections of untrusted peers, and their rights |
//! | `write` | the lease, the parts that write, and the messages to the data cores |
//! | `report` | the HTTP pages, the metrics, and the log of outages |
//! | `core` | the loop that joins them. Start with `core::drive` |
//!
//! `periods` has the times and how they depend on each other, and `thresholds` the sizes that tests shrink.
//! The parsed map and the transactions of administrators are in the package `meta`.

#![forbid(unsafe_code)]

mod config;
mod core;
mod decide;
mod frames;
mod identity;
pub mod keeper;
mod observe;
pub mod periods;
mod records;
mod report;
pub mod restored;
mod route;
mod server;
mod thresholds;
mod units;
mod write;

pub use clock::CLOCK_INTERVAL_MS;
pub use config::{
    Awaited, CONNS_MAX, ControlConfig, ControlError, ControlStatus, DiskLabel, LinksPage, MetaRegion, Phase,
    StartupCause, StartupProblem, StatusInner, Voter,
};
pub use core::ControlCore;
pub use decide::{arbiter, claims, director, expiry, reconciler};
pub use meta::{clock, date, forgotten, pg_tally, planted, problems, space, split, sums, txn, view, what_if};
pub use periods::{LEASE_RENEW_MS, LEASE_TTL_MS};
pub use planted::Planted;
pub use report::metrics::ControlMetrics;
pub use restored::copies::{CopyPart, MetaCopy, PartKind};
pub use thresholds::Thresholds;
pub use write::{NEW_DISKS_MAX, NewDiskError};
