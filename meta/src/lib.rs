//! `meta`: what the cluster's metadata means. Pure: keys go in, and answers or transactions come out.
//!
//! `view` is the parsed map, and `txn` builds the transactions that change it, with their rules. The rest follows from a view:
//! where copies belong (`placing`), how much room there is (`space`), what is wrong (`problems`), and the ways back
//! from a loss (`salvage`, `restored`). The control core and administration share all of it, and neither needs the other.

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod audit;
pub mod backup;
pub mod client_misses;
pub mod client_stalls;
pub mod clock;
pub mod date;
pub mod disk_status;
pub mod domains;
pub mod drains;
#[cfg(test)]
mod fixture;
pub mod flushes;
pub mod forgotten;
pub mod healing;
pub mod image_order;
mod key;
pub mod membership;
pub mod mounts;
pub mod names;
pub mod note;
pub mod outlook;
pub mod owners;
pub mod pg;
pub mod pg_tally;
pub mod placing;
pub mod planted;
pub mod problems;
pub mod rates;
mod reports;
pub mod restored;
pub mod rights;
mod roster;
pub mod s3_endpoint;
pub mod s3_traffic;
pub mod salvage;
pub mod scatter;
pub mod selection;
pub mod services;
pub mod space;
pub mod sums;
pub mod survival;
pub mod txn;
pub mod usage;
pub mod versions;
pub mod view;
pub mod wanted;
pub mod what_if;

pub use key::{API_REQUESTS, CLUSTER_NAME};
pub use txn::{pg_count, split};
