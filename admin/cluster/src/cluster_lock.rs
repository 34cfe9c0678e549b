//! A lock in the metadata that lets one command at a time work on an image for some purpose.
//!
//! It is a key under a lease, so the lock of a killed command expires. So does that of one which is paused or cut off: it takes the
//! lock again when it is back, unless another command has it. The lock spares work and confusion, and guards no data. Its users have
//! fences for that: a stream's claim on its target, and a repair's hold.

use crate::Error;
use crate::cluster::{Cluster, Contact, decode};
use crate::periodic::PeriodicThread;
use meta::txn::edit::{Edit, sending_key};
use reactor::session::{LeaseHolder, LeaseTerms, Renewal};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::ImageId;
use wire::control::MetaRequest;

const TERMS: LeaseTerms = LeaseTerms { ttl_ms: 3_000, renew_ms: 300 };
const RENEW_EVERY: Duration = Duration::from_millis(TERMS.renew_ms);
/// How long a command waits for another one. This is long enough for the lease of a killed one to expire.
const ACQUIRE_TIMEOUT: Duration = Duration::from_millis(2 * TERMS.ttl_ms);

/// Makes the error of a command that meets the lock's holder, such as "process 7 on host".
type OnConflict = Arc<dyn Fn(String) -> Error + Send + Sync>;

/// A lock that a thread of its own renews. Dropping it releases the lock.
pub struct ClusterLock {
    key: String,
    lease: Option<u64>,
    on_conflict: OnConflict,
    _renewer: PeriodicThread,
}

impl ClusterLock {
    /// Waits for an image's lock with this name. If another command keeps it, the error is what `on_conflict` makes of that holder.
    pub fn acquire(
        contact: &Contact,
        image: ImageId,
        name: &str,
        on_conflict: impl Fn(String) -> Error + Send + Sync + 'static,
    ) -> Result<Self, Error> {
        let key = sending_key(image, name);
        let on_conflict: OnConflict = Arc::new(on_conflict);
        let lease = Arc::new(OnceLock::new());

        let init = {
            let contact = contact.clone();
            let name = name.to_owned();
            let on_conflict = on_conflict.clone();
            let lease = lease.clone();
            move || {
                let mut keeper = LockKeeper::connect(&contact, image, name)?;
                keeper.wait_for_lock(&on_conflict)?;
                lease.get_or_init(|| keeper.cluster.own_lease());
                Ok(keeper)
            }
        };
        let step = |keeper: &mut LockKeeper| {
            if let Err(error) = keeper.renew() {
                tracing::debug!("the lock {} is not renewed, which is tried again: {error}", keeper.key);
            }
        };

        let renewer = PeriodicThread::start("lock", RENEW_EVERY, init, step)?;
        Ok(Self { key, lease: lease.get().copied(), on_conflict, _renewer: renewer })
    }

    /// Fails if the lock has lapsed and another command has it now. To be called between the steps of long work.
    pub fn check(&self, cluster: &mut Cluster) -> Result<(), Error> {
        let items = cluster.range(&self.key)?;
        match items.iter().find(|item| item.key == self.key && item.lease != self.lease) {
            Some(taken) => Err((self.on_conflict)(decode(taken)?)),
            None => Ok(()),
        }
    }
}

/// The state of the thread, with a connection of its own. Dropping it revokes the lease.
struct LockKeeper {
    cluster: Cluster,
    holder: LeaseHolder,
    key: String,
    /// Writes the key unless it exists, and returns whether it is under this lease.
    take: Edit,
}

impl LockKeeper {
    fn connect(contact: &Contact, image: ImageId, name: String) -> Result<Self, Error> {
        let cluster = contact.connect()?;
        let lease = cluster.own_lease();
        let process = format!("process {} on {}", std::process::id(), support_os::host_name());
        Ok(Self {
            cluster,
            holder: LeaseHolder::new(lease, TERMS),
            key: sending_key(image, &name),
            take: Edit::TakeTurn { image, target: name, process, lease },
        })
    }

    fn wait_for_lock(&mut self, on_conflict: &OnConflict) -> Result<(), Error> {
        let deadline = Deadline::after(ACQUIRE_TIMEOUT);
        while !self.renew()? {
            if deadline.passed()
                && let Some(holder) = self.cluster.value(&self.key)?
            {
                return Err(on_conflict(holder));
            }
            self.cluster.pause(RENEW_EVERY)?;
        }
        Ok(())
    }

    /// Renews the lease, and takes the key if that may be gone. Returns whether the lock is this command's.
    fn renew(&mut self) -> Result<bool, Error> {
        match self.cluster.renew_lease(&mut self.holder)? {
            Renewal::Extended(_) => Ok(true),
            Renewal::Lapsed(grant) => {
                let is_ours = self.cluster.edit::<bool>(self.take.clone())?;
                if is_ours {
                    self.holder.resume(grant);
                }
                Ok(is_ours)
            }
            Renewal::Failed => Ok(false),
        }
    }
}

impl Drop for LockKeeper {
    fn drop(&mut self) {
        // A lease that cannot be revoked expires by itself.
        let _ = self.cluster.attempt(MetaRequest::LeaseRevoke { lease: self.cluster.own_lease() });
    }
}
