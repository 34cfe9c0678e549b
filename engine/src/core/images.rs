//! The core follows images and their ends. `crate::images` has the rules.

use super::DataCore;
use crate::images::ImageEnd;
use crate::layers::Garbage;
use reactor::Env;
use std::collections::BTreeSet;
use wire::ImageId;

impl DataCore {
    /// Applies a `ToData::Image`. An image that is gone may have left orphans.
    pub(crate) fn update_image(&mut self, env: &mut dyn Env, image: ImageId, end: Option<ImageEnd>) {
        let images = &mut self.shared.cluster_settings.images;
        if let Some(end) = end {
            images.insert(image, end);
            self.update_stores(env);
        } else {
            images.remove(image);
            self.schedule_orphan_sweep(env);
        }

        self.review_layers(env, image, Garbage::Unchanged);
    }

    /// Tells every slice which images are volumes, and marks it once the cluster has a names pool: an older program would take such
    /// a volume for an empty one. A slice that is busy or opening follows at a later tick.
    pub(crate) fn update_stores(&mut self, env: &mut dyn Env) {
        let images = &self.shared.cluster_settings.images;
        for store in self.shared.slices.iter_mut().filter_map(|slice| slice.open_store().ok()) {
            store.set_mirrored_images(images.mirrored());
            if images.has_names_pools {
                store.enable_names_pools(env);
            }
        }
    }

    /// Applies a `ToData::AllImages`.
    pub(crate) fn complete_images(&mut self, env: &mut dyn Env, below: ImageId) {
        let settings = &mut self.shared.cluster_settings;
        let before = settings.images.mark_complete(below);

        // Images may have come and gone unseen.
        if (before.0.max(1)..below.0).any(|image| !settings.images.contains(ImageId(image))) {
            let newer: BTreeSet<ImageId> = settings.layers.ids().filter(|image| *image >= before).collect();
            for image in newer {
                self.review_layers(env, image, Garbage::Unchanged);
            }
            self.schedule_orphan_sweep(env);
        } else if before == ImageId(0) && below != before {
            // Empty objects were left alone until now.
            self.schedule_orphan_sweep(env);
        }
    }
}
