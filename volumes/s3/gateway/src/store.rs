//! One store as a thread sees it: calls to its leader, and its periodic maintenance.

use crate::gateway::ThreadState;
use crate::image::ImageState;
use crate::reservations::Reservations;
use futures_util::future::{Either, select};
use s3_protocol::{Answer, Call, Error, Op, PAGE_MAX, PARTS_MAX, Part, PartsFrom, Reply, UploadId};
use std::cell::Cell;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{Instant, sleep};
use volume_client::VolumeRef;
use wire::ImageId;

/// How long anything waits for the cluster. It is enough for several takeovers, and less than S3's clients wait.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a service lets a transfer that is under way wait. Its client would have to start over, if it still has the data.
pub(crate) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// The pause before a step of such a transfer is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The image and the shared reservations are released after this long without use.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) struct StoreState {
    pub thread: Rc<ThreadState>,
    pub image_id: ImageId,
    pub image: ImageState,
    pub reservations: Reservations,
    /// Transfers set this flag, and maintenance turns it into `last_used`. So they need not read the clock.
    was_used: Cell<bool>,
    last_used: Cell<Option<Instant>>,
    /// Follows the catalog: see [`Store::is_closed`].
    is_closed: watch::Sender<bool>,
}

/// How long a step of a request waits for the cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Patience {
    Request,
    /// Up to [`TRANSFER_TIMEOUT`], if the gateway outlasts outages and the store is neither stopped nor closed.
    Transfer,
}

/// A handle of one store. Clones refer to the same state.
#[derive(Clone)]
pub struct Store {
    pub(crate) state: Rc<StoreState>,
}

/// Fails with `Unavailable` if the work takes longer than [`CLUSTER_TIMEOUT`].
pub(crate) async fn with_timeout<T>(work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    tokio::time::timeout(CLUSTER_TIMEOUT, work).await.unwrap_or(Err(Error::Unavailable))
}

/// Waits for a task. One that has panicked counts as an I/O error.
pub(crate) async fn join<T>(task: &mut JoinHandle<Result<T, Error>>) -> Result<T, Error> {
    task.await.unwrap_or(Err(Error::Io))
}

impl Store {
    pub(crate) fn new(thread: Rc<ThreadState>, image_id: ImageId) -> Self {
        let state = StoreState {
            thread,
            image_id,
            image: ImageState::default(),
            reservations: Reservations::default(),
            was_used: Cell::new(false),
            last_used: Cell::new(None),
            is_closed: watch::Sender::new(false),
        };
        Self { state: Rc::new(state) }
    }

    pub fn image(&self) -> ImageId {
        self.state.image_id
    }

    /// Whether its tenant is suspended or removed. All calls fail with `Denied` then.
    pub fn is_closed(&self) -> bool {
        self.thread().is_closed(self.state.image_id)
    }

    /// Runs work until the store is closed. Returns `None` if it is, or was already.
    pub async fn unless_closed<T>(&self, work: Pin<&mut impl Future<Output = T>>) -> Option<T> {
        if self.is_closed() {
            return None;
        }

        // This is polled only if the work has to wait.
        let closing = async {
            let mut is_closed = self.state.is_closed.subscribe();
            while is_closed.changed().await.is_ok() && !*is_closed.borrow() {}
        };
        match select(work, pin!(closing)).await {
            Either::Left((output, _)) => Some(output),
            Either::Right(_) => None,
        }
    }

    /// Tells those who wait what the catalog says.
    pub(crate) fn set_closed(&self, is_closed: bool) {
        self.state.is_closed.send_if_modified(|known| std::mem::replace(known, is_closed) != is_closed);
    }

    /// Fails with `Unavailable` if the work takes too long.
    pub(crate) async fn wait_for<T>(
        &self,
        patience: Patience,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let mut work = pin!(work);
        let mut waited = Duration::ZERO;
        loop {
            if let Ok(result) = tokio::time::timeout(CLUSTER_TIMEOUT, &mut work).await {
                return result;
            }

            waited += CLUSTER_TIMEOUT;
            if waited >= TRANSFER_TIMEOUT || !self.keeps_waiting(patience) {
                return Err(Error::Unavailable);
            }
        }
    }

    pub(crate) fn keeps_waiting(&self, patience: Patience) -> bool {
        patience == Patience::Transfer && self.thread().outlasts_outages.get() && self.name().is_some()
    }

    /// Like `wait_for`, for a step that can be repeated when a part of it has timed out.
    pub(crate) async fn retry_for<T, F: Future<Output = Result<T, Error>>>(
        &self,
        patience: Patience,
        step: impl Fn() -> F,
    ) -> Result<T, Error> {
        let attempts = async {
            loop {
                match step().await {
                    Err(Error::Unavailable) if self.keeps_waiting(patience) => sleep(RETRY_DELAY).await,
                    result => return result,
                }
            }
        };
        self.wait_for(patience, attempts).await
    }

    /// The store's name, unless it is stopped, closed or gone.
    pub fn name(&self) -> Option<String> {
        self.thread().name_if_running(self.state.image_id)
    }

    /// Whether the metadata names a leader. A call to an idle store gets it one.
    pub fn has_leader(&self) -> bool {
        self.thread().has_leader(self.state.image_id)
    }

    pub(crate) fn thread(&self) -> &ThreadState {
        &self.state.thread
    }

    /// Calls the leader. It waits through takeovers, and fails with `Unavailable` after 30 s. [`Op`] documents the right `T`.
    pub async fn call<T: TryFrom<Reply, Error = Error>>(&self, op: Op) -> Result<T, Error> {
        self.call_untyped(op).await?.try_into()
    }

    pub(crate) async fn call_untyped(&self, op: Op) -> Answer {
        self.call_with(Patience::Request, op).await
    }

    pub(crate) async fn call_with(&self, patience: Patience, op: Op) -> Answer {
        let image = self.state.image_id;
        let answer = self.thread().with_hub(|hub| {
            let call = Call::new(image, hub.next_idempotency_key(), op);
            if hub.catalog().is_gone(image) {
                return Err(Error::NoSuchStore);
            }
            if hub.catalog().is_suspended(image) {
                return Err(Error::Denied);
            }
            Ok(hub.forward(VolumeRef::live(image), call))
        })?;

        let reply = self.wait_for(patience, answer).await?;
        if let Reply::Begun(begun) = &reply {
            self.state.reservations.follow_leader(begun.mark);
        }
        Ok(reply)
    }

    /// Lists all parts of an upload, or of the version that it became.
    pub async fn parts(&self, upload: UploadId) -> Result<Vec<Part>, Error> {
        let mut parts: Vec<Part> = Vec::new();
        loop {
            let from = PartsFrom::After(parts.last().map_or(0, |part| part.number));
            let page: Vec<Part> = self.call(Op::Parts { upload, from, limit: PAGE_MAX }).await?;

            let is_last_page = page.len() < PAGE_MAX as usize || parts.len() >= PARTS_MAX as usize;
            parts.extend(page);
            if is_last_page {
                return Ok(parts);
            }
        }
    }

    pub(crate) fn has_clones(&self) -> bool {
        Rc::strong_count(&self.state) > 1
    }

    pub(crate) fn mark_used(&self) {
        self.state.was_used.set(true);
    }

    /// Closes the image, and gives back the rest of the shared reservations.
    pub(crate) async fn release(&self) {
        if let Some(image) = self.state.image.handle() {
            self.close_image(image);
        }
        self.abandon_shared_reservations().await;
    }

    /// Spawns a task that releases an idle or stopped store, and renews reservations that are due.
    pub(crate) fn spawn_maintenance(&self, now: Instant) {
        let state = &self.state;
        if state.was_used.take() || state.last_used.get().is_none() {
            state.last_used.set(Some(now));
        }
        let is_idle = state.last_used.get().is_some_and(|last_used| last_used + IDLE_TIMEOUT < now);
        let should_renew = state.reservations.take_due_renewal(now);

        let store = self.clone();
        spawn_local(async move {
            // A stopped store may be rolled back, which waits for all who have its image open.
            if is_idle || store.name().is_none() {
                store.release().await;
            }
            if should_renew {
                // A lease outlasts several failed renewals, and a writer learns of its loss when it commits.
                let _ = store.renew_reservations().await;
            }
        });
    }
}
