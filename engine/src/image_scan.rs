//! Answers a client's `wire::layers::Question`, a page at a time, from the index. No sum is kept that could drift.
//!
//! A page lists the image's objects in one PG in their order, so it costs nothing of what other images and PGs hold. It ends between two
//! stacks, so every stack is met once, whatever compaction does between two pages.
//!
//! Scans are background work. A page is as large as the background's share allows, and is charged to it. When nothing is left of the
//! share, a page costs no more than a client's read. So no scan waits, and none can starve.
//!
//! The index may know nothing of a coded object that cannot be decoded. All its blocks are listed as possible data, so that a reader
//! meets the error, and does not take them for zeroes.

use crate::config::{CLIENT_OP_COST_BYTES, LISTED_OBJECT_COST_BYTES};
use crate::layers::Layered;
use crate::planted::Bug;
use crate::primary::Primary;
use crate::scan_cursors::FIRST_PAGE;
use crate::share::BackgroundTurn;
use crate::shared::Shared;
use crate::stripe::ALL_BLOCKS;
use engine_store::SliceStore;
use placement::layers::{ALL_IMAGES, space_key};
use placement::tree::{difference, flattened};
use reactor::Mono;
use std::collections::BTreeMap;
use wire::layers::{Level, Question, SpaceKey, blocks};
use wire::{FrameKind, Header, Layer, ObjectId, Status};

/// The objects of a page while no client is served: about half a millisecond.
const PAGE_OBJECTS_ALONE: usize = 2048;
/// The same beside clients.
const PAGE_OBJECTS_BESIDE: usize = 256;
/// The same when the background's share is used up.
const PAGE_OBJECTS_MIN: usize = 16;
/// The undecodable objects that a page has beside those.
pub(crate) const PAGE_UNDECODABLE_MAX: usize = 256;

/// The pairs of one reply: blocks by `SpaceKey`, or masks by object index.
struct ScanPage {
    pairs: BTreeMap<u64, u64>,
    /// The scan is of all images, so keys name the image, too.
    is_of_all: bool,
    /// The objects examined.
    work: usize,
    /// Where the next page begins.
    next: Option<ObjectId>,
}

/// Whether a scan is of all images of its pool.
fn is_of_all(request: &Header) -> bool {
    request.object.image == ALL_IMAGES && request.question() == Question::Space
}

/// Whether a layer can make a difference between a view and the snapshot `since`, or between a view and zeroes.
fn is_in_one_view(
    layered: &Layered,
    snapshot: Option<Layer>,
    since: Option<Layer>,
    layer: Layer,
) -> Result<bool, Status> {
    let view = layered.view(snapshot)?;
    let earlier = since.map(|since| layered.view(Some(since))).transpose()?;
    Ok(view.has(layer) != earlier.is_some_and(|earlier| earlier.has(layer)))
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
        &mut self,
        now: Mono,
        primary: &Primary,
        request: &Header,
    ) -> Result<(Header, Vec<u8>), Status> {
        self.check_image_scan(request)?;
        let from = self.page_start(request)?;

        let turn = self.share.turn(now);
        let budget = match turn {
            BackgroundTurn::Alone => PAGE_OBJECTS_ALONE,
            BackgroundTurn::Beside => PAGE_OBJECTS_BESIDE,
            BackgroundTurn::Wait(_) => PAGE_OBJECTS_MIN,
        };
        let mut page = self.fill_page(primary.at, request, from, budget)?;
        self.add_undecodable(primary.undecodable_from(from), request.question(), &mut page)?;

        // A debt without a bound would starve recovery.
        if !matches!(turn, BackgroundTurn::Wait(_)) {
            self.share.spend(now, CLIENT_OP_COST_BYTES + page.work as u64 * LISTED_OBJECT_COST_BYTES);
        }

        let cursor = page.next.map(|next| self.scan_cursors.issue(request, next));
        if cursor.is_none() {
            self.scan_cursors.end(request);
        }

        let reply = request
            .reply(FrameKind::ListReply, Status::Ok)
            .with_names_pool(self.names_pool_of(request.object.image))
            .with_next_cursor(cursor)
            .with_scanned_to(page.next.filter(|_| !page.is_of_all).map_or(0, |next| next.index));
        Ok((reply, wire::entry::encode_pairs(page.pairs.into_iter().filter(|(_, value)| *value != 0))))
    }

    /// The first object that the requested page may have.
    fn page_start(&mut self, request: &Header) -> Result<ObjectId, Status> {
        if request.cursor() == FIRST_PAGE {
            let index = if request.question() == Question::Space { 0 } else { request.object.index };
            return Ok(ObjectId { pool: request.pg.pool, image: request.object.image, index });
        }

        // After a split, the pages before held objects that a child would report again.
        let position = self.scan_cursors.resume(request).ok_or(Status::Invalid)?;
        if position.epoch != request.epoch && !self.bug(Bug::CursorOutlivesEpoch) {
            return Err(Status::Invalid);
        }
        Ok(position.next)
    }

    /// Examines whole stacks, until `budget` objects have been.
    fn fill_page(
        &self,
        at: usize,
        request: &Header,
        from: ObjectId,
        budget: usize,
    ) -> Result<ScanPage, Status> {
        let pg = request.pg;
        let store = self.store_ref(at).filter(|_| self.group(at, pg).is_some()).ok_or(Status::NotActive)?;
        let mut page =
            ScanPage { pairs: BTreeMap::new(), is_of_all: is_of_all(request), work: 0, next: Some(from) };

        // Layers are not images. And only the objects can show that nothing has changed, since shared writers take no hold.
        let mut is_empty = request.object.layer() != Layer::BASE;
        if self.bug(Bug::UnheldImageIsUnchanged) && request.since().is_some() {
            is_empty = !self.cluster_settings.holds.is_held(request.object.image);
        }
        if is_empty {
            return Ok(ScanPage { next: None, ..page });
        }

        let mut found = Vec::new();
        let mut last_stack = None;
        while let Some(from) = page.next {
            let max = budget.saturating_sub(page.work).max(PAGE_OBJECTS_MIN);
            page.next = if page.is_of_all {
                store.list_group(pg.pool, pg.index, from, max, &mut found)
            } else {
                store.list_image(pg.index, from, max, &mut found)
            };

            for entry in found.drain(..) {
                let mut stack = entry.object.in_layer(Layer::BASE);
                if self.bug(Bug::PageEndsInStack) {
                    stack = entry.object;
                }
                if last_stack.replace(stack) != Some(stack) && page.work >= budget {
                    return Ok(ScanPage { next: Some(stack), ..page });
                }

                let examined = if entry.tombstone {
                    0
                } else {
                    self.scan_stack(store, entry.object, request.question(), &mut page)?
                };
                page.work += examined.max(1);
            }
        }
        Ok(page)
    }

    /// Adds those of the image's undecodable objects that lie within the page. The page ends earlier if they are too many.
    fn add_undecodable(
        &self,
        objects: impl Iterator<Item = ObjectId>,
        question: Question,
        page: &mut ScanPage,
    ) -> Result<(), Status> {
        let Question::Blocks { snapshot, since } = question else { return Ok(()) };
        let end = page.next;

        let mut last_index = None;
        for (count, object) in objects.take_while(|object| end.is_none_or(|end| *object < end)).enumerate() {
            if last_index.replace(object.index) != Some(object.index) && count >= PAGE_UNDECODABLE_MAX {
                page.next = Some(object.in_layer(Layer::BASE));
                page.pairs.split_off(&object.index);
                break;
            }

            let is_asked_for = match self.cluster_settings.layers.of(object.image) {
                Some(layered) => is_in_one_view(layered, snapshot, since, object.layer())?,
                None => true,
            };
            if is_asked_for {
                *page.pairs.entry(object.index).or_default() |= u64::from(ALL_BLOCKS);
            }
            page.work += 1;
        }
        Ok(())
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

        if !is_in_one_view(layered, snapshot, since, object.layer())?
            || page.pairs.contains_key(&object.index)
        {
            return Ok(1);
        }

        let view = layered.view(snapshot)?;
        let earlier = since.map(|since| layered.view(Some(since))).transpose()?;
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
