//! The lease that lets one run of `image send` at a time work on a target, and the record of the run in the source's cluster.

use super::remote::Route;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::cluster_lock::ClusterLock;
use admin_cluster::error::StreamError;
use meta::backup::txn::send_history::{SendEvent, printable};
use meta::txn::edit::{Edit, target_checksum};
use wire::ImageId;

/// A run's lease, which it acquires once it knows its target.
pub(super) struct SendLease {
    image: ImageId,
    /// A checksum of the route and the target's name, which is stored as `meta::backup::sends::Destination::route`.
    route: u32,
    description: String,
    lock: Option<ClusterLock>,
}

impl SendLease {
    /// Prepares the lease of a run that sends `image` by `route`, to the image `name` on the target.
    pub fn new(image: ImageId, route: &Route, name: &str) -> Self {
        let (way, description) = match route {
            Route::Local(_) => ("", format!("{name} through a service")),
            Route::To(addresses, _) => (addresses.as_str(), format!("{name} at {addresses}")),
            Route::Via(command) => (command.as_str(), format!("{name} through --via")),
        };
        let route = wire::block_crc(format!("{name}@{way}").as_bytes());
        Self { image, route, description: printable(&description), lock: None }
    }

    /// Acquires the lease, unless this run holds it already. Safety does not depend on it, because the target has its own claim.
    pub fn acquire(&mut self, cluster: &mut Cluster, target: &str) -> Result<(), Error> {
        if self.lock.is_none() {
            let on_conflict = |holder| StreamError::Running(holder).into();
            self.lock = Some(ClusterLock::acquire(&cluster.contact, self.image, target, on_conflict)?);
            self.record(cluster, SendEvent::Started(target_checksum(target)));
        }
        Ok(())
    }

    /// Fails if another run has taken over while this one was paused or cut off.
    pub fn check(&self, cluster: &mut Cluster) -> Result<(), Error> {
        self.lock.as_ref().map_or(Ok(()), |lock| lock.check(cluster))
    }

    /// Records the run's end, and only then releases the lease: a run that has started and holds no lease counts as killed.
    pub fn finish(self, cluster: &mut Cluster, error: Option<&Error>) {
        let event = match error {
            None => SendEvent::Succeeded,
            // The run that holds the lease records the outcome for this target.
            Some(Error::Stream(StreamError::Running(_))) => return,
            Some(error) if self.lock.is_some() => SendEvent::Failed(printable(&error.to_string())),
            Some(error) => SendEvent::FailedToStart(printable(&error.to_string())),
        };
        self.record(cluster, event);
    }

    /// A failure is only logged. The backup matters more than its record, which full metadata may refuse.
    fn record(&self, cluster: &mut Cluster, event: SendEvent) {
        let edit = Edit::RecordSend {
            image: self.image,
            route: self.route,
            description: self.description.clone(),
            event,
        };
        if let Err(error) = cluster.edit::<()>(edit) {
            tracing::warn!("`drystone status` will not know of this run: {error}");
        }
    }
}
