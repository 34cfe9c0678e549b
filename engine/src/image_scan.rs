//! Answers a client's `wire::layers::Question`, a page at a time, from the index. No sum is kept that could drift.
//!
//! Compaction keeps one of the objects that it merges, so every stack is met. *Limit:* a stack that changes between two pages may
//! be counted twice for space, or not at all.

use crate::layers::Layered;
use crate::planted::Bug;
use crate::shared::Shared;
use crate::stripe::ALL_BLOCKS;
use collections::SortedMap;
use engine_store::{ListCursor, SliceStore};
use placement::layers::{ALL_IMAGES, space_key};
use placement::pg_of;
use placement::tree::{difference, flattened};
use wire::layers::{Level, Question, SpaceKey, blocks};
use wire::{FrameKind, Header, Layer, ObjectId, Status};

/// Slots listed between two checks of the budget.
const STEP_SLOTS: u32 = 64;
/// The work for one page, about half a millisecond. Each object of a stack counts 1, and each step `STEP_COST`.
const PAGE_BUDGET: usize = 2048;
const STEP_COST: usize = 4;

/// The pairs of one reply: blocks by `SpaceKey`, or masks by object index.
struct ScanPage {
    pairs: SortedMap<u64, u64>,
    /// The scan is of all images, so keys name the image, too.
    is_of_all: bool,
}

impl ScanPage {
    fn add_space(&mut self, object: ObjectId, key: SpaceKey, blocks: u32) {
        let key = if self.is_of_all { space_key(object.image, key) } else { key.encode() };
        *self.pairs.entry(key).or_default() += u64::from(blocks);
    }

    /// The upper half of the value has the blocks, and the lower half those of them that hold data.
    fn add_masks(&mut self, object: ObjectId, blocks: u32, data: u32) {
        self.pairs.insert(object.index, u64::from(blocks) << u32::BITS | u64::from(blocks & data));
    }

    /// Counts a stack's blocks by who needs them, if `object` is its top. Returns the objects examined.
    fn add_stack_space(&mut self, store: &SliceStore, layered: &Layered, object: ObjectId) -> usize {
        let mut levels = store.stack(object.in_layer(Layer::MAX)).peekable();
        if levels.peek().is_none_or(|top| top.layer != object.layer()) {
            return 1;
        }

        let levels: Vec<Level> = levels.collect();
        let head = layered.record().map(|record| record.head.layer);
        layered.tree.walk(&levels, |level, readers| {
            self.add_space(object, SpaceKey::Garbage, (level.data & !readers.wanted).count_ones());
            self.add_space(object, SpaceKey::Shared, (level.data & readers.shared).count_ones());
            for block in blocks(level.data & readers.wanted & !readers.shared) {
                let view = readers.sole[block];
                let key = if Some(view) == head { SpaceKey::Head } else { SpaceKey::Snapshot(view) };
                self.add_space(object, key, 1);
            }
        });
        levels.len()
    }
}

impl Shared {
    /// The reply and its payload, from the primary's slice.
    pub(crate) fn image_scan_page(
        &self,
        at: usize,
        pg_count: u32,
        request: &Header,
    ) -> Result<(Header, Vec<u8>), Status> {
        let store = self.store_ref(at).ok_or(Status::NotActive)?;
        self.check_image_scan(request)?;

        let image = request.object.image;
        let is_of_all = image == ALL_IMAGES && request.question() == Question::Space;
        let belongs = |object: &ObjectId| {
            (is_of_all || object.image.base() == image) && pg_of(*object, pg_count) == request.pg
        };

        let mut page = ScanPage { pairs: SortedMap::new(), is_of_all };
        let mut cursor = Some(ListCursor(request.cursor()));
        let mut found = Vec::new();
        let mut work = 0;
        while let Some(from) = cursor
            && work.max(page.pairs.len()) < PAGE_BUDGET
        {
            cursor = store.list(from, STEP_SLOTS, belongs, &mut found);
            work += STEP_COST;
            for entry in found.drain(..).filter(|entry| !entry.tombstone) {
                work += self.scan_stack(store, entry.object, request.question(), &mut page)?.max(1);
            }
        }

        let reply = request
            .reply(FrameKind::ListReply, Status::Ok)
            .with_names_pool(self.names_pool_of(image))
            .with_next_cursor(cursor.map(|cursor| cursor.0));
        Ok((reply, wire::entry::encode_pairs(page.pairs.into_iter().filter(|(_, value)| *value != 0))))
    }

    /// Fails unless this core knows the image and every view that a scan names.
    fn check_image_scan(&self, request: &Header) -> Result<(), Status> {
        let settings = &self.cluster_settings;
        let image = request.object.image;
        let Some(layered) = settings.layers.of(image) else {
            // A removed image still takes space until its objects are erased.
            let is_gone = request.question() != Question::Space && settings.images.was_removed(image);
            return if is_gone || !settings.is_plain(request) {
                Err(settings.images.unknown(image))
            } else {
                Ok(())
            };
        };

        if layered.record().is_none() || layered.rolled_back > settings.layers.settled {
            return Err(Status::NotActive);
        }
        for snapshot in request.snapshot().into_iter().chain(request.since()) {
            layered.view(Some(snapshot))?;
        }
        Ok(())
    }

    /// Adds an object's stack to the page, unless another of its objects does. Returns the objects examined.
    fn scan_stack(
        &self,
        store: &SliceStore,
        object: ObjectId,
        question: Question,
        page: &mut ScanPage,
    ) -> Result<usize, Status> {
        let Some(layered) = self.cluster_settings.layers.of(object.image) else {
            let written = store.written_mask(object);
            match question {
                Question::Space => page.add_space(object, SpaceKey::Head, written.count_ones()),
                Question::Blocks { .. } => page.add_masks(object, written, written),
            }
            return Ok(1);
        };
        let Question::Blocks { snapshot, since } = question else {
            return Ok(page.add_stack_space(store, layered, object));
        };

        let view = layered.view(snapshot)?;
        let earlier = since.map(|since| layered.view(Some(since))).transpose()?;
        let is_in_one_view =
            view.has(object.layer()) != earlier.is_some_and(|earlier| earlier.has(object.layer()));
        if !is_in_one_view || page.pairs.contains_key(&object.index) {
            return Ok(1);
        }

        let levels: Vec<Level> = store.stack(object.in_layer(Layer::MAX)).collect();
        let own = flattened(view, levels.iter().copied(), ALL_BLOCKS);
        let mut blocks = match earlier {
            Some(earlier) => difference(view, earlier, &levels, layered.parent_at(object).is_some()),
            None => own.present,
        };
        if self.bug(Bug::DiffMissesDiscards) {
            blocks &= own.data;
        }

        page.add_masks(object, blocks, own.data);
        Ok(levels.len())
    }
}
