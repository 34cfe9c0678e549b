//! The threads that call the cluster, and the permits that bound them.

use crate::answer::ApiError;
use admin_cluster::Error;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::timeout;
use wire::access::KeyRole;

/// How long work waits for a permit.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Tenants are many, so together they get this many times the permits of administrators and monitors.
const TENANT_FACTOR: usize = 2;

pub(crate) fn semaphore(permits: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(permits))
}

pub(crate) async fn acquire(
    semaphore: &Arc<Semaphore>,
    what: &str,
) -> Result<OwnedSemaphorePermit, ApiError> {
    match timeout(PERMIT_TIMEOUT, semaphore.clone().acquire_owned()).await {
        Ok(Ok(permit)) => Ok(permit),
        _ => Err(ApiError::overloaded(what)),
    }
}

/// Tenants have permits of their own, so that they never take those of administrators and monitors.
pub(crate) struct PermitPools {
    operators: Arc<Semaphore>,
    tenants: Arc<Semaphore>,
}

impl PermitPools {
    pub fn new(operator_permits: usize) -> Self {
        Self { operators: semaphore(operator_permits), tenants: semaphore(TENANT_FACTOR * operator_permits) }
    }

    pub fn of(&self, role: KeyRole) -> &Arc<Semaphore> {
        if role.is_tenant() { &self.tenants } else { &self.operators }
    }
}

/// Starts a thread at once. It holds the permits until its work ends, even if the returned future is dropped.
pub(crate) fn spawn_worker<T: Send + 'static>(
    permits: impl Send + 'static,
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> impl Future<Output = Result<T, ApiError>> {
    let (sender, receiver) = oneshot::channel();
    let started = support_os::process::spawn_thread("api-work", move || {
        let result = work().map_err(ApiError::from);
        drop(permits);
        // The request may have stopped waiting.
        let _ = sender.send(result);
    });

    async move {
        started.map_err(Error::from)?;
        receiver.await.map_err(|_| ApiError::internal())?
    }
}
