//! Answers a client's `wire::layers::Question`, a page at a time, from the index. No sum is kept that could drift.
//!
//! Compaction keeps one of the objects that it merges, so every stack is met. *Limit:* a stack that changes between two pages may
//! be counted twice for space, or not at all.

use crate::planted::Bug;
use crate::shared::Shared;
use engine_store::{ListCursor, SliceStore};
use placement::layers::{ALL_IMAGES, space_key};
use placement::pg_of;
use placement::tree::{difference, flattened};
use std::collections::BTreeMap;
use wire::layers::{Level, Question, SpaceKey, blocks};
use wire::{FrameKind, Header, Layer, ObjectId, Status};

/// Slots listed between two looks at the budget.
const STEP_SLOTS: u32 = 64;
/// Work for one page, about half a millisecond: each such step counts 4, each object of a stack 1.
const PAGE_BUDGET: usize = 2048;

impl Shared {
    /// The reply and its payload, from the primary's slice.
    pub(crate) fn image_scan_page(
        &self,
        at: usize,
        pg_count: u32,
        request: &Header,
    ) -> Result<(Header, Vec<u8>), Status> {
        let (store, settings) = (self.store_ref(at).ok_or(Status::NotActive)?, &self.cluster_settings);
        let of_all = request.object.image == ALL_IMAGES && request.question() == Question::Space;
        if let Some(layered) = settings.layers.of(request.object.image) {
            layered
                .record()
                .filter(|_| layered.rolled_back <= settings.layers.settled)
                .ok_or(Status::NotActive)?;
            for snapshot in request.snapshot().into_iter().chain(request.since()) {
                layered.view(Some(snapshot))?;
            }
        } else if !settings.is_plain(request)
            || request.question() != Question::Space && settings.images.was_removed(request.object.image)
        {
            return Err(settings.images.unknown(request.object.image));
        }
        let belongs = |object: &ObjectId| {
            (of_all || object.image.base() == request.object.image) && pg_of(*object, pg_count) == request.pg
        };
        let (mut cursor, mut found, mut pairs, mut work) =
            (Some(ListCursor(request.cursor())), Vec::new(), BTreeMap::new(), 0);
        while let Some(from) = cursor.filter(|_| work.max(pairs.len()) < PAGE_BUDGET) {
            cursor = store.list(from, STEP_SLOTS, belongs, &mut found);
            work += 4;
            for entry in found.drain(..).filter(|entry| !entry.tombstone) {
                work += self.scan_stack(store, entry.object, request.question(), of_all, &mut pairs)?.max(1);
            }
        }
        let names_pool = self.names_pool_of(request.object.image);
        let reply = request
            .reply(FrameKind::ListReply, Status::Ok)
            .with_names_pool(names_pool)
            .with_next_cursor(cursor.map(|cursor| cursor.0));
        Ok((reply, wire::entry::encode_pairs(pairs.into_iter().filter(|(_, value)| *value != 0))))
    }

    /// Adds what an object's stack has to say, unless another object speaks for it. Returns how many were looked at.
    fn scan_stack(
        &self,
        store: &SliceStore,
        object: ObjectId,
        question: Question,
        of_all: bool,
        pairs: &mut BTreeMap<u64, u64>,
    ) -> Result<usize, Status> {
        let mut count = |key: SpaceKey, mask: u32| {
            let key = if of_all { space_key(object.image, key) } else { key.encode() };
            *pairs.entry(key).or_default() += u64::from(mask.count_ones())
        };
        let masks = |blocks: u32, data: u32| u64::from(blocks) << 32 | u64::from(blocks & data);
        let Some(layered) = self.cluster_settings.layers.of(object.image) else {
            match (question, store.written_mask(object)) {
                (Question::Space, written) => count(SpaceKey::Head, written),
                (Question::Blocks { .. }, written) => _ = pairs.insert(object.index, masks(written, written)),
            }
            return Ok(1);
        };
        let mut levels = store.stack(object.in_layer(Layer::MAX)).peekable();
        let Question::Blocks { snapshot, since } = question else {
            if levels.peek().is_none_or(|top| top.layer != object.layer()) {
                return Ok(1);
            }
            let (levels, head): (Vec<Level>, _) =
                (levels.collect(), layered.record().map(|record| record.head.layer));
            layered.tree.walk(&levels, |level, readers| {
                count(SpaceKey::Garbage, level.data & !readers.wanted);
                count(SpaceKey::Shared, level.data & readers.shared);
                for view in
                    blocks(level.data & readers.wanted & !readers.shared).map(|block| readers.sole[block])
                {
                    count(if Some(view) == head { SpaceKey::Head } else { SpaceKey::Snapshot(view) }, 1);
                }
            });
            return Ok(levels.len());
        };
        let (view, other) =
            (layered.view(snapshot)?, since.map(|since| layered.view(Some(since))).transpose()?);
        if view.has(object.layer()) == other.is_some_and(|other| other.has(object.layer()))
            || pairs.contains_key(&object.index)
        {
            return Ok(1);
        }
        let levels: Vec<Level> = levels.collect();
        let own = flattened(view, levels.iter().copied(), u32::MAX);
        let blocks = other.map_or(own.present, |other| {
            difference(view, other, &levels, layered.parent_at(object).is_some())
        });
        pairs.insert(
            object.index,
            masks(if self.bug(Bug::DiffMissesDiscards) { blocks & own.data } else { blocks }, own.data),
        );
        Ok(levels.len())
    }
}
