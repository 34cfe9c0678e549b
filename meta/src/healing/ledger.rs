//! How full each slice will be once all copies are where they are wanted.

use super::{Occupancy, vacancies};
use crate::view::{PgEntry, View};
use placement::{PgRecord, Pool, Settings, Topology};
use std::collections::{BTreeMap, BTreeSet};
use wire::shard::Position;
use wire::{OBJECT_BLOCKS, PgId, PoolId, SliceId};

/// It begins with the targets of the records, and follows each decision that is made with it.
#[derive(Clone)]
pub struct Ledger<'a> {
    pub(super) view: &'a View,
    /// Where new copies may go.
    pub(super) room: &'a Topology,
    pub(super) occupancy: &'a Occupancy,
    /// The slices that a forecast takes for dead, although they serve.
    lost: BTreeSet<SliceId>,
    /// It stands in for the PGs that have not been reported.
    mean_pg_bytes: BTreeMap<PoolId, u64>,
    /// What comes, less what leaves.
    change_bytes: BTreeMap<SliceId, i64>,
}

/// A PG with its record.
#[derive(Clone, Copy)]
pub(super) struct Placed<'a> {
    pub pool: &'a Pool,
    pub id: PgId,
    pub record: &'a PgRecord,
}

impl<'a> Placed<'a> {
    pub(super) fn of(view: &'a View, id: PgId) -> Option<Self> {
        let pool = view.pools().get(&id.pool).filter(|pool| !pool.removing)?;
        Some(Self { pool, id, record: &view.pgs().get(&id)?.record })
    }

    /// What a member stores of this many bytes of images. The first position has the most.
    fn part_of(self, bytes: u64, slice: SliceId) -> u64 {
        let position = self.record.positions.get(&slice).copied().unwrap_or(Position(0));
        shard_bytes(self.pool, position, bytes)
    }
}

fn shard_bytes(pool: &Pool, position: Position, bytes: u64) -> u64 {
    bytes.saturating_mul(pool.scheme().blocks(Some(position))) / OBJECT_BLOCKS as u64
}

impl<'a> Ledger<'a> {
    pub fn new(view: &'a View, room: &'a Topology, occupancy: &'a Occupancy) -> Self {
        let means = view.pools().keys().filter_map(|pool| Some((*pool, occupancy.mean_pg_bytes(*pool)?)));
        let mut ledger = Self {
            view,
            room,
            occupancy,
            lost: BTreeSet::new(),
            mean_pg_bytes: means.collect(),
            change_bytes: BTreeMap::new(),
        };

        for pg in view.pgs().keys().filter_map(|id| Placed::of(view, *id)) {
            ledger.add_moves_of(pg);
        }
        ledger
    }

    /// The same as if these slices had died. The room has to lack them, too.
    pub fn without(self, lost: BTreeSet<SliceId>) -> Self {
        Self { lost, ..self }
    }

    pub(crate) fn serves(&self, slice: SliceId) -> bool {
        self.view.serves(slice) && !self.lost.contains(&slice)
    }

    fn add_moves_of(&mut self, pg: Placed<'_>) {
        let record = pg.record;
        for &slice in &record.target {
            let coming_bytes = self.copy_bytes(pg, slice) - self.held_bytes(pg, slice);
            self.add(slice, coming_bytes.cast_signed());
        }

        let holders =
            record.in_sync.iter().chain(record.acting.iter().filter(|slice| !record.in_sync.contains(slice)));
        for &slice in holders.filter(|slice| !record.target.contains(slice)) {
            self.add(slice, -self.held_bytes(pg, slice).cast_signed());
        }
    }

    fn add(&mut self, slice: SliceId, bytes: i64) {
        if bytes != 0 {
            *self.change_bytes.entry(slice).or_default() += bytes;
        }
    }

    /// The size of a complete copy or shard.
    pub(super) fn copy_bytes(&self, pg: Placed<'_>, slice: SliceId) -> u64 {
        pg.part_of(self.pg_bytes(pg), slice)
    }

    /// The same for a slice that is yet to be found.
    pub fn new_copy_bytes(&self, pg: PgId) -> u64 {
        Placed::of(self.view, pg).map_or(0, |pg| shard_bytes(pg.pool, Position(0), self.pg_bytes(pg)))
    }

    /// By how much a shard can be larger than that. Objects that are partly written do not spread evenly over the positions, and their
    /// parity is as large as their largest part.
    pub fn copy_excess_bytes_max(&self, pg: PgId) -> u64 {
        let Some((placed, size)) = Placed::of(self.view, pg).zip(self.occupancy.pgs.get(&pg)) else {
            return 0;
        };
        let largest_bytes = shard_bytes(placed.pool, Position(0), size.whole_bytes).min(size.bytes);
        largest_bytes.saturating_sub(self.new_copy_bytes(pg))
    }

    /// What the copies would take that a pool's vacancies stand for.
    pub fn vacant_bytes(&self, pool: &Pool) -> u64 {
        let bytes_of = |(pg, entry): (&PgId, &PgEntry)| {
            let vacant = vacancies(self.view, self.room, pool, &entry.record) as u64;
            if vacant == 0 { 0 } else { vacant.saturating_mul(self.new_copy_bytes(*pg)) }
        };
        self.view.pgs_of_pool(pool.id).map(bytes_of).fold(0, u64::saturating_add)
    }

    fn pg_bytes(&self, pg: Placed<'_>) -> u64 {
        let reported = self.occupancy.pgs.get(&pg.id).map(|size| size.bytes);
        reported.or(self.mean_pg_bytes.get(&pg.id.pool).copied()).unwrap_or(0)
    }

    /// The part of a copy which the slice's own report includes.
    fn held_bytes(&self, pg: Placed<'_>, slice: SliceId) -> u64 {
        let record = pg.record;
        if !self.occupancy.slices.contains_key(&slice) {
            return 0;
        }

        let copy_bytes = self.copy_bytes(pg, slice);
        if record.in_sync.contains(&slice) {
            return copy_bytes;
        }

        let current = self.occupancy.pgs.get(&pg.id).filter(|size| size.epoch == record.epoch);
        match current {
            Some(size) if record.acting.contains(&slice) => {
                copy_bytes.saturating_sub(pg.part_of(size.lacking_bytes, slice))
            }
            _ if record.lapsed.contains(&slice) => copy_bytes,
            _ => 0,
        }
    }

    /// What a slice has to take in addition if it becomes a target.
    pub(super) fn arriving_bytes(&self, pg: Placed<'_>, slice: SliceId) -> u64 {
        // What a named member has was counted as leaving.
        let kept_bytes = if pg.record.names(slice) { 0 } else { self.held_bytes(pg, slice) };
        self.copy_bytes(pg, slice) - kept_bytes
    }

    /// Follows a PG to another target than that of its record.
    pub fn retarget(&mut self, pg: PgId, target: &[SliceId]) {
        let Some(pg) = Placed::of(self.view, pg) else { return };

        for &slice in pg.record.target.iter().filter(|slice| !target.contains(slice)) {
            self.add(slice, -self.copy_bytes(pg, slice).cast_signed());
        }
        for &slice in target.iter().filter(|slice| !pg.record.target.contains(slice)) {
            self.add(slice, self.arriving_bytes(pg, slice).cast_signed());
        }
    }

    /// What a slice will hold.
    pub fn projected_bytes(&self, slice: SliceId) -> u64 {
        let used_bytes = self.occupancy.slices.get(&slice).map_or(0, |used| used.used_bytes);
        used_bytes.saturating_add_signed(self.change_bytes.get(&slice).copied().unwrap_or(0))
    }

    /// What a slice can hold. That is 0 if nothing is known of it.
    pub fn size_bytes(&self, slice: SliceId) -> u64 {
        let reported = self.occupancy.slices.get(&slice).map(|used| used.size_bytes);
        reported.or_else(|| Some(self.room.spot(slice)?.size_bytes)).unwrap_or(0)
    }

    /// Whether a slice would reach a threshold with this much more.
    pub fn would_reach(&self, slice: SliceId, more_bytes: u64, percent: u8) -> bool {
        Settings::reaches(
            self.projected_bytes(slice).saturating_add(more_bytes),
            self.size_bytes(slice),
            percent,
        )
    }

    /// The size of an average copy or shard of a pool.
    pub fn mean_copy_bytes(&self, pool: &Pool) -> u64 {
        let pg_bytes = self.mean_pg_bytes.get(&pool.id).copied().unwrap_or(0);
        shard_bytes(pool, Position(0), pg_bytes)
    }
}
