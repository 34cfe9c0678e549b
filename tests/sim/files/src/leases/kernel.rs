//! A model of the requests into which Linux turns system calls.

use super::clock::LONG_PREEMPTION_MS_MAX;
use super::env::{Mount, SimEnv};
use super::handle_of;
use super::name_cache::Dentry;
use super::page_cache::{ALL_PAGES, CachedInode, PAGE_BYTES, Page};
use super::tree::FIRST_MODE;
use files_gateway::mount::*;
use files_protocol::*;
use reactor::Mono;
use std::cell::Cell;
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;

/// The pages of one request for read-ahead, and how many of those are made at once.
const READ_AHEAD_PAGES: u64 = 3;
const READ_AHEAD_REQUESTS: u64 = 2;
/// How long a page stays dirty at most.
const DIRTY_MS_MAX: u64 = 3_000;

/// Boxing keeps the futures of programs small.
type Syscall<'a, T = ()> = Pin<Box<dyn Future<Output = KernelResult<T>> + 'a>>;

#[derive(Clone)]
pub struct Process {
    pub mount: Mount,
    pub pid: u32,
}

impl Process {
    fn request(&self, handle: Handle, fh: Option<FileHandle>) -> RequestContext<SimEnv> {
        RequestContext {
            client: self.mount.clone(),
            interrupt: Rc::default(),
            credentials: kernel_credentials(),
            thread: self.pid,
            handle,
            fh,
        }
    }

    fn forget_name(&self, directory: Handle, name: &[u8]) {
        self.mount.env.names.borrow_mut().forget(directory, name);
    }

    pub fn change(&self, directory: Handle, op: Op) -> Syscall<'_> {
        Box::pin(async move {
            let inode = self.mount.env.cached(directory);
            while inode.is_changing.replace(true) {
                self.mount.env.sleep(1).await;
            }

            let result = self.request(directory, None).call_for_body(op.clone()).await;
            if let Some(name) = op.changed_name() {
                self.forget_name(directory, name);
            }
            if let Op::Rename { to, to_name, .. } = &op {
                self.forget_name(*to, to_name);
            }

            inode.is_changing.set(false);
            result.map(drop)
        })
    }

    pub fn lookup<'a>(&'a self, directory: Handle, name: &'a str) -> Syscall<'a, Option<Handle>> {
        Box::pin(async move {
            let env = &self.mount.env;
            if let Some(dentry) = env.names.borrow().get(directory, name, env.now()) {
                env.count("names that a kernel has cached");
                return Ok(dentry.file);
            }

            let version = env.names.borrow().version;
            let (attr, timeout) = match self.request(directory, None).lookup(name.as_bytes()).await {
                Ok(Lookup::Found(file)) => (Some(file.attr), file.name_timeout),
                Ok(Lookup::Missing { name_timeout, .. }) => (None, name_timeout),
                Err(Errno::NOENT) => return Ok(None),
                Err(error) => return Err(error),
            };

            let file = attr.map(|attr| handle_of(attr.handle.inode));
            if !timeout.is_zero() {
                // The timeout starts when the program runs again.
                let start = env.now().plus_ms(env.clock.below(LONG_PREEMPTION_MS_MAX));
                let until = start.plus_ns(timeout.as_nanos() as u64);
                env.names.borrow_mut().insert(version, directory, name, Dentry { file, until });
            }

            // With this version only an inode that is new takes the attributes.
            if let Some(attr) = attr {
                env.cached(attr.handle).take_attr(&env.clock, 0, &attr, Mono(0)).await;
            }
            Ok(file)
        })
    }

    /// Makes a directory unless it exists.
    pub async fn mkdir(&self, parent: Handle, name: &str) -> KernelResult<Handle> {
        let create = Create::new(name.as_bytes(), FileKind::Directory, FIRST_MODE);
        match self.change(parent, Op::Create(create)).await {
            Ok(()) | Err(Errno::EXIST) => self.lookup(parent, name).await?.ok_or(Errno::NOENT),
            Err(error) => Err(error),
        }
    }

    pub fn create<'a>(&'a self, directory: Handle, name: &'a str) -> Syscall<'a, Rc<File>> {
        Box::pin(async move {
            let flags = OpenFlags { mode: AccessMode::WriteOnly, ..OpenFlags::default() };
            let entry = self
                .request(directory, None)
                .create(name.as_bytes(), ExtendedMode(FIRST_MODE), flags)
                .await?;
            self.forget_name(directory, name.as_bytes());

            let file =
                self.file(handle_of(entry.attr.handle.inode), Opened { fh: entry.fh, is_cached: false });
            file.inode.take_attr(&self.mount.env.clock, 0, &entry.attr, Mono(0)).await;
            Ok(file)
        })
    }

    pub fn open<'a>(&'a self, directory: Handle, name: &'a str, mode: AccessMode) -> Syscall<'a, Rc<File>> {
        Box::pin(async move {
            loop {
                let handle = self.lookup(directory, name).await?.ok_or(Errno::NOENT)?;
                let file =
                    match self.request(handle, None).open(OpenFlags { mode, ..OpenFlags::default() }).await {
                        Err(Errno::STALE) => {
                            self.forget_name(directory, name.as_bytes());
                            continue;
                        }
                        opened => self.file(handle, opened?),
                    };

                if !file.opened.is_cached {
                    file.inode.invalidate_pages(&self.mount.env.clock, ALL_PAGES).await;
                }
                return Ok(file);
            }
        })
    }

    fn file(&self, handle: Handle, opened: Opened) -> Rc<File> {
        let inode = self.mount.env.cached(handle);
        Rc::new(File { process: self.clone(), handle, opened, inode, write_back_error: Cell::new(None) })
    }
}

/// An open file description. It is released in the background.
pub struct File {
    process: Process,
    handle: Handle,
    opened: Opened,
    inode: Rc<CachedInode>,
    write_back_error: Cell<Option<Errno>>,
}

impl Drop for File {
    fn drop(&mut self) {
        let request = self.request();
        let fh = self.opened.fh;
        self.env().spawn(async move { request.client.release(request.handle, fh).await });
    }
}

impl File {
    fn env(&self) -> &SimEnv {
        &self.process.mount.env
    }

    fn request(&self) -> RequestContext<SimEnv> {
        self.process.request(self.handle, Some(self.opened.fh))
    }

    async fn revalidate(&self) -> KernelResult<()> {
        let clock = &self.env().clock;
        if clock.now() < self.inode.attr_until.get() {
            return Ok(());
        }

        let version = self.inode.attr_version.get();
        let reply = self.request().call_for_attr(Op::GetAttr).await?;
        clock.preempt().await;

        let until = clock.now().plus_ns(reply.attr_timeout.as_nanos() as u64);
        self.inode.take_attr(clock, version, &reply.attr, until).await;
        Ok(())
    }

    pub fn read<'a>(self: &'a Rc<Self>, offset: u64, len: u32) -> Syscall<'a, Vec<u8>> {
        Box::pin(async move {
            if !self.opened.is_cached {
                return Ok(self.request().read(offset, len, IoPath::Direct).await?.as_slice().to_vec());
            }
            self.revalidate().await?;

            let end = || self.inode.size.get().min(offset + u64::from(len));
            let mut bytes = Vec::new();
            let mut position = offset;
            while position < end() {
                let page = self.uptodate_page(position / PAGE_BYTES).await?;
                let rest = page.iter().skip((position % PAGE_BYTES) as usize);
                bytes.extend(rest.take(end().saturating_sub(position) as usize));
                position = offset + bytes.len() as u64;
            }
            Ok(bytes)
        })
    }

    async fn uptodate_page(self: &Rc<Self>, index: u64) -> KernelResult<Vec<u8>> {
        loop {
            if matches!(self.inode.page(index), None | Some(Page::NotUptodate)) {
                self.env().clock.preempt_if_overloaded().await;
            }

            match self.inode.page(index) {
                Some(Page::Clean(bytes) | Page::Dirty(bytes)) => return Ok(bytes),
                Some(Page::Locked) => {
                    self.env().in_disk_sleep.borrow_mut().insert(self.process.pid);
                    self.env().sleep(1).await;
                    self.env().in_disk_sleep.borrow_mut().remove(&self.process.pid);
                }
                None if index * PAGE_BYTES < self.inode.size.get() => self.read_ahead(index),
                None | Some(Page::NotUptodate) => self.read_pages(index..index + 1).await?,
            }
        }
    }

    fn read_ahead(self: &Rc<Self>, mut start: u64) {
        for _ in 0..READ_AHEAD_REQUESTS {
            let limit = self.inode.size.get().div_ceil(PAGE_BYTES).min(start + READ_AHEAD_PAGES);
            let end = (start..limit).find(|index| self.inode.page(*index).is_some()).unwrap_or(limit);
            if start < end {
                let read = self.read_pages(start..end);
                // Nobody hears of the error of a read-ahead.
                self.env().spawn(async move { _ = read.await });
            }
            start = end;
        }
    }

    fn read_pages(self: &Rc<Self>, pages: Range<u64>) -> Syscall<'static> {
        pages.clone().for_each(|index| self.inode.set_page(index, Page::Locked));
        let version = self.inode.attr_version.get();

        let file = self.clone();
        Box::pin(async move {
            let len = (pages.end - pages.start) * PAGE_BYTES;
            file.env().clock.preempt().await;
            let reply = file.request().read(pages.start * PAGE_BYTES, len as u32, IoPath::PageCache).await;
            file.env().clock.preempt().await;

            file.inode.end_read(pages, version, reply.as_ref().ok().map(|bytes| bytes.as_slice()));
            reply.map(drop)
        })
    }

    fn send(&self, offset: Option<u64>, bytes: Vec<u8>, path: IoPath) -> Syscall<'_, u64> {
        let is_append = offset.is_none();
        let offset = offset.unwrap_or(self.inode.size.get());
        let write = WriteRequest { offset, bytes, path, is_append, is_sync: false, kill_suidgid: false };
        Box::pin(async move { Ok(offset + u64::from(self.request().write(&write).await?)) })
    }

    /// Without an offset the bytes are appended.
    pub async fn write(&self, offset: Option<u64>, bytes: Vec<u8>) -> KernelResult<()> {
        let end = self.send(offset, bytes, IoPath::Direct).await?;
        self.inode.note_written(end);
        Ok(())
    }

    /// Replaces the first page through a shared mapping.
    pub async fn store(self: &Rc<Self>, bytes: Vec<u8>) -> KernelResult<()> {
        self.uptodate_page(0).await?;
        self.inode.set_page(0, Page::Dirty(bytes));

        let file = self.clone();
        let due = self.env().now().plus_ms(self.env().clock.below(DIRTY_MS_MAX));
        self.env().spawn(async move {
            while matches!(file.inode.page(0), Some(Page::Dirty(_))) {
                if due <= file.env().now() || file.inode.needs_write_back.take() {
                    return file.write_back().await;
                }
                file.env().sleep(1).await;
            }
        });
        Ok(())
    }

    /// A page is clean afterwards, even if its write has failed.
    async fn write_back(&self) {
        while self.inode.page(0) == Some(Page::Locked) {
            self.env().sleep(1).await;
        }
        let Some(Page::Dirty(bytes)) = self.inode.page(0) else { return };

        self.inode.set_page(0, Page::Locked);
        if let Err(error) = self.send(Some(0), bytes.clone(), IoPath::WriteBack).await {
            self.write_back_error.set(Some(error));
        }
        self.inode.set_page(0, Page::Clean(bytes));
    }

    pub fn truncate(&self, size: u64) -> Syscall<'_> {
        self.set_attr(AttrChanges { size: Some(size), mtime: Some(SetTime::Now), ..AttrChanges::default() })
    }

    pub fn stat(&self) -> Syscall<'_, Attr> {
        Box::pin(async move { Ok(self.request().call_for_attr(Op::GetAttr).await?.attr) })
    }

    pub fn set_attr(&self, changes: AttrChanges) -> Syscall<'_> {
        Box::pin(async move {
            let reply = self.request().call_for_attr(Op::SetAttr { changes, ctime: None }).await?;
            self.inode.take_attr(&self.env().clock, u64::MAX, &reply.attr, Mono(0)).await;
            Ok(())
        })
    }

    pub fn flock(&self, waits: bool) -> Syscall<'_> {
        let owner = OwnerId(self.opened.fh.0);
        let lock = owner.lock(LockKind::Write, 0, u64::MAX, self.process.pid);
        Box::pin(
            async move { self.request().set_lock(&LockRequest { owner, lock, waits, is_flock: true }).await },
        )
    }

    pub fn fsync(&self) -> Syscall<'_> {
        Box::pin(async move {
            self.write_back().await;
            self.write_back_error.take().map_or(Ok(()), Err)?;
            self.process.mount.fsync(self.handle, Some(self.opened.fh)).await.map_err(errno)
        })
    }

    pub fn close(self: Rc<Self>) -> Syscall<'static> {
        Box::pin(async move {
            self.write_back().await;
            self.request().close(OwnerId(0)).await
        })
    }
}
