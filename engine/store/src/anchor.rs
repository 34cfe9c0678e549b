//! The anchor: how far the log is known to have come, in a place that does not depend on the log.
//!
//! A chain of commits cannot say that it is cut short. So a slice that has changed names its last durable commit in a superblock
//! copy, once a second. No mutation waits for that write. The copies take turns, and differ in nothing else, so either may be torn.

use reactor::{DiskError, Env};

use crate::store::{OpKind, SliceStore};
use crate::superblock::SliceSuper;
use crate::types::StoreError;

/// The last durable commit that has records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Anchor {
    /// Its number; 0 if there is none after the checkpoint.
    pub commit: u64,
    /// Its block.
    pub block: u64,
    /// The block of its successor.
    pub next: u64,
}

/// The writing of anchors.
#[derive(Default)]
pub(crate) struct Anchoring {
    pub(crate) is_due: bool,
    pub(crate) in_flight: Option<Anchor>,
    /// A new superblock waits for that write: both copies must never be written at once.
    pub(crate) holds_up_superblock: bool,
    /// The copy that got the last one.
    copy: u64,
}

impl SliceStore {
    /// Writes the anchor if the log has come further than the superblock knows.
    pub(crate) fn write_anchor(&mut self, env: &mut dyn Env) {
        if self.is_writing_superblock() {
            return;
        }
        self.anchoring.is_due = false;

        let anchor = self.log.anchor;
        if anchor.commit > self.superblock.anchor.commit.max(self.superblock.checkpoint) {
            self.anchoring.in_flight = Some(anchor);
            self.anchoring.copy ^= 1;
            self.write_super_copy(
                env,
                OpKind::Anchor,
                SliceSuper { anchor, ..self.superblock },
                self.anchoring.copy,
            );
        }
    }

    pub(crate) fn anchor_written(&mut self, env: &mut dyn Env, result: Result<(), DiskError>) {
        let Some(anchor) = self.anchoring.in_flight.take() else { return };
        if let Err(error) = result {
            return self.fail(StoreError::Failed(error));
        }

        self.superblock.anchor = anchor;
        if std::mem::take(&mut self.anchoring.holds_up_superblock) {
            self.write_super(env, 0);
        }
    }
}
