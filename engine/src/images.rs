//! Which images exist and where they end. A client may not have heard of a removal or of a smaller size, so the primary checks
//! each change when it starts.
//!
//! The control core passes sizes on ahead of later records of placement groups. So once a primary has carried out a
//! *truncation* (`Header::truncation`), neither it nor any successor takes a write past that end.
//!
//! To shrink, the record changes first and remembers the former size; the image cannot grow until the data past its end is
//! erased. Those deletions name the record's revision. A primary carries them out only when it knows that revision, and never
//! inside the image, so neither a late write nor a late deletion lands.
//!
//! *Limit:* an unacknowledged write that arrives after the image has grown again is made.

use crate::hash::Table;
use crate::op::OpKind;
use crate::shared::Shared;
use engine_store::MirroredImages;
use placement::files::{COPIES, DATA_AT, VOLUME_BYTES};
use placement::skips::Skips;
use std::collections::BTreeSet;
use std::sync::Arc;
use wire::{BLOCK_BYTES, Header, ImageId, OBJECT_BYTES, ObjectId, PoolId, Revision, Status};

/// Where an image ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ImageEnd {
    /// Its size.
    pub size_bytes: u64,
    /// The revision of its record.
    pub revision: Revision,
    /// See `Image::names_pool`.
    pub names_pool: Option<PoolId>,
}

/// All images of the cluster: bounded by the metadata store.
#[derive(Debug, Default)]
pub(crate) struct Images {
    ends: Table<ImageId, ImageEnd>,
    /// The file systems and stores among them.
    volumes: Arc<BTreeSet<ImageId>>,
    /// Numbers are never reused: a lower one that is not listed has been removed, unless it was skipped.
    complete_below: ImageId,
    pub(crate) skips: Arc<Skips>,
    /// Some image has had a names pool since this core started.
    pub(crate) has_names_pools: bool,
    /// See `ToData::OverQuota`.
    pub(crate) over_quota: Option<Arc<BTreeSet<ImageId>>>,
}

impl Images {
    pub(crate) fn insert(&mut self, image: ImageId, end: ImageEnd) {
        self.ends.insert(image, end);
        self.has_names_pools |= end.names_pool.is_some();
        if end.size_bytes == VOLUME_BYTES && !self.volumes.contains(&image) {
            Arc::make_mut(&mut self.volumes).insert(image);
        }
    }

    pub(crate) fn remove(&mut self, image: ImageId) {
        self.ends.remove(&image);
        if self.volumes.contains(&image) {
            Arc::make_mut(&mut self.volumes).remove(&image);
        }
    }

    pub(crate) fn is_volume(&self, image: ImageId) -> bool {
        self.volumes.contains(&image.base())
    }

    pub(crate) fn mirrored(&self) -> MirroredImages {
        let index = |offset| offset / OBJECT_BYTES as u64;
        MirroredImages {
            images: self.volumes.clone(),
            copies: index(COPIES.start)..index(COPIES.end),
            originals_end: index(DATA_AT),
        }
    }

    /// Records that all images below this number have been inserted. Returns the previous number.
    pub(crate) fn mark_complete(&mut self, below: ImageId) -> ImageId {
        std::mem::replace(&mut self.complete_below, below)
    }

    /// Whether an image is known to be gone, as opposed to not known yet.
    pub(crate) fn was_removed(&self, image: ImageId) -> bool {
        image < self.complete_below && !self.ends.contains_key(&image) && !self.skips.has_image(image)
    }

    /// Whether only forgotten changes of the metadata can have created an image.
    pub(crate) fn is_skipped(&self, image: ImageId) -> bool {
        self.skips.has_image(image) && !self.ends.contains_key(&image)
    }

    /// The images that may have forgotten layers, in no order.
    pub(crate) fn older_than_skips(&self) -> Vec<ImageId> {
        self.ends.keys().copied().filter(|image| self.skips.may_affect(*image)).collect()
    }

    pub(crate) fn contains(&self, image: ImageId) -> bool {
        self.ends.contains_key(&image)
    }

    #[inline]
    pub(crate) fn is_over_quota(&self, image: ImageId) -> bool {
        self.over_quota.as_ref().is_some_and(|images| images.contains(&image.base()))
    }

    /// Whether the records are more than hints: see `View::all_images_below`.
    pub(crate) fn are_confirmed(&self) -> bool {
        self.complete_below != ImageId(0)
    }

    /// Whether this core has yet to hear of an image.
    #[inline]
    pub(crate) fn is_news(&self, image: ImageId) -> bool {
        (image >= self.complete_below || self.skips.has_image(image))
            && self.are_confirmed()
            && !self.ends.contains_key(&image)
    }

    /// The answer to a request for layers of which nothing is known.
    pub(crate) fn unknown(&self, image: ImageId) -> Status {
        if self.was_removed(image.base()) { Status::NotFound } else { Status::NotActive }
    }

    /// The size of an image in bytes, or 0 if it is not known.
    pub(crate) fn size_of(&self, image: ImageId) -> u64 {
        self.ends.get(&image).map_or(0, |end| end.size_bytes)
    }

    /// Why a client's change must not be made, if so. `NotActive` has the client try again: either side may lag behind.
    pub(crate) fn refusal(&self, kind: OpKind, request: &Header) -> Option<Status> {
        match request.truncation() {
            Some(revision) => self.truncation_refusal(request, revision),
            None if kind == OpKind::Write => self.write_refusal(request),
            None => None,
        }
    }

    /// A write must end within the image.
    #[inline]
    fn write_refusal(&self, write: &Header) -> Option<Status> {
        let image = write.object.image.base();
        let Some(end) = self.ends.get(&image) else {
            return self.was_removed(image).then_some(Status::NotFound);
        };

        let write_end = offset_of(write.object, write.block + u32::from(write.blocks));
        (write_end > end.size_bytes).then_some(Status::NotActive)
    }

    /// A truncation must begin past the image's end, by a record that is at least as new as its client's.
    fn truncation_refusal(&self, truncation: &Header, revision: Revision) -> Option<Status> {
        let image = truncation.object.image.base();
        match self.ends.get(&image) {
            Some(end) if end.revision < revision => Some(Status::NotActive),
            Some(end) if offset_of(truncation.object, truncation.block) < end.size_bytes => {
                Some(Status::Invalid)
            }
            Some(_) => None,
            None if self.was_removed(image) => None,
            None => Some(Status::NotActive),
        }
    }
}

/// The offset of an object's block within its image, in bytes.
#[inline]
fn offset_of(object: ObjectId, block: u32) -> u64 {
    let start = object.index.saturating_mul(OBJECT_BYTES as u64);
    start.saturating_add(u64::from(block) * BLOCK_BYTES as u64)
}

impl Shared {
    /// The names pool of an image, also of a removed one that clones need.
    pub(crate) fn names_pool_of(&self, image: ImageId) -> Option<PoolId> {
        let settings = &self.cluster_settings;
        let of_layers = || settings.layers.of(image)?.record.as_ref()?.names_pool;
        settings.images.ends.get(&image).and_then(|end| end.names_pool).or_else(of_layers)
    }

    /// Whether an object's image is gone, and no clone needs it.
    pub(crate) fn is_of_removed_image(&self, object: ObjectId) -> bool {
        let settings = &self.cluster_settings;
        settings.images.was_removed(object.image.base()) && settings.layers.of(object.image).is_none()
    }
}
