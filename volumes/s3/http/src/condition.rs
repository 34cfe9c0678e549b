//! What the service knows of a store from the cluster's metadata, which its endpoints do not follow themselves.

use crate::error::{ErrorCode, S3Error};
use s3_protocol::KeyId;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// How many requests a service lets wait for a store that is down. Each takes connections of a proxy that other stores need too.
const WAITING_MAX: usize = 64;

/// What keeps a store from taking more data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SpaceLimit {
    Pool,
    NamesPool,
    /// That of its pool, or of a key that owns it.
    Quota,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct StoreCondition {
    pub space_limit: Option<SpaceLimit>,
    /// The store's master key, if this gateway lacks it while another has it.
    pub missing_master_key: Option<KeyId>,
    /// The store is stopped, or no service can lead it. That lasts longer than a takeover.
    pub is_down: bool,
}

/// Clones refer to the same condition.
#[derive(Clone, Default)]
pub struct SharedCondition {
    condition: Arc<Mutex<StoreCondition>>,
    waiting_places: WaitingPlaces,
}

#[derive(Clone)]
struct WaitingPlaces(Arc<Semaphore>);

impl Default for WaitingPlaces {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(WAITING_MAX)))
    }
}

impl SharedCondition {
    pub fn set(&self, condition: StoreCondition) {
        *self.condition.lock().unwrap_or_else(PoisonError::into_inner) = condition;
    }

    pub(crate) fn get(&self) -> StoreCondition {
        *self.condition.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Admits a request. If the store is down, it gets a place to keep while it waits.
    pub(crate) fn admit(&self) -> Result<Option<OwnedSemaphorePermit>, S3Error> {
        if !self.get().is_down {
            return Ok(None);
        }

        let refusal = |_| {
            ErrorCode::SlowDown
                .error("the store is stopped or has no leader, and too many requests wait for it")
        };
        self.waiting_places.0.clone().try_acquire_owned().map(Some).map_err(refusal)
    }

    /// Names the limit in a refusal for lack of space. Nodes and leaders give the same error for all of them.
    pub(crate) fn name_limit(&self, mut error: S3Error) -> S3Error {
        if error.code == ErrorCode::InsufficientStorage
            && let Some(limit) = self.get().space_limit
        {
            let message = match limit {
                SpaceLimit::Pool => "the store's pool is full",
                SpaceLimit::NamesPool => "the pool of the store's names is full",
                SpaceLimit::Quota => "the store's owner or pool has reached its quota: see `drystone usage`",
            };
            error.message = message.into();
        }
        error
    }
}
