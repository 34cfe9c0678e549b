//! An image that is read at any place, for callers that follow its contents.

use std::ops::Range;

use wire::layers::{blocks, runs};
use wire::{BLOCK_BYTES, ImageId, OBJECT_BYTES};

use crate::export::{ALL_OBJECTS, find, traverse};
use crate::object::BlockReader;
use crate::scan::DiskScan;
use crate::views::View;
use crate::{Disk, Error, Records};

const BLOCK: u64 = BLOCK_BYTES as u64;
const OBJECT: u64 = OBJECT_BYTES as u64;

/// What the disks have of one block of an image.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BlockState {
    Stored,
    /// It was never written, was discarded, or is zeroes that take no space.
    Hole,
    /// It has no good copy, or may be on disks that are missing.
    Lost,
}

/// The whole blocks that a range touches. Those that are not stored are zeroes.
pub struct Blocks {
    pub bytes: Vec<u8>,
    pub states: Vec<BlockState>,
}

/// Where the blocks of an image or a snapshot are.
pub struct OpenImage {
    id: ImageId,
    found: DiskScan<'static>,
    view: View,
    reader: BlockReader,
}

impl OpenImage {
    /// Walks the disks for `NAME[@SNAPSHOT]`. The image counts as `size_bytes` long, whatever its record says.
    pub fn open(disks: &[Disk<'_>], records: &Records, name: &str, size_bytes: u64) -> Result<Self, Error> {
        let (found, mut view) = find(disks, records, name)?;
        let id = view.generations.first().ok_or_else(|| Error::NotFound(name.to_owned()))?.image;
        view.bytes = size_bytes;
        Ok(Self { id, found: found.into_owned(), view, reader: BlockReader::default() })
    }

    pub fn id(&self) -> ImageId {
        self.id
    }

    /// What a person should know about the disks and the image.
    pub fn notes(&self) -> Result<Vec<String>, Error> {
        let outcome = traverse(&self.found, &self.view, ALL_OBJECTS, |_, _, _| Ok(0))?;
        Ok([self.found.notes.clone(), outcome.notes].concat())
    }

    /// The ranges that are known to be written, in order, within some whole objects. It reads no data.
    pub fn written(&self, within: Range<u64>) -> Result<Vec<Range<u64>>, Error> {
        let mut ranges: Vec<Range<u64>> = Vec::new();
        traverse(&self.found, &self.view, within.start / OBJECT..within.end / OBJECT, |index, _, mask| {
            for (first, run) in runs(mask) {
                let start = index * OBJECT + u64::from(first) * BLOCK;
                let end = start + u64::from(run.count_ones()) * BLOCK;
                match ranges.last_mut() {
                    Some(last) if last.end == start => last.end = end,
                    _ => ranges.push(start..end),
                }
            }
            Ok(0)
        })?;

        // The layers of one object come from the top down.
        ranges.sort_unstable_by_key(|range| range.start);
        Ok(ranges)
    }

    /// Reads from the same disks, in the same order, that the image was opened with.
    pub fn read(&mut self, disks: &[Disk<'_>], range: &Range<u64>) -> Result<Blocks, Error> {
        let numbers = range.start / BLOCK..range.end.div_ceil(BLOCK);
        let count = numbers.end.saturating_sub(numbers.start) as usize;
        let mut bytes = vec![[0; BLOCK_BYTES]; count];
        let mut states = vec![BlockState::Hole; count];

        let objects = range.start / OBJECT..range.end.div_ceil(OBJECT);
        let outcome = traverse(&self.found, &self.view, objects, |index, chosen, mask| {
            let mut lost = 0;
            for block in blocks(mask) {
                let number = index * (OBJECT / BLOCK) + block as u64;
                let Some(at) = number.checked_sub(numbers.start).map(|at| at as usize) else { continue };
                let Some((to, state)) = bytes.get_mut(at).zip(states.get_mut(at)) else { break };

                if self.reader.read(&self.found, disks, chosen, block, to) {
                    *state = BlockState::Stored;
                } else {
                    lost |= 1 << block;
                }
            }
            Ok(lost)
        })?;

        for ((number, state), block) in numbers.zip(&mut states).zip(&mut bytes) {
            if outcome.lost.iter().any(|lost| lost.contains(&(number * BLOCK))) {
                *state = BlockState::Lost;
                block.fill(0);
            }
        }
        Ok(Blocks { bytes: bytes.into_flattened(), states })
    }
}
