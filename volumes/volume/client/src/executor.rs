//! A run queue for the tasks of one thread, which its owner drains between polls of the event loop. `async_task` supplies the
//! tasks and their wakers.

use async_task::{Builder, Runnable, Task};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TaskId(u64);

/// The tasks that have been woken. It has a mutex only because wakers must be `Send` and `Sync`.
#[derive(Clone, Default)]
struct RunQueue(Arc<Mutex<VecDeque<Runnable<TaskId>>>>);

impl RunQueue {
    fn lock(&self) -> MutexGuard<'_, VecDeque<Runnable<TaskId>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn pop(&self) -> Option<Runnable<TaskId>> {
        self.lock().pop_front()
    }

    fn remove(&self, id: TaskId) -> Option<Runnable<TaskId>> {
        let mut queue = self.lock();
        let index = queue.iter().rposition(|runnable| *runnable.metadata() == id)?;
        queue.remove(index)
    }
}

/// Invariant: no borrow or lock is held while a future is polled or dropped, since either may spawn, wake and cancel tasks.
#[derive(Default)]
pub struct Executor {
    tasks: RefCell<BTreeMap<TaskId, Task<(), TaskId>>>,
    queue: RunQueue,
    last_id: Cell<u64>,
}

impl Executor {
    /// Tasks are first polled in the order in which they were spawned.
    pub fn spawn(&self, future: Pin<Box<dyn Future<Output = ()>>>) -> TaskId {
        self.last_id.set(self.last_id.get() + 1);
        let id = TaskId(self.last_id.get());

        let queue = self.queue.clone();
        let schedule = move |runnable| queue.lock().push_back(runnable);
        let (runnable, task) = Builder::new().metadata(id).spawn_local(move |_| future, schedule);

        self.tasks.borrow_mut().insert(id, task);
        runnable.schedule();
        id
    }

    /// Drops a task's future at once, unless it has ended. A task that cancels itself is dropped when it next yields.
    pub fn cancel(&self, id: TaskId) {
        let Some(task) = self.tasks.borrow_mut().remove(&id) else { return };

        // Dropping the handle only queues the task for a last time. Its future is dropped with the queue's entry.
        drop(task);
        drop(self.queue.remove(id));
    }

    /// Polls tasks until all of them wait. Returns whether any was polled.
    pub fn run_until_stalled(&self) -> bool {
        let mut has_run = false;
        while let Some(runnable) = self.queue.pop() {
            let id = *runnable.metadata();
            runnable.run();
            has_run = true;

            let mut tasks = self.tasks.borrow_mut();
            if tasks.get(&id).is_some_and(Task::is_finished) {
                tasks.remove(&id);
            }
        }
        has_run
    }
}

impl Drop for Executor {
    /// Each task refers to the queue, so those that stayed in it would leak.
    fn drop(&mut self) {
        self.tasks.get_mut().clear();
        while self.queue.pop().is_some() {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::promise;
    use std::rc::Rc;

    #[test]
    fn tasks_start_in_order_and_are_forgotten_when_they_end() {
        let executor = Executor::default();
        let order = Rc::new(RefCell::new(Vec::new()));
        for number in 0..3 {
            let order = order.clone();
            executor.spawn(Box::pin(async move { order.borrow_mut().push(number) }));
        }

        assert!(executor.run_until_stalled());
        assert_eq!(*order.borrow(), [0, 1, 2]);
        assert!(executor.tasks.borrow().is_empty());
    }

    #[test]
    fn a_cancelled_task_is_dropped_at_once() {
        for has_started in [false, true] {
            let executor = Executor::default();
            let (promise, future) = promise();
            let id = executor.spawn(Box::pin(future));
            if has_started {
                executor.run_until_stalled();
            }
            assert!(promise.is_awaited());

            executor.cancel(id);
            assert!(!promise.is_awaited());
            assert!(!executor.run_until_stalled());
        }
    }

    #[test]
    fn a_task_can_cancel_itself() {
        let executor = Rc::new(Executor::default());
        let (id_promise, own_id) = promise();
        let (last_promise, never) = promise::<()>();
        let inner = executor.clone();
        let id = executor.spawn(Box::pin(async move {
            inner.cancel(own_id.await);
            never.await;
        }));
        executor.run_until_stalled();

        id_promise.resolve(id);
        assert!(executor.run_until_stalled());
        assert!(!last_promise.is_awaited());
    }

    #[test]
    fn tasks_are_dropped_with_their_executor() {
        let executor = Executor::default();
        let (promise, future) = promise();
        executor.spawn(Box::pin(future));
        executor.run_until_stalled();

        drop(executor);
        assert!(!promise.is_awaited());
    }
}
