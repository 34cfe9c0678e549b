//! The records of `placement::layers`, parsed: a part of the `View`.

use crate::view::{Touched, parse};
use engine::msg::{LayerChange, Record};
use placement::key;
use placement::layers::{self, ImageOptions, Layers, Seen, Snapshot};
use std::collections::BTreeMap;
use wire::control::KeyValue;
use wire::{ImageId, Layer, NodeId};

/// See the module.
#[derive(Debug, Default)]
pub struct LayerMap {
    /// The images that have layers; `None` for a damaged record.
    pub(crate) images: BTreeMap<ImageId, Option<Layers>>,
    pub(crate) snapshots: BTreeMap<(ImageId, Layer), Snapshot>,
    pub(crate) options: BTreeMap<ImageId, ImageOptions>,
    pub(crate) seen: BTreeMap<NodeId, Seen>,
    /// What the data cores have yet to be told.
    pub(crate) changes: Vec<(ImageId, LayerChange)>,
}

fn set<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}

fn record<T>(item: Option<&KeyValue>, parsed: Option<T>) -> Record<T> {
    parsed.map_or(if item.is_some() { Record::Damaged } else { Record::Gone }, Record::Is)
}

impl LayerMap {
    /// Takes over the change of a key, if it is one of these.
    pub(crate) fn apply(&mut self, name: &str, item: Option<&KeyValue>) -> Touched {
        let image_below = |prefix: &str| name.strip_prefix(prefix)?.parse::<ImageId>().ok();
        if let Some(image) = image_below(layers::LAYERS) {
            let parsed = item.and_then(parse::<Layers>).filter(|layers| layers.image == image);
            let head = parsed.clone().zip(item.map(|item| item.mod_revision));
            self.changes.push((image, LayerChange::Head(record(item, head))));
            let pool = self.of(image).map(|before| before.pool);
            set(&mut self.images, image, item.map(|_| parsed));
            return pool.map_or(Touched::Layers, Touched::Image);
        } else if let Some((image, layer)) = layers::parse_snapshot_key(name) {
            let parsed = item.and_then(parse::<Snapshot>).filter(|snapshot| snapshot.key() == name);
            let lineage = parsed.as_ref().map(|snapshot| snapshot.lineage.clone());
            self.changes.push((image, LayerChange::Snapshot(layer, record(item, lineage))));
            set(&mut self.snapshots, (image, layer), parsed);
        } else if let Some(image) = image_below(layers::OPTIONS) {
            set(&mut self.options, image, item.and_then(parse));
        } else {
            if name.starts_with(layers::SEEN)
                && let Some(node) = key::parse_node(name)
            {
                set(&mut self.seen, node, item.and_then(parse));
            }
            return Touched::Other;
        }
        Touched::Layers
    }

    /// An image's record, if it has layers.
    pub fn of(&self, image: ImageId) -> Option<&Layers> {
        self.images.get(&image)?.as_ref()
    }

    /// All such records.
    pub fn all(&self) -> impl Iterator<Item = &Layers> {
        self.images.values().flatten()
    }

    /// An image's snapshots, the oldest first.
    pub fn snapshots_of(&self, image: ImageId) -> impl DoubleEndedIterator<Item = &Snapshot> + Clone {
        self.snapshots.range((image, Layer::BASE)..=(image, Layer::MAX)).map(|(_, snapshot)| snapshot)
    }
}
