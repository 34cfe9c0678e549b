//! The kernel's reads and writes.

use crate::convert::errno;
use crate::inodes::{FailedAppend, KernelInode};
use crate::interrupt::abort_on;
use crate::overlay::Patch;
use crate::request::{FuseResult, RequestContext};
use files_protocol::{Attr, Credentials, Files, LEADER_WRITE_BYTES_MAX, Reply};
use fuser::{Errno, LockOwner};
use reactor::IoBuf;
use std::rc::Rc;

/// How long a write waits for the invalidation of its pages, in milliseconds. Asynchronous writes can fill the kernel's queue
/// of background requests, and so hold up a read-ahead that the invalidation waits for.
const INVALIDATION_WAIT_MS: u64 = 1_000;

/// The path that data takes through the kernel.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum IoPath {
    Direct,
    PageCache,
    /// Dirty pages of a mapping.
    WriteBack,
}

impl IoPath {
    /// The kernel names a lock owner only in direct I/O.
    pub fn of(owner: Option<LockOwner>) -> Self {
        if owner.is_some() { Self::Direct } else { Self::PageCache }
    }
}

/// One FUSE_WRITE. A long system call makes several, and an asynchronous one makes them all at once.
pub struct WriteRequest {
    /// For an append, where the kernel believes that the file ends.
    pub offset: u64,
    pub bytes: Vec<u8>,
    pub path: IoPath,
    pub is_append: bool,
    /// The kernel leaves the set-user-ID bits to us in direct I/O.
    pub kill_suidgid: bool,
}

impl WriteRequest {
    fn end(&self) -> u64 {
        self.offset + self.bytes.len() as u64
    }

    /// Whether the kernel may have cached pages that this write does not update. That can change at every `await`.
    fn bypasses_pages(&self, inode: &KernelInode) -> bool {
        self.path == IoPath::Direct && inode.has_pages.get()
    }
}

impl RequestContext {
    fn begin_io(&self, path: IoPath) -> FuseResult<Rc<KernelInode>> {
        let inode = self.client.inodes.get(self.handle).ok_or(Errno::ESTALE)?;
        if path != IoPath::Direct {
            inode.has_pages.set(true);
            inode.may_be_dirty.set(true);
        }
        Ok(inode)
    }

    pub async fn read(&self, offset: u64, len: u32, path: IoPath) -> FuseResult<IoBuf> {
        let inode = self.begin_io(path)?;
        if path == IoPath::PageCache {
            inode.overlay.wait_for_unpatched().await;
        }

        let read = async |credentials: &Credentials| {
            self.client.gateway.read(credentials, self.handle, offset, len).await
        };
        let (attr, bytes) =
            self.client.with_lease(&self.credentials, self.handle, self.fh, read).await.map_err(errno)?;

        // The page cache takes a short read for the end of the file.
        if path == IoPath::PageCache && bytes.len() < len as usize && inode.observe(&attr) {
            inode.lower_size(attr.size);
        }
        Ok(bytes)
    }

    /// Returns how many bytes are stored.
    pub async fn write(&self, request: &WriteRequest) -> FuseResult<u32> {
        let inode = self.begin_io(request.path)?;
        self.interrupt.note_change();
        if request.is_append {
            return self.append(&inode, request).await;
        }

        // If a later part overtook this one, readers would find a hole in its place.
        let extends = request.path != IoPath::WriteBack && request.end() > inode.size_floor();
        let _guard = if extends { Some(inode.extending.lock().await) } else { None };
        self.write_part(&inode, request, request.offset, &request.bytes).await?;
        Ok(request.bytes.len() as u32)
    }

    async fn append(&self, inode: &KernelInode, request: &WriteRequest) -> FuseResult<u32> {
        let mut failed = inode.extending.lock().await;
        // Nothing of a system call may be stored behind a part that is missing.
        let mut error = match failed.take() {
            Some(earlier) if earlier.next_offset == request.offset => Some(earlier.error),
            _ => None,
        };

        let mut stored: u32 = 0;
        let mut parts = request.bytes.chunks(LEADER_WRITE_BYTES_MAX);
        while error.is_none()
            && let Some(part) = parts.next()
        {
            match self.write_part(inode, request, request.offset + u64::from(stored), part).await {
                Ok(()) => stored += part.len() as u32,
                Err(refusal) => error = Some(refusal),
            }
        }
        let Some(error) = error else { return Ok(stored) };

        // A short request is the last of its system call.
        if request.bytes.len() > LEADER_WRITE_BYTES_MAX {
            *failed = Some(FailedAppend { next_offset: request.end(), error });
        }
        if stored == 0 { Err(error) } else { Ok(stored) }
    }

    /// Writes some bytes of a request, and brings the kernel's size and pages in line with them.
    async fn write_part(
        &self,
        inode: &KernelInode,
        request: &WriteRequest,
        kernel_offset: u64,
        bytes: &[u8],
    ) -> FuseResult<()> {
        // An append has no offset, since only the leader knows where the file ends.
        let offset = if request.is_append { None } else { Some(kernel_offset) };
        let (reply, patch) = self.write_through_overlay(inode, request, offset, bytes).await?;
        let start = offset.or(reply.before.map(|before| before.size));
        let ends_file = start.is_some_and(|start| start + bytes.len() as u64 == reply.attr.size);
        if inode.observe(&reply.attr) && ends_file {
            inode.last_byte.set(bytes.last().copied());
        }

        if request.path == IoPath::Direct {
            self.extend_kernel_size(inode, reply.attr).await;
        }
        if request.path != IoPath::WriteBack {
            inode.raise_size(kernel_offset + bytes.len() as u64);
        }

        if request.bypasses_pages(inode) {
            self.invalidate_pages(offset, bytes.len() as u32, reply.clone(), patch).await;
        }

        if request.kill_suidgid {
            self.drop_privileges(&reply.attr).await?;
        }
        Ok(())
    }

    /// Sends bytes to the cluster. A patch in the result must be kept until their pages are invalidated.
    async fn write_through_overlay(
        &self,
        inode: &KernelInode,
        request: &WriteRequest,
        offset: Option<u64>,
        bytes: &[u8],
    ) -> FuseResult<(Reply, Option<Rc<Patch>>)> {
        let write = async |bytes: &[u8]| self.write_to_cluster(offset, bytes).await;

        let reply = match (request.path, offset) {
            (IoPath::Direct, Some(offset)) if inode.has_pages.get() => {
                let (reply, patch) = inode.overlay.write_direct(offset, bytes, write).await?;
                return Ok((reply, Some(patch)));
            }
            (IoPath::Direct, Some(_)) => inode.overlay.write_unpatched(write(bytes)).await?,
            (IoPath::WriteBack, Some(offset)) => inode.overlay.write_back(offset, bytes, write).await?,
            // An append needs no patch, since the kernel writes back nothing past its end of the file.
            (IoPath::PageCache, _) | (_, None) => write(bytes).await?,
        };
        Ok((reply, None))
    }

    async fn write_to_cluster(&self, offset: Option<u64>, bytes: &[u8]) -> FuseResult<Reply> {
        let attempt = async |credentials: &Credentials| {
            self.client.gateway.write(credentials, self.handle, offset, bytes).await
        };
        self.client.with_lease(&self.credentials, self.handle, self.fh, attempt).await.map_err(errno)
    }

    /// Raises the kernel's size before the reply to a request that has extended the file.
    ///
    /// By itself the kernel does that only when the system call ends. That is too late for a program that maps the file after an
    /// `fstat` in between, and too little if an append has landed behind another host's.
    pub async fn extend_kernel_size(&self, inode: &KernelInode, attr: Attr) {
        if attr.size <= inode.size_floor() {
            return;
        }

        let extension = self.client.run_detached(async move |client| client.prepare_reply(&attr).await);
        abort_on(self.client.gateway.sleep(INVALIDATION_WAIT_MS), extension).await;
    }

    async fn invalidate_pages(&self, offset: Option<u64>, len: u32, reply: Reply, patch: Option<Rc<Patch>>) {
        let handle = self.handle;
        let invalidation = self.client.run_detached(async move |client| {
            client.invalidate_written(handle, offset, len, &reply).await;
            drop(patch);
        });
        abort_on(self.client.gateway.sleep(INVALIDATION_WAIT_MS), invalidation).await;
    }
}
