//! Calls that wait for a file system. While that is silent they are sent back to their clients, who try again later: else they
//! would fill connections that other file systems share. On other connections they go on waiting.

use crate::Peer;
use reactor::Mono;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Poll, Waker};
use wire::ImageId;

/// A file system that answers nothing for so long is silent. A takeover is shorter.
const SILENCE_MS: u64 = 10_000;
/// How long a call waits even then, so that it is noticed when the silence ends.
const TRIAL_MS: u64 = 500;

struct Waiter {
    since: Mono,
    /// Of a call that may be given up, with its connection.
    waker: Option<(Waker, Rc<Peer>)>,
}

struct Queue {
    last_answer: Mono,
    waiters: BTreeMap<u64, Waiter>,
}

#[derive(Default)]
pub(crate) struct Patience {
    queues: RefCell<BTreeMap<ImageId, Queue>>,
    tickets: Cell<u64>,
}

/// A place in a queue, for as long as the call lives.
struct Ticket<'a>(&'a Patience, ImageId, u64);

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        if let Some(queue) = self.0.queues.borrow_mut().get_mut(&self.1) {
            queue.waiters.remove(&self.2);
        }
    }
}

impl Patience {
    /// `None`: the call was given up. It may have taken effect. Without a connection to return it to, it never is.
    pub(crate) async fn wait<T>(
        &self,
        image: ImageId,
        now: impl Fn() -> Mono,
        returns_to: Option<&Rc<Peer>>,
        mut call: Pin<&mut impl Future<Output = T>>,
    ) -> Option<T> {
        let ticket = Ticket(self, image, self.tickets.replace(self.tickets.get() + 1));
        let mut is_queued = false;
        poll_fn(|context| {
            let polled = call.as_mut().poll(context);
            let (mut queues, now) = (self.queues.borrow_mut(), now());
            let queue = queues.entry(image).or_insert(Queue { last_answer: now, waiters: BTreeMap::new() });
            if polled.is_ready() || queue.waiters.is_empty() {
                queue.last_answer = now;
            }
            if polled.is_pending() && !std::mem::replace(&mut is_queued, true) {
                let waker = returns_to.map(|peer| (context.waker().clone(), peer.clone()));
                queue.waiters.insert(ticket.2, Waiter { since: now, waker });
            }
            match polled {
                Poll::Pending if !queue.waiters.contains_key(&ticket.2) => Poll::Ready(None),
                polled => polled.map(Some),
            }
        })
        .await
    }

    pub(crate) fn tick(&self, now: Mono) {
        let mut given_up = Vec::new();
        self.queues.borrow_mut().retain(|_, queue| {
            // The oldest stays, and with it the knowledge of the silence.
            let oldest = queue.waiters.keys().next().copied();
            if now >= queue.last_answer.plus_ms(SILENCE_MS) {
                queue.waiters.retain(|ticket, waiter| {
                    let is_due = Some(*ticket) != oldest && now >= waiter.since.plus_ms(TRIAL_MS);
                    let Some((waker, _)) =
                        waiter.waker.take_if(|(_, peer)| is_due && peer.may_block_others())
                    else {
                        return true;
                    };
                    given_up.push(waker);
                    false
                });
            }
            oldest.is_some()
        });
        given_up.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::retransmit::{History, Tag};
    use std::future::pending;
    use std::pin::pin;
    use std::task::Context;

    fn connection(images: &[u64]) -> Rc<Peer> {
        let end = "10.0.0.1:700".parse().unwrap();
        let peer = Peer::new(end, end, end.ip(), History::new(Tag::new(700, [0; 4]), Mono(0)));
        images.iter().for_each(|image| peer.note_file_system(ImageId(*image)));
        Rc::new(peer)
    }

    #[test]
    fn a_silent_file_system_keeps_its_oldest_call_its_changes_and_calls_that_block_no_other() {
        let patience = &Patience::default();
        let shared = connection(&[1, 2]);
        let [single, full, reconnected] = [(); 3].map(|()| connection(&[1, 1]));
        full.history.note_mount();
        full.set_congested(true);
        reconnected.set_congested(true);

        let wait = |(image, returns_to)| {
            Box::pin(async move {
                patience.wait(ImageId(image), Mono::default, returns_to, pin!(pending::<()>())).await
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
            patience.tick(Mono(0).plus_ms(ms));
            calls
                .each_mut()
                .map(|call| call.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready())
        };
        assert_eq!([given_up_at(0), given_up_at(SILENCE_MS - 1)], [[false; 7]; 2]);
        assert_eq!(given_up_at(SILENCE_MS), [false, true, false, false, false, false, true]);
        drop(calls);
        patience.tick(Mono(0));
        assert!(patience.queues.borrow().is_empty());
    }
}
