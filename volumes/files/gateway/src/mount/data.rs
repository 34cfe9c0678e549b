//! The kernel's reads and writes.

use super::env::MountEnv;
use super::errno::{Errno, KernelResult, errno};
use super::inodes::{FailedAppend, KernelInode};
use super::interrupt::abort_on;
use super::overlay::Patch;
use super::planted::Bug;
use super::request::RequestContext;
use super::shrinkage::PageRead;
use crate::WriteKind;
use files_protocol::{Attr, Credentials, IO_BYTES_MAX, LEADER_WRITE_BYTES_MAX, Reply, Time};
use reactor::IoBuf;
use std::rc::Rc;

/// How long a write waits for the invalidation of its pages, in milliseconds. Asynchronous writes can fill the kernel's queue
/// of background requests, and so hold up a read-ahead that the invalidation waits for.
const INVALIDATION_WAIT_MS: u64 = 1_000;
/// The most bytes that one `copy_file_range` copies.
const COPY_BYTES_MAX: u32 = 1 << 30;

/// The path that data takes through the kernel.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum IoPath {
    Direct,
    PageCache,
    /// Dirty pages of a mapping.
    WriteBack,
}

/// One FUSE_WRITE. A long system call makes several, and an asynchronous one makes them all at once.
pub struct WriteRequest {
    /// For an append, where the kernel believes that the file ends.
    pub offset: u64,
    pub bytes: Vec<u8>,
    pub path: IoPath,
    pub is_append: bool,
    /// The write has to be durable when it returns, even with write-back.
    pub is_sync: bool,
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

/// How many bytes of a request are stored, and why the rest is not.
struct Stored {
    len: u32,
    error: Option<Errno>,
}

impl Stored {
    fn into_result(self) -> KernelResult<u32> {
        match self.error {
            Some(error) if self.len == 0 => Err(error),
            _ => Ok(self.len),
        }
    }
}

impl<E: MountEnv> RequestContext<E> {
    fn begin_io(&self, path: IoPath) -> KernelResult<Rc<KernelInode>> {
        let inode = self.client.inodes.get(self.handle).ok_or(Errno::STALE)?;
        if path != IoPath::Direct {
            inode.has_pages.set(true);
            inode.is_populated.set(true);
        }
        Ok(inode)
    }

    pub async fn read(&self, offset: u64, len: u32, path: IoPath) -> KernelResult<IoBuf> {
        let inode = self.begin_io(path)?;
        let page_read = (path == IoPath::PageCache).then(|| self.begin_page_read(&inode, offset, len));
        self.client.flush(self.handle).await;
        if path == IoPath::PageCache {
            // The kernel has taken the size of this host's writes if it asks for their last page.
            if offset + u64::from(len) >= inode.written_size() {
                inode.raise_size(inode.written_size());
            }
            inode.overlay.wait_for_unpatched().await;
        }

        let read = async |credentials: &Credentials| {
            self.client.env.read(credentials, self.handle, offset, len).await
        };
        let (attr, bytes) =
            self.client.with_lease(&self.credentials, self.handle, self.fh, read).await.map_err(errno)?;

        if let Some(page_read) = page_read {
            if bytes.len() < len as usize {
                self.prepare_short_read(&inode, &page_read, &attr, len, bytes.is_empty()).await?;
            }
            inode.shrinkage.end_read(&page_read, self.client.env.now());
        }
        Ok(bytes)
    }

    fn begin_page_read(&self, inode: &KernelInode, offset: u64, len: u32) -> Rc<PageRead> {
        // This may be the kernel's second try, whose refusal the program would see.
        let is_guarded = inode.shrinkage.is_settling(&self.client.env) && !self.is_read_ahead(len);
        inode.shrinkage.note_reader(self.thread);
        inode.shrinkage.begin_read(offset, inode.size_floor(), is_guarded)
    }

    /// The page cache takes a short read for the end of the file. See `shrinkage`.
    async fn prepare_short_read(
        &self,
        inode: &Rc<KernelInode>,
        read: &PageRead,
        attr: &Attr,
        len: u32,
        is_past_the_end: bool,
    ) -> KernelResult<()> {
        let env = &self.client.env;
        let shrinkage = &inode.shrinkage;
        let is_newest = inode.observe(attr);

        let mut is_unexpected =
            is_past_the_end || attr.size < shrinkage.former_size.get().max(inode.size_floor());
        if self.client.planted.has(Bug::ShortReadAtOnce) {
            is_unexpected = false;
        }
        if is_unexpected {
            shrinkage.former_size.update(|size| size.max(inode.size_floor()));
            // A recall could not wait with this notification until the file has settled.
            self.client.invalidate_attr(self.handle.inode);
            shrinkage.wait_for_turn(env, read).await;
        }
        if is_newest || is_unexpected {
            inode.lower_size(attr.size);
        }

        if is_unexpected {
            // A page fault turns the error into `SIGBUS`, which is right only past the end.
            if self.is_read_ahead(len) || (is_past_the_end && read.may_be_overtaken()) {
                self.client.drop_refused_pages(self.handle, inode.clone());
                return Err(Errno::INTR);
            }
            shrinkage.note_short_reply(read);
        }
        if !is_past_the_end && attr.ctime == inode.attr().ctime {
            shrinkage.former_size.set(0);
        }
        Ok(())
    }

    /// The kernel interrupts only the requests that a thread waits for.
    fn is_read_ahead(&self, len: u32) -> bool {
        !self.interrupt.is_raised() && self.client.env.is_read_ahead(self.thread, len)
    }

    /// Returns how many bytes are stored.
    pub async fn write(&self, request: &WriteRequest) -> KernelResult<u32> {
        let inode = self.begin_io(request.path)?;
        self.interrupt.note_change();
        if request.path == IoPath::WriteBack {
            return Box::pin(self.write_dirty_pages(&inode, request)).await;
        }

        // If a later part overtook this one, by way of a buffer too, it would leave a hole or take its place.
        let extends = request.is_append || request.end() > inode.written_size();
        let mut turn = if extends { Some(inode.extending.lock().await) } else { None };
        let stored = match turn.as_deref_mut() {
            Some(failed) if request.is_append => self.append(&inode, request, failed).await?,
            _ => self.store(&inode, request).await.into_result()?,
        };
        drop(turn);

        if request.is_sync && self.client.is_write_back() {
            self.client.fsync(self.handle, self.fh).await.map_err(errno)?;
        }
        Ok(stored)
    }

    /// Nothing of a system call may be stored behind a part that is missing.
    async fn append(
        &self,
        inode: &KernelInode,
        request: &WriteRequest,
        failed: &mut Option<FailedAppend>,
    ) -> KernelResult<u32> {
        let stored = match failed.take() {
            Some(earlier) if earlier.next_offset == request.offset => {
                Stored { len: 0, error: Some(earlier.error) }
            }
            _ => self.store(inode, request).await,
        };

        // A short request is the last of its system call.
        if request.bytes.len() > IO_BYTES_MAX / 2 {
            *failed = stored.error.map(|error| FailedAppend { next_offset: request.end(), error });
        }
        stored.into_result()
    }

    async fn store(&self, inode: &KernelInode, request: &WriteRequest) -> Stored {
        match self.buffer(inode, request).await {
            Ok(true) => Stored { len: request.bytes.len() as u32, error: None },
            Ok(false) => Box::pin(self.write_through(inode, request)).await,
            Err(error) => Stored { len: 0, error: Some(error) },
        }
    }

    /// Returns whether the write is buffered.
    async fn buffer(&self, inode: &KernelInode, request: &WriteRequest) -> KernelResult<bool> {
        if !self.client.is_write_back() {
            return Ok(false);
        }
        if self.try_buffer(inode, request)? {
            return Ok(true);
        }

        // That makes room, and keeps the order if the write cannot be buffered at all.
        self.client.flush(self.handle).await;
        self.try_buffer(inode, request)
    }

    async fn write_dirty_pages(&self, inode: &KernelInode, request: &WriteRequest) -> KernelResult<u32> {
        let handle = self.handle;
        self.client.flush(handle).await;
        let result = if self.client.has_fenced_mapping(handle).await {
            Err(Errno::IO)
        } else {
            self.write_through(inode, request).await.into_result()
        };

        // The kernel takes the pages for clean all the same.
        if result.is_err() {
            inode.pages_ctime.set(Time::default());
            let client = self.client.clone();
            self.client.env.spawn(async move { client.drop_pages(handle).await });
        }
        result
    }

    /// Fails with the late error of an earlier write.
    fn try_buffer(&self, inode: &KernelInode, request: &WriteRequest) -> KernelResult<bool> {
        if let Some(error) =
            self.client.with_open(self.handle, self.fh, |open| open.write_error.take()).flatten()
        {
            return Err(errno(error));
        }
        self.client.check_not_fenced(self.handle, self.fh).map_err(errno)?;

        let offset = if request.is_append { None } else { Some(request.offset) };
        let is_buffered = !request.is_sync
            && !inode.has_pages.get()
            && self.client.try_buffer(self.handle, self.fh, offset, &request.bytes);
        if is_buffered {
            inode.note_written(request.end());
        }
        Ok(is_buffered)
    }

    async fn write_through(&self, inode: &KernelInode, request: &WriteRequest) -> Stored {
        let part_bytes_max = if request.is_append { LEADER_WRITE_BYTES_MAX } else { IO_BYTES_MAX };

        let mut len: u32 = 0;
        for part in request.bytes.chunks(part_bytes_max) {
            if let Err(error) = self.write_part(inode, request, request.offset + u64::from(len), part).await {
                return Stored { len, error: Some(error) };
            }
            len += part.len() as u32;
        }
        Stored { len, error: None }
    }

    /// Copies from another open file of this mount, and returns how many bytes are stored. The kernel would do that in pieces
    /// that are too small to bypass the leader.
    pub async fn copy_from(
        &self,
        source: &Self,
        source_offset: u64,
        offset: u64,
        len: u64,
    ) -> KernelResult<u32> {
        let len = len.min(COPY_BYTES_MAX.into()) as u32;
        let mut copied = 0;
        while copied < len {
            let part_len = (len - copied).min(IO_BYTES_MAX as u32);
            let bytes = source.read(source_offset + u64::from(copied), part_len, IoPath::Direct).await?;
            if bytes.is_empty() {
                break;
            }

            let request = WriteRequest {
                offset: offset + u64::from(copied),
                bytes: bytes.as_slice().to_vec(),
                path: IoPath::Direct,
                is_append: false,
                is_sync: self.client.with_open(self.handle, self.fh, |open| open.is_sync) == Some(true),
                kill_suidgid: false,
            };
            copied += self.write(&request).await?;
        }
        Ok(copied)
    }

    /// Writes some bytes of a request, and brings the kernel's size and pages in line with them.
    async fn write_part(
        &self,
        inode: &KernelInode,
        request: &WriteRequest,
        kernel_offset: u64,
        bytes: &[u8],
    ) -> KernelResult<()> {
        // An append has no offset, since only the leader knows where the file ends.
        let offset = if request.is_append { None } else { Some(kernel_offset) };
        let (reply, patch) = self.write_through_overlay(inode, request, offset, bytes).await?;
        let kernel_end = kernel_offset + bytes.len() as u64;

        match request.path {
            IoPath::Direct if self.client.opens_of(self.handle).is_readable => {
                self.extend_kernel_size(inode, reply.attr).await;
                inode.raise_size(kernel_end);
            }
            // Nobody can have the file mapped. Whoever opens it gets the size then.
            IoPath::Direct => inode.note_written(kernel_end),
            IoPath::PageCache => inode.raise_size(kernel_end),
            IoPath::WriteBack => {}
        }

        if request.bypasses_pages(inode) {
            self.invalidate_pages(offset, bytes.len() as u32, reply.clone(), patch).await;
        }

        if request.kill_suidgid {
            self.drop_privileges(&reply.attr).await?;
        }
        if request.path == IoPath::Direct {
            inode.shrinkage.wait_until_settled(&self.client.env).await;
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
    ) -> KernelResult<(Reply, Option<Rc<Patch>>)> {
        let write = async |bytes: &[u8]| {
            self.client
                .write(&self.credentials, self.handle, self.fh, offset, bytes, WriteKind::Plain)
                .await
                .map_err(errno)
        };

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

    /// Raises the kernel's size before the reply to a request that has extended the file.
    ///
    /// By itself the kernel does that only when the system call ends. That is too late for a program that maps the file after an
    /// `fstat` in between, and too little if an append has landed behind another host's.
    pub async fn extend_kernel_size(&self, inode: &KernelInode, attr: Attr) {
        if attr.size <= inode.size_floor() {
            return;
        }

        let extension = self.client.run_detached(async move |client| client.prepare_reply(&attr).await);
        abort_on(self.client.env.sleep(INVALIDATION_WAIT_MS), extension).await;
    }

    async fn invalidate_pages(&self, offset: Option<u64>, len: u32, reply: Reply, patch: Option<Rc<Patch>>) {
        let handle = self.handle;
        let invalidation = self.client.run_detached(async move |client| {
            client.invalidate_written(handle, offset, len, &reply).await;
            drop(patch);
        });
        abort_on(self.client.env.sleep(INVALIDATION_WAIT_MS), invalidation).await;
    }
}
