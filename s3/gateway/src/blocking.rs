//! One store, for commands and tests.

use crate::thread::failed;
use crate::{Gateway, Store};
use files_gateway::Setup;
use s3_protocol::{Error, Op, Reply};
use tokio::runtime::{Builder, Runtime};
use tokio::task::LocalSet;
use wire::ImageId;

const BUFFER_BYTES: usize = 64 << 20;

/// It has a runtime of its own, which runs while it is called.
pub struct Client {
    store: Store,
    tasks: LocalSet,
    runtime: Runtime,
}

impl Client {
    /// Connecting begins with the first call.
    pub fn connect(setup: &Setup, store: ImageId) -> Result<Self, files_gateway::Error> {
        let (runtime, tasks) =
            (Builder::new_current_thread().enable_all().build().map_err(failed)?, LocalSet::new());
        let gateway = Gateway::start(setup, BUFFER_BYTES)?;
        let store = gateway.store(store);
        tasks.spawn_local(async move {
            gateway
                .drive(|_| {})
                .await
                .unwrap_or_else(|error| tracing::warn!("the cluster cannot be reached: {error}"));
        });
        Ok(Self { store, tasks, runtime })
    }

    /// As [`Store::call`].
    pub fn call<T: TryFrom<Reply, Error = Error>>(&self, op: Op) -> Result<T, Error> {
        self.block_on(async |store| store.call(op).await)
    }

    /// Runs anything else.
    pub fn block_on<T>(&self, work: impl AsyncFnOnce(Store) -> T) -> T {
        self.tasks.block_on(&self.runtime, work(self.store.clone()))
    }
}
