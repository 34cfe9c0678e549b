//! How the gaps of a lineage go again.
//!
//! Each rollback adds a gap, which hides the layers that it has cut out. A gap is *unused* when no view consists of a layer in it
//! (`Tree::unused_gaps`). Then nothing is written there again, and compaction deletes what is there. Once that is done on every
//! copy of every PG the gap hides nothing, for good, and the image's next rollback leaves it out.
//!
//! Primaries tell this in their node's `Seen`, only for PGs that have all their copies: a disk that is away keeps the gaps.

use super::layers::Lineage;
use super::map::mix;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use wire::{ImageId, Layer, PoolId};

/// A head with fewer gaps keeps them all. Also the most that one report names.
pub const GAPS_KEPT: usize = 100;
/// Images that one core reports on.
pub const IMAGES_MAX: usize = 4;

/// Unused gaps of an image that have no object in some of its PGs.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EmptyGaps {
    /// The image.
    pub image: ImageId,
    /// Which of its pools this is about, if it has two.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<PoolId>,
    /// The upper end of each gap.
    pub ends: BTreeSet<Layer>,
    /// How many PGs its pool has.
    pub pg_count: u32,
    /// Which of them this is true of, as the sum of a hash of each: a list would grow with the cluster.
    pub pgs: u64,
}

impl EmptyGaps {
    /// Of no PG yet.
    pub fn new(image: ImageId, pg_count: u32) -> Self {
        Self { image, pool: None, ends: BTreeSet::new(), pg_count, pgs: 0 }
    }

    /// It is true of this PG, too.
    pub fn add_pg(&mut self, index: u32) {
        self.pgs = self.pgs.wrapping_add(mix(0, self.image.0, index.into()));
    }

    /// What several reports say together: one for each image and pool.
    pub fn join<'a>(reports: impl Iterator<Item = &'a Self>) -> Vec<Self> {
        let mut joined: BTreeMap<(ImageId, Option<PoolId>), Self> = BTreeMap::new();
        for report in reports {
            let sum = joined
                .entry((report.image, report.pool))
                .or_insert_with(|| Self { pgs: 0, ..report.clone() });
            // Reports from before and after a split do not add up.
            sum.ends.retain(|end| report.ends.contains(end) && report.pg_count == sum.pg_count);
            sum.pgs = sum.pgs.wrapping_add(report.pgs);
        }
        joined.into_values().collect()
    }

    /// Whether it is true of every PG. One that two nodes have reported, before and after a failover, makes this false.
    fn is_complete(&self) -> bool {
        let mut all = Self::new(self.image, self.pg_count);
        (0..self.pg_count).for_each(|index| all.add_pg(index));
        all.pgs == self.pgs
    }
}

impl Lineage {
    /// Leaves out the gaps that are empty: by the reports of all nodes on this image, or because its `head` has left them out.
    pub fn drop_empty_gaps<'a>(&mut self, head: &Self, reports: impl Iterator<Item = &'a EmptyGaps>) {
        let by_pool = EmptyGaps::join(reports);
        let pools = if by_pool.iter().any(|report| report.pool.is_some()) { 2 } else { 1 };
        let is_complete = by_pool.len() == pools && by_pool.iter().all(EmptyGaps::is_complete);

        self.gaps.retain(|(_, end)| {
            let is_bridged = head.has(*end) && head.has(Layer(end.0.saturating_sub(1)));
            let is_empty = is_complete && by_pool.iter().all(|report| report.ends.contains(end));
            !is_bridged && !is_empty
        });
    }
}
