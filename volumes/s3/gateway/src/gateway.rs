//! What all stores of a thread share, and the task that drives their hub from within Tokio.

use crate::Store;
use crate::buffers::BufferPool;
use futures_util::future::LocalBoxFuture;
use placement::files::Kind;
use s3_protocol::{Call, Error, Reply};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::io::{Interest, unix::AsyncFd};
use tokio::sync::watch;
use tokio::task::spawn_local;
use tokio::time::{Instant, Sleep, sleep};
use volume_client::{ClientConfig, Hub, Protocol, VolumeRef, WaitMode};
use wire::ImageId;

/// How often idle images are closed, and reservations are checked for renewal.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(500);

/// The protocol of stores, as the hub needs it.
#[derive(Clone, Copy, Debug)]
pub struct StoreProtocol;

impl Protocol for StoreProtocol {
    type Call = Call;
    type Reply = Reply;
    type Error = Error;

    const KIND: Kind = Kind::Store;
    const VERSION: u8 = s3_protocol::VERSION;
    const UNSUPPORTED: Error = Error::Unsupported;
    const DENIED: Error = Error::Denied;
    const READ_ONLY: Error = Error::ReadOnly;
    const WAIT_MODE: WaitMode = WaitMode::EventFd;
}

pub(crate) struct ThreadState {
    hub: RefCell<Hub<StoreProtocol>>,
    pub buffers: BufferPool,
    /// The waker of the task that drives the hub, while that sleeps.
    driver: Cell<Option<Waker>>,
    /// The tasks that the driver is to spawn.
    deferred: RefCell<Vec<LocalBoxFuture<'static, ()>>>,
    /// Each deferred task holds a receiver until it ends. Nothing is ever sent.
    deferred_running: watch::Sender<()>,
    /// See [`Gateway::outlast_outages`].
    pub outlasts_outages: Cell<bool>,
}

impl ThreadState {
    fn wake_driver(&self) {
        if let Some(waker) = self.driver.take() {
            waker.wake();
        }
    }

    /// Lends the hub. What is submitted to it goes out in one batch, after the other ready tasks have run.
    pub(crate) fn with_hub<R>(&self, call: impl FnOnce(&mut Hub<StoreProtocol>) -> R) -> R {
        call(&mut self.borrow_hub())
    }

    pub(crate) fn borrow_hub(&self) -> std::cell::RefMut<'_, Hub<StoreProtocol>> {
        self.wake_driver();
        self.hub.borrow_mut()
    }

    /// Has the driver spawn a task. This is for destructors, which may run when the runtime is gone.
    pub(crate) fn spawn_deferred(&self, task: impl Future<Output = ()> + 'static) {
        let running = self.deferred_running.subscribe();
        self.deferred.borrow_mut().push(Box::pin(async move {
            task.await;
            drop(running);
        }));
        self.wake_driver();
    }

    pub(crate) async fn finish_deferred(&self) {
        self.deferred_running.closed().await;
    }

    pub(crate) fn has_leader(&self, image: ImageId) -> bool {
        self.hub.borrow().catalog().leader_address(VolumeRef::live(image)).is_some()
    }

    pub(crate) fn is_closed(&self, image: ImageId) -> bool {
        self.hub.borrow().catalog().is_suspended(image)
    }

    /// The name of a store, unless it is unknown, stopped or closed.
    pub(crate) fn name_if_running(&self, image: ImageId) -> Option<String> {
        self.hub.borrow().catalog().find_running(image).map(|store| store.name.clone())
    }
}

/// One thread's access to all stores of a cluster. Clones refer to the same gateway.
#[derive(Clone)]
pub struct Gateway {
    thread: Rc<ThreadState>,
    stores: Rc<RefCell<BTreeMap<ImageId, Store>>>,
}

impl Gateway {
    /// Creates a gateway with this much memory for data, which is allocated when first used. Nothing happens unless `drive` runs.
    pub fn start(setup: &ClientConfig, buffer_bytes: usize) -> Result<Self, volume_client::Error> {
        let thread = ThreadState {
            hub: RefCell::new(Hub::start(setup)?),
            buffers: BufferPool::new(buffer_bytes)?,
            driver: Cell::new(None),
            deferred: RefCell::default(),
            deferred_running: watch::Sender::new(()),
            outlasts_outages: Cell::new(false),
        };
        Ok(Self { thread: Rc::new(thread), stores: Rc::default() })
    }

    /// Lets large uploads and downloads that are under way wait for 15 minutes, instead of 30 seconds.
    pub fn outlast_outages(&self) {
        self.thread.outlasts_outages.set(true);
    }

    pub fn store(&self, image: ImageId) -> Store {
        let mut stores = self.stores.borrow_mut();
        stores.entry(image).or_insert_with(|| Store::new(self.thread.clone(), image)).clone()
    }

    pub fn with_hub<R>(&self, call: impl FnOnce(&mut Hub<StoreProtocol>) -> R) -> R {
        self.thread.with_hub(call)
    }

    /// Closes all images and gives back the unused addresses, as before an orderly shutdown.
    pub async fn release(&self) {
        let stores: Vec<Store> = self.stores.borrow().values().cloned().collect();
        for store in stores {
            store.release().await;
        }
    }

    /// Drives the hub until its event loop fails. `each_turn` is called whenever the hub is woken, also by another thread.
    pub async fn drive(
        &self,
        mut each_turn: impl FnMut(&mut Hub<StoreProtocol>),
    ) -> Result<(), volume_client::Error> {
        let event_fd = self.register_event_fd()?;
        let mut timer = pin!(sleep(MAINTENANCE_INTERVAL));
        let mut next_maintenance = Instant::now();

        std::future::poll_fn(|context| {
            // Tokio registers the waker only when a poll is pending.
            while let Poll::Ready(Ok(mut readiness)) = event_fd.poll_read_ready(context) {
                readiness.clear_ready();
            }

            for task in self.thread.deferred.take() {
                spawn_local(task);
            }

            let now = Instant::now();
            let mut hub = self.thread.hub.borrow_mut();
            each_turn(&mut hub);

            let mono = hub.event_loop.mono();
            let hub_timeout = hub.flush(mono);
            let loop_timeout = hub.event_loop.step()?;
            let has_metadata_changed = hub.dispatch(mono);

            if has_metadata_changed || now >= next_maintenance {
                next_maintenance = now + MAINTENANCE_INTERVAL;
                self.maintain(&mut hub, now);
            }

            let timeout = hub_timeout.min(loop_timeout).min(MAINTENANCE_INTERVAL);
            if timeout.is_zero() {
                context.waker().wake_by_ref();
            } else {
                wake_no_later_than(next_maintenance.min(now + timeout), timer.as_mut(), context);
            }

            self.thread.driver.set(Some(context.waker().clone()));
            Poll::Pending
        })
        .await
    }

    fn register_event_fd(&self) -> Result<AsyncFd<OwnedFd>, volume_client::Error> {
        let fd = self.with_hub(|hub| hub.event_loop.event_fd()).map_err(volume_client::Error::transport)?;

        // SAFETY: the descriptor is owned, so it stays the same for as long as it is registered.
        let registered = unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) };
        registered.map_err(volume_client::Error::transport)
    }

    fn maintain(&self, hub: &mut Hub<StoreProtocol>, now: Instant) {
        hub.prune_routes(|hub, volume| hub.catalog().is_gone(volume.image), Error::NoSuchStore);

        self.stores.borrow_mut().retain(|image, store| {
            // This is read first, since the maintenance task holds a clone too.
            let has_users = store.has_clones();
            store.set_closed(hub.catalog().is_suspended(*image));
            store.spawn_maintenance(now);
            has_users || !hub.catalog().is_gone(*image)
        });
    }
}

fn wake_no_later_than(deadline: Instant, mut timer: Pin<&mut Sleep>, context: &mut Context<'_>) {
    // A reset is not free, so a timer that will fire too early is left alone.
    if deadline < timer.deadline() || timer.is_elapsed() {
        timer.as_mut().reset(deadline);
    }
    if timer.poll(context).is_ready() {
        context.waker().wake_by_ref();
    }
}
