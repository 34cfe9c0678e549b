//! The records of `placement::layers`, parsed: a part of the `View`.

use super::{Touched, parse, set};
use placement::key;
use placement::layers::{self, ImageOptions, Layers, Lineage, Seen, Snapshot};
use std::collections::BTreeMap;
use wire::control::KeyValue;
use wire::{ImageId, Layer, NodeId, Revision};

/// See the module.
#[derive(Debug, Default)]
pub struct LayerMap {
    /// The images that have layers; `None` for a damaged record.
    pub images: BTreeMap<ImageId, Option<Layers>>,
    /// All snapshots, hidden ones too.
    pub snapshots: BTreeMap<(ImageId, Layer), Snapshot>,
    /// Labels, schedules and the trash.
    pub options: BTreeMap<ImageId, ImageOptions>,
    /// How far each node has come.
    pub seen: BTreeMap<NodeId, Seen>,
    /// What the data cores have yet to be told.
    pub changes: Vec<(ImageId, LayerChange)>,
}

/// A change of an image's layers. Its record is `None` when it was deleted, and `Some(None)` when it cannot be read.
#[derive(Debug)]
pub enum LayerChange {
    /// Of its own record, written at this revision.
    Head(Option<Option<(Layers, Revision)>>),
    /// Of a snapshot's.
    Snapshot(Layer, Option<Option<Lineage>>),
}

impl LayerMap {
    /// Takes over the change of a key, if it is one of these.
    pub(crate) fn apply(&mut self, name: &str, item: Option<&KeyValue>) -> Touched {
        let image_below = |prefix: &str| name.strip_prefix(prefix)?.parse::<ImageId>().ok();
        if let Some(image) = image_below(layers::LAYERS) {
            let parsed = item.and_then(parse::<Layers>).filter(|layers| layers.image == image);
            let head = parsed.clone().zip(item.map(|item| item.mod_revision));
            self.changes.push((image, LayerChange::Head(item.map(|_| head))));
            let pool = self.of(image).map(|before| before.pool);
            set(&mut self.images, image, item.map(|_| parsed));
            return pool.map_or(Touched::Layers, Touched::Image);
        } else if let Some((image, layer)) = layers::parse_snapshot_key(name) {
            let parsed = item.and_then(parse::<Snapshot>).filter(|snapshot| snapshot.key() == name);
            let lineage = parsed.as_ref().map(|snapshot| snapshot.lineage.clone());
            self.changes.push((image, LayerChange::Snapshot(layer, item.map(|_| lineage))));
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
