//! The kernel's reads and writes.

use crate::convert::errno;
use crate::inodes::{FailedAppend, KernelInode};
use crate::request::{Asked, Done};
use crate::signal::unless;
use files_protocol::{Attr, Changes, Credentials, Files, LEADER_WRITE_BYTES_MAX};
use fuser::{Errno, LockOwner};
use reactor::IoBuf;
use std::rc::Rc;

/// How long a write waits for the invalidation of its pages, in milliseconds. Asynchronous writes can fill the kernel's queue
/// of background requests, and so hold up a read-ahead that the invalidation waits for.
const INVALIDATION_WAIT_MS: u64 = 1_000;

/// The way that data takes through the kernel.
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

/// One request. A long system call makes several, and an asynchronous one makes them all at once.
pub struct WriteRequest {
    /// For an append, where the kernel believes that the file ends.
    pub offset: u64,
    pub bytes: Vec<u8>,
    pub path: IoPath,
    pub is_append: bool,
    /// The kernel leaves the set-user-ID bits to us in direct I/O.
    pub ends_privileges: bool,
}

impl WriteRequest {
    fn end(&self) -> u64 {
        self.offset + self.bytes.len() as u64
    }
}

impl Asked {
    fn begin_io(&self, path: IoPath) -> Done<Rc<KernelInode>> {
        let inode = self.client.inodes.get(self.at).ok_or(Errno::ESTALE)?;
        if path != IoPath::Direct {
            inode.has_pages.set(true);
            inode.may_be_dirty.set(true);
        }
        Ok(inode)
    }

    pub async fn read(&self, offset: u64, len: u32, path: IoPath) -> Done<IoBuf> {
        let inode = self.begin_io(path)?;
        if path == IoPath::PageCache {
            inode.overlay.wait_for_unpatched().await;
        }

        let read = async |who: &Credentials| self.client.gateway.read(who, self.at, offset, len).await;
        let (attr, bytes) =
            self.client.leased(&self.who, self.at, self.through, read).await.map_err(errno)?;

        // The page cache takes a short read for the end of the file.
        if path == IoPath::PageCache && bytes.len() < len as usize && inode.observe(&attr) {
            inode.lower_size(attr.size);
        }
        Ok(bytes)
    }

    /// Returns how many bytes are stored.
    pub async fn write(&self, request: &WriteRequest) -> Done<u32> {
        let inode = self.begin_io(request.path)?;
        self.signal.note_change();
        if request.is_append {
            return self.append(&inode, request).await;
        }

        // If a later part overtook this one, readers would find a hole in its place.
        let extends = request.path != IoPath::WriteBack && request.end() > inode.size_floor();
        let _guard = if extends { Some(inode.extending.lock().await) } else { None };
        self.write_part(&inode, request, request.offset, &request.bytes).await?;
        Ok(request.bytes.len() as u32)
    }

    async fn append(&self, inode: &KernelInode, request: &WriteRequest) -> Done<u32> {
        let mut failed = inode.extending.lock().await;
        // Nothing of a system call may be stored behind a part that is missing.
        let mut error = failed.take().filter(|it| it.next_offset == request.offset).map(|it| it.error);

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

    async fn write_part(
        &self,
        inode: &KernelInode,
        request: &WriteRequest,
        kernel_offset: u64,
        bytes: &[u8],
    ) -> Done<()> {
        let client = &self.client;
        // Only the leader knows where the file ends.
        let offset = (!request.is_append).then_some(kernel_offset);
        let write = async |bytes: &[u8]| {
            let attempt = async |who: &Credentials| client.gateway.write(who, self.at, offset, bytes).await;
            client.leased(&self.who, self.at, self.through, attempt).await.map_err(errno)
        };

        // An append needs no patch, since the kernel writes back nothing past its end of the file.
        let bypasses_pages = || request.path == IoPath::Direct && inode.has_pages.get();
        let (reply, patch) = match offset {
            Some(offset) if request.path == IoPath::WriteBack => {
                (inode.overlay.write_back(offset, bytes, write).await?, None)
            }
            Some(offset) if bypasses_pages() => {
                let (reply, patch) = inode.overlay.write_direct(offset, bytes, write).await?;
                (reply, Some(patch))
            }
            Some(_) if request.path == IoPath::Direct => {
                (inode.overlay.write_unpatched(write(bytes)).await?, None)
            }
            _ => (write(bytes).await?, None),
        };

        inode.observe(&reply.attr);

        // The kernel raises its size only when the system call ends, and only to `kernel_end`. That is too late for a program
        // that maps the file after an `fstat` in between, and too little if the append has landed behind another host's.
        let kernel_end = kernel_offset + bytes.len() as u64;
        let is_displaced =
            request.path == IoPath::Direct && request.is_append && reply.attr.size > kernel_end;
        if bypasses_pages() || is_displaced {
            let attr = reply.attr;
            let extension = client.detach(async move |client| client.prepare_reply(&attr).await);
            unless(client.gateway.sleep(INVALIDATION_WAIT_MS), extension).await;
        }
        if request.path != IoPath::WriteBack {
            inode.raise_size(kernel_end);
        }
        if bypasses_pages() {
            let at = self.at;
            let len = bytes.len() as u32;
            let reply = reply.clone();
            let invalidation = client.detach(async move |client| {
                client.invalidate_written(at, offset, len, &reply).await;
                drop(patch);
            });
            unless(client.gateway.sleep(INVALIDATION_WAIT_MS), invalidation).await;
        }

        if request.ends_privileges && without_privileges(&reply.attr).is_some() {
            self.amend(without_privileges).await?;
        }
        Ok(())
    }
}

fn without_privileges(attr: &Attr) -> Option<Changes> {
    let bits = libc::S_ISUID | if attr.mode & libc::S_IXGRP == 0 { 0 } else { libc::S_ISGID };
    (attr.mode & bits != 0).then(|| Changes { mode: Some(attr.mode & !bits), ..Changes::default() })
}
