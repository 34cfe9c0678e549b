//! The one list of what is wrong with a cluster. `status`, `explain`, the console, the metrics and through them the alerts only
//! render it. It follows from the metadata and the nodes' reports, so no restart makes an entry go away.
//!
//! A new kind is a row in `kind`, and a check that `evaluation` calls. It alerts by its severity. The tests of `engine/control`
//! demand a case that provokes it, and a row in the manual.

mod access;
mod clients;
mod clocks;
mod damage;
mod disks;
mod evaluation;
mod files;
mod folding;
mod healing;
mod kind;
mod late;
mod layout;
mod limits;
mod metadata;
mod misses;
mod network;
mod nodes;
mod notable;
mod pgs;
mod pools;
mod problem;
mod quotas;
mod restore;
mod s3_endpoint;
mod services;
mod transfer;
mod work;

pub use crate::backup::problems::jobs::missing_master_keys;
pub use crate::names::name_of;
pub use access::{SecretChangeWait, left_out_of_secret};
pub use damage::{awaits_shards, bad_data_digest, may_heal};
pub use disks::{MergeSource, merge_sources};
pub use evaluation::{Assessment, Evaluation, list, of_images, of_keys};
pub use files::{is_repair_snapshot, why_leaderless, why_unanswered};
pub use folding::{Abridged, abridge};
pub use kind::{ProblemKind, Severity};
pub use late::AffectedRanges;
pub use layout::{of_layout, unused_class};
pub use metadata::{METADATA_WARNING_PERCENT, no_quorum};
pub use notable::notable_images;
pub use pools::too_few_domains_advice;
pub use problem::{Facts, LostRange, Problem, Scope, Subject};
pub use quotas::of_quotas;
pub use restore::UnconfirmedRestore;
pub use s3_endpoint::why_shared_port_unanswered;
pub use work::{JobBlocker, Jobs, is_down, jobs, wait_of};

use crate::key::{LEFT_OUT, SEND_HISTORY, SENDING};
use placement::layers::{self, FLATTENING};
use placement::{key, trouble};

/// The prefixes with the snapshots, options and jobs of images.
pub fn reads_images() -> Vec<String> {
    [
        crate::clock::CLOCK,
        trouble::LOST,
        placement::late::LATE,
        trouble::STALLED,
        FLATTENING,
        layers::OPTIONS,
        layers::SNAPSHOTS,
        SEND_HISTORY,
        SENDING,
    ]
    .map(str::to_owned)
    .to_vec()
}

/// The prefixes that the checks need beside `txn::reads_map`.
pub fn reads() -> Vec<String> {
    let others = [
        crate::backup::BACKUPS,
        crate::backup::REPLICAS,
        key::SCRUBS,
        key::HOLDS,
        placement::files::SERVICES,
        placement::files::ADDRESS,
        crate::s3_endpoint::S3_ENDPOINT,
        placement::quotas::POOL_QUOTAS,
        crate::mounts::MOUNTS,
        crate::wanted::WANTED,
        placement::stalls::CLIENT_STALLS,
        LEFT_OUT,
        placement::skips::SKIPS,
        placement::tenants::TENANTS,
        placement::tenants::SUSPENDED,
    ];
    [reads_images(), crate::txn::access::reads_access(), others.map(str::to_owned).to_vec()].concat()
}

#[cfg(test)]
mod tests;
