//! What a core knows of snapshots and clones.
//!
//! A new view counts at once. A removed one is kept until its removal is settled (`control::barrier`): until then some copy may
//! still serve it, so its layers must be neither written nor compacted.

use crate::compaction::REPORTED_MAX;
use crate::hash::Table;
use crate::msg::{LayerChange, Record};
use placement::gaps::GAPS_KEPT;
use placement::layers::{Layers, Lineage, Parent};
use placement::tree::Tree;
use reactor::Mono;
use std::collections::{BTreeMap, BTreeSet};
use wire::layers::Referral;
use wire::{ImageId, Layer, OBJECT_BYTES, ObjectId, Revision, Status};

/// What a change of an image's records has done to the blocks that no view needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Garbage {
    Unchanged,
    /// There may be more, so the image needs a pass of compaction.
    Possible,
}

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
    /// Reads of the head wait until this revision is settled.
    pub(crate) rolled_back: Revision,
    /// The revision of the last change to any of its records.
    pub(crate) changed: Revision,
    /// Records that cannot be read; `None` is its own.
    damaged: BTreeSet<Option<Layer>>,
    /// A slice has objects above its head (`core::forgotten`).
    pub(crate) is_head_too_low: bool,
    /// The image under which `LayerTable::clones` lists it.
    indexed_parent: Option<ImageId>,
    /// Set while some of its snapshots count for no quota.
    pub(crate) exemptions: Option<Box<Exemptions>>,
}

/// The snapshots of an image that count for no quota: see `primary::exempt`.
#[derive(Debug, Default)]
pub(crate) struct Exemptions {
    snapshots: BTreeSet<Layer>,
    /// All other views, which the image's owner is charged for.
    pub(crate) charged: Tree,
    /// Differs whenever `charged` may.
    pub(crate) generation: u64,
}

impl Layered {
    fn set_exempt(&mut self, snapshot: Layer, is_exempt: bool) {
        if is_exempt {
            self.exemptions.get_or_insert_default().snapshots.insert(snapshot);
        } else if let Some(exemptions) = &mut self.exemptions {
            exemptions.snapshots.remove(&snapshot);
        }
        self.exemptions.take_if(|exemptions| exemptions.snapshots.is_empty());
    }

    /// Its record, if all of its records can be relied on.
    pub(crate) fn record(&self) -> Option<&Layers> {
        self.record.as_ref().filter(|_| self.damaged.is_empty() && !self.is_head_too_low)
    }

    /// A snapshot's layers, or the head's. `NotActive` where this core may just not have heard yet.
    pub(crate) fn view(&self, snapshot: Option<Layer>) -> Result<&Lineage, Status> {
        let head = self.record().ok_or(Status::NotActive)?.head.layer;
        if snapshot.is_some_and(|snapshot| snapshot >= head) {
            return Err(Status::NotActive);
        }
        self.tree.view(snapshot.unwrap_or(head)).ok_or(Status::NotFound)
    }

    /// The parent, if it reaches as far as this object.
    pub(crate) fn parent_at(&self, object: ObjectId) -> Option<Parent> {
        let parent = self.record.as_ref()?.parent?;
        (object.index < parent.size_bytes.div_ceil(OBJECT_BYTES as u64)).then_some(parent)
    }

    /// Whether a whiteout in this object may hide data of the parent.
    pub(crate) fn may_inherit_at(&self, object: ObjectId) -> bool {
        self.parent_at(object).is_some()
            && self.record().is_some_and(|record| !record.is_own_object(object.index))
    }

    /// Where those blocks of an object are that no layer has.
    pub(crate) fn referral(&self, object: ObjectId, blocks: u32) -> Referral {
        let Some(parent) = self.parent_at(object) else { return Referral::default() };
        let pool = parent.pools().at(object.index);
        let image = parent.image.in_layer(parent.layer);
        Referral { blocks, parent: ObjectId { pool, image, ..object } }
    }

    /// Whether an overwrite may leave garbage: the head shares layers with snapshots, and continues none of them.
    pub(crate) fn is_forked(&self) -> bool {
        self.frozen_top.is_some_and(|top| self.tree.view(top).is_none())
    }

    /// Takes a new record. True when that may have left garbage.
    fn replace(&mut self, record: Layers, revision: Revision) -> bool {
        let before = self.record.take().unwrap_or_default();
        let rolled_back = before.head.gaps != record.head.gaps;
        if before.head != record.head {
            self.cut = revision;
        }
        if rolled_back {
            self.rolled_back = revision;
        }

        let flattened = before.parent.is_some() && record.parent.is_none();
        let inherits_less = before.own_addresses_from.is_none() && record.own_addresses_from.is_some();
        self.record = Some(record);
        rolled_back || flattened || inherits_less
    }

    /// Takes the head out of the tree. Returns whether it was there.
    pub(crate) fn remove_head(&mut self) -> bool {
        self.record.as_ref().is_some_and(|record| self.tree.remove(record.head.layer))
    }
}

/// The images that have layers. The metadata store bounds their number.
///
/// A core reports on them after every change, which must not cost a walk over all. So whoever changes an entry of `images` calls
/// `reindex` afterwards.
#[derive(Debug, Default)]
pub(crate) struct LayerTable {
    pub(crate) images: Table<ImageId, Layered>,
    /// Deleted records, and the revision that has to settle first.
    removals: BTreeMap<(ImageId, Option<Layer>), Revision>,
    /// Each parent with each of its clones.
    clones: BTreeSet<(ImageId, ImageId)>,
    unusable: BTreeSet<ImageId>,
    /// The images whose heads have at least `GAPS_KEPT` gaps.
    with_many_gaps: BTreeSet<ImageId>,
    /// The images that have exemptions.
    with_exemptions: BTreeSet<ImageId>,
    /// The last `Exemptions::generation` that was given out.
    last_generation: u64,
    pub(crate) seen: Revision,
    /// When `seen` arrived.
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
        if self.of(image).is_none() {
            self.images.insert(image.base(), Layered::default());
            self.reindex(image.base());
        }
        // So that it is reported even if no record is left at all.
        self.seen = self.seen.max(Revision(1));
    }

    /// Applies the changes up to a revision. Returns the images concerned, whose heads the caller has to put back into their trees.
    pub(crate) fn apply(
        &mut self,
        revision: Revision,
        changes: &[(ImageId, LayerChange)],
        now: Mono,
    ) -> BTreeMap<ImageId, Garbage> {
        let mut touched = BTreeMap::new();
        for (image, change) in changes {
            let layered = self.images.entry(*image).or_default();
            layered.changed = revision;
            // The head leaves first, since a new snapshot may take its number.
            let garbage = touched.entry(*image).or_insert_with(|| {
                layered.remove_head();
                Garbage::Unchanged
            });

            let snapshot = match change {
                LayerChange::Head(_) => None,
                LayerChange::Snapshot(layer, _) | LayerChange::Exemption(layer, _) => Some(*layer),
            };
            self.removals.remove(&(*image, snapshot));
            if layered.damaged.remove(&snapshot) {
                *garbage = Garbage::Possible;
            }

            match change.clone() {
                LayerChange::Head(Record::Is((record, written))) => {
                    if layered.replace(record, written) {
                        *garbage = Garbage::Possible;
                    }
                }
                LayerChange::Snapshot(_, Record::Is(lineage)) => layered.tree.insert(lineage),
                LayerChange::Exemption(layer, is_exempt) => layered.set_exempt(layer, is_exempt),
                LayerChange::Head(Record::Damaged) | LayerChange::Snapshot(_, Record::Damaged) => {
                    layered.damaged.insert(snapshot);
                }
                LayerChange::Head(Record::Gone) | LayerChange::Snapshot(_, Record::Gone) => {
                    self.removals.insert((*image, snapshot), revision);
                }
            }
        }

        self.seen = revision;
        self.seen_at = now;
        touched
    }

    /// Drops the views whose removal every core has seen. Returns their images.
    pub(crate) fn settle(&mut self, settled: Revision) -> BTreeSet<ImageId> {
        self.settled = settled;

        let mut touched = BTreeSet::new();
        self.removals.retain(|(image, snapshot), revision| {
            let is_settled = *revision <= settled;
            if is_settled && let Some(layered) = self.images.get_mut(image) {
                if let Some(snapshot) = snapshot {
                    layered.tree.remove(*snapshot);
                    layered.set_exempt(*snapshot, false);
                } else {
                    layered.remove_head();
                    layered.record = None;
                }
                touched.insert(*image);
            }
            !is_settled
        });
        touched
    }

    /// Forgets an image that has neither a record nor a view.
    pub(crate) fn remove(&mut self, image: ImageId) {
        if let Some(parent) = self.images.remove(&image).and_then(|layered| layered.indexed_parent) {
            self.clones.remove(&(parent, image));
        }
        self.reindex(image);
    }

    /// Brings the indexes up to date with an image's entry.
    pub(crate) fn reindex(&mut self, image: ImageId) {
        if let Some(layered) = self.images.get_mut(&image) {
            let parent = layered.record.as_ref().and_then(|record| record.parent);
            let parent = parent.map(|parent| parent.image.base());
            if let Some(before) = std::mem::replace(&mut layered.indexed_parent, parent) {
                self.clones.remove(&(before, image));
            }
            self.clones.extend(parent.map(|parent| (parent, image)));
        }

        self.reindex_exemptions(image);

        let record = self.of(image).and_then(Layered::record);
        if record.is_some_and(|record| record.head.gaps.len() >= GAPS_KEPT) {
            self.with_many_gaps.insert(image);
        } else {
            self.with_many_gaps.remove(&image);
        }

        let clones = self.clones.range((image, ImageId(0))..=(image, ImageId(u64::MAX)));
        for image in clones.map(|(_, clone)| *clone).chain([image]) {
            if self.of(image).is_some_and(|layered| !self.is_usable(layered)) {
                self.unusable.insert(image);
            } else {
                self.unusable.remove(&image);
            }
        }
    }

    fn reindex_exemptions(&mut self, image: ImageId) {
        let Some(Layered { tree, exemptions: Some(exemptions), .. }) = self.images.get_mut(&image) else {
            self.with_exemptions.remove(&image);
            return;
        };

        exemptions.charged = tree.clone();
        for snapshot in &exemptions.snapshots {
            exemptions.charged.remove(*snapshot);
        }
        self.last_generation += 1;
        exemptions.generation = self.last_generation;
        self.with_exemptions.insert(image);
    }

    pub(crate) fn has_exemptions(&self) -> bool {
        !self.with_exemptions.is_empty()
    }

    pub(crate) fn exemptions_of(&self, image: ImageId) -> Option<&Exemptions> {
        self.of(image)?.exemptions.as_deref()
    }

    /// See `Seen::unusable`.
    pub(crate) fn unusable(&self) -> BTreeSet<ImageId> {
        if reactor::invariant::IS_TESTED {
            assert!(
                self.images
                    .iter()
                    .all(|(image, layered)| self.is_usable(layered) != self.unusable.contains(image)),
                "an image has changed without `reindex`"
            );
        }
        self.unusable.iter().copied().take(REPORTED_MAX).collect()
    }

    /// The records whose heads have at least `GAPS_KEPT` gaps.
    pub(crate) fn records_with_many_gaps(&self) -> impl Iterator<Item = &Layers> {
        self.with_many_gaps.iter().filter_map(|image| self.of(*image)?.record())
    }

    /// Whether an image's records are sound, and the snapshot that it was cloned from is there.
    fn is_usable(&self, layered: &Layered) -> bool {
        let Some(record) = layered.record() else { return false };
        let Some(parent) = record.parent else { return true };
        self.of(parent.image).is_some_and(|layered| layered.view(Some(parent.layer)).is_ok())
    }

    /// The images of which anything is known, with a record or not, in no order.
    pub(crate) fn ids(&self) -> impl Iterator<Item = ImageId> {
        self.images.keys().copied()
    }
}
