//! Reads in coded pools go to the members that hold their blocks, which answer if they can be sure.
//!
//! A part that lies in one shard asks that member as it would a copy (`near`). A longer one is *spread*: it keeps its place in the
//! order and in the window, and sends a helper part for each shard. Helpers exist only while they are in flight. Their answers count
//! if all are good and of one version, which keeps the read atomic. Otherwise the part asks the primary for all of it, and only
//! when every helper has ended: until then the transport may write to the caller's buffer.

use crate::index::PartIndex;
use crate::parent_read::ParentRead;
use reactor::invariant::holds;
use wire::Version;

/// How long the members are left alone after a refusal, in milliseconds. Most are for a change that is stable a millisecond later.
pub(crate) const PAUSE_MS: u64 = 2;

/// What one helper has brought, or all of them together.
pub(crate) enum ShardOutcome {
    /// The blocks are in the caller's buffer.
    Complete,
    /// Some blocks are to be read from a parent.
    Referred(ParentRead),
    /// The primary has to be asked.
    Failed,
}

/// A part whose helpers are in flight.
pub(crate) struct Spread {
    part: PartIndex,
    helpers: u8,
    /// The object's version in the last answer.
    version: Option<Version>,
    outcome: ShardOutcome,
}

impl Spread {
    pub(crate) fn new(part: PartIndex) -> Self {
        Self { part, helpers: 0, version: None, outcome: ShardOutcome::Complete }
    }

    pub(crate) fn part(&self) -> PartIndex {
        self.part
    }

    pub(crate) fn has_helpers(&self) -> bool {
        self.helpers > 0
    }

    pub(crate) fn add_helper(&mut self) {
        self.helpers += 1;
    }

    pub(crate) fn fail(&mut self) {
        self.outcome = ShardOutcome::Failed;
    }

    /// Adds what a helper has brought. It has no version if it got no good answer.
    pub(crate) fn end_helper(&mut self, version: Option<Version>, outcome: ShardOutcome) {
        holds(self.has_helpers());
        self.helpers -= 1;

        if self.version.is_some() && self.version != version {
            self.fail();
        }
        self.version = version;

        match (&mut self.outcome, outcome) {
            (ShardOutcome::Failed, _) | (_, ShardOutcome::Complete) => {}
            (ShardOutcome::Referred(earlier), ShardOutcome::Referred(more)) => {
                if !earlier.join(&more) {
                    self.fail();
                }
            }
            (so_far, outcome) => *so_far = outcome,
        }
    }

    pub(crate) fn into_outcome(self) -> ShardOutcome {
        self.outcome
    }
}
