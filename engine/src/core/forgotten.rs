//! The core reports the images and layers that its slices hold and the metadata has forgotten (`placement::skips`).
//!
//! # Invariants
//!
//! - An image with objects above its head is neither served nor compacted until the head has skipped them. A write would be
//!   hidden by them later, and compaction would delete them.

use super::DataCore;
use crate::msg::{ForgottenObjects, ToControl};
use placement::skips::{FINDINGS_MAX, Skips};
use reactor::Env;
use std::sync::Arc;
use wire::{ImageId, Layer};

impl DataCore {
    /// Applies a `ToData::Skips`.
    pub(crate) fn update_skips(&mut self, env: &mut dyn Env, skips: Arc<Skips>) {
        let before = std::mem::replace(&mut self.shared.cluster_settings.images.skips, Arc::clone(&skips));
        self.forgotten.images.retain(|image| skips.has_image(*image));
        for image in before.findings.keys().filter(|image| !skips.findings.contains_key(image)) {
            self.shared.compactor.want(*image, env.now());
        }

        if before.open != skips.open {
            self.schedule_orphan_sweep(env);
            self.find_forgotten_layers();
        }
    }

    /// The orphan sweep has met an object of this image.
    pub(super) fn record_if_forgotten(&mut self, image: ImageId) {
        if self.shared.cluster_settings.images.is_skipped(image) && self.forgotten.images.len() < FINDINGS_MAX
        {
            self.forgotten.images.insert(image);
        }
    }

    /// Checks all images that are older than a skip.
    pub(super) fn find_forgotten_layers(&mut self) {
        for image in self.shared.cluster_settings.images.older_than_skips() {
            self.check_head(image);
        }
        self.report_forgotten();
    }

    /// Releases the images whose heads have risen, and reports the rest: after each change, and once per tick.
    pub(super) fn report_forgotten(&mut self) {
        for image in std::mem::take(&mut self.forgotten.heads).into_keys() {
            self.check_head(image);
        }

        if self.forgotten != ForgottenObjects::default() {
            self.shared.send_control(ToControl::Forgotten(self.forgotten.clone()));
        }
    }

    fn check_head(&mut self, image: ImageId) {
        let settings = &self.shared.cluster_settings;
        let record = settings.layers.of(image).and_then(|layered| layered.record.as_ref());
        let head = record.map_or(Layer::BASE, |record| record.head.layer);

        let open = self.shared.slices.iter().filter(|slice| slice.is_open());
        let mut stores = open.filter_map(|slice| slice.store.as_deref());
        let is_too_low = settings.images.skips.may_affect(image)
            && !settings.images.was_removed(image)
            && stores.any(|store| store.has_objects_between(image, head, Layer::MAX));

        let layers = &mut self.shared.cluster_settings.layers;
        if is_too_low {
            layers.expect(image);
            self.forgotten.heads.insert(image, head);
        }
        if let Some(layered) = layers.images.get_mut(&image) {
            layered.is_head_too_low = is_too_low;
            layers.reindex(image);
        }
    }
}
