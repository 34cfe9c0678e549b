//! Objects that are known to be bad somewhere and not repaired yet: what `inconsistent` and `unfound` in a PG's state say.
//!
//! The primary keeps them in memory. Lost blocks are also on record in the metadata (`placement::trouble`): the primary tells the
//! control core whenever its list differs from the record, and the next primary begins with that record. It reads those objects
//! once, because its predecessor may have written them just before it ended, or may have been of a version that keeps no record.
//!
//! *Limit:* bad copies that can be repaired are not on record. After a failover the next scrub or read finds them again.

use super::{Context, Primary};
use crate::config::{LOST_AFTER_MS, LOST_LOOK_MS};
use crate::msg::ToControl;
use crate::pg_state::PgFlags;
use crate::rounds::Urgency;
use placement::trouble::{COVERS_MAX, LOST_LISTED_MAX, LostBlocks, LostObject};
use reactor::Mono;
use std::collections::{BTreeMap, BTreeSet};
use wire::{Layer, ObjectId};

/// Objects remembered by one core. Beyond them a PG may look sound that is not, until some are repaired.
pub(crate) const DAMAGED_OBJECTS_MAX: usize = 4096;
/// Recorded objects that one core reads again at a time.
const RECHECKS_MAX: usize = 4;

/// What is wrong with an object.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Damage {
    /// A scrub found a copy that is bad or differs; it has yet to be repaired.
    Inconsistent,
    /// No copy of some of its blocks is good.
    Unfound,
}

/// Blocks that are good on no copy.
#[derive(Clone, Copy, Debug)]
struct Lost {
    blocks: u32,
    /// When that was found out.
    since: Mono,
    /// When they were looked for last.
    looked: Mono,
}

/// Entries in the lists of all primaries of a core.
#[derive(Default)]
pub(crate) struct DamageCount {
    known: usize,
    pub(crate) lost: usize,
}

/// All that a primary knows of.
#[derive(Debug, Default)]
pub(crate) struct DamageList {
    /// What the PG's state says.
    known: BTreeMap<ObjectId, Damage>,
    /// What recovery goes by; apart, so that it finds room when the other is full.
    lost: BTreeMap<ObjectId, Lost>,
    /// What is to be on record: the lost blocks of at most `LOST_LISTED_MAX` objects.
    listed: BTreeMap<ObjectId, u32>,
    /// Those of them that were taken from the record, and have not been read since.
    unchecked: Vec<ObjectId>,
    /// An earlier primary knew of further objects with lost blocks, and there has been no deep scrub since.
    unlisted: bool,
    /// Lost objects for which a former member has yet to be asked (`former`).
    pub(super) unsought: BTreeSet<ObjectId>,
}

impl DamageList {
    fn is_empty(&self) -> bool {
        self.known.is_empty() && self.lost.is_empty() && self.listed.is_empty()
    }

    /// Whether an object is known to have lost blocks.
    pub(crate) fn is_lost(&self, object: ObjectId) -> bool {
        self.lost.contains_key(&object) || self.listed.contains_key(&object)
    }

    /// All of them, some twice.
    pub(super) fn lost_objects(&self) -> impl Iterator<Item = ObjectId> {
        self.listed.keys().chain(self.lost.keys()).copied()
    }

    /// The blocks of an object that are known to be lost.
    pub(super) fn lost_blocks(&self, object: ObjectId) -> u32 {
        self.lost.get(&object).map(|lost| lost.blocks).or(self.listed.get(&object).copied()).unwrap_or(0)
    }

    /// Whether a record has all objects that it should have.
    pub(super) fn is_recorded_in(&self, record: &LostBlocks) -> bool {
        self.listed.keys().all(|object| {
            record
                .objects
                .iter()
                .any(|lost| lost.image.in_layer(lost.layer) == object.image && lost.index == object.index)
        })
    }

    fn list(&mut self, object: ObjectId, blocks: u32) {
        if self.listed.len() < LOST_LISTED_MAX || self.listed.contains_key(&object) {
            self.listed.insert(object, blocks);
        }
    }

    /// Recovery leaves the object alone for now: what it lacks may turn up.
    pub(crate) fn is_postponed(&self, object: ObjectId, now: Mono) -> bool {
        self.lost_since(object).is_some_and(|since| now.since(since) < LOST_AFTER_MS * 1_000_000)
    }

    /// Since when it is known that blocks of an object are lost.
    pub(crate) fn lost_since(&self, object: ObjectId) -> Option<Mono> {
        self.lost.get(&object).map(|lost| lost.since)
    }

    /// Whether some of these blocks have just been looked for without success: asking all copies for each read would find
    /// nothing else, and make disks look worse than they are.
    pub(super) fn is_known_lost(&self, now: Mono, object: ObjectId, blocks: u32) -> bool {
        let lost = self.lost.get(&object).filter(|lost| lost.blocks & blocks != 0);
        lost.is_some_and(|lost| now.since(lost.looked) < LOST_LOOK_MS * 1_000_000)
    }

    fn note(&mut self, count: &mut DamageCount, object: ObjectId, entry: Damage) {
        if let Some(known) = self.known.get_mut(&object) {
            *known = entry.max(*known);
        } else if count.known < DAMAGED_OBJECTS_MAX {
            self.known.insert(object, entry);
            count.known += 1;
        }
    }

    /// Blocks of an object are good on no copy. The core restores its bound once per batch (`bound_losses`).
    pub(crate) fn note_lost(&mut self, count: &mut DamageCount, now: Mono, object: ObjectId, blocks: u32) {
        self.note(count, object, Damage::Unfound);
        self.list(object, blocks);
        self.unsought.remove(&object);
        let since = self.lost_since(object).unwrap_or(now);
        count.lost += usize::from(self.lost.insert(object, Lost { blocks, since, looked: now }).is_none());
    }

    pub(crate) fn forget_loss(&mut self, count: &mut DamageCount, object: ObjectId) {
        count.lost -= usize::from(self.lost.remove(&object).is_some());
    }

    /// A deep scrub has met every object, and this many with a bad copy.
    pub(super) fn scrubbed(&mut self, count: &mut DamageCount, errors: u64) {
        self.unlisted = false;
        if errors == 0 {
            self.clear(count);
        }
    }

    /// The PG was scrubbed without a finding, or has another primary.
    pub(super) fn clear(&mut self, count: &mut DamageCount) {
        count.known -= std::mem::take(&mut self.known).len();
        count.lost -= std::mem::take(&mut self.lost).len();
        self.listed.clear();
        self.unsought.clear();
    }
}

impl Primary {
    /// The primary has met damage. The worse one counts.
    pub(super) fn note_damage(&mut self, cx: &mut Context, object: ObjectId, entry: Damage) {
        self.damage.note(&mut cx.work.damaged, object, entry);
        self.report_later(cx);
    }

    /// These blocks are good nowhere.
    pub(super) fn note_lost(&mut self, cx: &mut Context, object: ObjectId, blocks: u32) {
        tracing::error!(%object, blocks = format!("{blocks:#x}"), "no copy of these blocks is good");
        self.damage.note_lost(&mut cx.work.damaged, cx.env.now(), object, blocks);
        self.report_later(cx);
    }

    /// Whether blocks of an object have been lost for long enough to give them up.
    pub(super) fn has_waited(&self, cx: &Context, object: ObjectId) -> bool {
        self.damage.lost_since(object).is_some() && !self.damage.is_postponed(object, cx.now())
    }

    /// The object was repaired: the next read or scrub of it tells whether all is well.
    pub(super) fn forget_damage(&mut self, cx: &mut Context, object: ObjectId) {
        self.damage.forget_loss(&mut cx.work.damaged, object);
        self.damage.unsought.remove(&object);
        let was_known = self.damage.known.remove(&object).is_some();
        cx.work.damaged.known -= usize::from(was_known);
        if self.damage.listed.remove(&object).is_some() || was_known {
            self.report_later(cx);
        }
    }

    /// An object was changed: lost blocks that were rewritten are whole.
    pub(super) fn note_repaired(&mut self, cx: &mut Context, object: ObjectId, blocks: u32) {
        if self.damage.is_empty() {
            return;
        }
        let lost = self.damage.lost.get_mut(&object).map(|lost| &mut lost.blocks);
        let mut left = 0;
        for mask in lost.into_iter().chain(self.damage.listed.get_mut(&object)) {
            *mask &= !blocks;
            left |= *mask;
        }
        if left == 0 {
            self.forget_damage(cx, object);
        }
    }

    /// These blocks of the own copy could be read: if they were taken for lost, they are not.
    pub(super) fn found_sound(&mut self, cx: &mut Context, object: ObjectId, blocks: u32) {
        if self.damage.is_lost(object) {
            self.note_repaired(cx, object, blocks);
        }
    }

    /// A new primary begins with the lost blocks that are on record.
    pub(super) fn adopt_losses(&mut self, cx: &Context) {
        for lost in &cx.update.lost.objects {
            let image = lost.image.in_layer(lost.layer);
            self.damage.list(ObjectId { pool: self.id.pool, image, index: lost.index }, lost.blocks);
        }
        self.damage.unchecked = self.damage.listed.keys().copied().collect();
        self.damage.unlisted = cx.update.lost.more;
    }

    /// Once per tick: forgets what has been erased, checks an adopted object, and has the record follow.
    pub(super) fn review_damage(&mut self, cx: &mut Context) {
        if !self.serves() {
            return;
        }
        // Objects of removed images may go without a change that passes through here, and adopted ones may have gone before.
        let is_erased = |object: &ObjectId| {
            let is_removed = cx.shared.cluster_settings.images.was_removed(object.image.base());
            (is_removed || self.damage.unchecked.contains(object))
                && !self.awaits(*object)
                && cx.store_ref().is_some_and(|store| store.written_mask(*object) == 0)
        };
        for object in self.damage.lost_objects().filter(is_erased).collect::<Vec<_>>() {
            self.forget_damage(cx, object);
        }
        let DamageList { listed, lost, .. } = &mut self.damage;
        for (object, lost) in lost.iter() {
            if listed.len() < LOST_LISTED_MAX {
                listed.entry(*object).or_insert(lost.blocks);
            }
        }
        self.continue_search(cx);
        self.recheck(cx);
        self.record_losses(cx);
    }

    fn recheck(&mut self, cx: &mut Context) {
        let is_idle = |object: &ObjectId| {
            self.find(cx, *object).is_none() && self.lacking(*object) == 0 && !self.awaits(*object)
        };
        let next = self.damage.unchecked.iter().position(is_idle);
        let Some(at) = next.filter(|_| cx.work.fetches.len() < RECHECKS_MAX) else { return };
        let object = self.damage.unchecked.swap_remove(at);
        if self.damage.is_lost(object)
            && let Some(obj) = self.make(cx, object)
        {
            self.read_by_blocks(cx, obj, true);
            self.drop_idle(cx, obj);
        }
    }

    /// Tells the control core the lost blocks, unless they are on record.
    pub(super) fn record_losses(&self, cx: &mut Context) {
        let Some(store) = cx.store_ref().filter(|_| self.serves()) else { return };
        let describe = |(object, blocks): (&ObjectId, &u32)| {
            let above =
                store.stack(object.in_layer(Layer::MAX)).take_while(|level| level.layer > object.layer());
            let covers = above.map(|level| (level.layer, level.present & blocks));
            let covers: Vec<(Layer, u32)> = covers.filter(|(_, covered)| *covered != 0).collect();
            LostObject {
                image: object.image.base(),
                layer: object.layer(),
                index: object.index,
                blocks: *blocks,
                covers: covers.into_iter().rev().take(COVERS_MAX).collect(),
            }
        };
        let DamageList { listed, lost, unlisted, .. } = &self.damage;
        let more = *unlisted || lost.keys().any(|object| !listed.contains_key(object));
        let lost = LostBlocks {
            objects: listed.iter().map(describe).collect(),
            more,
            undecided: self.has_damaged(),
        };
        if lost != cx.update.lost {
            cx.tell(ToControl::Lost { pg: self.id, epoch: self.epoch, lost });
        }
    }

    /// The flags of a PG whose primary is here.
    pub(crate) fn flags_of(&self, cx: &Context) -> PgFlags {
        let has = |damage: Damage| self.damage.known.values().any(|known| *known == damage);
        PgFlags {
            misplaced: self.urgency(cx) == Some(Urgency::Misplaced),
            inconsistent: has(Damage::Inconsistent),
            unfound: has(Damage::Unfound) || !self.damage.listed.is_empty() || self.damage.unlisted,
        }
    }

    /// The lost object that is best forgotten, behind its rank. First comes an old one that no member lacks: its blocks are
    /// then only looked for more often when somebody reads them. Else the latest.
    pub(crate) fn spare_loss(&self, now: Mono) -> Option<(bool, Mono, ObjectId)> {
        let rank = |(object, lost): (&ObjectId, &Lost)| {
            let is_old = now.since(lost.since) >= LOST_AFTER_MS * 1_000_000;
            (is_old && self.lacking(*object) == 0, lost.since, *object)
        };
        self.damage.lost.iter().map(rank).max()
    }
}
