//! Blocking access to one store, for commands and tests.

use crate::{Gateway, Store};
use s3_protocol::{Error, Op, Reply};
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};
use tokio::task::LocalSet;
use volume_client::ClientConfig;
use wire::ImageId;

const BUFFER_BYTES: usize = 64 << 20;
/// How long `release` tries. The leader takes back what remains when the reservation expires.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// A gateway with a runtime of its own, which runs only during calls.
pub struct BlockingClient {
    store: Store,
    tasks: LocalSet,
    runtime: Runtime,
}

impl BlockingClient {
    /// Creates the client. It connects to the cluster with the first call.
    pub fn connect(setup: &ClientConfig, image: ImageId) -> Result<Self, volume_client::Error> {
        let runtime =
            Builder::new_current_thread().enable_all().build().map_err(volume_client::Error::transport)?;
        let gateway = Gateway::start(setup, BUFFER_BYTES)?;
        let store = gateway.store(image);

        let tasks = LocalSet::new();
        tasks.spawn_local(async move {
            if let Err(error) = gateway.drive(|_| {}).await {
                tracing::warn!("the cluster cannot be reached: {error}");
            }
        });
        Ok(Self { store, tasks, runtime })
    }

    /// The blocking form of [`Store::call`].
    pub fn call<T: TryFrom<Reply, Error = Error>>(&self, op: Op) -> Result<T, Error> {
        self.block_on(async |store| store.call(op).await)
    }

    /// Gives back the addresses that transfers have not used, and those of uploads that have failed.
    pub fn release(&self) {
        self.block_on(async |store| {
            let cleanup = async {
                store.thread().finish_deferred().await;
                store.release().await;
            };
            let _ = tokio::time::timeout(RELEASE_TIMEOUT, cleanup).await;
        });
    }

    pub fn block_on<T>(&self, work: impl AsyncFnOnce(Store) -> T) -> T {
        self.tasks.block_on(&self.runtime, work(self.store.clone()))
    }
}
