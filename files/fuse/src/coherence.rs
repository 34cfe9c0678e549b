//! Keeps what the kernel caches of open files in step with other hosts.
//!
//! Names and attributes are not cached, and reads and writes bypass the page cache. Two things remain that the kernel uses
//! without asking: the pages of mappings (on some kernels also of `splice` and `read`), and the size, at which it ends mappings
//! and asynchronous reads. For those:
//!
//! - No program learns that an open file has grown before the kernel has dropped its pages and then raised its size. Left to
//!   itself, the kernel does it in the other order, and readers get the zeroes behind the old end.
//! - A lock is granted after all open files are revalidated, since a lock on one file may protect others.
//! - An exclusive lock is released after all dirty pages are written back.
//! - Open files are revalidated from time to time, for programs that take no locks.

use crate::client::Client;
use crate::inodes::KernelInode;
use crate::notify::Notification;
use files_protocol::{Attr, Credentials, Error, Files, Handle, Op, Reply};
use futures_util::{StreamExt, stream};
use std::rc::Rc;
use tokio::sync::OwnedMutexGuard;

/// The pause between two batches of the periodic revalidation, in milliseconds.
const POLL_MS: u64 = 1_000;
/// Files in one such batch.
const POLL_FILES_MAX: usize = 256;
/// Files that one task revalidates or writes back at a time.
const CONCURRENT_FILES_MAX: usize = 64;

/// Why a file's cache is looked at.
#[derive(Clone, Copy)]
enum Trigger {
    /// The kernel is about to get the attributes.
    Reply,
    Poll,
    Lock,
}

impl Client {
    /// Must come before each reply that has these attributes, but for that to a truncation.
    pub async fn prepare_reply(self: &Rc<Self>, attr: &Attr) {
        let at = Handle { generation: 0, ..attr.handle };
        let Some(inode) = self.inodes.get(at) else { return };

        inode.observe(attr);
        inode.lower_size(attr.size);
        if self.is_open(at) {
            self.refresh(at, &inode, Trigger::Reply).await;
        }
    }

    /// Shows the kernel all that other hosts have done to open files so far. `locked` has come with the lock.
    pub async fn revalidate_after_lock(self: &Rc<Self>, locked: &Attr) {
        let revalidate = async |at: Handle| {
            let known = (at.inode == locked.handle.inode).then_some(*locked);
            self.revalidate(at, known, Trigger::Lock).await;
        };
        stream::iter(self.open_files()).for_each_concurrent(CONCURRENT_FILES_MAX, revalidate).await;
    }

    /// Never ends.
    pub async fn revalidate_periodically(self: Rc<Self>) {
        let mut due = Vec::new();
        loop {
            self.gateway.sleep(POLL_MS).await;
            if due.is_empty() {
                due = self.open_files();
            }

            let batch = due.split_off(due.len().saturating_sub(POLL_FILES_MAX));
            let revalidate = |at| self.revalidate(at, None, Trigger::Poll);
            stream::iter(batch).for_each_concurrent(CONCURRENT_FILES_MAX, revalidate).await;
        }
    }

    /// Sends the cluster what programs have stored in shared mappings.
    pub async fn write_back_mappings(&self) {
        let write_back = async |at: Handle| {
            if let Some(inode) = self.inodes.get(at).filter(|inode| inode.has_pages.get()) {
                let guard = inode.refreshing.clone().lock_owned().await;
                // A needless notification could keep a smaller size from the holder of another lock.
                if inode.may_be_dirty.get() {
                    self.notify(at, &inode, inode.attr(), Notification::InvalidateAll, guard).await;
                }
            }
        };
        stream::iter(self.read_write_files()).for_each_concurrent(CONCURRENT_FILES_MAX, write_back).await;
    }

    /// Drops the pages that a write of this mount has bypassed. Some kernels do that only before the write, and none knows
    /// where an append has landed.
    pub async fn invalidate_written(&self, at: Handle, offset: Option<u64>, len: u32, reply: &Reply) {
        let Some(inode) = self.inodes.get(at) else { return };
        let guard = inode.refreshing.clone().lock_owned().await;

        let notification = match reply.before {
            Some(before) if before.ctime <= inode.pages_ctime.get() => {
                Notification::InvalidateRange { offset: offset.unwrap_or(before.size), len }
            }
            _ => Notification::InvalidateAll,
        };
        self.notify(at, &inode, reply.attr, notification, guard).await;
    }

    async fn revalidate(self: &Rc<Self>, at: Handle, known: Option<Attr>, trigger: Trigger) {
        let Some(inode) = self.inodes.get(at) else { return };
        let attr = match known {
            Some(attr) => Ok(attr),
            None => self.call(&Credentials::default(), at, None, Op::GetAttr).await.map(|reply| reply.attr),
        };

        match attr {
            Ok(attr) => {
                inode.observe(&attr);
                self.refresh(at, &inode, trigger).await;
            }
            Err(Error::Stale) => {}
            Err(error) => tracing::debug!("cannot revalidate inode {}: {error}", at.inode.0),
        }
    }

    /// Brings the kernel's cache up to the newest attributes that are known.
    async fn refresh(self: &Rc<Self>, at: Handle, inode: &KernelInode, trigger: Trigger) {
        let needed = inode.attr();
        let guard = inode.refreshing.clone().lock_owned().await;
        // Going as far as is known by now serves those who wait behind this one, too.
        let attr = inode.attr();

        if needed.size > inode.size_floor()
            && let Some(extension) = self.extension(at, inode, attr.size).await
        {
            return self.notify(at, inode, attr, extension, guard).await;
        }

        let is_affected = match trigger {
            // The kernel sees the change itself. A notification would make it discard the reply, and keep too large a size.
            Trigger::Reply => false,
            Trigger::Poll => inode.has_pages.get(),
            // A reply from before a truncation may be in flight, and must not displace the one that the lock's holder asks for.
            Trigger::Lock => inode.has_pages.get() || attr.size < inode.size_floor(),
        };
        if is_affected && needed.ctime > inode.pages_ctime.get() {
            self.notify(at, inode, attr, Notification::InvalidateAll, guard).await;
        }
    }

    /// What raises the kernel's size to this one, if that is still due once the last byte is read.
    async fn extension(self: &Rc<Self>, at: Handle, inode: &KernelInode, size: u64) -> Option<Notification> {
        let last_offset = size.checked_sub(1)?;
        let read = async |who: &Credentials| self.gateway.read(who, at, last_offset, 1).await;
        // A damaged block must fail the reads of it, and not `stat` or a lock.
        let (_, bytes) = self.leased(&Credentials::default(), at, None, read).await.ok()?;
        let last_byte = *bytes.as_slice().first()?;

        // The byte lies beyond the end that programs here know of, so storing it overwrites nothing in a mapping.
        let is_due = inode.size_floor() < size && size <= inode.attr().size;
        is_due.then_some(Notification::Extend { last_offset, last_byte })
    }

    /// Sends a notification after which no page is older than these attributes.
    async fn notify(
        &self,
        at: Handle,
        inode: &KernelInode,
        attr: Attr,
        notification: Notification,
        guard: OwnedMutexGuard<()>,
    ) {
        if !matches!(notification, Notification::InvalidateRange { .. }) {
            inode.may_be_dirty.set(false);
        }

        let sent = self.notifications.send(&self.gateway, self.nodes.node(at), notification, guard).await;
        if let Err(error) = sent {
            tracing::warn!("cannot refresh the kernel's cache of inode {}: {error}", at.inode.0);
            inode.may_be_dirty.set(true);
            return;
        }

        inode.pages_ctime.set(inode.pages_ctime.get().max(attr.ctime));
        if matches!(notification, Notification::Extend { .. }) {
            inode.raise_size(attr.size.min(inode.attr().size));
        }
    }
}
