//! The objects of a PG that are bad somewhere and not yet repaired. `primary::damage` has the rules.
//!
//! # Invariants
//!
//! - The core's `DamageCount` is the sum over the lists of its primaries.
//! - At most `LOST_LISTED_MAX` objects are listed for the record.
//! - Finding a loss again does not restart the wait for it.

use crate::config::{LOST_AFTER_MS, LOST_LOOK_MS};
use placement::trouble::{LOST_LISTED_MAX, LostBlocks, LostObject};
use reactor::Mono;
use std::collections::{BTreeMap, BTreeSet};
use wire::{ObjectId, PoolId};

/// The objects that one core remembers. Beyond them a damaged PG may look sound, until some are repaired.
pub(crate) const DAMAGED_OBJECTS_MAX: usize = 4096;

/// What is wrong with an object. The later variant is the worse one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Damage {
    /// A copy is bad or differs, and has yet to be repaired.
    Inconsistent,
    /// Some blocks have no good copy.
    Unfound,
}

/// Blocks that are good on no copy.
#[derive(Clone, Copy, Debug)]
struct Loss {
    blocks: u32,
    since: Mono,
    last_search: Mono,
}

impl Loss {
    fn is_overdue(&self, now: Mono) -> bool {
        now >= self.since.plus_ms(LOST_AFTER_MS)
    }
}

/// A loss that the core could forget at its bound. It forgets the greatest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EvictableLoss {
    /// It is overdue and no member lacks the object, so forgetting it only makes reads search more often.
    is_harmless: bool,
    since: Mono,
    pub(crate) object: ObjectId,
}

/// The entries in the lists of all primaries of a core.
#[derive(Default)]
pub(crate) struct DamageCount {
    flagged: usize,
    losses: usize,
}

impl DamageCount {
    pub(crate) fn has_too_many_losses(&self) -> bool {
        self.losses > DAMAGED_OBJECTS_MAX
    }
}

#[derive(Debug, Default)]
pub(crate) struct DamageList {
    /// The objects behind the PG's flags.
    flagged: BTreeMap<ObjectId, Damage>,
    /// The losses that this primary has found. Recovery needs them, so they have room even when `flagged` is full.
    losses: BTreeMap<ObjectId, Loss>,
    /// The lost blocks that are to be on record.
    listed: BTreeMap<ObjectId, u32>,
    /// The objects that were taken from the record, and have not been read since.
    unchecked: Vec<ObjectId>,
    /// An earlier primary knew of further losses, and there has been no deep scrub since.
    has_unlisted: bool,
    /// The lost objects for which a former member has yet to be asked (`primary::former`).
    unsearched: BTreeSet<ObjectId>,
}

fn object_of(pool: PoolId, lost: &LostObject) -> ObjectId {
    ObjectId { pool, image: lost.image.in_layer(lost.layer), index: lost.index }
}

impl DamageList {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.flagged.is_empty() && self.losses.is_empty() && self.listed.is_empty()
    }

    pub(crate) fn has_inconsistent(&self) -> bool {
        self.flagged.values().any(|damage| *damage == Damage::Inconsistent)
    }

    pub(crate) fn has_unfound(&self) -> bool {
        self.flagged.values().any(|damage| *damage == Damage::Unfound)
            || !self.listed.is_empty()
            || self.has_unlisted
    }

    /// Whether an object has lost blocks, by this primary's search or by the record.
    pub(crate) fn is_lost(&self, object: ObjectId) -> bool {
        self.is_found_lost(object) || self.listed.contains_key(&object)
    }

    /// Whether this primary has itself searched for blocks of an object in vain.
    pub(crate) fn is_found_lost(&self, object: ObjectId) -> bool {
        self.losses.contains_key(&object)
    }

    /// The objects with lost blocks. Some come twice.
    pub(crate) fn lost_objects(&self) -> impl Iterator<Item = ObjectId> {
        self.listed.keys().chain(self.losses.keys()).copied()
    }

    pub(crate) fn lost_blocks(&self, object: ObjectId) -> u32 {
        match self.losses.get(&object) {
            Some(loss) => loss.blocks,
            None => self.listed.get(&object).copied().unwrap_or(0),
        }
    }

    /// Whether recovery leaves an object alone for now, because its lost blocks may turn up.
    pub(crate) fn is_postponed(&self, object: ObjectId, now: Mono) -> bool {
        self.losses.get(&object).is_some_and(|loss| !loss.is_overdue(now))
    }

    /// Whether blocks of an object have been lost for long enough to give them up.
    pub(crate) fn is_overdue(&self, object: ObjectId, now: Mono) -> bool {
        self.losses.get(&object).is_some_and(|loss| loss.is_overdue(now))
    }

    /// Whether some of these blocks were just searched for in vain. A search for each read would find nothing else, and make
    /// disks look worse than they are.
    pub(crate) fn was_just_searched(&self, object: ObjectId, blocks: u32, now: Mono) -> bool {
        self.losses
            .get(&object)
            .is_some_and(|loss| loss.blocks & blocks != 0 && now < loss.last_search.plus_ms(LOST_LOOK_MS))
    }

    pub(crate) fn flag(&mut self, count: &mut DamageCount, object: ObjectId, damage: Damage) {
        if let Some(known) = self.flagged.get_mut(&object) {
            *known = damage.max(*known);
        } else if count.flagged < DAMAGED_OBJECTS_MAX {
            self.flagged.insert(object, damage);
            count.flagged += 1;
        }
    }

    /// Records a search in vain. That may exceed the core's bound, which the core restores once per batch.
    pub(crate) fn record_loss(&mut self, count: &mut DamageCount, now: Mono, object: ObjectId, blocks: u32) {
        self.flag(count, object, Damage::Unfound);
        self.list(object, blocks);
        self.unsearched.remove(&object);

        let since = self.losses.get(&object).map_or(now, |loss| loss.since);
        if self.losses.insert(object, Loss { blocks, since, last_search: now }).is_none() {
            count.losses += 1;
        }
    }

    /// Records that blocks are sound. Returns those of the object that are still lost.
    pub(crate) fn subtract_sound(&mut self, object: ObjectId, sound: u32) -> u32 {
        let found = self.losses.get_mut(&object).map(|loss| &mut loss.blocks);

        let mut still_lost = 0;
        for blocks in found.into_iter().chain(self.listed.get_mut(&object)) {
            *blocks &= !sound;
            still_lost |= *blocks;
        }
        still_lost
    }

    /// Forgets an object. Returns whether that may change the PG's flags.
    pub(crate) fn remove(&mut self, count: &mut DamageCount, object: ObjectId) -> bool {
        self.evict_loss(count, object);
        self.unsearched.remove(&object);

        let was_listed = self.listed.remove(&object).is_some();
        let was_flagged = self.flagged.remove(&object).is_some();
        count.flagged -= usize::from(was_flagged);
        was_listed || was_flagged
    }

    pub(crate) fn most_evictable(
        &self,
        now: Mono,
        is_on_all_members: impl Fn(ObjectId) -> bool,
    ) -> Option<EvictableLoss> {
        let candidates = self.losses.iter().map(|(&object, loss)| EvictableLoss {
            is_harmless: loss.is_overdue(now) && is_on_all_members(object),
            since: loss.since,
            object,
        });
        candidates.max()
    }

    pub(crate) fn evict_loss(&mut self, count: &mut DamageCount, object: ObjectId) {
        if self.losses.remove(&object).is_some() {
            count.losses -= 1;
        }
    }

    /// A deep scrub has read every object, and found `errors` of them with a bad copy.
    pub(crate) fn record_deep_scrub(&mut self, count: &mut DamageCount, errors: u64) {
        self.has_unlisted = false;
        if errors == 0 {
            self.clear(count);
        }
    }

    pub(crate) fn clear(&mut self, count: &mut DamageCount) {
        count.flagged -= std::mem::take(&mut self.flagged).len();
        count.losses -= std::mem::take(&mut self.losses).len();
        self.listed.clear();
        self.unsearched.clear();
    }
}

/// The record in the metadata.
impl DamageList {
    /// Begins with the losses that earlier primaries have put on record.
    pub(crate) fn adopt(&mut self, pool: PoolId, record: &LostBlocks) {
        for lost in &record.objects {
            self.list(object_of(pool, lost), lost.blocks);
        }
        self.unchecked = self.listed.keys().copied().collect();
        self.has_unlisted = record.more;
    }

    fn list(&mut self, object: ObjectId, blocks: u32) {
        if self.listed.len() < LOST_LISTED_MAX || self.listed.contains_key(&object) {
            self.listed.insert(object, blocks);
        }
    }

    /// Lists further losses, where repairs have made room.
    pub(crate) fn refill_listed(&mut self) {
        for (object, loss) in &self.losses {
            if self.listed.len() < LOST_LISTED_MAX {
                self.listed.entry(*object).or_insert(loss.blocks);
            }
        }
    }

    /// The lost blocks that are to be on record, by object.
    pub(crate) fn listed(&self) -> &BTreeMap<ObjectId, u32> {
        &self.listed
    }

    pub(crate) fn has_more_than_listed(&self) -> bool {
        self.has_unlisted || self.losses.keys().any(|object| !self.listed.contains_key(object))
    }

    /// Whether a record has all listed objects.
    pub(crate) fn is_recorded_in(&self, record: &LostBlocks) -> bool {
        self.listed
            .keys()
            .all(|object| record.objects.iter().any(|lost| object_of(object.pool, lost) == *object))
    }

    pub(crate) fn unchecked(&self) -> &[ObjectId] {
        &self.unchecked
    }

    pub(crate) fn mark_checked(&mut self, object: ObjectId) {
        if let Some(index) = self.unchecked.iter().position(|unchecked| *unchecked == object) {
            self.unchecked.swap_remove(index);
        }
    }
}

/// The search on former members.
impl DamageList {
    pub(crate) fn start_search(&mut self) {
        self.unsearched = self.lost_objects().collect();
    }

    pub(crate) fn cancel_search(&mut self) {
        self.unsearched.clear();
    }

    pub(crate) fn unsearched(&self) -> &BTreeSet<ObjectId> {
        &self.unsearched
    }
}
