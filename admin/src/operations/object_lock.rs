//! The flag that overrides object lock.

use super::RequiredRole;
use crate::Error;
use crate::cluster::Cluster;
use crate::files::object_lock;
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
        object_lock::check(cluster, image, date_ms, what, remedy)
    }
}
