//! Which losses of data concern an image. After one of those, a snapshot and its copy may differ, so no stream may build on them.

use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use meta::txn::disks::LOSSES;
use meta::txn::pool_losses::PoolLosses;
use placement::ImagePools;
use placement::layers::{CopyOf, Parent};
use serde::{Deserialize, Serialize};
use wire::{ImageId, PoolId};

/// What a cluster's losses mean for one of its images.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LossExposure {
    /// How often the cluster has given data up.
    pub count: u64,
    /// The number of the last loss in a pool that the image reads from, or 0.
    pub last_hit: u64,
    /// See [`scope_of`].
    pub scope: u32,
}

pub fn read_losses(cluster: &mut Cluster) -> Result<PoolLosses, Error> {
    Ok(PoolLosses::read(&cluster.keys(&[LOSSES.to_owned()])?)?)
}

/// A checksum of the images that an image reads from. A move or a flattening changes it, and may bring damage from other pools.
pub(super) fn scope_of(image: ImageId, ancestors: &[Parent]) -> u32 {
    let images = ancestors.iter().map(|parent| parent.image).chain([image]);
    wire::block_crc(&Vec::from_iter(images.flat_map(|image| image.0.to_be_bytes())))
}

impl LossExposure {
    pub fn new(losses: &PoolLosses, image: ImageId, pools: ImagePools, ancestors: &[Parent]) -> Self {
        let all_pools = ancestors.iter().map(Parent::pools).chain([pools]);
        let all_pools: Vec<PoolId> = all_pools.flat_map(ImagePools::iter).collect();
        Self { count: losses.count, last_hit: losses.last_in(&all_pools), scope: scope_of(image, ancestors) }
    }

    /// That of an older sender, which tells only the count.
    pub(super) fn to_all(count: u64) -> Self {
        Self { count, last_hit: count, scope: 0 }
    }

    fn is_unaffected_since(self, count: u64, scope: Option<u32>) -> bool {
        let has_missed = count < self.count && self.last_hit <= count && scope == Some(self.scope);
        count == self.count || has_missed
    }

    /// Whether no loss has hit this source since its copy's last run.
    pub fn is_intact_source_of(self, copy: &CopyOf) -> bool {
        let [count, _] = copy.losses;
        self.is_unaffected_since(count, copy.scopes.map(|[source, _]| source))
    }

    /// Whether no loss has hit this copy since its last run.
    pub fn is_intact_copy(self, copy: &CopyOf) -> bool {
        let [_, count] = copy.losses;
        self.is_unaffected_since(count, copy.scopes.map(|[_, target]| target))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_loss_that_is_known_to_have_missed_the_image_is_ignored() {
        let exposure = LossExposure { count: 5, last_hit: 3, scope: 7 };
        for (count, scope, is_unaffected) in [
            (5, None, true),
            (3, Some(7), true),
            (2, Some(7), false),
            // The image was moved or flattened, or the last run recorded no scope.
            (3, Some(8), false),
            (3, None, false),
            // The metadata has gone back.
            (6, Some(7), false),
        ] {
            assert_eq!(exposure.is_unaffected_since(count, scope), is_unaffected, "{count} {scope:?}");
        }
    }
}
