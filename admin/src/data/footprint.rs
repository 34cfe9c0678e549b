//! Which blocks an image stores or inherits, from the primaries' indexes. The cost follows what is stored, not the image's size.

use crate::Error;
use crate::cluster::{Cluster, OpenImage};
use client::{ImageScan, IoError, ScanResult};
use collections::SortedMap;
use placement::Image;
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::{Deadline, Stopwatch};
use wire::layers::Question;
use wire::{BLOCK_BYTES, ImageId, Layer, PoolId};

/// An image that stores more, together with its ancestors, is not listed. The list takes 1/4096 of the stored bytes as memory.
const LISTED_BYTES_MAX: u64 = 512 << 30;

/// Maps an object's index to the mask of its blocks that hold data. An object stays listed when higher layers hide all its data.
pub type BlockMasks = SortedMap<u64, u32>;

/// The size of the blocks in a mask.
pub fn bytes_of(mask: u32) -> u64 {
    u64::from(mask.count_ones()) * BLOCK_BYTES as u64
}

pub fn sum_bytes(masks: BlockMasks) -> u64 {
    masks.into_values().map(bytes_of).sum()
}

/// Queries an image's blocks. Each method returns `None` if there are too many to list.
pub struct FootprintScan<'a> {
    /// Nothing else may be in flight on this connection.
    pub cluster: &'a mut Cluster,
    /// Any open image.
    pub via: OpenImage,
    /// Longest wait for one answer; `None` waits until the cluster serves again.
    pub timeout: Option<Duration>,
    pub stop: &'a Stop,
    /// Nodes answer at full speed. After each answer the scan rests this many times as long as that took.
    pub rest_factor: u32,
}

impl FootprintScan<'_> {
    /// The blocks that an image or one of its snapshots reads, including inherited ones.
    pub fn readable(&mut self, image: &Image, snapshot: Option<Layer>) -> Result<Option<BlockMasks>, Error> {
        let mut budget = LISTED_BYTES_MAX;
        let Some(mut masks) = self.inherited(image.id, &mut budget)? else { return Ok(None) };
        let Some(own) = self.blocks(image.pool, image.id, snapshot, u64::MAX, &mut budget)? else {
            return Ok(None);
        };

        overlay(&mut masks, &own);
        Ok(Some(masks))
    }

    /// What flattening a clone has to copy: the inherited blocks that its oldest snapshot, or else the clone itself, lacks.
    pub fn left_to_flatten(&mut self, image: &Image) -> Result<Option<BlockMasks>, Error> {
        let mut budget = LISTED_BYTES_MAX;
        let Some(mut masks) = self.inherited(image.id, &mut budget)? else { return Ok(None) };

        let oldest = self.cluster.snapshots(image.id)?.first().map(|snapshot| snapshot.lineage.layer);
        if let Some(own) = self.blocks(image.pool, image.id, oldest, u64::MAX, &mut budget)? {
            for (index, present, _) in own.blocks() {
                masks.entry(index).and_modify(|mask| *mask &= !present);
            }
        }
        Ok(Some(masks))
    }

    /// The bytes that an image and its snapshots store, and those that it inherits.
    pub fn total_bytes(&mut self, image: &Image) -> Result<Option<u64>, Error> {
        let mut budget = LISTED_BYTES_MAX;
        let Some(inherited) = self.inherited(image.id, &mut budget)? else { return Ok(None) };
        let space =
            self.query(ImageScan { pool: image.pool, image: image.id, question: Question::Space })?.space();

        Ok(Some(space.used_bytes() - space.garbage_bytes + sum_bytes(inherited)))
    }

    fn inherited(&mut self, image: ImageId, budget: &mut u64) -> Result<Option<BlockMasks>, Error> {
        let mut masks = BlockMasks::new();
        // The oldest ancestor comes first: if one is flattened meanwhile, its data moves to an image that is yet to be scanned.
        for parent in self.cluster.ancestors(image)?.iter().rev() {
            match self.blocks(parent.pool, parent.image, Some(parent.layer), parent.size_bytes, budget)? {
                Some(found) => overlay(&mut masks, &found),
                None => return Ok(None),
            }
        }
        Ok(Some(masks))
    }

    /// Lists the blocks of an image or snapshot of at most `size_bytes`, and charges them to `budget`. Returns `None` if they exceed it.
    fn blocks(
        &mut self,
        pool: PoolId,
        image: ImageId,
        snapshot: Option<Layer>,
        size_bytes: u64,
        budget: &mut u64,
    ) -> Result<Option<ScanResult>, Error> {
        let stored_bytes =
            self.query(ImageScan { pool, image, question: Question::Space })?.space().used_bytes();
        let Some(left) = budget.checked_sub(stored_bytes.min(size_bytes)) else { return Ok(None) };
        *budget = left;

        match self.query(ImageScan { pool, image, question: Question::Blocks { snapshot, since: None } }) {
            Err(Error::Scan(IoError::TOO_MANY_FINDINGS)) => Ok(None),
            found => found.map(Some),
        }
    }

    fn query(&mut self, scan: ImageScan) -> Result<ScanResult, Error> {
        let deadline = self.timeout.map(Deadline::after);
        let stopwatch = Stopwatch::start();
        let should_abort = || self.stop.is_requested() || deadline.is_some_and(|deadline| deadline.passed());

        let result = self.cluster.scan(self.via, scan, None, should_abort);
        // A cancelled scan fails as timed out, so the cancellation is reported first.
        self.stop.check()?;
        let result = result?;

        self.cluster.pause(stopwatch.elapsed() * self.rest_factor)?;
        Ok(result)
    }
}

/// Lays the blocks of a higher layer over `masks`.
pub(crate) fn overlay(masks: &mut BlockMasks, above: &ScanResult) {
    for (index, present, data) in above.blocks() {
        if data != 0 || masks.contains_key(&index) {
            let mask = masks.entry(index).or_default();
            *mask = (*mask & !present) | data;
        }
    }
}
