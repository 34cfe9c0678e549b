//! The flag that overrides object lock.

use crate::locked_objects;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::operation::RequiredRole;
use clap::Args;
use placement::Image;
use schemars::JsonSchema;
use serde::Deserialize;

/// The flag of the operations that would destroy a store's objects.
#[derive(Clone, Copy, Debug, Default, Args, Deserialize, JsonSchema)]
pub struct LockOverride {
    /// Destroy a store's objects even while object lock protects them. This takes an administrator's key.
    #[arg(long)]
    #[serde(default)]
    pub destroy_locked_objects: bool,
}

impl LockOverride {
    /// Refuses to destroy a store that has a locked object at `date_ms`, or else now.
    pub(crate) fn check(
        self,
        cluster: &mut Cluster,
        image: &Image,
        date_ms: Option<u64>,
        what: &str,
    ) -> Result<(), Error> {
        if self.destroy_locked_objects {
            return RequiredRole::Administrator.check(cluster);
        }

        let remedy = "Only an administrator's --destroy-locked-objects overrides that";
        locked_objects::check(cluster, image, date_ms, what, remedy)
    }
}
