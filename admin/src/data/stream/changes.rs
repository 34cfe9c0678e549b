//! Which blocks of an image may differ from a snapshot, or from zeroes. The cost follows what is stored, not the image's size.

use crate::Error;
use crate::cluster::{Cluster, OpenImage};
use crate::context::Stop;
use client::{ImageScan, Question};
use placement::Image;
use serde::Serialize;
use std::collections::BTreeMap;
use std::ops::Range;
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

/// By object: a mask of blocks, and of those among them that hold data.
#[derive(Default)]
pub struct Changes(BTreeMap<u64, (u32, u32)>);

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

impl Changes {
    /// The blocks that may differ from another snapshot of the image. Without one, all that it or its ancestors have.
    pub fn find(
        cluster: &mut Cluster,
        subject: Subject<'_>,
        since: Option<Layer>,
        stop: &Stop,
    ) -> Result<Self, Error> {
        let Subject { image, snapshot, open } = subject;
        let ancestors = if since.is_none() { cluster.ancestors(image.id)? } else { Vec::new() };
        // The oldest first: a flatten that runs meanwhile moves blocks to those that are asked later.
        let inherited = ancestors.iter().rev().map(|parent| (parent.pool, parent.image, Some(parent.layer)));
        let mut changes = Self::default();
        for (pool, image, snapshot) in inherited.chain([(image.pool, image.id, snapshot)]) {
            let found = cluster.scan(
                open,
                ImageScan { pool, image, question: Question::Blocks { snapshot, since } },
                || stop.asked(),
            );
            for (index, blocks, data) in stop.check().and(found)?.blocks() {
                let below = changes.0.entry(index).or_default();
                *below = (below.0 | blocks, below.1 & !blocks | data);
            }
        }
        Ok(changes)
    }

    /// Counts inherited blocks as data: a difference has those where the other snapshot has written over a clone's parent.
    pub fn with_inherited(
        mut self,
        cluster: &mut Cluster,
        subject: Subject<'_>,
        stop: &Stop,
    ) -> Result<Self, Error> {
        if self.0.values().any(|(blocks, data)| blocks != data)
            && !cluster.ancestors(subject.image.id)?.is_empty()
        {
            for (index, (_, stored)) in Self::find(cluster, subject, None, stop)?.0 {
                self.0.entry(index).and_modify(|(blocks, data)| *data = *blocks & stored);
            }
        }
        Ok(self)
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
            .0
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
