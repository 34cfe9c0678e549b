//! Two states of which neither follows from the other: one has changes that the other has forgotten (`placement::skips`).
//!
//! The two issue different numbers, so each difference but one of size shows which of them has made it.

use super::Backup;
use placement::layers::{LAYERS, Layers, SNAPSHOTS, Snapshot, key_of};
use placement::restored::Doubt;
use placement::skips::{Forgotten, Skip, Skips};
use placement::{Image, ImageState, key};
use std::collections::BTreeMap;
use wire::{ImageId, Layer};

/// The skip at which `present` has left the history of `other`, if it has.
fn fork_point<'a>(skips: &'a Skips, present: &Backup, other: &Backup) -> Option<&'a Skip> {
    let stamp = other.age().basis;
    let skip = skips.open.iter().find(|skip| Some(skip.id) > stamp.skip)?;
    let is_same_group = present.age().basis.groups.first() == stamp.groups.first();
    (is_same_group && stamp.revision > skip.base).then_some(skip)
}

/// What `present` has forgotten of the changes in `other`. That is nothing if `other` is merely older.
pub(crate) fn forgotten_changes(present: &Backup, other: &Backup) -> BTreeMap<ImageId, Forgotten> {
    let skips = present.skips();
    let mut found = BTreeMap::new();
    if skips.open.is_empty() {
        return found;
    }

    // A restore merges the hosts' catalogues one by one, and only the first merge sees the fork itself.
    let doubts = other.restored().into_iter().flat_map(|restored| restored.doubts);
    found.extend(
        doubts.filter(|(_, doubt)| *doubt == Doubt::Forked).map(|(image, _)| (image, Forgotten::Change)),
    );

    if let Some(skip) = fork_point(&skips, present, other) {
        let created = other.all::<Image>(key::IMAGES).into_iter().filter(|image| skips.has_image(image.id));
        found.extend(created.map(|image| (image.id, Forgotten::Creation)));

        for image in present.all::<Image>(key::IMAGES).iter().filter(|image| image.id < skip.images.start) {
            found.extend(difference(present, other, image).map(|forgotten| (image.id, forgotten)));
        }
    }

    // A parent has a lower number than its clones.
    for record in present.all::<Layers>(LAYERS) {
        if record.parent.is_some_and(|parent| found.contains_key(&parent.image)) {
            found.entry(record.image).or_insert(Forgotten::Change);
        }
    }
    found
}

/// Whether no snapshot in the history of this record has had that number.
pub(super) fn is_unissued(record: &Layers, layer: Layer) -> bool {
    layer >= record.head.layer
        || record.skipped.as_ref().is_some_and(|skipped| skipped.layers.contains(&layer))
}

/// What only `other` has done to an image from before the fork.
fn difference(present: &Backup, other: &Backup, image: &Image) -> Option<Forgotten> {
    let theirs = other.get::<Image>(&key::image(image.id));
    let Some(theirs) = theirs.filter(|theirs| theirs.state() != ImageState::Removing) else {
        return (image.state() != ImageState::Removing).then_some(Forgotten::Removal);
    };

    let own_layers: Layers = present.get(&key_of(LAYERS, image.id)).unwrap_or_default();
    let their_layers: Layers = other.get(&key_of(LAYERS, image.id)).unwrap_or_default();
    let their_head = their_layers.head.layer;
    let has_new_layer =
        their_head.0.checked_sub(1).is_some_and(|below| is_unissued(&own_layers, Layer(below)));
    let was_flattened = own_layers.parent.is_some() && their_layers.parent.is_none();

    let was_removed = |snapshot: &Snapshot| {
        !snapshot.hidden
            && snapshot.lineage.layer < their_head
            && other.get::<Snapshot>(&snapshot.key()).is_none_or(|theirs| theirs.hidden)
    };
    let has_lost_snapshot = present.all(&key_of(SNAPSHOTS, image.id)).iter().any(was_removed);

    let is_changed =
        has_new_layer || was_flattened || has_lost_snapshot || theirs.size_bytes != image.size_bytes;
    is_changed.then_some(Forgotten::Change)
}
