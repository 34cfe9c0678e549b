//! Waiting for a condition that another task of the same thread brings about.

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

/// The tasks that wait for a value to change. Each is listed once.
#[derive(Default)]
pub(crate) struct Wakers(Vec<Waker>);

impl Wakers {
    pub(crate) fn ready_if(&mut self, condition: bool, context: &Context<'_>) -> Poll<()> {
        if condition {
            return Poll::Ready(());
        }
        if !self.0.iter().any(|waker| waker.will_wake(context.waker())) {
            self.0.push(context.waker().clone());
        }
        Poll::Pending
    }

    pub(crate) fn wake_all(&mut self) {
        self.0.drain(..).for_each(Waker::wake);
    }
}

impl Drop for Wakers {
    fn drop(&mut self) {
        self.wake_all();
    }
}

/// Returns `None` if `interruption` completes before `work`.
pub(crate) async fn unless<T>(
    interruption: impl Future<Output = ()>,
    work: impl Future<Output = T>,
) -> Option<T> {
    let mut interruption = pin!(interruption);
    let mut work = pin!(work);
    poll_fn(|context| match work.as_mut().poll(context) {
        Poll::Ready(value) => Poll::Ready(Some(value)),
        Poll::Pending => interruption.as_mut().poll(context).map(|()| None),
    })
    .await
}

/// Runs futures side by side, and returns their results in the same order.
pub(crate) async fn join_all<T>(futures: impl Iterator<Item = impl Future<Output = T>>) -> Vec<T> {
    let mut slots = Vec::from_iter(futures.map(|future| (Box::pin(future), None)));
    poll_fn(|context| {
        let mut progress = Poll::Ready(());
        for (future, result) in slots.iter_mut().filter(|(_, result)| result.is_none()) {
            match future.as_mut().poll(context) {
                Poll::Ready(value) => *result = Some(value),
                Poll::Pending => progress = Poll::Pending,
            }
        }
        progress
    })
    .await;
    slots.into_iter().filter_map(|(_, result)| result).collect()
}
