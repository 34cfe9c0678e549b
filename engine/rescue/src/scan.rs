//! What the disks hold of each object, and what their silence means.
//!
//! An object that no disk has was never written, or lay on disks that are missing. Every member of a placement group has a record of
//! every object, so one undamaged disk with anything of the group tells which it is.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use engine_store::check::{ObjectState, check_with};
use engine_store::page::WHITEOUT;
use engine_store::{CheckOptions, Finding, ReadAt, Severity};
use placement::{FailureDomain, ImagePools, PG_STRIPE_OBJECTS, pg_of};
use wire::crc::LOST_BLOCK_CRC;
use wire::shard::{Marks, Shard};
use wire::{BLOCK_BYTES, DiskUuid, ImageId, Layer, OBJECT_BYTES, ObjectId, PgId, PoolId, Version, block_crc};

use crate::{Error, Records};

/// A disk that no node has open.
#[derive(Clone, Copy)]
pub struct Disk<'a> {
    /// What people call it.
    pub name: &'a str,
    /// Its bytes.
    pub device: &'a dyn ReadAt,
    /// How many there are.
    pub bytes: u64,
}

/// A copy of an object, or one state of a shard.
#[derive(Clone, Copy)]
pub(crate) struct ObjectPart {
    pub(crate) object: ObjectId,
    pub(crate) version: Version,
    /// Of the whole object; `None`: a tombstone.
    pub(crate) marks: Option<Marks>,
    pub(crate) shard: Option<Shard>,
    pub(crate) is_tentative: bool,
    pub(crate) disk: u32,
    /// Its own blocks whose place is known, and the first of these in `DiskScan::places`.
    pub(crate) stored: u32,
    first: usize,
}

/// A block on a disk, and its checksum.
#[derive(Clone, Copy)]
#[repr(C, packed(4))]
struct BlockLocation {
    offset: u64,
    crc: u32,
}

#[derive(Default)]
struct Coverage {
    groups: BTreeSet<PgId>,
    /// Stretches of images whose pool has no record: each lies in one group.
    stretches: BTreeSet<(ImageId, u64)>,
}

/// Disks that are missing or damaged, and the hosts that have such disks.
#[derive(Clone, Copy)]
struct MissingCounts {
    disks: usize,
    hosts: usize,
}

/// All that was found.
#[derive(Default)]
pub(crate) struct DiskScan<'a> {
    pub(crate) records: Cow<'a, Records>,
    /// By object; of each the newest first.
    pub(crate) parts: Vec<ObjectPart>,
    places: Vec<BlockLocation>,
    /// What the undamaged disks have something of.
    covered: Coverage,
    /// `None` without records.
    missing: Option<MissingCounts>,
    has_damage: bool,
    /// What a person should know.
    pub(crate) notes: Vec<String>,
}

/// Whether objects may be missing from what a walk has shown.
fn hides_objects(finding: &Finding) -> bool {
    finding.severity() == Severity::Damage
        && !matches!(
            finding,
            Finding::Marks { .. }
                | Finding::DoubleUse { .. }
                | Finding::Restorable { .. }
                | Finding::Parity { .. }
        )
}

/// Whether a block stands for lost contents. One in 2^32 blocks of real data has the same checksum, and matches it.
fn is_marked_lost(device: &dyn ReadAt, offset: u64, crc: u32) -> bool {
    if crc != LOST_BLOCK_CRC {
        return false;
    }

    let mut bytes = vec![0; BLOCK_BYTES];
    device.read_at(offset, &mut bytes).is_err() || block_crc(&bytes) != crc
}

fn stretch_of(object: ObjectId) -> (ImageId, u64) {
    (object.image.base(), object.index / PG_STRIPE_OBJECTS)
}

impl<'a> DiskScan<'a> {
    /// Walks the disks. With `wanted` it keeps only these images, and the places of their blocks.
    pub(crate) fn scan(
        disks: &[Disk<'_>],
        records: &'a Records,
        wanted: Option<&BTreeSet<ImageId>>,
    ) -> Result<Self, Error> {
        let mut found = Self { records: Cow::Borrowed(records), ..Self::default() };
        let mut cluster = None;
        let mut whole = BTreeSet::new();

        for (number, disk) in (0..).zip(disks) {
            let mut seen = Coverage::default();
            let report = check_with(disk.device, disk.bytes, CheckOptions::default(), &mut |state| {
                let is_wanted = wanted.is_none_or(|wanted| wanted.contains(&state.object.image.base()));
                if let Some(pool) = records.pools.get(&state.object.pool) {
                    seen.groups.insert(pg_of(state.object, pool.pg_count));
                } else if is_wanted {
                    seen.stretches.insert(stretch_of(state.object));
                }

                if is_wanted {
                    let stored = found.add_part(number, disk.device, state);
                    if wanted.is_some() {
                        found.add_places(state, stored);
                    }
                }
            });

            let name = disk.name.to_owned();
            let Some(superblock) = &report.disk else {
                let why = report.findings.last().map(Finding::to_string).unwrap_or_default();
                return Err(Error::NoDisk { disk: name, why });
            };
            if *cluster.get_or_insert(superblock.cluster) != superblock.cluster {
                return Err(Error::OtherCluster { disk: name, cluster: superblock.cluster });
            }

            if let Some(finding) = report.findings.iter().find(|finding| hides_objects(finding)) {
                found.notes.push(format!("{name} is damaged, and objects of it may be missing: {finding}"));
                found.has_damage = true;
            } else if records.disks.get(&superblock.disk).is_some_and(|record| record.retired.is_some()) {
                found.notes.push(format!("{name} was retired: it may bring back what was deleted since"));
            } else {
                whole.insert(superblock.disk);
                found.covered.groups.append(&mut seen.groups);
                found.covered.stretches.append(&mut seen.stretches);
            }
        }

        found.parts.sort_unstable_by_key(|part| (part.object, Reverse(part.version), part.disk));
        found.count_missing(&whole);
        Ok(found)
    }

    pub(crate) fn into_owned(self) -> DiskScan<'static> {
        let Self { records, parts, places, covered, missing, has_damage, notes } = self;
        let records = Cow::Owned(records.into_owned());
        DiskScan { records, parts, places, covered, missing, has_damage, notes }
    }

    /// Returns the mask of the blocks that the part stores.
    fn add_part(&mut self, disk: u32, device: &dyn ReadAt, state: &ObjectState) -> u32 {
        let ObjectState { object, version, is_live, is_tentative, shard, .. } = *state;
        let mut own = Marks { lost: state.unknown, ..Marks::default() };
        for (block, place) in state.blocks.iter().enumerate().filter(|(_, place)| place.addr != 0) {
            let offset = state.slice_offset + place.addr * BLOCK_BYTES as u64;
            match place.addr {
                WHITEOUT => own.whiteouts |= 1 << block,
                _ if shard.is_none() && is_marked_lost(device, offset, place.crc) => own.lost |= 1 << block,
                _ => own.data |= 1 << block,
            }
        }

        let (shard, marks) = shard.unzip();
        let marks = is_live.then_some(marks.unwrap_or(own));
        let first = self.places.len();
        self.parts.push(ObjectPart {
            object,
            version,
            marks,
            shard,
            is_tentative,
            disk,
            stored: own.data,
            first,
        });
        own.data
    }

    /// Keeps the places of the last part's blocks.
    fn add_places(&mut self, state: &ObjectState, stored: u32) {
        for block in wire::layers::blocks(stored) {
            let place = state.blocks[block];
            let offset = state.slice_offset + place.addr * BLOCK_BYTES as u64;
            self.places.push(BlockLocation { offset, crc: place.crc });
        }
    }

    fn count_missing(&mut self, whole: &BTreeSet<DiskUuid>) {
        let known = &self.records.disks;
        if known.is_empty() {
            let note = "no disk has a catalogue: images go by their numbers, and what lay only on disks that are missing reads as zeroes";
            return self.notes.push(note.to_owned());
        }

        let mut hosts: BTreeMap<_, Vec<String>> = BTreeMap::new();
        for (disk, record) in
            known.iter().filter(|(disk, record)| record.retired.is_none() && !whole.contains(disk))
        {
            hosts.entry(record.node).or_default().push(disk.to_string());
        }

        self.missing = Some(MissingCounts { disks: hosts.values().map(Vec::len).sum(), hosts: hosts.len() });
        let notes = hosts
            .iter()
            .map(|(node, disks)| format!("missing or damaged, of node {node}: disk {}", disks.join(", ")));
        self.notes.extend(notes);
    }

    /// How many members of a group may be missing at most; `None` when that is not known.
    pub(crate) fn missing_members(&self, pool: PoolId) -> Option<usize> {
        let pool = self.records.pools.get(&pool)?;
        let MissingCounts { disks, hosts } = self.missing?;
        Some(if pool.failure_domain == FailureDomain::Host { hosts } else { disks })
    }

    /// Whether there may be groups of a pool of which nothing is known.
    pub(crate) fn may_lack_groups(&self, pool: PoolId) -> bool {
        match self.records.pools.get(&pool).zip(self.missing_members(pool)) {
            Some((record, missing)) => {
                let known =
                    self.covered.groups.range(PgId { pool, index: 0 }..=PgId { pool, index: u32::MAX });
                missing >= record.copies.into() && known.count() < record.pg_count as usize
            }
            None => self.has_damage,
        }
    }

    /// Whether an undamaged disk has something of an object's group.
    pub(crate) fn knows_group_of(&self, object: ObjectId) -> bool {
        match self.records.pools.get(&object.pool) {
            Some(pool) => self.covered.groups.contains(&pg_of(object, pool.pg_count)),
            None => self.covered.stretches.contains(&stretch_of(object)),
        }
    }

    /// The parts of an image, in all its layers.
    pub(crate) fn of_image(&self, pool: PoolId, image: ImageId) -> &[ObjectPart] {
        let key = |part: &ObjectPart| (part.object.pool, part.object.image.base());
        let rest = self.parts.split_at(self.parts.partition_point(|part| key(part) < (pool, image))).1;
        rest.split_at(rest.partition_point(|part| key(part) == (pool, image))).0
    }

    /// The pools of an image by its records, or else by its objects.
    pub(crate) fn pools_of(&self, image: ImageId) -> Option<ImagePools> {
        if let Some(record) = self.records.images.get(&image) {
            return Some(record.pools());
        }

        let mut ends = Vec::new();
        let mut rest = self.parts.as_slice();
        while let Some(pool) = rest.first().map(|part| part.object.pool) {
            if let Some(last) = self.of_image(pool, image).last() {
                ends.push((pool, last.object.index.saturating_add(1).saturating_mul(OBJECT_BYTES as u64)));
            }
            rest = rest.split_at(rest.partition_point(|part| part.object.pool == pool)).1;
        }

        let inferred = ImagePools::infer(&ends)?;
        Some(self.records.layers.get(&image).map_or(inferred, |record| record.pools()))
    }

    /// The parts of an image in all its pools.
    pub(crate) fn in_pools(&self, pools: ImagePools, image: ImageId) -> impl Iterator<Item = &ObjectPart> {
        pools.iter().flat_map(move |pool| self.of_image(pool, image))
    }

    /// The highest layer that an image has anything in.
    pub(crate) fn top_of(&self, pools: ImagePools, image: ImageId) -> Layer {
        self.in_pools(pools, image).map(|part| part.object.layer()).max().unwrap_or(Layer::BASE)
    }

    /// Reads one of a part's own blocks; whether it is there and matches its checksum.
    pub(crate) fn read(&self, disks: &[Disk<'_>], part: &ObjectPart, block: usize, to: &mut [u8]) -> bool {
        let before = (part.stored & !(u32::MAX << block)).count_ones() as usize;
        let place = self.places.get(part.first + before).filter(|_| part.stored >> block & 1 == 1);
        place.zip(disks.get(part.disk as usize)).is_some_and(|(&BlockLocation { offset, crc }, disk)| {
            disk.device.read_at(offset, to).is_ok() && block_crc(to) == crc
        })
    }
}
