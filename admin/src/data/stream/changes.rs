//! Which blocks of an image may differ from a snapshot, or from zeroes. The cost follows what is stored, not the image's size.
//!
//! They are listed a window at a time, so that memory sets no limit to what an image may hold.

use crate::Error;
use crate::cluster::{Cluster, OpenImage};
use client::{ImageScan, Question, ScanWindow};
use placement::Image;
use placement::layers::Snapshot;
use serde::Serialize;
use std::collections::BTreeMap;
use std::ops::Range;
use support_os::Stop;
use wire::{BLOCK_BYTES, Layer, OBJECT_BYTES};

/// Neighbouring blocks of one kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Extent {
    /// Bytes from the start of the image.
    pub offset: u64,
    /// Bytes.
    pub length: u64,
    /// Whether they are stored. The others read as zeroes.
    pub data: bool,
}

/// One window of the list.
#[derive(Default)]
pub struct Changes {
    /// By object: a mask of blocks, and of those among them that hold data.
    masks: BTreeMap<u64, (u32, u32)>,
    /// The byte at which the next window begins, if there is one.
    pub next: Option<u64>,
}

/// A snapshot, or an image as it is now.
#[derive(Clone, Copy)]
pub struct Subject<'a> {
    /// The image.
    pub image: &'a Image,
    /// Which snapshot.
    pub snapshot: Option<Layer>,
    /// A handle of it.
    pub open: OpenImage,
}

impl Subject<'_> {
    /// Whether an image has the size and the blocks of one of its snapshots.
    pub fn is_equal_to(self, cluster: &mut Cluster, snapshot: &Snapshot, stop: &Stop) -> Result<bool, Error> {
        let changes = Changes::find(cluster, self, Some(snapshot.lineage.layer), 0, stop)?;
        // A window begins with the first difference, so no later one is needed.
        let first = changes.extents(0..self.image.size_bytes, OBJECT_BYTES as u64).next();
        Ok(first.is_none() && self.image.disk_bytes() == snapshot.disk_bytes)
    }
}

impl Changes {
    /// The window from this byte on, of the blocks that may differ from another snapshot of the image. Without one, of all that
    /// it or its ancestors have. Nothing may be in flight.
    pub fn find(
        cluster: &mut Cluster,
        subject: Subject<'_>,
        since: Option<Layer>,
        from: u64,
        stop: &Stop,
    ) -> Result<Self, Error> {
        let Subject { image, snapshot, open } = subject;
        let window = ScanWindow::new(from / OBJECT_BYTES as u64, cluster.window_objects);
        let ancestors = if since.is_none() { cluster.ancestors(image.id)? } else { Vec::new() };
        // The oldest first: a flatten that runs meanwhile moves blocks to those that are asked later.
        let inherited = ancestors.iter().rev().map(|parent| (parent.pool, parent.image, Some(parent.layer)));

        let mut changes = Self::default();
        for (pool, image, snapshot) in inherited.chain([(image.pool, image.id, snapshot)]) {
            let scan = ImageScan { pool, image, question: Question::Blocks { snapshot, since } };
            let found = cluster.scan(open, scan, Some(window), || stop.asked());
            stop.check()?;
            let found = found?;
            for (index, blocks, data) in found.blocks() {
                let below = changes.masks.entry(index).or_default();
                *below = (below.0 | blocks, below.1 & !blocks | data);
            }

            let surplus = changes.masks.keys().nth(cluster.window_objects.max(1)).copied();
            let next_object = found.next_object().into_iter().chain(surplus).min();
            changes.end_by(next_object.map(|index| index * OBJECT_BYTES as u64));
        }
        Ok(changes)
    }

    /// As `find`, and counts inherited blocks as data: a difference has those where the other snapshot has written over a
    /// clone's parent.
    pub fn with_inherited(
        cluster: &mut Cluster,
        subject: Subject<'_>,
        since: Option<Layer>,
        from: u64,
        stop: &Stop,
    ) -> Result<Self, Error> {
        let mut changes = Self::find(cluster, subject, since, from, stop)?;
        if since.is_some()
            && changes.masks.values().any(|(blocks, data)| blocks != data)
            && !cluster.ancestors(subject.image.id)?.is_empty()
        {
            let all = Self::find(cluster, subject, None, from, stop)?;
            changes.end_by(all.next);
            for (index, (_, stored)) in all.masks {
                changes.masks.entry(index).and_modify(|(blocks, data)| *data = *blocks & stored);
            }
        }
        Ok(changes)
    }

    /// The blocks of these ranges, as data.
    pub fn of_ranges(ranges: impl Iterator<Item = Range<u64>>) -> Self {
        let mut changes = Self::default();
        for offset in ranges.flat_map(|range| range.step_by(BLOCK_BYTES)) {
            let (blocks, data) = changes.masks.entry(offset / OBJECT_BYTES as u64).or_default();
            *blocks |= 1 << (offset % OBJECT_BYTES as u64 / BLOCK_BYTES as u64);
            *data = *blocks;
        }
        changes
    }

    /// A window that is made of several scans reaches only as far as the shortest.
    fn end_by(&mut self, next: Option<u64>) {
        self.next = self.next.into_iter().chain(next).min();
        if let Some(next) = self.next {
            self.masks.split_off(&(next / OBJECT_BYTES as u64));
        }
    }

    /// What lies within a range, in order. No extent crosses a multiple of `grid`, which is whole objects.
    pub fn extents(&self, within: Range<u64>, grid: u64) -> impl Iterator<Item = Extent> {
        let Range { start, end } = within;
        let of_object = move |(index, &(blocks, data)): (&u64, &(u32, u32))| {
            let first = index * OBJECT_BYTES as u64;
            wire::layers::blocks(blocks)
                .map(move |block| (first + (block * BLOCK_BYTES) as u64, data >> block & 1 == 1))
        };
        let blocks = self
            .masks
            .range(start / OBJECT_BYTES as u64..end.max(start).div_ceil(OBJECT_BYTES as u64))
            .flat_map(of_object);
        let mut blocks = blocks.filter(move |(offset, _)| (start..end).contains(offset)).peekable();
        std::iter::from_fn(move || {
            let (offset, data) = blocks.next()?;
            let mut next = offset + BLOCK_BYTES as u64;
            while !next.is_multiple_of(grid) && blocks.next_if_eq(&(next, data)).is_some() {
                next += BLOCK_BYTES as u64;
            }
            Some(Extent { offset, length: next.min(end) - offset, data })
        })
    }
}
