//! Which volumes a data core keeps from clients before 0.8.0.

use crate::shared::Shared;
use wire::ImageId;

impl Shared {
    /// Whether a client that knows neither names pools nor ledgers would read zeroes in place of a volume's contents.
    pub(crate) fn misleads_older_clients(&self, image: ImageId) -> bool {
        let images = &self.cluster_settings.images;
        images.with_losses.contains(&image) || images.has_names_pools && self.names_pool_of(image).is_some()
    }
}
