//! What the data cores have said of this node's slices: which are open or have failed, and how far each has come.

use engine::msg::{Cuts, Opened};
use placement::{Disk, LogMark};
use std::collections::{BTreeMap, BTreeSet};
use wire::SliceId;

/// How far this node's slices have come, as their stores say.
pub type Generations = BTreeMap<SliceId, SliceProgress>;

/// How far a slice has come.
#[derive(Clone, Copy, Debug, Default)]
pub struct SliceProgress {
    pub(crate) generation: u64,
    /// `None` until it has opened.
    pub(crate) cuts: Option<Cuts>,
    /// Its last durable change under this process.
    pub(crate) log: Option<LogMark>,
}

impl From<&Opened> for SliceProgress {
    fn from(opened: &Opened) -> Self {
        Self { generation: opened.generation, cuts: Some(opened.cuts), log: None }
    }
}

#[derive(Default)]
pub(crate) struct OwnSlices {
    /// The slices that are open or have failed. The others are being opened.
    opened: BTreeMap<SliceId, Result<Opened, String>>,
    generations: Generations,
    /// The slices of disks that were refused after they had been opened, or that have been retired.
    abandoned: BTreeSet<SliceId>,
}

impl OwnSlices {
    pub(crate) fn on_opened(&mut self, slice: SliceId, result: Result<Opened, String>) {
        if let Ok(opened) = &result {
            self.advance(slice, opened.generation);
            self.generations.entry(slice).or_default().cuts = Some(opened.cuts);
        }
        self.opened.insert(slice, result);
    }

    /// A slice has opened or written a checkpoint.
    pub(crate) fn advance(&mut self, slice: SliceId, generation: u64) {
        let known = self.generations.entry(slice).or_default();
        known.generation = generation.max(known.generation);
    }

    pub(crate) fn on_committed(&mut self, slice: SliceId, log: LogMark) {
        // A disk that is being added has no entries yet.
        if let Some(known) = self.generations.get_mut(&slice) {
            known.log = Some(log);
        }
    }

    /// A slice is damaged, so its superblock does not say how far it has come.
    pub(crate) fn forget_progress(&mut self, slice: SliceId) {
        self.generations.remove(&slice);
    }

    /// From now on, reports about this slice are ignored.
    pub(crate) fn abandon(&mut self, slice: SliceId) {
        self.abandoned.insert(slice);
    }

    /// The slice is no longer this node's.
    pub(crate) fn remove(&mut self, slice: SliceId) {
        self.abandon(slice);
        self.opened.remove(&slice);
    }

    pub(crate) fn is_abandoned(&self, slice: SliceId) -> bool {
        self.abandoned.contains(&slice)
    }

    /// The furthest that each slice has reported.
    pub(crate) fn generations(&self) -> &Generations {
        &self.generations
    }

    /// `None` while the slice is being opened.
    pub(crate) fn outcome(&self, slice: SliceId) -> Option<&Result<Opened, String>> {
        self.opened.get(&slice)
    }

    pub(crate) fn is_opening(&self, slice: SliceId) -> bool {
        self.outcome(slice).is_none()
    }

    pub(crate) fn is_open(&self, slice: SliceId) -> bool {
        matches!(self.outcome(slice), Some(Ok(_)))
    }

    /// Whether each slice of a disk has opened or failed.
    pub(crate) fn has_opened(&self, disk: &Disk) -> bool {
        !disk.slices.iter().any(|slice| self.is_opening(slice.id))
    }

    pub(crate) fn failure_of(&self, slice: SliceId) -> Option<&str> {
        self.outcome(slice)?.as_ref().err().map(String::as_str)
    }

    /// The slices that have failed, with the reason.
    pub(crate) fn failed(&self) -> impl Iterator<Item = (SliceId, &String)> {
        self.opened.iter().filter_map(|(slice, result)| Some((*slice, result.as_ref().err()?)))
    }
}
