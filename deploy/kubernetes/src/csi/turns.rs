//! Calls about one volume run one after the other.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use tokio::sync::{Mutex, OwnedMutexGuard};

/// A queue for each volume that has work in progress.
#[derive(Default)]
pub struct Turns(Mutex<HashMap<String, Weak<Mutex<()>>>>);

impl Turns {
    pub async fn wait(&self, volume: &str) -> OwnedMutexGuard<()> {
        let mut all = self.0.lock().await;
        all.retain(|_, queue| queue.strong_count() > 0);
        let queue = all.get(volume).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(volume.to_owned(), Arc::downgrade(&queue));
        drop(all);
        queue.lock_owned().await
    }
}
