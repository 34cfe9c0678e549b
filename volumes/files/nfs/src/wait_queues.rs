//! Calls that wait for a file system. While it is unresponsive they are sent back to their clients, who try again later.
//! Otherwise they would fill connections that other file systems share. On other connections they continue waiting.

use crate::Peer;
use reactor::Mono;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Poll, Waker};
use wire::ImageId;

/// A file system that answers nothing for this long is unresponsive. A takeover is shorter.
const UNRESPONSIVE_MS: u64 = 10_000;
/// How long a call waits even then, so that it is noticed when the file system is back.
const PROBE_MS: u64 = 500;

/// What it takes to give a call up: its task, and the connection that it may be blocking.
struct AbortHandle {
    waker: Waker,
    peer: Rc<Peer>,
}

struct Waiter {
    since: Mono,
    /// `None` if the call must not be given up.
    abort: Option<AbortHandle>,
}

struct WaitQueue {
    last_answer: Mono,
    /// The calls by ticket, and so by age. Removing a pending call tells it to give up.
    waiters: BTreeMap<u64, Waiter>,
}

impl WaitQueue {
    /// Removes the calls that are to be given up, and adds their wakers to `aborted`.
    fn abort_overdue(&mut self, now: Mono, aborted: &mut Vec<Waker>) {
        // The oldest call stays, because an empty queue would forget that the file system is unresponsive.
        let oldest = self.waiters.keys().next().copied();

        self.waiters.retain(|ticket, waiter| {
            if Some(*ticket) == oldest || now < waiter.since.plus_ms(PROBE_MS) {
                return true;
            }

            let Some(abort) = waiter.abort.take_if(|abort| abort.peer.may_block_others()) else {
                return true;
            };
            aborted.push(abort.waker);
            false
        });
    }
}

#[derive(Default)]
pub(crate) struct WaitQueues {
    queues: RefCell<BTreeMap<ImageId, WaitQueue>>,
    next_ticket: Cell<u64>,
}

/// Takes a call out of its queue when it ends or is dropped.
struct WaiterGuard<'a> {
    owner: &'a WaitQueues,
    image: ImageId,
    ticket: u64,
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        if let Some(queue) = self.owner.queues.borrow_mut().get_mut(&self.image) {
            queue.waiters.remove(&self.ticket);
        }
    }
}

impl WaitQueues {
    /// Awaits a call. Returns `None` if it was given up, in which case it may still have taken effect.
    /// Only a call with a `delay_peer`, the connection to send it back on, is ever given up.
    pub(crate) async fn wait<T>(
        &self,
        image: ImageId,
        now: impl Fn() -> Mono,
        delay_peer: Option<&Rc<Peer>>,
        mut call: Pin<&mut impl Future<Output = T>>,
    ) -> Option<T> {
        let ticket = self.next_ticket.get();
        self.next_ticket.set(ticket + 1);
        let _guard = WaiterGuard { owner: self, image, ticket };

        let mut is_queued = false;
        poll_fn(|context| {
            let polled = call.as_mut().poll(context);

            let now = now();
            let mut queues = self.queues.borrow_mut();
            let queue =
                queues.entry(image).or_insert(WaitQueue { last_answer: now, waiters: BTreeMap::new() });
            if polled.is_ready() || queue.waiters.is_empty() {
                queue.last_answer = now;
            }
            if polled.is_ready() {
                return polled.map(Some);
            }

            if !is_queued {
                is_queued = true;
                let abort =
                    delay_peer.map(|peer| AbortHandle { waker: context.waker().clone(), peer: peer.clone() });
                queue.waiters.insert(ticket, Waiter { since: now, abort });
            }
            if queue.waiters.contains_key(&ticket) { Poll::Pending } else { Poll::Ready(None) }
        })
        .await
    }

    pub(crate) fn tick(&self, now: Mono) {
        self.queues.borrow_mut().retain(|_, queue| !queue.waiters.is_empty());

        let mut aborted = Vec::new();
        for queue in self.queues.borrow_mut().values_mut() {
            if now >= queue.last_answer.plus_ms(UNRESPONSIVE_MS) {
                queue.abort_overdue(now, &mut aborted);
            }
        }

        // The tasks are woken only once the queues are no longer borrowed.
        for waker in aborted {
            waker.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::retransmit::{ConnectionHistory, ConnectionTag};
    use std::future::pending;
    use std::pin::pin;
    use std::task::Context;

    fn connection(images: &[u64]) -> Rc<Peer> {
        let address = "10.0.0.1:700".parse().unwrap();
        let history = ConnectionHistory::new(ConnectionTag::new(700, [0; 4]), Mono(0));
        let peer = Peer::new(address, address, address.ip(), history);
        for image in images {
            peer.note_file_system(ImageId(*image));
        }
        Rc::new(peer)
    }

    #[test]
    fn a_silent_file_system_keeps_its_oldest_call_its_changes_and_calls_that_block_no_other() {
        let wait_queues = &WaitQueues::default();
        let shared = connection(&[1, 2]);
        let single = connection(&[1, 1]);

        let full = connection(&[1, 1]);
        full.history.note_mount();
        full.set_congested(true);

        let reconnected = connection(&[1, 1]);
        reconnected.set_congested(true);

        let wait = |(image, delay_peer)| {
            Box::pin(async move {
                wait_queues.wait(ImageId(image), Mono::default, delay_peer, pin!(pending::<()>())).await
            })
        };
        let mut calls = [
            (1, Some(&shared)),
            (1, Some(&shared)),
            (1, None),
            (2, Some(&shared)),
            (1, Some(&single)),
            (1, Some(&full)),
            (1, Some(&reconnected)),
        ]
        .map(wait);

        let mut given_up_at = |ms| {
            wait_queues.tick(Mono(0).plus_ms(ms));
            calls
                .each_mut()
                .map(|call| call.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready())
        };
        assert_eq!(given_up_at(0), [false; 7]);
        assert_eq!(given_up_at(UNRESPONSIVE_MS - 1), [false; 7]);
        assert_eq!(given_up_at(UNRESPONSIVE_MS), [false, true, false, false, false, false, true]);

        drop(calls);
        wait_queues.tick(Mono(0));
        assert!(wait_queues.queues.borrow().is_empty());
    }
}
