//! How a change of the metadata updates the `View`.

use super::{
    HoldEntry, ImageEntry, PgEntry, SliceLocation, View, ViewChange, id_after, parse, parse_with_revision,
    set, track_presence,
};
use placement::key::{self, Key};
use placement::quotas::{POOL_QUOTAS, QUOTAS, QuotaRecord};
use placement::{DiskRecord, Hold, Image, Live, PgRecord, layers, layout, restored};
use wire::control::{Change, KeyValue};
use wire::subscription::key_and_item;
use wire::{ImageId, NodeId, PgId, Revision};

impl View {
    /// Applies one change, and returns what it was about.
    pub fn apply(&mut self, change: &Change) -> ViewChange {
        let (name, item) = key_and_item(change);
        self.changed_image = None;
        self.index.count_change(name);

        match Key::of(name) {
            Some(Key::Pg(pg)) => self.apply_pg(pg, item),
            Some(Key::Live(node)) => self.apply_live(node, item),
            Some(Key::Node(node)) => self.apply_node(node, item),
            Some(Key::Pool(pool)) => {
                set(&mut self.pools, pool, item.and_then(parse));
                self.splits.record_pool_revision(pool, item);
                ViewChange::Pool(pool)
            }
            Some(Key::Image(image)) => {
                let touched = self.apply_image(image, item);
                self.index_names_pool(image);
                self.reindex(image);
                touched
            }
            Some(Key::Hold(image)) => {
                let hold = parse_with_revision::<Hold>(item);
                let entry =
                    hold.map(|(Hold { number, free, .. }, revision)| HoldEntry { number, free, revision });
                set(&mut self.holds, image, entry);
                ViewChange::Hold(image)
            }
            Some(Key::Generation(image)) => {
                ViewChange::Generation { image, generation: item.and_then(parse) }
            }
            _ => self.apply_unshared(name, item),
        }
    }

    /// Applies a change of layers, or of a key that clients do not follow.
    fn apply_unshared(&mut self, name: &str, item: Option<&KeyValue>) -> ViewChange {
        if let Some(pg) = key::parse_scrub(name) {
            set(&mut self.scrubs, pg, parse_with_revision(item));
            ViewChange::Scrub(pg)
        } else if name.starts_with(key::DISKS) {
            self.apply_disk(name, item)
        } else if name.starts_with(key::IMAGE_NAMES) {
            self.apply_image_name(name, item)
        } else if name.starts_with(key::DRAINS)
            && let Some(node) = key::parse_node(name)
        {
            set(&mut self.drains, node, item.and_then(parse));
            ViewChange::Drain(node)
        } else if name.starts_with(key::OUT)
            && let Some(node) = key::parse_node(name)
        {
            track_presence(&mut self.out, node, item);
            ViewChange::Drain(node)
        } else if name.starts_with(layout::LAYOUT) {
            self.apply_layout(name, item)
        } else if name.starts_with(placement::split::SPLITS) {
            self.splits.apply(name, item)
        } else if name == key::VOTERS_WANTED {
            self.voters_wanted = item.and_then(parse);
            ViewChange::Other
        } else if name == key::GUARD {
            self.guard = item.map_or(Revision(0), |item| item.mod_revision);
            ViewChange::Other
        } else if name == key::SETTINGS {
            self.settings = item.and_then(parse).unwrap_or_default();
            ViewChange::Settings
        } else if name.starts_with(QUOTAS) {
            if let Some(pool) = id_after(name, POOL_QUOTAS) {
                let record: Option<QuotaRecord> = item.and_then(parse);
                set(&mut self.pool_quotas, pool, record.and_then(|record| record.quota.bytes));
            }
            ViewChange::Settings
        } else if name == restored::RESTORED {
            self.holdings.restored = parse_with_revision(item);
            ViewChange::Restored
        } else if let Some(slice) = restored::parse_held(name) {
            self.holdings.set_held(slice, item.and_then(parse));
            if self.holdings.has_begun() { ViewChange::Restored } else { ViewChange::Other }
        } else if name == key::NEXT_ID {
            self.next_id = item.and_then(parse).unwrap_or_default();
            ViewChange::Other
        } else if name == placement::skips::SKIPS {
            self.skips = item.and_then(parse).unwrap_or_default();
            ViewChange::Layers
        } else if name == key::CLUSTER {
            self.cluster = item.and_then(parse);
            ViewChange::Cluster
        } else if self.connectivity.apply(name, item) || self.index.apply_admission(name, item.is_some()) {
            ViewChange::Other
        } else if let Some(pg) = self.troubles.apply(name, item) {
            ViewChange::Lost(pg)
        } else if let Some(touched) = self.access.apply(name, item) {
            touched
        } else if let Some(touched) = self.files.apply(name, item) {
            touched
        } else if let Some(touched) = self.backups.apply(name, item) {
            touched
        } else {
            let touched = self.layers.apply(name, item);
            if let Some(image) = id_after(name, layers::LAYERS) {
                self.index_names_pool(image);
                self.reindex(image);
            } else if let Some(image) = id_after(name, layers::OPTIONS) {
                self.reindex(image);
            }
            touched
        }
    }

    fn index_names_pool(&mut self, image: ImageId) {
        let pool = self.pools_of(image).and_then(|pools| pools.names);
        set(&mut self.names_pools, image, pool);
    }

    fn apply_layout(&mut self, name: &str, item: Option<&KeyValue>) -> ViewChange {
        if let Some(node) = id_after(name, layout::NODES) {
            set(&mut self.layout.nodes, node, item.and_then(parse));
        } else if let Some(disk) = id_after(name, layout::DISKS) {
            set(&mut self.layout.disks, disk, item.and_then(parse));
        } else if let Some(pool) = id_after(name, layout::POOLS) {
            set(&mut self.layout.pools, pool, item.and_then(parse));
        }

        ViewChange::Layout
    }

    fn apply_pg(&mut self, pg: PgId, item: Option<&KeyValue>) -> ViewChange {
        self.dropped.clear();
        self.former_record = None;

        if let Some(old) = self.pgs.remove(&pg) {
            self.dropped.extend_from_slice(&old.record.acting);
            self.unindex_pg(pg, &old.record);
            self.former_record = Some(old.record);
        }

        if let Some((record, revision)) = parse_with_revision::<PgRecord>(item) {
            self.dropped.retain(|slice| !record.acting.contains(slice));
            for slice in record.slices() {
                self.pgs_of_slice.entry(slice).or_default().insert(pg);
            }
            self.pgs.insert(pg, PgEntry { record, revision });
        }
        ViewChange::Pg(pg)
    }

    fn unindex_pg(&mut self, pg: PgId, record: &PgRecord) {
        for slice in record.slices() {
            let Some(pgs) = self.pgs_of_slice.get_mut(&slice) else { continue };
            pgs.remove(&pg);
            if pgs.is_empty() {
                self.pgs_of_slice.remove(&slice);
            }
        }
    }

    fn apply_live(&mut self, node: NodeId, item: Option<&KeyValue>) -> ViewChange {
        let before = self.live.remove(&node).map(|live| live.session);
        if let Some(mut live) = item.and_then(parse::<Live>) {
            // The record also lists the slices that are being opened as failed, for the clients, which read only that list.
            live.failed.retain(|slice| !live.opening.contains(slice));
            self.live.insert(node, live);
        }
        ViewChange::Live { node, before }
    }

    fn apply_disk(&mut self, name: &str, item: Option<&KeyValue>) -> ViewChange {
        let Some(disk) = key::parse_disk(name) else { return ViewChange::Other };
        self.disks.remove(&disk);
        if let Some((record, revision)) = parse_with_revision::<DiskRecord>(item) {
            self.gone.add_disk(&record);
            self.disks.insert(disk, (record, revision));
        }
        ViewChange::Disk(disk)
    }

    fn apply_node(&mut self, id: NodeId, item: Option<&KeyValue>) -> ViewChange {
        set(&mut self.node_revisions, id, item.map(|item| item.mod_revision));
        set(&mut self.nodes, id, item.and_then(parse));

        // In order of node numbers, as `placement::Topology`: of two claims the higher number wins.
        self.homes.clear();
        for (id, node) in &self.nodes {
            for slice in node.disks.iter().flat_map(|disk| &disk.slices) {
                self.homes.insert(slice.id, SliceLocation { node: *id, core: slice.core });
            }
        }
        ViewChange::Node(id)
    }

    fn apply_image(&mut self, id: ImageId, item: Option<&KeyValue>) -> ViewChange {
        self.changed_image = Some(id);

        if let Some(old) = self.image_records.remove(&id) {
            self.index.remove(id, &old);
        }
        let old_pool = self.images.remove(&id).map(|old| old.pool);
        if let Some(count) = old_pool.and_then(|pool| self.images_in.get_mut(&pool)) {
            *count = count.saturating_sub(1);
        }

        let Some((image, revision)) = parse_with_revision::<Image>(item) else {
            return old_pool.map_or(ViewChange::Other, ViewChange::Image);
        };
        let pool = image.pool;
        self.images.insert(id, ImageEntry { pool, size_bytes: image.size_bytes, revision });
        self.index.add(id, &image);
        self.image_records.insert(id, image);
        *self.images_in.entry(pool).or_default() += 1;
        ViewChange::Image(old_pool.unwrap_or(pool))
    }

    fn apply_image_name(&mut self, name: &str, item: Option<&KeyValue>) -> ViewChange {
        let old = self.image_names.remove(name);
        if let Some(old) = old {
            self.named_images.remove(&old);
        }

        let new = item.and_then(parse::<ImageId>);
        if let Some(new) = new {
            self.image_names.insert(name.to_owned(), new);
            self.named_images.insert(new);
        }

        self.changed_image = old.or(new);
        ViewChange::Other
    }
}
