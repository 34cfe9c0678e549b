//! Notifications that change the kernel's cache.
//!
//! A notification about pages blocks until the reads and write-backs of its pages are answered, which the gateway's thread does. So each has
//! a thread of its own, at most one for each open file, and the answer to I/O of the page cache never waits for a notification.

use files_gateway::Gateway;
use files_gateway::mount::{Notification, NotificationGuard};
use fuser::{INodeNo, Notifier};
use std::cell::RefCell;
use std::io;
use std::sync::{Arc, Weak};
use support_os::process::spawn_thread;
use tokio::sync::oneshot;

/// The length that stands for the rest of the file.
const TO_THE_END: i64 = 0;
/// The offset that leaves all pages alone.
const NO_PAGES: i64 = -1;

fn deliver(notification: Notification, notifier: &Notifier, node: INodeNo) -> io::Result<()> {
    match notification {
        Notification::InvalidateAll => notifier.inval_inode(node, 0, TO_THE_END),
        Notification::InvalidateRange { offset, len } => {
            notifier.inval_inode(node, offset as i64, len.into())
        }
        Notification::Extend { last_offset, last_byte } => {
            notifier.store(node, last_offset, &[last_byte])?;
            // The byte may have been overwritten since it was read.
            notifier.inval_inode(node, last_offset as i64, TO_THE_END)
        }
    }
}

/// The channel for notifications, which is open while the file system is mounted.
#[derive(Default)]
pub struct Notifications(RefCell<Option<Arc<Notifier>>>);

impl Notifications {
    pub fn start(&self, notifier: Notifier) {
        self.0.replace(Some(Arc::new(notifier)));
    }

    /// Closes the channel. The result has a strong reference for each notification in flight.
    pub fn stop(&self) -> Weak<Notifier> {
        match self.0.take() {
            Some(notifier) => Arc::downgrade(&notifier),
            None => Weak::new(),
        }
    }

    /// Makes the kernel ask for a file's attributes, and discard those in flight. This waits for no request, and so needs no thread.
    pub fn invalidate_attr(&self, node: INodeNo) {
        if let Some(notifier) = self.0.borrow().as_ref()
            && let Err(error) = notifier.inval_inode(node, NO_PAGES, 0)
        {
            // The kernel has dropped the inode, or the whole mount.
            tracing::debug!("cannot invalidate node {}: {error}", node.0);
        }
    }

    /// The guard is held until the kernel is done, even if the caller is dropped.
    pub async fn send(
        &self,
        gateway: &Gateway,
        node: INodeNo,
        notification: Notification,
        guard: NotificationGuard,
    ) -> io::Result<NotificationGuard> {
        let notifier = self.0.borrow().clone().ok_or(io::ErrorKind::NotConnected)?;
        let poster = gateway.poster();
        let (sender, receiver) = oneshot::channel();

        let notify = move || {
            let result = deliver(notification, &notifier, node);
            // If the caller is gone, the guard is released here.
            let _ = sender.send((result, guard));
            // This only wakes the gateway's loop, which is awake if its queue is full.
            let _ = poster.post(Box::new(()));
        };
        spawn_thread("notify", notify).map_err(|error| io::Error::other(error.to_string()))?;

        let (result, guard) = receiver.await.map_err(io::Error::other)?;
        result.map(|()| guard)
    }
}
