//! Futures on one thread.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

/// A future that was spawned.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Task(u64);

type Ready = Arc<Mutex<VecDeque<Task>>>;
type Boxed = Pin<Box<dyn Future<Output = ()>>>;

struct Bell(Task, Ready);

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.1.lock().unwrap_or_else(PoisonError::into_inner).push_back(self.0);
    }
}

/// No borrow lasts while a future runs or is dropped: either may spawn and cancel.
#[derive(Default)]
pub(crate) struct Tasks {
    /// The future is out while it runs.
    all: RefCell<BTreeMap<Task, Option<(Boxed, Waker)>>>,
    ready: Ready,
    last: std::cell::Cell<u64>,
}

impl Tasks {
    pub(crate) fn spawn(&self, future: Boxed) -> Task {
        self.last.set(self.last.get() + 1);
        let task = Task(self.last.get());
        let waker = Waker::from(Arc::new(Bell(task, self.ready.clone())));
        waker.wake_by_ref();
        self.all.borrow_mut().insert(task, Some((future, waker)));
        task
    }

    pub(crate) fn cancel(&self, task: Task) {
        let gone = self.all.borrow_mut().remove(&task);
        drop(gone);
    }

    fn next_ready(&self) -> Option<Task> {
        self.ready.lock().unwrap_or_else(PoisonError::into_inner).pop_front()
    }

    /// Runs until all wait. Returns whether any has run.
    pub(crate) fn run(&self) -> bool {
        let mut has_run = false;
        while let Some(task) = self.next_ready() {
            let taken = self.all.borrow_mut().get_mut(&task).and_then(Option::take);
            let Some((mut future, waker)) = taken else { continue };
            has_run = true;
            if future.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
                self.cancel(task);
            } else if let Some(place) = self.all.borrow_mut().get_mut(&task) {
                *place = Some((future, waker));
            }
        }
        has_run
    }
}

type Slot<T> = Rc<RefCell<(Option<T>, Option<Waker>)>>;

/// The giving end of a value that a task waits for.
pub(crate) struct Promise<T>(Slot<T>);

/// Both ends.
pub(crate) fn promise<T>() -> (Promise<T>, impl Future<Output = T>) {
    let slot: Slot<T> = Rc::new(RefCell::new((None, None)));
    let giver = Promise(slot.clone());
    let taker = std::future::poll_fn(move |context| {
        let (value, waker) = &mut *slot.borrow_mut();
        *waker = Some(context.waker().clone());
        value.take().map_or(Poll::Pending, Poll::Ready)
    });
    (giver, taker)
}

impl<T> Promise<T> {
    pub(crate) fn keep(self, value: T) {
        let waker = self.0.replace((Some(value), None)).1;
        waker.into_iter().for_each(Waker::wake);
    }

    /// Whether somebody still waits.
    pub(crate) fn is_wanted(&self) -> bool {
        Rc::strong_count(&self.0) > 1
    }
}
