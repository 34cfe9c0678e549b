//! The records of `placement::layers`, parsed: a part of the `View`.

use super::{ViewChange, id_after, parse, set, set_member};
use placement::key;
use placement::layers::{self, ANCESTORS_MAX, BackupMark, ImageOptions, Layers, Lineage, Seen, Snapshot};
use std::collections::{BTreeMap, BTreeSet};
use wire::control::KeyValue;
use wire::{ImageId, Layer, NodeId, Revision};

#[derive(Debug, Default)]
pub struct LayerMap {
    /// The images that have layers; `None` for a damaged record.
    pub images: BTreeMap<ImageId, Option<Layers>>,
    /// All snapshots, hidden ones too. They are boxed, since half of the room in the map's nodes stays unused.
    pub snapshots: BTreeMap<(ImageId, Layer), Box<Snapshot>>,
    /// Labels, schedules and the trash.
    pub options: BTreeMap<ImageId, ImageOptions>,
    /// Up to which revision each node has applied the changes of layers.
    pub seen: BTreeMap<NodeId, Seen>,
    /// What the data cores have yet to be told.
    pub changes: Vec<(ImageId, LayerChange)>,
    /// Each clone, after the image and the layer of its parent.
    clones: BTreeSet<(ImageId, Layer, ImageId)>,
    damaged: BTreeSet<ImageId>,
    hidden: BTreeSet<(ImageId, Layer)>,
    temporary: BTreeSet<(ImageId, Layer)>,
    unsent: BTreeSet<(ImageId, Layer)>,
}

/// A change of an image's layers. Its record is `None` when it was deleted, and `Some(None)` when it cannot be read.
#[derive(Debug)]
pub enum LayerChange {
    /// The image's own record has changed, at this revision.
    Head(Option<Option<(Layers, Revision)>>),
    /// The record of the snapshot in this layer has changed.
    Snapshot(Layer, Option<Option<Lineage>>),
    /// Whether the blocks that only this snapshot holds count for no quota.
    Exemption(Layer, bool),
}

impl LayerMap {
    /// Applies the change of a key, if it belongs here.
    pub(crate) fn apply(&mut self, name: &str, item: Option<&KeyValue>) -> ViewChange {
        if let Some(image) = id_after(name, layers::LAYERS) {
            self.apply_head(image, item)
        } else if let Some((image, layer)) = layers::parse_snapshot_key(name) {
            self.apply_snapshot(image, layer, item);
            ViewChange::Layers
        } else if let Some(image) = id_after(name, layers::OPTIONS) {
            set(&mut self.options, image, item.and_then(parse));
            ViewChange::Layers
        } else if name.starts_with(layers::SEEN)
            && let Some(node) = key::parse_node(name)
        {
            set(&mut self.seen, node, item.and_then(parse));
            ViewChange::Other
        } else {
            ViewChange::Other
        }
    }

    fn apply_head(&mut self, image: ImageId, item: Option<&KeyValue>) -> ViewChange {
        let old_pool = self.of(image).map(|old| old.pool);
        if let Some(parent) = self.of(image).and_then(|old| old.parent) {
            self.clones.remove(&(parent.image, parent.layer, image));
        }

        if let Some(item) = item {
            // A record that names another image counts as damaged.
            let record = parse::<Layers>(item).filter(|record| record.image == image);
            let head = record.clone().map(|record| (record, item.mod_revision));
            self.changes.push((image, LayerChange::Head(Some(head))));
            self.images.insert(image, record);
        } else {
            self.changes.push((image, LayerChange::Head(None)));
            self.images.remove(&image);
        }

        if let Some(parent) = self.of(image).and_then(|new| new.parent) {
            self.clones.insert((parent.image, parent.layer, image));
        }
        set_member(&mut self.damaged, image, matches!(self.images.get(&image), Some(None)));
        old_pool.map_or(ViewChange::Layers, ViewChange::Image)
    }

    fn apply_snapshot(&mut self, image: ImageId, layer: Layer, item: Option<&KeyValue>) {
        self.hidden.remove(&(image, layer));
        self.temporary.remove(&(image, layer));
        self.unsent.remove(&(image, layer));

        let Some(item) = item else {
            self.changes.push((image, LayerChange::Snapshot(layer, None)));
            self.snapshots.remove(&(image, layer));
            return;
        };

        // A record that belongs under another key counts as damaged.
        let snapshot = parse::<Snapshot>(item).filter(|snapshot| snapshot.key() == item.key);
        let lineage = snapshot.as_ref().map(|snapshot| snapshot.lineage.clone());
        self.changes.push((image, LayerChange::Snapshot(layer, Some(lineage))));

        if let Some(snapshot) = &snapshot {
            let may_be_exempt = |snapshot: &Snapshot| snapshot.exempt || snapshot.hidden;
            let was_marked = self.snapshot((image, layer)).is_some_and(may_be_exempt);
            let is_exempt = self.is_exempt(snapshot);
            if is_exempt || was_marked {
                self.changes.push((image, LayerChange::Exemption(layer, is_exempt)));
            }

            set_member(&mut self.hidden, (image, layer), snapshot.hidden);
            set_member(&mut self.temporary, (image, layer), snapshot.temporary && !snapshot.hidden);
            let is_unsent = snapshot.backup == Some(BackupMark::Unsent) && snapshot.protected;
            set_member(&mut self.unsent, (image, layer), is_unsent && !snapshot.hidden);
        }
        set(&mut self.snapshots, (image, layer), snapshot.map(Box::new));
    }

    /// Whether the blocks that only this snapshot holds count for no quota.
    fn is_exempt(&self, snapshot: &Snapshot) -> bool {
        // What the image's owner keeps beyond the backup's need is the owner's.
        let has_clones = || self.has_clones(snapshot.image, snapshot.lineage.layer);
        if snapshot.protected || (snapshot.hidden && has_clones()) {
            return false;
        }

        // The record of a removed snapshot stays for a moment, in which its owner must be able to overwrite what a backup holds.
        let is_backed_up = || self.snapshots_of(snapshot.image).any(|other| other.exempt);
        snapshot.exempt || (snapshot.hidden && is_backed_up())
    }

    /// An image's record, if it has layers.
    pub fn of(&self, image: ImageId) -> Option<&Layers> {
        self.images.get(&image)?.as_ref()
    }

    /// The records of all images that have layers, without damaged ones.
    pub fn all(&self) -> impl Iterator<Item = &Layers> {
        self.images.values().flatten()
    }

    /// Whether the record of some image cannot be read.
    pub fn has_damaged_record(&self) -> bool {
        !self.damaged.is_empty()
    }

    /// The snapshots that were removed, and still have their records.
    pub fn hidden(&self) -> &BTreeSet<(ImageId, Layer)> {
        &self.hidden
    }

    /// The visible snapshots that commands have taken for their own use.
    pub fn temporary(&self) -> &BTreeSet<(ImageId, Layer)> {
        &self.temporary
    }

    /// The protected snapshots with writes that the other site has never got.
    pub fn unsent(&self) -> &BTreeSet<(ImageId, Layer)> {
        &self.unsent
    }

    /// Whether a snapshot is the parent of some clone.
    pub fn has_clones(&self, image: ImageId, layer: Layer) -> bool {
        self.clones.range((image, layer, ImageId(0))..=(image, layer, ImageId(u64::MAX))).next().is_some()
    }

    /// The clones of an image, each with the layer of its parent snapshot.
    pub fn clones_of(&self, image: ImageId) -> impl Iterator<Item = (Layer, ImageId)> {
        let all = (image, Layer::BASE, ImageId(0))..=(image, Layer::MAX, ImageId(u64::MAX));
        self.clones.range(all).map(|(_, layer, clone)| (*layer, *clone))
    }

    /// The clones of an image, theirs, and so on.
    pub fn descendants(&self, image: ImageId) -> BTreeSet<ImageId> {
        let mut found = BTreeSet::new();
        let mut parents = vec![image];
        while let Some(parent) = parents.pop() {
            parents
                .extend(self.clones_of(parent).map(|(_, clone)| clone).filter(|clone| found.insert(*clone)));
        }
        found
    }

    /// An image's parent, that one's parent, and so on. It ends also where records that were edited by hand form a cycle.
    pub fn ancestors(&self, image: ImageId) -> impl Iterator<Item = ImageId> {
        let parent_of = |clone: &ImageId| Some(self.of(*clone)?.parent?.image);
        std::iter::successors(parent_of(&image), parent_of).take(1 + ANCESTORS_MAX)
    }

    pub fn snapshot(&self, id: (ImageId, Layer)) -> Option<&Snapshot> {
        self.snapshots.get(&id).map(Box::as_ref)
    }

    /// An image's snapshots, the oldest first.
    pub fn snapshots_of(&self, image: ImageId) -> impl DoubleEndedIterator<Item = &Snapshot> + Clone {
        self.snapshots.range((image, Layer::BASE)..=(image, Layer::MAX)).map(|(_, snapshot)| &**snapshot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Stores a snapshot with this flag, and returns whether the data cores are told to exempt it.
    fn exempts(map: &mut LayerMap, layer: u32, flag: &str) -> bool {
        let record = json!({ "image": 1, "name": "s", "layer": layer, "disk_bytes": 4096, "created_ms": 0, flag: true });
        let key = serde_json::from_value::<Snapshot>(record.clone()).unwrap().key();
        let item = KeyValue { key, value: record.to_string(), mod_revision: Revision(1), lease: None };

        map.apply(&item.key, Some(&item));
        map.changes.drain(..).any(|(_, change)| matches!(change, LayerChange::Exemption(_, true)))
    }

    #[test]
    fn a_removed_snapshot_of_an_image_with_a_backup_counts_for_no_quota_at_once() {
        let mut map = LayerMap::default();
        assert!(!exempts(&mut map, 0, "hidden"));
        assert!(exempts(&mut map, 1, "exempt"));
        assert!(!exempts(&mut map, 2, "protected"));
        assert!(exempts(&mut map, 2, "hidden"));

        map.clones.insert((ImageId(1), Layer(3), ImageId(2)));
        assert!(!exempts(&mut map, 3, "hidden"));
    }
}
