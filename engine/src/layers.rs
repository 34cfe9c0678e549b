//! What a core knows of snapshots and clones.
//!
//! A new view counts at once. A removed one is kept until its removal is settled (`control::barrier`): until then some copy may
//! still serve it, so its layers must be neither written nor compacted.

use crate::hash::Table;
use placement::layers::{Layers, Lineage, Parent};
use placement::tree::Tree;
use reactor::Mono;
use std::collections::{BTreeMap, BTreeSet};
use wire::layers::Referral;
use wire::{ImageId, Layer, OBJECT_BYTES, ObjectId, Revision, Status};

/// An image that has layers.
#[derive(Debug, Default)]
pub(crate) struct Layered {
    pub(crate) record: Option<Layers>,
    /// Its snapshots, and its head unless the image was removed.
    pub(crate) tree: Tree,
    /// See `Tree::frozen_top`.
    pub(crate) frozen_top: Option<Layer>,
    /// Changes wait until this revision is settled.
    pub(crate) cut: Revision,
    /// Reads of the head wait for this one.
    pub(crate) rolled_back: Revision,
    /// When this core last heard news of it.
    pub(crate) changed: Revision,
    /// Records that cannot be read; `None` is its own.
    pub(crate) damaged: BTreeSet<Option<Layer>>,
}

impl Layered {
    /// Its record, if all of its records can be relied on.
    pub(crate) fn record(&self) -> Option<&Layers> {
        self.record.as_ref().filter(|_| self.damaged.is_empty())
    }

    /// A snapshot's layers, or the head's. `NotActive` where this core may just not have heard yet.
    pub(crate) fn view(&self, snapshot: Option<Layer>) -> Result<&Lineage, Status> {
        let head = self
            .record()
            .map(|record| record.head.layer)
            .filter(|head| snapshot < Some(*head))
            .ok_or(Status::NotActive)?;
        self.tree.view(snapshot.unwrap_or(head)).ok_or(Status::NotFound)
    }

    /// The parent, if it reaches as far as this object.
    pub(crate) fn parent_at(&self, object: ObjectId) -> Option<Parent> {
        self.record
            .as_ref()?
            .parent
            .filter(|parent| object.index < parent.size_bytes.div_ceil(OBJECT_BYTES as u64))
    }

    /// Where those blocks of an object are that no layer has.
    pub(crate) fn referral(&self, object: ObjectId, blocks: u32) -> Referral {
        let there = |parent: Parent| ObjectId {
            pool: parent.pools().at(object.index),
            image: parent.image.in_layer(parent.layer),
            ..object
        };
        self.parent_at(object).map(|parent| Referral { blocks, parent: there(parent) }).unwrap_or_default()
    }

    /// Whether an overwrite may leave garbage: the head shares layers with snapshots, and continues none of them.
    pub(crate) fn is_forked(&self) -> bool {
        self.frozen_top.is_some_and(|top| self.tree.view(top).is_none())
    }

    /// Takes a new record. True when that may have left garbage.
    pub(crate) fn replace(&mut self, record: Layers, revision: Revision) -> bool {
        let before = self.record.take().unwrap_or_default();
        let rolled_back = before.head.gaps != record.head.gaps;
        if before.head != record.head {
            self.cut = revision;
        }
        if rolled_back {
            self.rolled_back = revision;
        }
        let flattened = before.parent.is_some() && record.parent.is_none();
        self.record = Some(record);
        rolled_back || flattened
    }

    /// Takes the head out of the tree; whether it was there.
    pub(crate) fn behead(&mut self) -> bool {
        self.record.as_ref().is_some_and(|record| self.tree.remove(record.head.layer))
    }
}

/// All of them: bounded by the metadata store.
#[derive(Debug, Default)]
pub(crate) struct LayerTable {
    pub(crate) images: Table<ImageId, Layered>,
    /// Deleted records, and the revision that has to settle first.
    pub(crate) removals: BTreeMap<(ImageId, Option<Layer>), Revision>,
    pub(crate) seen: Revision,
    /// When that was heard.
    pub(crate) seen_at: Mono,
    pub(crate) settled: Revision,
}

impl LayerTable {
    /// The layers of an object's image, if it has any.
    #[inline]
    pub(crate) fn of(&self, image: ImageId) -> Option<&Layered> {
        self.images.get(&image.base())
    }

    /// An object above the base layer was met: without a record its image must not be served as if it had no layers.
    pub(crate) fn expect(&mut self, image: ImageId) {
        self.images.entry(image.base()).or_default();
        // So that it is reported even if no record is left at all.
        self.seen = self.seen.max(Revision(1));
    }

    /// See `Seen::unusable`.
    pub(crate) fn unusable(&self) -> BTreeSet<ImageId> {
        let is_there = |parent: Parent| {
            self.of(parent.image).is_some_and(|layered| layered.view(Some(parent.layer)).is_ok())
        };
        let unusable = self
            .images
            .iter()
            .filter(|(_, layered)| layered.record().is_none_or(|record| !record.parent.is_none_or(is_there)));
        unusable.map(|(image, _)| *image).take(crate::compaction::REPORTED_MAX).collect()
    }

    /// The images of which anything is known, with a record or not, in no order.
    pub(crate) fn ids(&self) -> impl Iterator<Item = ImageId> {
        self.images.keys().copied()
    }

    /// The records of all, in no order.
    pub(crate) fn records(&self) -> impl Iterator<Item = &Layers> {
        self.images.values().filter_map(Layered::record)
    }
}
