//! What all stores of a thread share: the hub, the task that drives it, and the memory for data.

use crate::Store;
use files_gateway::{Hub, Protocol, Setup};
use futures_util::future::LocalBoxFuture;
use placement::files::Kind;
use reactor::backend::CoreError;
use reactor::{Arena, IoBuf};
use s3_protocol::{Call, Error, Reply};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;
use tokio::io::{Interest, unix::AsyncFd};
use tokio::time::{Instant, sleep};
use wire::ImageId;

/// How often what is idle is closed.
const TIDY: Duration = Duration::from_millis(500);
/// The bytes of a piece and the pieces in flight of one transfer, while three quarters of the arena are free.
const AMPLE: (u64, usize) = (256 << 10, 16);
/// The same otherwise.
const SCARCE: (u64, usize) = (wire::OBJECT_BYTES as u64, 1);
/// How often a transfer looks for memory before it is refused, and the pause between.
const MEMORY_TRIES: (u32, Duration) = (500, Duration::from_millis(10));

/// The protocol of stores.
#[derive(Clone, Copy, Debug)]
pub struct Stores;

impl Protocol for Stores {
    type Call = Call;
    type Reply = Reply;
    type Error = Error;

    const KIND: Kind = Kind::Store;
    const VERSION: u8 = s3_protocol::VERSION;
    const UNSUPPORTED: Error = Error::Unsupported;
    const DENIED: Error = Error::Denied;
    const READ_ONLY: Error = Error::ReadOnly;
    const SLEEPS_ELSEWHERE: bool = true;
}

pub(crate) struct Thread {
    hub: RefCell<Hub<Stores>>,
    arena: Arena,
    /// The task that drives the hub, while it sleeps.
    driver: Cell<Option<Waker>>,
    /// Work that the driver is to start.
    left: RefCell<Vec<LocalBoxFuture<'static, ()>>>,
}

impl Thread {
    /// What it is given goes out when the other tasks that are ready have run.
    pub(crate) fn with_hub<R>(&self, call: impl FnOnce(&mut Hub<Stores>) -> R) -> R {
        self.driver.take().into_iter().for_each(Waker::wake);
        call(&mut self.hub.borrow_mut())
    }

    /// Starts a task from a destructor, which may run when the runtime is gone.
    pub(crate) fn leave(&self, work: impl Future<Output = ()> + 'static) {
        self.left.borrow_mut().push(Box::pin(work));
        self.driver.take().into_iter().for_each(Waker::wake);
    }

    /// A store's name, and whether it is stopped.
    pub(crate) fn find(&self, image: ImageId) -> Option<(String, bool)> {
        let hub = self.hub.borrow();
        hub.volumes()?.iter().find(|it| it.image == image).map(|it| (it.name.clone(), it.options.stopped))
    }

    /// The bytes of a transfer's next piece, and how many it may have in flight.
    pub(crate) fn share(&self) -> (u64, usize) {
        let (used, all) = self.arena.usage();
        if used < all / 4 { AMPLE } else { SCARCE }
    }

    pub(crate) async fn buffer(&self, len: u64) -> Result<IoBuf, Error> {
        for _ in 0..MEMORY_TRIES.0 {
            match self.arena.alloc(len as usize) {
                Ok(buf) => return Ok(buf),
                Err(_) => sleep(MEMORY_TRIES.1).await,
            }
        }
        Err(Error::SlowDown)
    }
}

pub(crate) fn is_gone(hub: &Hub<Stores>, image: ImageId) -> bool {
    hub.volumes().is_some_and(|all| all.iter().all(|it| it.image != image))
}

pub(crate) fn failed(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> files_gateway::Error {
    CoreError::Transport(error.into()).into()
}

/// See the crate. Clones are the same gateway.
#[derive(Clone)]
pub struct Gateway {
    thread: Rc<Thread>,
    stores: Rc<RefCell<BTreeMap<ImageId, Store>>>,
}

impl Gateway {
    /// With this much memory for data, which is taken when first used. Nothing happens unless `drive` runs.
    pub fn start(setup: &Setup, buffer_bytes: usize) -> Result<Self, files_gateway::Error> {
        let (hub, arena) = (RefCell::new(Hub::start(setup)?), Arena::new(buffer_bytes).map_err(failed)?);
        Ok(Self {
            thread: Rc::new(Thread { hub, arena, driver: Cell::new(None), left: RefCell::default() }),
            stores: Rc::default(),
        })
    }

    /// The store that has this volume.
    pub fn store(&self, image: ImageId) -> Store {
        self.stores
            .borrow_mut()
            .entry(image)
            .or_insert_with(|| Store::new(self.thread.clone(), image))
            .clone()
    }

    /// Calls the hub.
    pub fn with_hub<R>(&self, call: impl FnOnce(&mut Hub<Stores>) -> R) -> R {
        self.thread.with_hub(call)
    }

    /// Gives back what it has reserved, as before an orderly end.
    pub async fn release(&self) {
        let stores: Vec<Store> = self.stores.borrow().values().cloned().collect();
        for store in stores {
            store.release().await;
        }
    }

    /// Runs until the loop fails. `each_turn` is called whenever the hub is woken, also by its station's poster.
    pub async fn drive(
        &self,
        mut each_turn: impl FnMut(&mut Hub<Stores>),
    ) -> Result<(), files_gateway::Error> {
        let events = self.with_hub(|hub| hub.station.event_fd()).map_err(failed)?;
        // SAFETY: the descriptor is owned, so it stays the same for as long as it is registered.
        let events =
            unsafe { AsyncFd::register_with_interest(events, Interest::READABLE) }.map_err(failed)?;
        let (mut timer, mut tidy_at) = (std::pin::pin!(sleep(TIDY)), Instant::now());
        std::future::poll_fn(|context| {
            while let Poll::Ready(Ok(mut ready)) = events.poll_read_ready(context) {
                ready.clear_ready();
            }
            self.thread.left.take().into_iter().for_each(|work| drop(tokio::task::spawn_local(work)));
            let (now, mut hub) = (Instant::now(), self.thread.hub.borrow_mut());
            each_turn(&mut hub);
            let mono = hub.station.mono();
            let wait = hub.pump(mono).min(hub.station.step()?);
            if hub.take_news(mono) || now >= tidy_at {
                tidy_at = now + TIDY;
                hub.tidy(|hub, (image, _)| is_gone(hub, image), Error::NoSuchStore);
                self.stores.borrow_mut().retain(|image, store| store.tidy(now) || !is_gone(&hub, *image));
            }
            // The timer is only moved forward when it has rung: moving it is not free.
            let wake_at = tidy_at.min(now + wait.min(TIDY));
            if !wait.is_zero() && (wake_at < timer.deadline() || timer.is_elapsed()) {
                timer.as_mut().reset(wake_at);
            }
            if wait.is_zero() || timer.as_mut().poll(context).is_ready() {
                context.waker().wake_by_ref();
            }
            self.thread.driver.set(Some(context.waker().clone()));
            Poll::Pending
        })
        .await
    }
}
