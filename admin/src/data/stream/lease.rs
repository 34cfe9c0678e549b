//! The lease that lets one run of `image send` at a time work on a target, and the record of the run in the source's cluster.

use super::periodic::PeriodicThread;
use super::remote::Route;
use crate::Error;
use crate::cluster::{Cluster, Contact};
use crate::error::StreamError;
use meta::txn::edit::{Edit, sending_key, target_checksum};
use meta::txn::send_history::{SendEvent, printable};
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::ImageId;
use wire::control::MetaRequest;

/// How long the lease of a killed command outlives it.
const LEASE_MS: u64 = 3_000;
/// How often the lease is renewed.
const RENEW_EVERY: Duration = Duration::from_millis(LEASE_MS / 10);
/// How long a run waits for another one. This is long enough for the lease of a killed run to expire.
const ACQUIRE_TIMEOUT: Duration = Duration::from_millis(2 * LEASE_MS);

/// A run's lease, which it acquires once it knows its target.
pub(super) struct SendLease {
    image: ImageId,
    /// A checksum of the route and the target's name, which is stored as `meta::sends::Destination::route`.
    route: u32,
    description: String,
    /// The thread that renews the lease while it is held.
    renewer: Option<PeriodicThread>,
}

impl SendLease {
    /// Prepares the lease of a run that sends `image` by `route`, to the image `name` on the target.
    pub fn new(image: ImageId, route: &Route, name: &str) -> Self {
        let (way, description) = match route {
            Route::To(addresses, _) => (addresses, format!("{name} at {addresses}")),
            Route::Via(command) => (command, format!("{name} through --via")),
        };
        let route = wire::block_crc(format!("{name}@{way}").as_bytes());
        Self { image, route, description: printable(&description), renewer: None }
    }

    /// Acquires the lease, unless this run holds it already. Safety does not depend on it, because the target has its own claim.
    pub fn acquire(&mut self, cluster: &mut Cluster, target: &str) -> Result<(), Error> {
        if self.renewer.is_none() {
            self.renewer = Some(start_renewer(cluster.contact.clone(), self.image, target.to_owned())?);
            self.record(cluster, SendEvent::Started(target_checksum(target)));
        }
        Ok(())
    }

    /// Records the run's end, and only then releases the lease: a run that has started and holds no lease counts as killed.
    pub fn finish(self, cluster: &mut Cluster, error: Option<&Error>) {
        let event = match error {
            None => SendEvent::Succeeded,
            // The run that holds the lease records the outcome for this target.
            Some(Error::Stream(StreamError::Running(_))) => return,
            Some(error) if self.renewer.is_some() => SendEvent::Failed(printable(&error.to_string())),
            Some(error) => SendEvent::FailedToStart(printable(&error.to_string())),
        };
        self.record(cluster, event);
    }

    /// A failure is only logged. The backup matters more than its record, which full metadata or an older node may refuse.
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

/// Acquires an image's lease for a target, and keeps it until the result is dropped.
pub(crate) fn start_renewer(
    contact: Contact,
    image: ImageId,
    target: String,
) -> Result<PeriodicThread, Error> {
    let init = move || LeaseGuard::acquire(&contact, image, target);
    let step = |guard: &mut LeaseGuard| {
        // The next step tries again, long before the lease expires.
        let _ = guard.renew();
    };
    PeriodicThread::start("turn", RENEW_EVERY, init, step)
}

/// A lease in the metadata store, with a connection of its own. Dropping it revokes the lease.
struct LeaseGuard {
    cluster: Cluster,
    lease: u64,
}

impl LeaseGuard {
    fn acquire(contact: &Contact, image: ImageId, target: String) -> Result<Self, Error> {
        let cluster = contact.connect()?;
        let lease = cluster.own_lease();
        let mut guard = Self { cluster, lease };

        let key = sending_key(image, &target);
        let process = format!("process {} on {}", std::process::id(), support_os::host_name());
        let edit = Edit::TakeTurn { image, target, process, lease };

        let deadline = Deadline::after(ACQUIRE_TIMEOUT);
        loop {
            guard.renew()?;
            if guard.cluster.edit::<bool>(edit.clone())? {
                return Ok(guard);
            }
            if deadline.passed()
                && let Some(holder) = guard.cluster.value(&key)?
            {
                return Err(StreamError::Running(holder).into());
            }
            guard.cluster.pause(RENEW_EVERY)?;
        }
    }

    fn renew(&mut self) -> Result<(), Error> {
        self.cluster.attempt(MetaRequest::LeaseKeep { lease: self.lease, ttl_ms: LEASE_MS })
    }
}

impl Drop for LeaseGuard {
    fn drop(&mut self) {
        // A lease that cannot be revoked expires by itself.
        let _ = self.cluster.attempt(MetaRequest::LeaseRevoke { lease: self.lease });
    }
}
