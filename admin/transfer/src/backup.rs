//! The job that pulls all images of another cluster, and the ways back from it (`docs/internals/backups.md`).
//!
//! The rules of its records are in `meta::backup::txn`. Its data travels by [`crate::stream`], as that of `image send` does: each pull
//! is a run of `stream::replicate` with a receiver in this process. Unlike `image send`, the job takes and prunes the snapshots itself,
//! for many images at once. It does so by the same rules: `stream::retention` says which points expire, and `stream::prune` whether
//! they may go.
//!
//! - [`operations`] has the commands. [`run`] is one run of a job, and [`promotion`] finishes a promotion: services call both, too.
//! - `site` lists a cluster's images, `source` connects to a job's source, and `accounts` follows its keys. Between runs a
//!   service calls [`watch`].
//! - `request` finds the copies that a person asks for, `points` chooses among their backups, and `retention` says which of those stay.
//! - [`get`] reads one file from a point, `takeover` foresees what would not work, and `commit` packs the transactions of many images.

mod accounts;
mod commit;
pub mod get;
pub mod listing;
pub mod operations;
mod points;
pub mod promotion;
mod request;
mod retention;
pub mod run;
mod scans;
mod site;
mod source;
mod takeover;
pub mod watch;
