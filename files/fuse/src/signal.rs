//! Signals to programs that wait for an answer.

use gateway::Gateway;
use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Poll, Waker};

/// How often it is looked whether a signalled program is being killed, in milliseconds.
const DYING_LOOK_MS: u64 = 100;

/// Whether the program behind a request has got a signal.
#[derive(Default)]
pub struct Signal {
    has_come: Cell<bool>,
    waker: Cell<Option<Waker>>,
}

impl Signal {
    pub fn raise(&self) {
        self.has_come.set(true);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Ends with any signal.
    pub async fn any(&self) {
        poll_fn(|context| {
            self.waker.set(Some(context.waker().clone()));
            if self.has_come.get() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Ends with a signal that kills the thread. Programs do not expect `EINTR` from files, and a change may have been made all the
    /// same: so other signals wait, as over NFS.
    pub async fn fatal(&self, gateway: &Gateway, thread: u32) {
        self.any().await;
        loop {
            gateway.sleep(DYING_LOOK_MS).await;
            if is_dying(thread) {
                return;
            }
        }
    }
}

/// The kernel turns a fatal signal into a pending `SIGKILL` of each thread. One that cannot be seen from here counts as dying, or
/// nothing could end it.
fn is_dying(thread: u32) -> bool {
    let status = std::fs::read(format!("/proc/{thread}/status")).unwrap_or_default();
    let status = String::from_utf8_lossy(&status);
    let pending =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigPnd:")?.trim(), 16).ok());
    pending.is_none_or(|signals| signals & 1 << (libc::SIGKILL - 1) != 0)
}

/// The work's result, or `None` if the other ends first.
pub async fn unless<T>(other: impl Future<Output = ()>, work: impl Future<Output = T>) -> Option<T> {
    let (mut other, mut work) = (pin!(other), pin!(work));
    poll_fn(|context| match work.as_mut().poll(context) {
        Poll::Ready(result) => Poll::Ready(Some(result)),
        Poll::Pending => other.as_mut().poll(context).map(|()| None),
    })
    .await
}
