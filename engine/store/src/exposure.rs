//! A log is *exposed* while one lost stretch of the drive could break it. A checkpoint ends that within seconds.
//!
//! The `lanes` keep commits apart, except among large writes on a hard disk, where each would cost a seek, on a slice without room for it,
//! and in the log of an earlier release. The checkpoint puts their records into pages, which have a distant parity. No write waits for it.

use crate::layout::TWIN_GAP_BLOCKS;

/// How long a log stays exposed. A checkpoint takes a hard disk about ten rotations.
const EXPOSED_S_MAX: u32 = 5;

/// Of the log since the last checkpoint began.
#[derive(Default)]
pub(crate) struct Exposure {
    /// Commits whose distance from their successor is known.
    examined: usize,
    is_exposed: bool,
    age_s: u32,
}

impl Exposure {
    /// A commit will not lie where it was announced. If its predecessor is lost, only the anchor leads to it.
    pub(crate) fn note_detour(&mut self) {
        self.is_exposed = true;
    }

    /// A second has passed. `commits` has the blocks of the log, in order.
    pub(crate) fn tick(&mut self, commits: &[u64]) {
        let fresh = commits.get(self.examined..).unwrap_or_default();
        self.is_exposed |= fresh.windows(2).any(|pair| pair[0].abs_diff(pair[1]) < TWIN_GAP_BLOCKS);
        self.examined = commits.len().saturating_sub(1);
        self.age_s = self.age_s.saturating_add(self.is_exposed.into());
    }

    #[inline]
    pub(crate) fn needs_checkpoint(&self) -> bool {
        self.age_s >= EXPOSED_S_MAX
    }
}
