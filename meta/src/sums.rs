//! The statistics of a large cluster are summed where they arrive, at the voters. `status` and the other nodes ask for the sums, which
//! are an `Assessment`, and need neither all records of PGs nor the reports on them.
//!
//! A voter sums in many steps, and answers at once all the same: with `null` until it has sums that are new enough. An answer without
//! any item, as from an older node, means that the caller has to read the keys and sum them itself.

use crate::problems::Assessment;
use crate::view::View;
use placement::Feature;
use wire::Revision;
use wire::control::KeyValue;
use wire::query::Query;

/// The pause before a query is repeated, in milliseconds.
pub const SUMS_POLL_MS: u64 = 20;

/// In a cluster with more nodes, only the voters get the reports on PGs.
const SMALL_CLUSTER_NODES: usize = 8;
/// The records and reports of more PGs are too much for a `status`: some 400 KB.
const SMALL_CLUSTER_PGS: usize = 1_024;

impl View {
    /// Whether the nodes report on PGs in keys of their own, which only go to those who need them.
    pub fn separates_pg_reports(&self) -> bool {
        self.nodes().len() > SMALL_CLUSTER_NODES && self.supports(Feature::Differences)
    }

    /// Whether the voters answer a [`SumsQuery`].
    pub fn offers_sums(&self) -> bool {
        self.separates_pg_reports()
            || self.pgs().len() > SMALL_CLUSTER_PGS && self.supports(Feature::Differences)
    }
}

/// How new the sums have to be.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SumsQuery {
    /// They have all changes up to this one.
    pub revision: Revision,
    /// They were completed at most so many milliseconds ago.
    pub age_ms: u64,
}

impl SumsQuery {
    /// The prefix to read.
    pub fn prefix(self) -> String {
        Query::Sums.with(format_args!("{}/{}", self.revision.0, self.age_ms))
    }

    /// The inverse of [`Self::prefix`].
    pub fn parse(prefix: &str) -> Option<Self> {
        let (revision, age_ms) = Query::Sums.argument_in(prefix)?.split_once('/')?;
        Some(Self { revision: Revision(revision.parse().ok()?), age_ms: age_ms.parse().ok()? })
    }
}

/// What has come of a [`SumsQuery`].
pub enum SumsAnswer {
    Ready(Assessment),
    /// The query is to be repeated.
    Pending,
    /// The node has no sums, or none that this release can read.
    Declined,
}

impl SumsAnswer {
    /// Reads the items of the reply.
    pub fn of(items: &[KeyValue]) -> Self {
        match items.first().map(|item| serde_json::from_str(&item.value)) {
            Some(Ok(Some(assessment))) => Self::Ready(assessment),
            Some(Ok(None)) => Self::Pending,
            Some(Err(_)) | None => Self::Declined,
        }
    }
}
