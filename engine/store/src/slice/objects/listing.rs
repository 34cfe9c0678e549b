//! Lists objects: all of the slice, or those of one group or of one image in it, from a key on. The cost of the latter does not depend
//! on what else the slice holds.

use wire::layers::blocks;
use wire::{ImageId, ObjectId, PoolId};

use super::index::{RowKey, RowView};
use crate::slice::store::SliceStore;
use crate::types::{ListCursor, ListEntry, Presence};

impl SliceStore {
    /// Lists objects that `filter` accepts, in no particular order, looking at no more than `max` slots.
    /// This is for jobs that concern the whole slice: see `list_group` and `list_image`.
    /// Appends to `out`; returns where to continue, `None` at the end. Objects made or removed meanwhile may or
    /// may not be listed; all others are, once.
    pub fn list(
        &self,
        cursor: ListCursor,
        max: u32,
        mut filter: impl FnMut(&ObjectId) -> bool,
        out: &mut Vec<ListEntry>,
    ) -> Option<ListCursor> {
        let end = cursor.0.saturating_add(max.max(1)).min(self.objects.index.slots());
        self.objects.visit(end.saturating_sub(cursor.0).into());
        for slot in cursor.0..end {
            let (version, tombstone) = match self.objects.index.presence(slot) {
                Presence::Absent => continue,
                Presence::Live(version) => (version, false),
                Presence::Tombstone(version) => (version, true),
            };

            if let Some(object) = self.objects.index.object(slot)
                && filter(&object)
            {
                out.push(ListEntry { object, version, tombstone });
            }
        }
        (end < self.objects.index.slots()).then_some(ListCursor(end))
    }

    /// Appends at most `max`, but at least one, of a group's live objects and tombstones that are not below `from`, in the order of
    /// `ObjectId`; mutations not yet durable included. Returns the first object that was left out, or `None` at the end.
    ///
    /// Lists nothing while `group` returns `None`, so callers check that first.
    pub fn list_group(
        &self,
        pool: PoolId,
        group: u32,
        from: ObjectId,
        max: usize,
        out: &mut Vec<ListEntry>,
    ) -> Option<ObjectId> {
        if from.pool > pool {
            return None;
        }
        self.list_rows(group, from.max(ObjectId { pool, ..ObjectId::default() }), None, max, out)
    }

    /// As `list_group`, up to the end of the image of `from`, with all its layers.
    pub fn list_image(
        &self,
        group: u32,
        from: ObjectId,
        max: usize,
        out: &mut Vec<ListEntry>,
    ) -> Option<ObjectId> {
        self.list_rows(group, from, Some(from.image.base()), max, out)
    }

    fn list_rows(
        &self,
        group: u32,
        from: ObjectId,
        only: Option<ImageId>,
        max: usize,
        out: &mut Vec<ListEntry>,
    ) -> Option<ObjectId> {
        let order = &self.group(from.pool, group)?.rows;
        let start = RowKey::of(from).in_base_layer();
        let is_wanted = |row: &RowView<'_>| only.is_none_or(|image| row.object(0).image.base() == image);
        let rows = order.rows_from(&self.objects.index, start).filter_map(|row| self.objects.index.row(row));
        let mut rows = rows.take_while(is_wanted).fuse().peekable();
        let full = out.len().saturating_add(max.max(1));

        // The rows of all layers at one position. Their objects alternate in the order.
        let mut layers: Vec<RowView<'_>> = Vec::new();
        while let Some(lowest) = rows.next() {
            let position = lowest.key().in_base_layer();
            layers.clear();
            layers.push(lowest);
            layers.extend(std::iter::from_fn(|| rows.next_if(|row| row.key().in_base_layer() == position)));

            let places = layers.iter().fold(0, |places, row| places | row.present());
            for place in blocks(places) {
                for row in &layers {
                    let Some(slot) = row.slot(place as u32) else { continue };
                    let object = row.object(place as u32);
                    if position == start && object < from {
                        continue;
                    }
                    if out.len() >= full {
                        return Some(object);
                    }
                    out.extend(self.list_entry(object, slot));
                }
            }
        }
        None
    }

    #[inline]
    fn list_entry(&self, object: ObjectId, slot: u32) -> Option<ListEntry> {
        self.objects.visit(1);
        match self.objects.index.presence(slot) {
            Presence::Absent => None,
            Presence::Live(version) => Some(ListEntry { object, version, tombstone: false }),
            Presence::Tombstone(version) => Some(ListEntry { object, version, tombstone: true }),
        }
    }
}
