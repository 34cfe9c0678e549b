//! Objects that are known to be bad somewhere and not repaired yet: what `inconsistent` and `unfound` in a PG's state say.
//!
//! The primary keeps them in memory. Lost blocks are also on record in the metadata (`placement::trouble`): the primary tells the
//! control core whenever its list differs from the record, and the next primary begins with that record. It reads those objects
//! once, because its predecessor may have written them just before it ended.
//!
//! *Limit:* bad copies that can be repaired are not on record. After a failover the next scrub or read finds them again.

use super::fetch::FetchPurpose;
use super::state::damage::{Damage, EvictableLoss};
use super::{PgContext, Primary};
use crate::msg::ToControl;
use crate::vote::ContentVote;
use engine_store::SliceStore;
use placement::trouble::{COVERS_MAX, LostBlocks, LostObject};
use reactor::Mono;
use wire::{Layer, ObjectId};

/// The objects on record that one core reads again at a time.
const RECHECKS_MAX: usize = 4;

/// The record of some blocks of an object, with the nearest layers above it that hide them.
fn describe_blocks(store: &SliceStore, object: ObjectId, blocks: u32) -> LostObject {
    let above = store.stack(object.in_layer(Layer::MAX)).take_while(|level| level.layer > object.layer());
    let covering = above.filter(|level| level.present & blocks != 0);
    let top_down: Vec<(Layer, u32)> = covering.map(|level| (level.layer, level.present & blocks)).collect();

    LostObject {
        image: object.image.base(),
        layer: object.layer(),
        index: object.index,
        blocks,
        covers: top_down.into_iter().rev().take(COVERS_MAX).collect(),
    }
}

impl Primary {
    pub(super) fn record_damage(&mut self, cx: &mut PgContext, object: ObjectId, damage: Damage) {
        self.damage.flag(&mut cx.work.damaged, object, damage);
        self.schedule_report(cx);
    }

    pub(super) fn record_loss(&mut self, cx: &mut PgContext, object: ObjectId, blocks: u32) {
        tracing::error!(%object, blocks = format!("{blocks:#x}"), "no copy of these blocks is good");
        self.damage.record_loss(&mut cx.work.damaged, cx.env.now(), object, blocks);
        self.schedule_report(cx);
    }

    /// Counts an object as sound, until a read or a scrub finds otherwise.
    pub(super) fn clear_damage(&mut self, cx: &mut PgContext, object: ObjectId) {
        if self.damage.remove(&mut cx.work.damaged, object) {
            self.schedule_report(cx);
        }
    }

    /// A change has made these blocks sound.
    pub(super) fn record_rewritten(&mut self, cx: &mut PgContext, object: ObjectId, blocks: u32) {
        if self.damage.is_empty() {
            return;
        }

        let still_lost = self.damage.subtract_sound(object, blocks);
        if still_lost == 0 {
            self.clear_damage(cx, object);
        }
    }

    /// These blocks of the local copy could be read, so they are not lost.
    pub(super) fn record_readable(&mut self, cx: &mut PgContext, object: ObjectId, blocks: u32) {
        if self.damage.is_lost(object) {
            self.record_rewritten(cx, object, blocks);
        }
    }

    /// Runs once per tick, and keeps the list and its record up to date.
    pub(super) fn review_damage(&mut self, cx: &mut PgContext) {
        if !self.serves() {
            return;
        }

        let erased: Vec<ObjectId> =
            self.damage.lost_objects().filter(|object| self.was_erased(cx, *object)).collect();
        for object in erased {
            self.clear_damage(cx, object);
        }
        self.damage.refill_listed();

        self.continue_former_search(cx);
        self.recheck_next(cx);
        self.publish_losses(cx);
    }

    /// Whether an object has gone without a change by this primary: with its image, or before its loss was adopted.
    fn was_erased(&self, cx: &PgContext, object: ObjectId) -> bool {
        let is_removed = cx.shared.cluster_settings.images.was_removed(object.image.base());
        (is_removed || self.damage.unchecked().contains(&object))
            && !self.divergences.awaits(object)
            && cx.store_ref().is_some_and(|store| store.written_mask(object) == 0)
    }

    /// Reads one more of the objects whose losses were adopted from the record.
    fn recheck_next(&mut self, cx: &mut PgContext) {
        if cx.work.fetches.len() >= RECHECKS_MAX {
            return;
        }

        let is_idle = |object: &ObjectId| self.is_at_rest(cx, *object);
        let Some(object) = self.damage.unchecked().iter().copied().find(is_idle) else { return };
        self.damage.mark_checked(object);

        if self.damage.is_lost(object)
            && let Some(entry_key) = self.ensure_entry(cx, object)
        {
            self.start_block_search(cx, entry_key, FetchPurpose::Recheck, ContentVote::default());
            self.drop_if_idle(cx, entry_key);
        }
    }

    /// Sends the control core the lost blocks, if they differ from the record.
    pub(super) fn publish_losses(&self, cx: &mut PgContext) {
        let Some(store) = cx.store_ref().filter(|_| self.serves()) else { return };
        let listed = self.damage.listed().iter();

        let lost = LostBlocks {
            objects: listed.map(|(object, blocks)| describe_blocks(store, *object, *blocks)).collect(),
            more: self.damage.has_more_than_listed(),
            undecided: self.divergences.has_damaged(),
        };
        if lost != cx.update.lost {
            cx.send_control(ToControl::Lost { pg: self.id, epoch: self.epoch, lost });
        }
    }

    /// The loss that this PG can best do without, if the core has too many.
    pub(crate) fn most_evictable_loss(&self, now: Mono) -> Option<EvictableLoss> {
        self.damage.most_evictable(now, |object| self.members.lacking(object).is_empty())
    }
}
