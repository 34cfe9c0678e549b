//! What the service knows of a store from the cluster's metadata, which its endpoints do not follow themselves.

use crate::error::{ErrorCode, S3Error};
use s3_protocol::KeyId;
use std::sync::{Arc, Mutex, PoisonError};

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
}

/// Clones refer to the same condition.
#[derive(Clone, Default)]
pub struct SharedCondition(Arc<Mutex<StoreCondition>>);

impl SharedCondition {
    pub fn set(&self, condition: StoreCondition) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = condition;
    }

    pub(crate) fn get(&self) -> StoreCondition {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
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
