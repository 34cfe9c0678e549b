//! Opening a slice whose log or index has lost a block for good, or whose two devices have not come equally far (`pair`).
//!
//! Such a slice cannot tell what it lacks, so it does not open, changes nothing, and names the damaged part. Its owner decides
//! whether the cluster can do without what is lost. If so it opens the slice again with `salvage`: the log then ends at its gap, and
//! the objects of bad pages are dropped. Comparing with the other copies finds just those.

use reactor::DiskError;
use thiserror::Error;
use wire::{OBJECT_BLOCKS, Version};

use crate::commit::{Record, RecordKind, Runs};
use crate::page::slots_of;
use crate::slice::open::Opening;
use crate::slice::store::SliceStore;
use crate::types::{OpenError, Presence};

/// How often a needed block is read before it counts as unreadable.
pub(crate) const READ_TRIES: u8 = 4;
/// Unreadable blocks that a salvage does without. With more, the device is what has failed.
const UNREADABLE_MAX: u32 = 64;

/// The part of a slice that keeps it from opening, and that a salvage can do without.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum DamagedPart {
    /// Commits are missing. Blocks that the rest refers to may have been used again.
    #[error("its log is damaged, so it may have lost acknowledged writes")]
    Log,
    /// An object page, or a node above some.
    #[error("its index is damaged, so it may have lost objects")]
    Index,
    /// One device of a pair has gone back. The records stay, but the blocks that they refer to may hold something else.
    #[error("its pair of devices is damaged, so it may have lost acknowledged writes")]
    Pair,
}

/// What an opening may drop, and has dropped.
#[derive(Default)]
pub(crate) struct Salvage {
    is_allowed: bool,
    has_lost_commits: bool,
    unreadable_blocks: u32,
    /// The log is damaged if it ends before this commit.
    required_commit: u64,
}

impl Salvage {
    pub(crate) fn has_lost_commits(&self) -> bool {
        self.has_lost_commits
    }
}

/// Counts the repetitions of a read that fails.
#[derive(Default)]
pub(crate) struct ReadRetries(u8);

impl ReadRetries {
    /// Whether the read is to be repeated once more.
    pub(crate) fn take(&mut self) -> bool {
        let has_more = self.0 < READ_TRIES;
        self.0 += u8::from(has_more);
        has_more
    }

    pub(crate) fn reset(&mut self) {
        self.0 = 0;
    }
}

impl SliceStore {
    /// Lets an opening that has just begun drop what is damaged.
    pub fn salvage(&mut self) {
        if let Some(opening) = self.lifecycle.opening_mut() {
            opening.salvage.is_allowed = true;
        }
    }

    /// The last durable commit with records, if this incarnation has written it. No power cut takes it away.
    pub fn committed(&self) -> Option<u64> {
        let commit = self.log.anchor().commit;
        (self.log.has_records() && commit > self.superblock.current().cut).then_some(commit)
    }

    /// Tells an opening that has just begun what a former store of the slice had `committed`.
    pub fn require_commit(&mut self, commit: u64) {
        if let Some(opening) = self.lifecycle.opening_mut() {
            opening.salvage.required_commit = commit;
        }
    }

    pub(crate) fn check_log_end(&mut self, opening: &mut Opening) -> Result<(), OpenError> {
        if opening.replay.last() >= opening.salvage.required_commit {
            return Ok(());
        }
        self.tolerate_loss(opening, DamagedPart::Log, opening.replay.next_block(), None)
    }

    /// What has kept the slice from opening, if a salvage would get past it.
    pub fn damaged_part(&self) -> Option<DamagedPart> {
        self.lifecycle.damaged_part()
    }

    /// A needed block is bad: unreadable with this error, else of wrong contents. `Ok` if the opening continues without it.
    pub(crate) fn tolerate_loss(
        &mut self,
        opening: &mut Opening,
        part: DamagedPart,
        block: u64,
        error: Option<DiskError>,
    ) -> Result<(), OpenError> {
        let why = error.map_or(OpenError::Damaged { block }, OpenError::Disk);
        opening.salvage.unreadable_blocks += u32::from(error.is_some());
        if opening.salvage.unreadable_blocks > UNREADABLE_MAX {
            return Err(why);
        }
        self.tolerate_damage(opening, part, why)
    }

    /// Fails with `why` unless the opening is a salvage.
    pub(crate) fn tolerate_damage(
        &mut self,
        opening: &mut Opening,
        part: DamagedPart,
        why: OpenError,
    ) -> Result<(), OpenError> {
        if !opening.salvage.is_allowed {
            self.lifecycle.note_damage(part);
            return Err(why);
        }

        tracing::error!(slice = self.device.slice().0, %why, "the slice is salvaged: {part}");
        self.counters.corrupt += 1;
        opening.salvage.has_lost_commits |= part == DamagedPart::Log;
        Ok(())
    }

    /// Drops what the log says of a lost page's objects: that is only a part of each, under the version of the whole.
    pub(crate) fn drop_logged_objects(&mut self, opening: &Opening, page: u32) -> Result<(), OpenError> {
        for slot in slots_of(page) {
            let Some(object) = self.objects.index().object(slot) else { continue };
            if self.objects.index().presence(slot) == Presence::Absent {
                continue;
            }

            let purge = Record {
                kind: RecordKind::Purge,
                slot,
                object,
                version: Version::default(),
                mask: 0,
                crcs: [0; OBJECT_BLOCKS],
                runs: Runs::default(),
                shard: None,
            };
            self.replay(&purge, opening.replay.last(), opening.replay.next_block())?;
        }
        Ok(())
    }
}
