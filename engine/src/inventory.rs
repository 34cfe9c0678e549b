//! Inventories: what a slice holds, told to the control core. After metadata was restored, the members of a placement
//! group are those slices that hold something of it, whatever older records say.
//!
//! Only pools none of whose placement groups is active yet are asked about, so that what was counted stays true. A slice is
//! gone over in bounded steps, beside everything else.

use engine_store::{ListEntry, SliceStore};
use placement::pg_of;
use std::collections::{BTreeMap, BTreeSet};
use wire::shard::{Code, WIDTH_MAX};
use wire::{Epoch, ImageId, Layer, ObjectId, PgId, PoolId};

/// What a slice holds.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SliceInventory {
    /// The highest epoch of a change.
    pub epoch: Epoch,
    /// The placement groups of which it holds something, for every pool that was asked about.
    pub pgs: BTreeMap<PoolId, BTreeSet<u32>>,
    /// The code of every pool of which it holds shards.
    pub codes: BTreeMap<PoolId, Code>,
    /// Those shards by position, for the pools that were asked about.
    pub shards: BTreeMap<PgId, [u64; WIDTH_MAX]>,
    /// Objects of each image, up to its last one.
    pub images: BTreeMap<(PoolId, ImageId), u64>,
    /// The same, up to the last one that has data and no object above it: a shrink leaves whiteouts past the end.
    pub data: BTreeMap<(PoolId, ImageId), u64>,
    /// The highest epoch of a change of each image, in any layer.
    pub epochs: BTreeMap<ImageId, Epoch>,
}

impl SliceInventory {
    /// Adds an object. `pools` are those that were asked about, with their numbers of PGs.
    pub(crate) fn count(&mut self, store: &SliceStore, entry: &ListEntry, pools: &BTreeMap<PoolId, u32>) {
        let object = entry.object;
        self.epoch = self.epoch.max(entry.version.epoch);
        let image_epoch = self.epochs.entry(object.image.base()).or_default();
        *image_epoch = entry.version.epoch.max(*image_epoch);

        // A tombstone counts, too: it may be the newest state of its object.
        let pg = pools.get(&object.pool).map(|pg_count| pg_of(object, *pg_count));
        if let Some(pg) = pg {
            self.pgs.entry(object.pool).or_default().insert(pg.index);
        }

        let states = store.shard_states(object);
        if let Some(shard) = states.newest().shard.or(states.stable.shard) {
            self.codes.insert(object.pool, shard.code());
            if let Some(pg) = pg
                && let Some(count) =
                    self.shards.entry(pg).or_default().get_mut(usize::from(shard.position().0))
            {
                *count += 1;
            }
        }

        if !entry.tombstone {
            extend_to(&mut self.images, object);
            let top = store.stack(object.in_layer(Layer::MAX)).next();
            if top.is_some_and(|top| top.layer == object.layer() && top.data != 0) {
                extend_to(&mut self.data, object);
            }
        }
    }
}

/// Raises the length of an object's image, in objects, so that it includes that one.
fn extend_to(lengths: &mut BTreeMap<(PoolId, ImageId), u64>, object: ObjectId) {
    let length = lengths.entry((object.pool, object.image)).or_default();
    *length = (object.index + 1).max(*length);
}
