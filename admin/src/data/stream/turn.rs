//! What the source's cluster knows of a run of `image send`: that it has the turn, and how it has ended.

use super::background::Background;
use super::remote::Route;
use crate::Error;
use crate::cluster::{Cluster, Contact};
use crate::error::StreamError;
use meta::txn::edit::{Edit, sending_key, target_checksum};
use meta::txn::send_history::{Event, printable};
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::ImageId;
use wire::control::MetaRequest;

/// How long the turn of a killed command outlives it, in milliseconds.
const LEASE_MS: u64 = 3_000;
/// How long a run waits for another one: longer than that.
const TURN_LIMIT: Duration = Duration::from_millis(2 * LEASE_MS);

/// A run's turn, which it takes once it knows its target.
pub(super) struct Turn {
    image: ImageId,
    /// See `meta::sends::Destination::route`.
    route: u32,
    description: String,
    lease: Option<Background>,
}

impl Turn {
    /// That of a run which sends an image by this route, under this name.
    pub fn new(image: ImageId, route: &Route, name: &str) -> Self {
        let (way, description) = match route {
            Route::To(addresses, _) => (addresses, format!("{name} at {addresses}")),
            Route::Via(command) => (command, format!("{name} through --via")),
        };
        let route = wire::block_crc(format!("{name}@{way}").as_bytes());
        Self { image, route, description: printable(&description), lease: None }
    }

    /// Takes it, unless this run has it already.
    pub fn take(&mut self, cluster: &mut Cluster, target: &str) -> Result<(), Error> {
        if self.lease.is_none() {
            self.lease = Some(take_lease(&cluster.contact, self.image, target)?);
            self.record(cluster, Event::Started(target_checksum(target)));
        }
        Ok(())
    }

    /// Records the run's end, and only then gives the turn up: a run that has started and has no turn counts as killed.
    pub fn end(self, cluster: &mut Cluster, error: Option<&Error>) {
        let event = match error {
            None => Event::Succeeded,
            // The run that has the turn speaks for the target.
            Some(Error::Stream(StreamError::Running(_))) => return,
            Some(error) if self.lease.is_some() => Event::Failed(printable(&error.to_string())),
            Some(error) => Event::FailedToStart(printable(&error.to_string())),
        };
        self.record(cluster, event);
    }

    /// A backup is worth more than its record, which full metadata or an older node may refuse.
    fn record(&self, cluster: &mut Cluster, event: Event) {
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

/// Lets one run at a time send an image to a target. Only order depends on it: the target has a claim of its own.
fn take_lease(contact: &Contact, image: ImageId, target: &str) -> Result<Background, Error> {
    struct Lease(Cluster, u64);
    impl Lease {
        fn renew(&mut self) -> Result<(), Error> {
            self.0.attempt(MetaRequest::LeaseKeep { lease: self.1, ttl_ms: LEASE_MS })
        }
    }
    impl Drop for Lease {
        fn drop(&mut self) {
            let _ = self.0.attempt(MetaRequest::LeaseRevoke { lease: self.1 });
        }
    }
    let contact = contact.clone();
    let pause = Duration::from_millis(LEASE_MS / 10);
    let key = sending_key(image, target);
    let target = target.to_owned();
    let begin = move || {
        let cluster = contact.connect()?;
        let number = cluster.own_lease();
        let process = format!("process {} on {}", std::process::id(), support_os::host_name());
        let (mut lease, take) =
            (Lease(cluster, number), Edit::TakeTurn { image, target, process, lease: number });
        let deadline = Deadline::after(TURN_LIMIT);
        loop {
            lease.renew()?;
            if lease.0.edit(take.clone())? {
                return Ok(lease);
            }
            if deadline.passed()
                && let Some((other, _)) = lease.0.get(&key)?
            {
                return Err(StreamError::Running(other).into());
            }
            lease.0.pause(pause)?;
        }
    };
    Background::start("turn", pause, begin, |lease| drop(lease.renew()))
}
