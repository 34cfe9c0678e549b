//! Finds out which master key a store needs, so that a service without it is reported before a client meets that.

use crate::locked;
use s3_crypto::MasterKeys;
use s3_gateway::Store;
use s3_protocol::KeyId;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::sleep;

/// The answer changes only with a first use, a rotation or a rollback.
pub(crate) const ASK_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Clone)]
struct Need {
    store: String,
    master_key: KeyId,
}

/// What a store's leader has said last. Clones refer to the same answer.
#[derive(Clone, Default)]
pub(crate) struct NeededMasterKey(Arc<Mutex<Option<Need>>>);

impl NeededMasterKey {
    /// Asks again and again. Without an answer the last one stays. An idle store is not woken for it.
    pub(crate) async fn follow(&self, store: Store) {
        loop {
            if let Some(name) = store.name()
                && store.has_leader()
                && let Ok(id) = store.master_key_id().await
            {
                *locked(&self.0) = id.map(|master_key| Need { store: name, master_key });
            }
            sleep(ASK_INTERVAL).await;
        }
    }

    /// The store's key, if it is not among these.
    pub(crate) fn missing_in(&self, keys: &MasterKeys) -> Option<KeyId> {
        let needed = locked(&self.0).as_ref()?.master_key;
        keys.find(needed).is_err().then_some(needed)
    }

    /// Says what a service with these keys lacks.
    pub(crate) fn check(&self, keys: &MasterKeys) -> Result<(), String> {
        let Some(Need { store, master_key }) = locked(&self.0).clone() else { return Ok(()) };

        match keys.find(master_key) {
            Ok(_) => Ok(()),
            Err(_) => Err(format!(
                "lacks the master key {master_key}, and cannot serve the encrypted objects of store {store}: \
                 put it into the file of --s3-master-key (in serve.env: DRYSTONE_SERVE_S3_MASTER_KEY)"
            )),
        }
    }
}
