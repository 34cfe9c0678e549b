//! An image from its objects: what is whole, and its bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use placement::tree::sources;
use placement::{FIRST_DATA_OBJECT, PG_STRIPE_OBJECTS};
use serde::Serialize;
use wire::layers::{blocks, runs};
use wire::{BLOCK_BYTES, ImageId, Layer, OBJECT_BYTES, ObjectId, PoolId};

use crate::object::{BlockReader, ChosenVersion, choose};
use crate::scan::{DiskScan, ObjectPart};
use crate::views::{Generation, View};
use crate::{Disk, Error, Records};

/// Ranges that are told apart. The last one takes in all further ones, and what lies between them.
pub const RANGES_MAX: usize = 1 << 20;
/// Up to this size an image's ranges without objects are told apart by their groups: 8 TiB, or as many ranges as that. In a larger one
/// they all count as lost once a group may be missing, so that the work grows with the data and not with the size.
const BY_GROUPS_BYTES_MAX: u64 = 2 * RANGES_MAX as u64 * PG_STRIPE_OBJECTS * OBJECT_BYTES as u64;

pub(crate) const ALL_OBJECTS: Range<u64> = 0..u64::MAX;

/// What became of an image.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Outcome {
    /// Its length.
    pub size_bytes: u64,
    /// Bytes that could not be brought back.
    pub lost_bytes: u64,
    /// Where they are, in order.
    pub lost: Vec<Range<u64>>,
    /// What a person should know beside that.
    pub notes: Vec<String>,
}

/// An image or a snapshot on the disks.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Entry {
    /// What `export` knows it by.
    pub name: String,
    /// The image's number.
    pub id: ImageId,
    /// Its pool's name, or number.
    pub pool: String,
    /// Its length.
    pub size_bytes: u64,
    /// Bytes that these disks lack. Bad blocks are not looked for.
    pub lost_bytes: u64,
}

/// One generation of a view, as it is gone through in order.
struct GenerationCursor<'a> {
    generation: &'a Generation,
    pool: PoolId,
    /// What lies ahead.
    parts: &'a [ObjectPart],
    missing: Option<usize>,
    may_lack_groups: bool,
}

impl<'a> GenerationCursor<'a> {
    /// For the pool that has the generation's objects from the index `from` on.
    fn new(found: &'a DiskScan<'_>, generation: &'a Generation, from: u64) -> Self {
        let pool = generation.pools.at(from);
        Self {
            generation,
            pool,
            parts: found.of_image(pool, generation.image),
            missing: found.missing_members(pool),
            may_lack_groups: found.may_lack_groups(pool),
        }
    }

    /// The objects at an index, the highest layer first.
    fn stack(&mut self, index: u64) -> Vec<ChosenVersion<'a>> {
        self.parts = self.parts.split_at(self.parts.partition_point(|part| part.object.index < index)).1;
        let stack = self.parts.split_at(self.parts.partition_point(|part| part.object.index == index)).0;
        stack.chunk_by(|a, b| a.object == b.object).rev().map(|parts| choose(parts, self.missing)).collect()
    }

    /// Whether objects of it may be missing without a trace.
    fn is_unsure(&self) -> bool {
        self.may_lack_groups || self.generation.lineage.is_none()
    }

    /// The first index from this one on at which it has an object or, `by_groups`, may lack one.
    fn next(&self, found: &DiskScan<'_>, from: u64, before: u64, by_groups: bool) -> Option<u64> {
        let Generation { image, ref lineage, objects, .. } = *self.generation;
        let pool = self.pool;
        let part = self.parts.get(self.parts.partition_point(|part| part.object.index < from));
        let next = part.map_or(u64::MAX, |part| part.object.index).min(before).min(objects);
        let is_unknown =
            |index: &u64| lineage.is_none() || !found.knows_group_of(ObjectId { pool, image, index: *index });
        let stretches = std::iter::successors(Some(from), |index| {
            (index + 1).checked_next_multiple_of(PG_STRIPE_OBJECTS)
        });
        let unknown = (by_groups && self.is_unsure())
            .then(|| stretches.take_while(|index| *index < next).find(is_unknown))
            .flatten();
        unknown.or((next < objects).then_some(next))
    }
}

impl Outcome {
    fn lose_blocks(&mut self, index: u64, mask: u32) {
        for (first, run) in runs(mask) {
            let byte = |block: u32| index * OBJECT_BYTES as u64 + u64::from(block) * BLOCK_BYTES as u64;
            self.lose(byte(first)..byte(first + run.count_ones()));
        }
    }

    fn lose(&mut self, bytes: Range<u64>) {
        let range = bytes.start..bytes.end.min(self.size_bytes);
        let is_full = self.lost.len() == RANGES_MAX;
        self.lost_bytes += range.end.saturating_sub(range.start);
        match self.lost.last_mut() {
            _ if range.is_empty() => {}
            Some(last) if last.end == range.start || is_full => last.end = range.end,
            _ => self.lost.push(range),
        }
    }
}

/// Goes through some objects of a view. `take` gets each object with the index and the blocks of data that are read from it, and returns those that it
/// cannot have.
pub(crate) fn traverse(
    found: &DiskScan<'_>,
    view: &View,
    objects: Range<u64>,
    mut take: impl FnMut(u64, &ChosenVersion<'_>, u32) -> Result<u32, Error>,
) -> Result<Outcome, Error> {
    let cursors_at = |from| {
        Vec::from_iter(
            view.generations.iter().map(|generation| GenerationCursor::new(found, generation, from)),
        )
    };

    let mut cursors = cursors_at(objects.start);
    let mut outcome = Outcome { size_bytes: view.bytes, notes: view.notes.clone(), ..Outcome::default() };
    let last = view.bytes.div_ceil(OBJECT_BYTES as u64).min(objects.end);
    let mut from = objects.start;
    let mut doubtful = 0;
    // Names and data may lie in different pools, so each has its own cursors.
    let mut end = if from < FIRST_DATA_OBJECT { last.min(FIRST_DATA_OBJECT) } else { last };
    let by_groups = last.saturating_sub(from) <= BY_GROUPS_BYTES_MAX / OBJECT_BYTES as u64;
    loop {
        // Below this index whatever is skipped counts as lost.
        let unsure = cursors.iter().filter(|cursor| !by_groups && cursor.is_unsure());
        let unsure_end = unsure.map(|cursor| cursor.generation.objects).max().unwrap_or(0);
        let index =
            cursors.iter().fold(end, |best, it| it.next(found, from, best, by_groups).unwrap_or(best));
        let [start, stop] = [from, index.min(unsure_end)].map(|at| at.saturating_mul(OBJECT_BYTES as u64));
        outcome.lose(start..stop);
        if index >= last {
            break;
        }

        if index >= end {
            cursors = cursors_at(end);
            from = end;
            end = last;
            continue;
        }

        let left =
            (view.bytes - index * OBJECT_BYTES as u64).min(OBJECT_BYTES as u64).div_ceil(BLOCK_BYTES as u64);
        let wanted = ((1u64 << left) - 1) as u32;
        let lost = visit_stacks(found, &mut cursors, index, wanted, &mut doubtful, &mut take)?;
        outcome.lose_blocks(index, lost);
        from = index + 1;
    }

    if doubtful > 0 {
        outcome.notes.push(format!("objects with a newer change that too few of these disks hold, which may have been acknowledged: {doubtful}"));
    }

    let may_be_stale = |pool| {
        let least =
            found.records.pools.get(&pool).filter(|pool| pool.code.is_none()).map(|pool| pool.min_copies);
        least.zip(found.missing_members(pool)).is_some_and(|(least, missing)| missing >= least.into())
    };

    if view.pools.iter().any(may_be_stale) {
        outcome.notes.push(
            "if these copies were out of sync, the missing disks have writes that they lack".to_owned(),
        );
    }
    Ok(outcome)
}

/// Looks for the `wanted` blocks at one index, in each generation from the top layer down. Returns those that are lost, and adds the
/// stacks that may lack an acknowledged change to `doubtful`.
fn visit_stacks(
    found: &DiskScan<'_>,
    cursors: &mut [GenerationCursor<'_>],
    index: u64,
    mut wanted: u32,
    doubtful: &mut u64,
    take: &mut impl FnMut(u64, &ChosenVersion<'_>, u32) -> Result<u32, Error>,
) -> Result<u32, Error> {
    let mut lost = 0;
    for cursor in cursors.iter_mut().take_while(|cursor| index < cursor.generation.objects) {
        let Generation { image, ref lineage, .. } = *cursor.generation;
        let Some(lineage) = lineage else { return Ok(lost | wanted) };

        let stack = cursor.stack(index);
        *doubtful += u64::from(wanted != 0 && stack.iter().any(|chosen| chosen.is_doubtful));

        // Where objects may be missing, any of them may lie above one that is here.
        let is_known =
            !cursor.may_lack_groups || found.knows_group_of(ObjectId { pool: cursor.pool, image, index });
        let levels = stack
            .iter()
            .filter_map(ChosenVersion::level)
            .filter(|level| is_known || level.layer == lineage.layer);
        for level in sources(lineage, levels, wanted) {
            let chosen =
                stack.iter().find(|chosen| chosen.level().is_some_and(|own| own.layer == level.layer));
            lost |= chosen.map_or(Ok(level.data), |chosen| take(index, chosen, level.data))?;
            wanted &= !level.present;
        }

        if !is_known && (lineage.layer != Layer::BASE || stack.is_empty()) {
            lost |= std::mem::take(&mut wanted);
        }
    }
    Ok(lost)
}

/// The images and snapshots that the disks or the records know, and what a person should know. It reads no data.
pub fn list(disks: &[Disk<'_>], records: &Records) -> Result<(Vec<Entry>, Vec<String>), Error> {
    let found = DiskScan::scan(disks, records, None)?;
    let live = found.parts.iter().filter(|part| part.marks.is_some()).map(|part| part.object);
    let mut images: BTreeSet<ImageId> = records.images.keys().copied().collect();
    images.extend(live.map(|object| object.image.base()));
    // The snapshots of a whole image need no pass of their own.
    let is_whole_in = |pool, image| {
        let objects = found.of_image(pool, image).chunk_by(|a, b| a.object == b.object);
        let mut chosen = objects.map(|parts| choose(parts, found.missing_members(pool)));
        let lacks = chosen.any(|chosen| chosen.level().is_some_and(|level| chosen.lacking(level.data) != 0));
        !lacks && !found.may_lack_groups(pool)
    };

    let is_whole: BTreeMap<ImageId, bool> = images
        .iter()
        .filter_map(|&image| {
            Some((image, found.pools_of(image)?.iter().all(|pool| is_whole_in(pool, image))))
        })
        .collect();
    let mut entries = Vec::new();
    for id in images {
        let name = records.images.get(&id).map_or_else(|| id.to_string(), |image| image.name.clone());
        let snapshots =
            records.snapshots_of(id).map(|it| (format!("{name}@{}", it.name), Some(it.lineage.layer)));
        for (name, snapshot) in [(name.clone(), None)].into_iter().chain(snapshots) {
            let Some(view) = found.view(id, snapshot) else { continue };
            let has_all = |it: &Generation| it.lineage.is_some() && is_whole.get(&it.image) == Some(&true);
            let lost_bytes = if view.generations.iter().all(has_all) {
                0
            } else {
                traverse(&found, &view, ALL_OBJECTS, |_, chosen, blocks| Ok(chosen.lacking(blocks)))?
                    .lost_bytes
            };
            let pool = view.pools.data;
            let pool = records.pools.get(&pool).map_or_else(|| pool.to_string(), |pool| pool.name.clone());
            entries.push(Entry { name, id, pool, size_bytes: view.bytes, lost_bytes });
        }
    }
    Ok((entries, found.notes))
}

/// Walks the disks for the blocks of `NAME[@SNAPSHOT]`.
pub(crate) fn find<'a>(
    disks: &[Disk<'_>],
    records: &'a Records,
    name: &str,
) -> Result<(DiskScan<'a>, View), Error> {
    let not_found = || Error::NotFound(name.to_owned());
    let (image, snapshot) = records.find(name).ok_or_else(not_found)?;
    let found = DiskScan::scan(disks, records, Some(&records.family(image)))?;
    let view = found.view(image, snapshot).ok_or_else(not_found)?;
    Ok((found, view))
}

/// Reads `NAME[@SNAPSHOT]`. `write` gets its bytes with their offsets, but none that are zeroes or lost.
pub fn export(
    disks: &[Disk<'_>],
    records: &Records,
    name: &str,
    mut write: impl FnMut(u64, &[u8]) -> std::io::Result<()>,
) -> Result<Outcome, Error> {
    let (found, view) = find(disks, records, name)?;
    let mut reader = BlockReader::default();
    let mut bytes = vec![[0; BLOCK_BYTES]; wire::OBJECT_BLOCKS];
    let mut outcome = traverse(&found, &view, ALL_OBJECTS, |index, chosen, wanted| {
        let mut lost = 0;
        let mut filled = 0;
        for block in blocks(wanted) {
            let Some(to) = bytes.get_mut(block) else { continue };
            if reader.read(&found, disks, chosen, block, to) {
                filled |= u32::from(*to != [0; BLOCK_BYTES]) << block;
            } else {
                lost |= 1 << block;
            }
        }

        for (first, run) in runs(filled) {
            let from = first as usize * BLOCK_BYTES;
            let len = run.count_ones() as usize * BLOCK_BYTES;
            let offset = index * OBJECT_BYTES as u64 + from as u64;
            let len = (view.bytes - offset).min(len as u64) as usize;
            write(offset, bytes.as_flattened().get(from..from + len).unwrap_or_default())
                .map_err(Error::Write)?;
        }
        Ok(lost)
    })?;
    outcome.notes.splice(..0, found.notes);
    Ok(outcome)
}
