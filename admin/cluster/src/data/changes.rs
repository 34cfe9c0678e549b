//! Which blocks of an image may differ from a snapshot, or from zeroes. The cost follows what is stored, not the image's size.
//!
//! They are listed a window at a time, so that memory sets no limit to what an image may hold.

use crate::Error;
use crate::cluster::{Cluster, OpenImage};
use client::{ImageScan, Question, ScanResult, ScanWindow};
use placement::Image;
use placement::layers::Snapshot;
use serde::Serialize;
use std::collections::BTreeMap;
use std::ops::Range;
use support_os::Stop;
use wire::{BLOCK_BYTES, ImageId, Layer, OBJECT_BYTES};

/// A run of adjacent blocks that either all hold data or all read as zeroes. Offset and length are in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Extent {
    pub offset: u64,
    pub length: u64,
    /// Whether the blocks are stored. If not, they read as zeroes.
    pub data: bool,
}

/// Bit masks over the blocks of one object.
#[derive(Clone, Copy, Default)]
struct ObjectMasks {
    changed: u32,
    /// The changed blocks that hold data.
    data: u32,
}

impl ObjectMasks {
    /// One extent for each changed block of the object at `index`.
    fn blocks(self, index: u64) -> impl Iterator<Item = Extent> {
        wire::layers::blocks(self.changed).map(move |block| Extent {
            offset: index * OBJECT_BYTES as u64 + (block * BLOCK_BYTES) as u64,
            length: BLOCK_BYTES as u64,
            data: self.data & (1 << block) != 0,
        })
    }
}

/// One window of the list of changed blocks.
#[derive(Default)]
pub struct ChangedBlocks {
    /// The key is the object's index.
    masks: BTreeMap<u64, ObjectMasks>,
    /// The byte at which the next window begins, if there is one.
    pub next: Option<u64>,
}

/// A snapshot, or an image as it is now.
#[derive(Clone, Copy)]
pub struct ImageView<'a> {
    pub image: &'a Image,
    pub snapshot: Option<Layer>,
    pub open: OpenImage,
}

impl ImageView<'_> {
    /// Whether an image has the size and the blocks of one of its snapshots.
    pub fn is_equal_to(self, cluster: &mut Cluster, snapshot: &Snapshot, stop: &Stop) -> Result<bool, Error> {
        let changes = ChangedBlocks::find(cluster, self, Some(snapshot.lineage.layer), 0, stop)?;
        // A window begins with the first difference, so no later one is needed.
        let first = changes.extents(0..self.image.size_bytes, OBJECT_BYTES as u64).next();
        Ok(first.is_none() && self.image.disk_bytes() == snapshot.disk_bytes)
    }
}

/// The scans for what an image inherits. The oldest ancestor comes first: a concurrent flatten moves blocks to images that are scanned
/// later.
pub(crate) fn scans_of_ancestors(cluster: &mut Cluster, image: ImageId) -> Result<Vec<ImageScan>, Error> {
    let scans = cluster.ancestors(image)?.into_iter().rev().map(|parent| {
        let question = Question::Blocks { snapshot: Some(parent.layer), since: None };
        ImageScan { pool: parent.pool, image: parent.image, question }
    });
    Ok(scans.collect())
}

impl ChangedBlocks {
    /// Lists the window from byte `from` on of the blocks that may differ from the snapshot `since`. Without `since`, lists all
    /// blocks of the image and its ancestors. Nothing may be in flight.
    pub fn find(
        cluster: &mut Cluster,
        view: ImageView<'_>,
        since: Option<Layer>,
        from: u64,
        stop: &Stop,
    ) -> Result<Self, Error> {
        let inherited =
            if since.is_none() { scans_of_ancestors(cluster, view.image.id)? } else { Vec::new() };
        Self::scan(cluster, view, inherited, since, from, stop)
    }

    /// Lists the window of the blocks that may differ from the snapshot of `ancestor` that the image inherits from.
    pub fn above_ancestor(
        cluster: &mut Cluster,
        view: ImageView<'_>,
        ancestor: ImageId,
        from: u64,
        stop: &Stop,
    ) -> Result<Self, Error> {
        let mut between = scans_of_ancestors(cluster, view.image.id)?;
        // A clone has a higher number than its parent.
        between.retain(|scan| scan.image > ancestor);
        Self::scan(cluster, view, between, None, from, stop)
    }

    /// Lays the image's own blocks over those that `scans` find.
    fn scan(
        cluster: &mut Cluster,
        view: ImageView<'_>,
        mut scans: Vec<ImageScan>,
        since: Option<Layer>,
        from: u64,
        stop: &Stop,
    ) -> Result<Self, Error> {
        let ImageView { image, snapshot, open } = view;
        let window = ScanWindow::new(from / OBJECT_BYTES as u64, cluster.window_objects);
        scans.push(ImageScan {
            pool: image.pool,
            image: image.id,
            question: Question::Blocks { snapshot, since },
        });

        let mut changes = Self::default();
        for scan in scans {
            let result = cluster.scan(open, scan, Some(window), || stop.is_requested());
            // A cancelled scan fails as timed out, so the cancellation is reported first.
            stop.check()?;
            changes.overlay(&result?, cluster.window_objects);
        }
        Ok(changes)
    }

    /// Adds the scan of a higher layer, and keeps the window within `objects_max`.
    pub(crate) fn overlay(&mut self, above: &ScanResult, objects_max: usize) {
        for (index, changed, data) in above.blocks() {
            let masks = self.masks.entry(index).or_default();
            masks.changed |= changed;
            masks.data = (masks.data & !changed) | data;
        }

        if let Some(unscanned) = above.next_object() {
            self.truncate(unscanned * OBJECT_BYTES as u64);
        }
        if let Some(&surplus) = self.masks.keys().nth(objects_max.max(1)) {
            self.truncate(surplus * OBJECT_BYTES as u64);
        }
        // This scan may also have added objects past the end that an earlier one has set.
        if let Some(end) = self.next {
            self.truncate(end);
        }
    }

    /// Takes the data away that a higher layer hides. Its objects stay listed.
    pub(crate) fn hide(&mut self, above: &ScanResult) {
        for (index, changed) in above.known_blocks() {
            if let Some(masks) = self.masks.get_mut(&index) {
                masks.data &= !changed;
            }
        }

        if let Some(unscanned) = above.next_object() {
            self.truncate(unscanned * OBJECT_BYTES as u64);
        }
    }

    /// The index of each listed object, in order, with the mask of its blocks that hold data.
    pub fn objects(&self) -> impl Iterator<Item = (u64, u32)> {
        self.masks.iter().map(|(index, masks)| (*index, masks.data))
    }

    /// Like `find`, but counts inherited blocks as data. A difference has such blocks where `since` had overwritten data of the
    /// clone's parent.
    pub fn with_inherited(
        cluster: &mut Cluster,
        view: ImageView<'_>,
        since: Option<Layer>,
        from: u64,
        stop: &Stop,
    ) -> Result<Self, Error> {
        let mut changes = Self::find(cluster, view, since, from, stop)?;
        let may_inherit = since.is_some() && changes.masks.values().any(|masks| masks.changed != masks.data);
        if !may_inherit || cluster.ancestors(view.image.id)?.is_empty() {
            return Ok(changes);
        }

        let readable = Self::find(cluster, view, None, from, stop)?;
        if let Some(end) = readable.next {
            changes.truncate(end);
        }
        for (index, stored) in readable.masks {
            if let Some(masks) = changes.masks.get_mut(&index) {
                masks.data = masks.changed & stored.data;
            }
        }
        Ok(changes)
    }

    /// Lists all blocks of these byte ranges as data.
    pub fn of_ranges(ranges: impl Iterator<Item = Range<u64>>) -> Self {
        let mut changes = Self::default();
        changes.include(ranges, 0);
        changes
    }

    /// Adds these byte ranges as data, as far as they lie in this window, which begins at byte `from`.
    pub fn include(&mut self, ranges: impl Iterator<Item = Range<u64>>, from: u64) {
        let window = from..self.next.unwrap_or(u64::MAX);
        for offset in
            ranges.flat_map(|range| range.step_by(BLOCK_BYTES)).filter(|offset| window.contains(offset))
        {
            let block = offset % OBJECT_BYTES as u64 / BLOCK_BYTES as u64;
            let masks = self.masks.entry(offset / OBJECT_BYTES as u64).or_default();
            masks.changed |= 1 << block;
            masks.data |= 1 << block;
        }
    }

    /// Whether the block at this offset is listed as data.
    pub(crate) fn has_data(&self, offset: u64) -> bool {
        let block = offset % OBJECT_BYTES as u64 / BLOCK_BYTES as u64;
        self.masks.get(&(offset / OBJECT_BYTES as u64)).is_some_and(|masks| masks.data & (1 << block) != 0)
    }

    /// Ends the window at byte `end`, unless it ends earlier. A window made of several scans reaches only as far as the shortest.
    fn truncate(&mut self, end: u64) {
        let end = self.next.map_or(end, |earlier| earlier.min(end));
        self.next = Some(end);
        self.masks.split_off(&(end / OBJECT_BYTES as u64));
    }

    /// The extents within a byte range, in order. None crosses a multiple of `grid`, which must be a multiple of the object size.
    pub fn extents(&self, within: Range<u64>, grid: u64) -> impl Iterator<Item = Extent> {
        let Range { start, end } = within;
        let objects = start / OBJECT_BYTES as u64..end.max(start).div_ceil(OBJECT_BYTES as u64);
        let mut blocks = self
            .masks
            .range(objects)
            .flat_map(|(index, masks)| masks.blocks(*index))
            .filter(move |block| (start..end).contains(&block.offset))
            .peekable();

        std::iter::from_fn(move || {
            let Extent { offset, length, data } = blocks.next()?;
            let mut next = offset + length;
            while !next.is_multiple_of(grid)
                && blocks.next_if(|block| block.offset == next && block.data == data).is_some()
            {
                next += BLOCK_BYTES as u64;
            }
            Some(Extent { offset, length: next.min(end) - offset, data })
        })
    }
}
