//! Keeps what the kernel caches of open files in step with other hosts.
//!
//! Without a lease the kernel asks for attributes before each use, and before each read from the page cache. Two things remain
//! that it uses without asking: the pages of mappings and of `splice`, and the size, at which it ends mappings and asynchronous
//! reads. So:
//!
//! - No attributes of a file that is read through the page cache reach the kernel before it has dropped older pages.
//! - No program learns that an open file has grown before the kernel has dropped its pages and then raised its size. Left to
//!   itself, the kernel does it in the other order, and readers get the zeroes behind the old end.
//! - A lock is granted after all open files are revalidated, since a lock on one file may protect others.
//! - An exclusive lock is released after all dirty pages are written back.
//! - Open files are revalidated from time to time, for programs that take no locks.

use super::client::{MountClient, kernel_credentials};
use super::env::{FileHandle, MountEnv, Notification, NotificationGuard};
use super::inodes::KernelInode;
use files_protocol::{Attr, Credentials, Error, Handle, Op, Reply};
use futures_util::{StreamExt, stream};
use std::rc::Rc;

/// The pause between two batches of the periodic revalidation, in milliseconds.
const POLL_MS: u64 = 1_000;
/// The most files in one such batch.
const POLL_FILES_MAX: usize = 256;
/// The most files that one task revalidates or writes back at a time.
const CONCURRENT_FILES_MAX: usize = 64;

/// Why a file's cache is refreshed.
#[derive(Clone, Copy)]
enum RefreshCause {
    /// The kernel is about to get the attributes.
    Reply,
    /// The same, or the file is being opened, and its reads use the page cache.
    CachedRead,
    Poll,
    Lock,
}

impl<E: MountEnv> MountClient<E> {
    /// Prepares the kernel's cache for these attributes. This must precede each reply that has them, except the reply to a truncation.
    pub async fn prepare_reply(self: &Rc<Self>, attr: &Attr) {
        let handle = Handle { generation: 0, ..attr.handle };
        let Some(inode) = self.inodes.get(handle) else { return };

        inode.shrinkage.wait_until_clean(&self.env).await;
        inode.observe(attr);
        let has_shrunk = attr.size < inode.size_floor();
        inode.lower_size(attr.size);

        let opens = self.opens_of(handle);
        let has_old_pages = opens.is_cached && inode.pages_ctime.get() < inode.attr().ctime;
        if has_old_pages || (opens.is_readable && inode.size_floor() < inode.attr().size) {
            let cause =
                if has_old_pages && !has_shrunk { RefreshCause::CachedRead } else { RefreshCause::Reply };
            Box::pin(self.refresh(handle, &inode, cause)).await;
            inode.shrinkage.wait_until_clean(&self.env).await;
        }
    }

    /// Lets an open rely on the pages of earlier ones, as far as they have these attributes.
    pub async fn prepare_cached_open(self: &Rc<Self>, handle: Handle, fh: FileHandle, attr: &Attr) {
        self.with_open(handle, Some(fh), |open| open.is_cached = true);
        if let Some(inode) = self.inodes.get(handle) {
            inode.has_pages.set(inode.has_pages.get() || inode.is_populated.get());
            inode.lower_size(attr.size);
            // Without another open, nothing makes the kernel discard the attributes that precede the first read.
            if self.with_file(handle, |file| file.opens.len()) == Some(1) && inode.observe(attr) {
                inode.shrinkage.former_size.set(0);
            }
        }
        self.prepare_reply(attr).await;
    }

    /// Drops the pages of a file whose lease ends, for the programs that use them without asking for attributes.
    pub async fn drop_cached_pages(self: &Rc<Self>, handle: Handle) {
        if self.opens_of(handle).is_cached {
            self.run_detached(async move |client| client.drop_pages(handle).await).await;
        }
    }

    /// Drops the pages that a refused read leaves behind, once the file has settled.
    pub(super) fn drop_refused_pages(self: &Rc<Self>, handle: Handle, inode: Rc<KernelInode>) {
        inode.shrinkage.refusals.update(|count| count + 1);
        inode.is_populated.set(true);

        let client = self.clone();
        self.env.spawn(async move {
            client.drop_pages(handle).await;
            inode.shrinkage.refusals.update(|count| count - 1);
        });
    }

    pub(super) async fn drop_pages(&self, handle: Handle) {
        if let Some(inode) = self.inodes.get(handle).filter(|inode| inode.has_pages.get()) {
            let guard = inode.refreshing.clone().lock_owned().await;
            // A needless notification could keep a smaller size from the holder of a lock.
            if inode.is_populated.get() {
                self.notify(handle, &inode, inode.attr(), Notification::InvalidateAll, guard).await;
            }
        }
    }

    /// Shows the kernel all that other hosts have done to open files so far. `locked` are the attributes in the lock's reply.
    pub async fn revalidate_after_lock(self: &Rc<Self>, locked: &Attr) {
        let revalidate = async |handle: Handle| {
            let known = if handle.inode == locked.handle.inode { Some(*locked) } else { None };
            self.revalidate(handle, known, RefreshCause::Lock).await;
        };
        stream::iter(self.open_files()).for_each_concurrent(CONCURRENT_FILES_MAX, revalidate).await;
    }

    /// Revalidates the open files in batches, and never returns.
    pub async fn revalidate_periodically(self: Rc<Self>) {
        let mut due = Vec::new();
        loop {
            self.env.sleep(POLL_MS).await;
            if due.is_empty() {
                due = self.open_files();
            }

            let batch = due.split_off(due.len().saturating_sub(POLL_FILES_MAX));
            let revalidate = |handle| self.revalidate(handle, None, RefreshCause::Poll);
            stream::iter(batch).for_each_concurrent(CONCURRENT_FILES_MAX, revalidate).await;
        }
    }

    /// Sends the cluster what programs have stored in shared mappings.
    pub async fn write_back_mappings(&self) {
        let write_back = |handle| self.drop_pages(handle);
        stream::iter(self.read_write_files()).for_each_concurrent(CONCURRENT_FILES_MAX, write_back).await;
    }

    /// Drops the pages that a write of this mount has bypassed. Some kernels do that only before the write, and none knows
    /// where an append has landed.
    pub async fn invalidate_written(&self, handle: Handle, offset: Option<u64>, len: u32, reply: &Reply) {
        let Some(inode) = self.inodes.get(handle) else { return };
        let guard = inode.refreshing.clone().lock_owned().await;

        let notification = match reply.before {
            Some(before) if before.ctime <= inode.pages_ctime.get() => {
                Notification::InvalidateRange { offset: offset.unwrap_or(before.size), len }
            }
            _ => Notification::InvalidateAll,
        };
        self.notify(handle, &inode, reply.attr, notification, guard).await;
    }

    async fn revalidate(self: &Rc<Self>, handle: Handle, known: Option<Attr>, cause: RefreshCause) {
        let Some(inode) = self.inodes.get(handle) else { return };
        let attr = match known {
            Some(attr) => Ok(attr),
            None => self.call(&kernel_credentials(), handle, None, Op::GetAttr).await.map(|reply| reply.attr),
        };

        match attr {
            Ok(attr) => {
                inode.observe(&attr);
                self.refresh(handle, &inode, cause).await;
            }
            Err(Error::Stale) => {}
            Err(error) => tracing::debug!("cannot revalidate inode {}: {error}", handle.inode.0),
        }
    }

    /// Brings the kernel's cache up to the newest attributes that are known.
    async fn refresh(self: &Rc<Self>, handle: Handle, inode: &KernelInode, cause: RefreshCause) {
        let needed = inode.attr();
        let guard = inode.refreshing.clone().lock_owned().await;
        // Using the attributes that are known by now also serves the tasks that wait behind this one.
        let attr = inode.attr();

        // Only a reply can tell a program of a write whose system call has not ended.
        let kernel_size = match cause {
            RefreshCause::Reply | RefreshCause::CachedRead => inode.size_floor(),
            RefreshCause::Poll | RefreshCause::Lock => inode.written_size(),
        };
        if needed.size > kernel_size
            && let Some(extension) = self.prepare_extension(handle, inode, attr.size).await
        {
            self.extend(handle, inode, attr, extension, guard).await;
            return;
        }

        let is_affected = match cause {
            // The kernel sees the change itself. A notification would make it discard the reply, and keep too large a size.
            RefreshCause::Reply => false,
            // The kernel might discard this reply for an older one, or let another thread read before it has dropped the pages.
            RefreshCause::CachedRead => inode.is_populated.get(),
            RefreshCause::Poll => inode.has_pages.get(),
            // A reply from before a truncation may be in flight, and must not displace the one that the lock's holder asks for.
            RefreshCause::Lock => inode.has_pages.get() || attr.size < kernel_size,
        };
        if is_affected && needed.ctime > inode.pages_ctime.get() {
            self.notify(handle, inode, attr, Notification::InvalidateAll, guard).await;
        } else if matches!(cause, RefreshCause::CachedRead) {
            inode.pages_ctime.set(inode.pages_ctime.get().max(needed.ctime));
        }
    }

    /// The notification that raises the kernel's size to `size`, if that is still due once the last byte is read.
    async fn prepare_extension(
        self: &Rc<Self>,
        handle: Handle,
        inode: &KernelInode,
        size: u64,
    ) -> Option<Notification> {
        let last_offset = size.checked_sub(1)?;
        let last_byte = match inode.last_byte.get() {
            Some(written) => written,
            // A damaged block must fail the reads of it, and not `stat` or a lock.
            None => self.read_byte(handle, last_offset).await?,
        };

        // The byte lies beyond the end that programs here know of, so storing it overwrites nothing in a mapping.
        let is_due = inode.size_floor() < size && size <= inode.attr().size;
        if is_due { Some(Notification::Extend { last_offset, last_byte }) } else { None }
    }

    async fn read_byte(self: &Rc<Self>, handle: Handle, offset: u64) -> Option<u8> {
        let read = async |credentials: &Credentials| self.env.read(credentials, handle, offset, 1).await;
        let (_, bytes) = self.with_lease(&Credentials::default(), handle, None, read).await.ok()?;
        bytes.as_slice().first().copied()
    }

    /// The old last page is padded with zeroes, so it must be gone before the size covers them.
    async fn extend(
        &self,
        handle: Handle,
        inode: &KernelInode,
        attr: Attr,
        extension: Notification,
        mut guard: NotificationGuard,
    ) -> Option<NotificationGuard> {
        inode.shrinkage.wait_until_settled(&self.env).await;
        while inode.is_populated.get() {
            // The invalidation waits for reads, and one of those may meet a truncation and pad another page.
            let last_short_read = inode.shrinkage.last_short_read();
            guard = self.notify(handle, inode, attr, Notification::InvalidateAll, guard).await?;
            inode.shrinkage.wait_until_settled(&self.env).await;

            if inode.shrinkage.last_short_read() == last_short_read {
                break;
            }
        }

        let guard = self.notify(handle, inode, attr, extension, guard).await?;

        // The file may have been truncated meanwhile.
        inode.observe(&attr);
        inode.raise_size(attr.size.min(inode.attr().size));
        Some(guard)
    }

    /// Sends a notification after which no page is older than these attributes. Returns the guard unless that has failed.
    async fn notify(
        &self,
        handle: Handle,
        inode: &KernelInode,
        attr: Attr,
        notification: Notification,
        guard: NotificationGuard,
    ) -> Option<NotificationGuard> {
        inode.shrinkage.wait_until_settled(&self.env).await;
        if matches!(notification, Notification::InvalidateAll) {
            inode.is_populated.set(false);
        }

        match self.env.notify(handle, notification, guard).await {
            Ok(guard) => {
                inode.pages_ctime.set(inode.pages_ctime.get().max(attr.ctime));
                Some(guard)
            }
            Err(error) => {
                tracing::warn!("cannot refresh the kernel's cache of inode {}: {error}", handle.inode.0);
                inode.is_populated.set(true);
                None
            }
        }
    }
}
