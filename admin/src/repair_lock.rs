//! The lock of a volume's repair.

use crate::Error;
use crate::cluster::Cluster;
use crate::data::stream::lease::start_renewer;
use crate::data::stream::periodic::PeriodicThread;
use crate::error::StreamError;
use crate::files::display_name;
use meta::txn::edit::REPAIR_TARGET;
use placement::Image;

/// Keeps other repairs of a volume out. It is a lease, so that of a killed command expires. The image's hold fences a paused one.
pub struct RepairLock {
    _renewer: PeriodicThread,
}

impl RepairLock {
    pub fn acquire(cluster: &Cluster, image: &Image) -> Result<Self, Error> {
        match start_renewer(cluster.contact.clone(), image.id, REPAIR_TARGET.to_owned()) {
            Err(Error::Stream(StreamError::Running(holder))) => {
                let what = format!("repair {}", display_name(&image.name));
                Err(Error::refused(what, format!("another repair is running, as {holder}")))
            }
            renewer => Ok(Self { _renewer: renewer? }),
        }
    }
}
