//! Which blocks an image stores or inherits, from the primaries' indexes. The cost follows what is stored, not the image's size.
//!
//! A list is made a window at a time, with one scan of the image and one of each ancestor.

use crate::Error;
use crate::cluster::{Cluster, OpenImage};
use crate::data::changes::{ChangedBlocks, scans_of_ancestors};
use client::{ImageScan, ScanResult, ScanWindow};
use placement::Image;
use std::collections::BTreeMap;
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::Stopwatch;
use wire::layers::Question;
use wire::{BLOCK_BYTES, Layer, OBJECT_BYTES};

/// The most objects in one window: 512 GiB of an image. That is less than a stream lists, as nodes make several of these lists at once.
const WINDOW_OBJECTS_MAX: usize = 1 << 22;

/// Maps an object's index to the mask of its blocks that hold data. An object stays listed when higher layers hide all its data.
pub type BlockMasks = BTreeMap<u64, u32>;

/// The size of the blocks in a mask.
pub fn bytes_of(mask: u32) -> u64 {
    u64::from(mask.count_ones()) * BLOCK_BYTES as u64
}

/// Queries an image's blocks.
pub struct FootprintScan<'a> {
    /// Nothing else may be in flight on this connection.
    pub cluster: &'a mut Cluster,
    /// Any open image.
    pub via: OpenImage,
    /// Is told from time to time how long one answer has been awaited, and says whether to give up.
    pub is_overdue: &'a dyn Fn(Duration) -> bool,
    pub stop: &'a Stop,
    /// Nodes answer at full speed. After each answer the scan rests this many times as long as that took.
    pub rest_factor: u32,
}

impl FootprintScan<'_> {
    /// The window from byte `from` on of the blocks that an image or one of its snapshots reads, including inherited ones.
    pub fn readable(
        &mut self,
        image: &Image,
        snapshot: Option<Layer>,
        from: u64,
    ) -> Result<ChangedBlocks, Error> {
        let mut blocks = self.inherited(image, from)?;
        let own = self.own_blocks(image, snapshot, from)?;

        blocks.overlay(&own, self.window_objects());
        Ok(blocks)
    }

    /// A window of what flattening a clone has to copy: the inherited blocks that its oldest snapshot, or else the clone itself, lacks.
    pub fn left_to_flatten(&mut self, image: &Image, from: u64) -> Result<ChangedBlocks, Error> {
        let mut blocks = self.inherited(image, from)?;
        if blocks.objects().next().is_none() {
            return Ok(blocks);
        }

        let oldest = self.cluster.snapshots(image.id)?.first().map(|snapshot| snapshot.lineage.layer);
        blocks.hide(&self.own_blocks(image, oldest, from)?);
        Ok(blocks)
    }

    /// The size of all that `readable` lists.
    pub fn readable_bytes(&mut self, image: &Image, snapshot: Option<Layer>) -> Result<u64, Error> {
        // An image without layers reads exactly what it stores, which the primaries sum up without a list.
        if self.cluster.layers(image.id)?.is_none() {
            return self.stored_bytes(image);
        }
        self.sum_below(u64::MAX, |scan, from| scan.readable(image, snapshot, from))
    }

    /// The bytes that an image and its snapshots store, and those that it inherits.
    pub fn total_bytes(&mut self, image: &Image) -> Result<u64, Error> {
        let inherited_bytes = self.sum_below(u64::MAX, |scan, from| scan.inherited(image, from))?;
        Ok(inherited_bytes + self.stored_bytes(image)?)
    }

    /// The size of the data in all windows of a list, as far as it lies in objects before the one with the index `end`.
    pub fn sum_below(
        &mut self,
        end: u64,
        list: impl Fn(&mut Self, u64) -> Result<ChangedBlocks, Error>,
    ) -> Result<u64, Error> {
        let mut bytes = 0;
        let mut next = Some(0);
        while let Some(from) = next.filter(|from| from / (OBJECT_BYTES as u64) < end) {
            let window = list(self, from)?;
            let objects = window.objects().filter(|(index, _)| *index < end);
            bytes += objects.map(|(_, mask)| bytes_of(mask)).sum::<u64>();
            next = window.next;
        }
        Ok(bytes)
    }

    fn stored_bytes(&mut self, image: &Image) -> Result<u64, Error> {
        let scan = ImageScan { pool: image.pool, image: image.id, question: Question::Space };
        let space = self.query(scan, None)?.space();
        Ok(space.used_bytes() - space.garbage_bytes)
    }

    fn inherited(&mut self, image: &Image, from: u64) -> Result<ChangedBlocks, Error> {
        let mut blocks = ChangedBlocks::default();
        for scan in scans_of_ancestors(self.cluster, image.id)? {
            let found = self.query(scan, Some(self.window(from)))?;
            blocks.overlay(&found, self.window_objects());
        }
        Ok(blocks)
    }

    fn own_blocks(&mut self, image: &Image, snapshot: Option<Layer>, from: u64) -> Result<ScanResult, Error> {
        let question = Question::Blocks { snapshot, since: None };
        self.query(ImageScan { pool: image.pool, image: image.id, question }, Some(self.window(from)))
    }

    fn window_objects(&self) -> usize {
        self.cluster.window_objects.min(WINDOW_OBJECTS_MAX)
    }

    fn window(&self, from: u64) -> ScanWindow {
        ScanWindow::new(from / OBJECT_BYTES as u64, self.window_objects())
    }

    fn query(&mut self, scan: ImageScan, window: Option<ScanWindow>) -> Result<ScanResult, Error> {
        let stopwatch = Stopwatch::start();
        let should_abort = || self.stop.is_requested() || (self.is_overdue)(stopwatch.elapsed());

        let result = self.cluster.scan(self.via, scan, window, should_abort);
        // A cancelled scan fails as timed out, so the cancellation is reported first.
        self.stop.check()?;
        let result = result?;

        self.cluster.pause(stopwatch.elapsed() * self.rest_factor)?;
        Ok(result)
    }
}

/// Lays the blocks of a higher layer over `masks`.
pub fn overlay(masks: &mut BlockMasks, above: &ScanResult) {
    for (index, present, data) in above.blocks() {
        if data != 0 || masks.contains_key(&index) {
            let mask = masks.entry(index).or_default();
            *mask = (*mask & !present) | data;
        }
    }
}
