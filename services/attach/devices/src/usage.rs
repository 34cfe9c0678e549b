//! What the devices of this process have counted. Each I/O thread publishes its client's numbers here, for metrics.

use drystone::ImageUsage;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

/// How often a busy thread publishes, in nanoseconds.
const EVERY_NS: u64 = 100_000_000;

type Published = Mutex<Vec<ImageUsage>>;

/// One entry for each thread.
static DEVICES: Mutex<Vec<Weak<Published>>> = Mutex::new(Vec::new());

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// What is done with the images that this process serves on threads with a `Meter`.
pub fn usages() -> Vec<ImageUsage> {
    lock(&DEVICES).iter().filter_map(Weak::upgrade).flat_map(|device| lock(&device).clone()).collect()
}

/// A thread's entry, until it is dropped.
pub struct Meter {
    published: Arc<Published>,
    due_ns: u64,
}

impl Meter {
    /// An entry without images.
    pub fn register() -> Self {
        let published = Arc::default();
        let mut devices = lock(&DEVICES);
        devices.retain(|device| device.strong_count() > 0);
        devices.push(Arc::downgrade(&published));
        Self { published, due_ns: 0 }
    }

    /// Publishes these numbers, if that is due.
    pub fn publish_with(&mut self, now_ns: u64, usages: impl FnOnce() -> Vec<ImageUsage>) {
        if now_ns >= self.due_ns {
            self.due_ns = now_ns + EVERY_NS;
            *lock(&self.published) = usages();
        }
    }
}
