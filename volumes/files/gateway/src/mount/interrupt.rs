//! FUSE_INTERRUPT: signals to programs that wait for an answer.

use super::env::MountEnv;
use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Poll, Waker};

/// How often a request checks whether a signalled program is being killed, in milliseconds.
const KILL_POLL_MS: u64 = 100;
/// How long a signalled program that cannot be seen waits for a request that changes nothing: longer than a takeover lasts.
const INVISIBLE_WAIT_MS: u64 = 10_000;

/// Whether the program behind a request has got a signal.
#[derive(Default)]
pub struct Interrupt {
    is_raised: Cell<bool>,
    is_change: Cell<bool>,
    waker: Cell<Option<Waker>>,
}

impl Interrupt {
    pub fn raise(&self) {
        self.is_raised.set(true);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    pub fn is_raised(&self) -> bool {
        self.is_raised.get()
    }

    /// Notes that the request is about to change something, so its program must not repeat it.
    pub fn note_change(&self) {
        self.is_change.set(true);
    }

    /// Waits for any signal.
    pub async fn wait_for_signal(&self) {
        poll_fn(|context| {
            self.waker.set(Some(context.waker().clone()));
            if self.is_raised.get() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Waits for a signal that kills the thread. Programs do not expect `EINTR` from files, and a change may have been made all the
    /// same: so other signals wait, as over NFS.
    pub async fn wait_for_kill(&self, env: &impl MountEnv, thread: u32) {
        self.wait_for_signal().await;

        let mut waited_ms = 0;
        loop {
            env.sleep(KILL_POLL_MS).await;
            waited_ms += KILL_POLL_MS;

            // Without this, nothing could end a program that cannot be seen while there is no leader.
            let gives_up = !self.is_change.get() && waited_ms >= INVISIBLE_WAIT_MS;
            if env.is_dying(thread).unwrap_or(gives_up) {
                return;
            }
        }
    }
}

/// Awaits `work`, but drops it and returns `None` if `event` completes first.
pub async fn abort_on<T>(event: impl Future<Output = ()>, work: impl Future<Output = T>) -> Option<T> {
    let mut event = pin!(event);
    let mut work = pin!(work);

    poll_fn(|context| {
        if let Poll::Ready(result) = work.as_mut().poll(context) {
            return Poll::Ready(Some(result));
        }
        if event.as_mut().poll(context).is_ready() { Poll::Ready(None) } else { Poll::Pending }
    })
    .await
}
