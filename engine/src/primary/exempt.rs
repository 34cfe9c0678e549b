//! Snapshots that count for no quota: those that the provider takes of a tenant's image in order to back it up.
//!
//! The store only knows an image's blocks with all its layers. For an image with such snapshots the primary therefore counts, in the
//! background, the blocks that the other views read, and reports that count instead. It lags behind, and errs in the tenant's favour.
//! At a quota, the tenant may still overwrite and discard what it shares with those snapshots alone.

use super::state::charges::{Count, Pass};
use super::{PgContext, Primary};
use crate::config::{CLIENT_OP_COST_BYTES, LISTED_OBJECT_COST_BYTES};
use crate::op::OpKind;
use engine_store::SliceStore;
use placement::tree::Tree;
use std::collections::BTreeMap;
use wire::layers::{Level, blocks};
use wire::{ImageId, Layer, ObjectId};

/// The objects that one turn examines: about a tenth of a millisecond.
const TURN_OBJECTS: usize = 256;

fn levels_of(store: &SliceStore, object: ObjectId) -> Vec<Level> {
    store.stack(object.in_layer(Layer::MAX)).collect()
}

/// The blocks of a stack that these views read. As in the store's sums, an object without data counts as one.
fn charged_blocks(views: &Tree, levels: &[Level]) -> u64 {
    let mut charged = 0;
    views.walk(levels, |level, readers| {
        charged += if level.data == 0 { 1 } else { u64::from((level.data & readers.wanted).count_ones()) };
    });
    charged
}

/// Whether a change only replaces blocks that, but for exempt snapshots, nothing else than the image itself reads.
#[cold]
pub(super) fn replaces_own_blocks(cx: &PgContext, kind: OpKind, object: ObjectId, mask: u32) -> bool {
    let layers = &cx.shared.cluster_settings.layers;
    let Some((exemptions, store)) = layers.exemptions_of(object.image).zip(cx.store_ref()) else {
        return false;
    };
    let head = layers.of(object.image).and_then(|layered| layered.record()).map(|record| record.head.layer);

    let mut own: u32 = 0;
    exemptions.charged.walk(&levels_of(store, object), |level, readers| {
        for block in blocks(level.data & readers.wanted & !readers.shared) {
            own |= u32::from(Some(readers.sole[block]) == head) << block;
        }
    });
    if kind == OpKind::Write { mask & !own == 0 } else { mask & own != 0 }
}

impl Primary {
    /// Finds the images whose counts are out of date, and asks for turns to count them.
    pub(super) fn review_charges(&mut self, cx: &mut PgContext) {
        let Some(group) = self.local_group(cx) else { return };
        let layers = &cx.shared.cluster_settings.layers;

        let mut exempt = BTreeMap::new();
        if layers.has_exemptions() {
            for (image, stored) in &group.images {
                exempt.extend(layers.exemptions_of(*image).map(|it| (*image, (*stored, it.generation))));
            }
        }
        self.charges.review(&exempt, group.objects, cx.now());
        self.schedule_count(cx);
    }

    fn schedule_count(&mut self, cx: &mut PgContext) {
        if self.charges.current().is_some() && !self.charges.is_scheduled {
            self.charges.is_scheduled = true;
            cx.shared.rounds.counting.push_back(self.key);
            cx.wake_in(0);
        }
    }

    pub(super) fn on_count_turn(&mut self, cx: &mut PgContext) {
        self.charges.is_scheduled = false;
        let Some(image) = self.charges.current() else { return };

        let pass = self.charges.pass.or_else(|| self.begin_pass(cx, image));
        let examined = match pass {
            Some(pass) => self.continue_pass(cx, pass),
            None => {
                self.charges.finish(None);
                0
            }
        };
        let now = cx.now();
        cx.shared.share.spend(now, CLIENT_OP_COST_BYTES + examined * LISTED_OBJECT_COST_BYTES);

        if self.charges.pass.is_none() {
            self.schedule_quota_report(cx);
        }
        self.schedule_count(cx);
    }

    /// Returns `None` if the image has lost its exemptions or its objects since it was queued.
    fn begin_pass(&mut self, cx: &PgContext, image: ImageId) -> Option<Pass> {
        let generation = cx.shared.cluster_settings.layers.exemptions_of(image)?.generation;
        let images = &self.local_group(cx)?.images;
        let (_, stored) = images.get(images.binary_search_by_key(&image, |(image, _)| *image).ok()?)?;

        self.charges.begin();
        let count = Count { stored: *stored, generation, began_at: cx.now(), ..Count::default() };
        Some(Pass { count, next: ObjectId { pool: self.id.pool, image, index: 0 } })
    }

    /// Examines the next stacks, and returns the number of their objects.
    fn continue_pass(&mut self, cx: &PgContext, Pass { mut count, next }: Pass) -> u64 {
        let exemptions = cx.shared.cluster_settings.layers.exemptions_of(next.image);
        let store = cx.store_ref().filter(|_| self.local_group(cx).is_some());
        let Some((exemptions, store)) = exemptions.zip(store) else {
            self.charges.finish(None);
            return 0;
        };

        let mut found = Vec::new();
        let has_more = store.list_image(self.id.index, next, TURN_OBJECTS, &mut found).is_some();
        let mut stacks: Vec<u64> = found.iter().map(|entry| entry.object.index).collect();
        stacks.dedup();

        let examined_before = count.objects;
        for index in stacks.iter().copied() {
            let levels = levels_of(store, ObjectId { index, ..next });
            count.charged += charged_blocks(&exemptions.charged, &levels);
            count.objects += levels.len().max(1) as u64;
        }

        match stacks.last().filter(|_| has_more) {
            Some(last) => {
                self.charges.pass = Some(Pass { count, next: ObjectId { index: last + 1, ..next } })
            }
            None => self.charges.finish(Some(count)),
        }
        count.objects - examined_before
    }
}
