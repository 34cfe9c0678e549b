//! The core hears of images and their ends. `crate::images` has the rules.

use super::DataCore;
use crate::images::ImageEnd;
use reactor::Env;
use wire::ImageId;

impl DataCore {
    /// The metadata store's word. `None`: the image is gone, and may have left orphans.
    pub(crate) fn told_image(&mut self, env: &mut dyn Env, image: ImageId, end: Option<ImageEnd>) {
        if let Some(end) = end {
            self.shared.cluster_settings.images.ends.insert(image, end);
            self.shared.cluster_settings.images.has_names_pools |= end.names_pool.is_some();
            self.bar_older_programs(env);
        } else {
            self.shared.cluster_settings.images.ends.remove(&image);
            self.look_for_orphans(env);
        }
        self.review_layers(env, image, false);
    }

    /// Marks every slice once the cluster has a names pool: an older program would take such a volume for an empty one. A slice that
    /// is busy is marked at a later tick.
    pub(crate) fn bar_older_programs(&mut self, env: &mut dyn Env) {
        if self.shared.cluster_settings.images.has_names_pools {
            for store in self.shared.slices.iter_mut().filter_map(|slice| slice.open_store().ok()) {
                store.enable_names_pools(env);
            }
        }
    }

    /// The core has been told of all images below this number.
    pub(crate) fn told_all_images(&mut self, env: &mut dyn Env, below: ImageId) {
        let images = &mut self.shared.cluster_settings.images;
        let before = std::mem::replace(&mut images.complete_below, below);
        // Images may have come and gone unseen.
        if (before.0.max(1)..below.0).any(|image| images.was_removed(ImageId(image))) {
            let removed = self.shared.cluster_settings.layers.ids().filter(|image| *image >= before);
            removed
                .collect::<std::collections::BTreeSet<_>>()
                .into_iter()
                .for_each(|image| self.review_layers(env, image, false));
            self.look_for_orphans(env);
        } else if before == ImageId(0) && below != before {
            // Empty objects were left alone until now.
            self.look_for_orphans(env);
        }
    }
}
