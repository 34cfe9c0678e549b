//! The thread that reads the kernel's requests. It hands each to the gateway's thread, which answers it.

use crate::convert::{
    NodeIds, OFFSET_MAX, creation_mode, decode_dev, from_time_or_now, is_sync, kind_of, open_flags,
    to_fuse_errno,
};
use crate::env::RequestContext;
use crate::mount_point::{XATTR_NAME_CACHING, XATTR_NAME_SYNC};
use crate::reply::{self, FuseResult};
use files_gateway::mount::{
    self, IoPath, KernelResult, LockRequest, Opened, OwnerId, WriteRequest, abort_on, errno,
};
use files_protocol::{
    AclKind, AttrChanges, Create, Credentials, FileKind, IO_BYTES_MAX, Lock, LockKind, Op, RemoveMode,
    RenameMode, SetTime, XattrMode,
};
use fuser::{
    CopyFileRangeFlags, Errno, FallocateFlags, FileHandle, FileType, Filesystem, FopenFlags, INodeNo,
    InitFlags, KernelConfig, LockOwner, LockType, Mode, OpenAccMode, OpenFlags, RenameFlags, ReplyAttr,
    ReplyCopyFileRange, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry,
    ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr, Request, RequestId,
    SecurityContext, SetAttr, Whence, WriteFlags, XattrFlags,
};
use reactor::IoBuf;
use reactor::backend::Poster;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::pin::Pin;
use std::time::Duration;
use support_os::Stop;

/// The most read-aheads, asynchronous writes and releases in flight.
const BACKGROUND_MAX: u16 = 64;
const QUEUE_FULL_PAUSE: Duration = Duration::from_millis(1);
/// How long an unmount waits for the last changes to be durable, in milliseconds: longer than a takeover lasts.
const SYNC_WAIT_MS: u64 = 15_000;
/// Stands for the user or group of a request that names none.
const FUSE_INVALID_UIDGID: u32 = u32::MAX;
/// This attribute is not stored: the kernel asks for it before each write, and it would have no effect on a `nosuid` mount.
const XATTR_NAME_CAPS: &[u8] = b"security.capability";
/// This namespace is refused except for POSIX ACLs, since nothing would enforce the other kinds.
const XATTR_SYSTEM_PREFIX: &[u8] = b"system.";

type Handler = Box<dyn FnOnce(RequestContext) -> Pin<Box<dyn Future<Output = ()>>> + Send>;

/// A request, with the handler that executes and answers it.
pub struct Job {
    pub id: RequestId,
    pub credentials: Credentials,
    pub thread: u32,
    pub target: Target,
    pub handler: Handler,
}

/// The file of a request, and the open through which it is used.
pub struct Target {
    pub node: INodeNo,
    pub fh: Option<mount::FileHandle>,
}

impl Target {
    fn new(node: INodeNo, fh: Option<FileHandle>) -> Self {
        Self { node, fh: fh.map(|fh| mount::FileHandle(fh.0)) }
    }

    fn node(node: INodeNo) -> Self {
        Self { node, fh: None }
    }

    fn open(node: INodeNo, fh: FileHandle) -> Self {
        Self::new(node, Some(fh))
    }
}

/// A message to the gateway's thread.
pub enum Message {
    Job(Job),
    Interrupt(RequestId),
    Forget { node: INodeNo, lookups: u64 },
    Unmounted,
}

pub struct RequestReader {
    pub poster: Poster,
    pub nodes: NodeIds,
    /// This stop is requested when the gateway's thread takes no more messages.
    pub ended: Stop,
    /// What the kernel offers. This is empty until `init`.
    pub capabilities: InitFlags,
    pub caching_option: &'static str,
}

impl RequestReader {
    fn post(&self, message: Message) {
        let mut message: reactor::MeshMsg = Box::new(message);
        while let Err((_, rejected)) = self.poster.post(message) {
            if self.ended.is_requested() {
                return;
            }

            message = rejected;
            std::thread::park_timeout(QUEUE_FULL_PAUSE);
        }
    }

    /// Runs `work` on the gateway's thread. No signal ends it, and it sends its own reply.
    fn spawn(
        &self,
        request: &Request,
        target: Target,
        work: impl AsyncFnOnce(RequestContext) + Send + 'static,
    ) {
        let credentials = Credentials {
            uid: request.uid().unwrap_or(FUSE_INVALID_UIDGID),
            gid: request.gid().unwrap_or(FUSE_INVALID_UIDGID),
            is_kernel_checked: true,
            ..Credentials::default()
        };

        let handler: Handler = Box::new(|cx| Box::pin(work(cx)));
        self.post(Message::Job(Job {
            id: request.request_id(),
            credentials,
            thread: request.pid(),
            target,
            handler,
        }));
    }

    /// Runs `work` on the gateway's thread, and passes its result to `respond`. If the caller is killed first, that result is `EINTR`.
    fn spawn_killable<T: 'static>(
        &self,
        request: &Request,
        target: Target,
        work: impl AsyncFnOnce(&RequestContext) -> KernelResult<T> + Send + 'static,
        respond: impl FnOnce(FuseResult<T>) + Send + 'static,
    ) {
        let thread = request.pid();
        self.spawn(request, target, async move |cx| {
            let killed = cx.interrupt.wait_for_kill(&cx.client.env, thread);
            let result = abort_on(killed, work(&cx)).await;
            respond(result.unwrap_or(Err(mount::Errno::INTR)).map_err(to_fuse_errno));
        });
    }

    /// Like `spawn_killable`, for work that may still land after its caller was killed.
    fn spawn_write(
        &self,
        request: &Request,
        target: Target,
        work: impl AsyncFnOnce(&RequestContext) -> KernelResult<u32> + Send + 'static,
        respond: impl FnOnce(FuseResult<u32>) + Send + 'static,
    ) {
        self.spawn(request, target, async move |cx| {
            let killed = cx.interrupt.wait_for_kill(&cx.client.env, cx.thread);
            let result = abort_on(killed, work(&cx)).await;
            if result.is_none() {
                cx.client.abandon_write(cx.handle);
            }
            respond(result.unwrap_or(Err(mount::Errno::INTR)).map_err(to_fuse_errno));
        });
    }

    fn spawn_fsync(&self, request: &Request, target: Target, reply: ReplyEmpty) {
        let work = async |cx: &RequestContext| cx.client.fsync(cx.handle, cx.fh).await.map_err(errno);
        self.spawn_killable(request, target, work, reply::empty(reply));
    }

    fn spawn_change(&self, request: &Request, node: INodeNo, op: Op, reply: ReplyEmpty) {
        let work = async |cx: &RequestContext| cx.call_for_body(op).await;
        self.spawn_killable(request, Target::node(node), work, reply::empty(reply));
    }

    fn spawn_create(&self, request: &Request, parent: INodeNo, create: Create, reply: ReplyEntry) {
        let work =
            async |cx: &RequestContext| cx.call_for_entry(&create.name.clone(), Op::Create(create)).await;
        self.spawn_killable(request, Target::node(parent), work, reply::entry(reply, self.nodes));
    }

    fn spawn_set_acl(
        &self,
        request: &Request,
        node: INodeNo,
        kind: AclKind,
        value: Option<Vec<u8>>,
        reply: ReplyEmpty,
    ) {
        let work = async move |cx: &RequestContext| cx.set_acl(kind, value).await;
        self.spawn_killable(request, Target::node(node), work, reply::empty(reply));
    }

    fn spawn_lock(&self, request: &Request, target: Target, lock: LockRequest, reply: ReplyEmpty) {
        let work = async move |cx: &RequestContext| cx.set_lock(&lock).await;
        self.spawn_killable(request, target, work, reply::empty(reply));
    }
}

fn kernel_lacks(feature: impl std::fmt::Debug) -> std::io::Error {
    std::io::Error::other(format!("this kernel lacks {feature:?}"))
}

/// Files that change bypass the page cache. It pads a file that another host extends or truncates with zeroes, and cuts writes at its pages, so
/// that another host's bytes could get into an appended line. But before Linux 6.6 only a cached file can have a shared mapping.
fn cache_flags(capabilities: InitFlags, flags: OpenFlags) -> FopenFlags {
    let can_be_mapped = flags.acc_mode() != OpenAccMode::O_WRONLY;
    if can_be_mapped && !capabilities.contains(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP) {
        FopenFlags::empty()
    } else {
        FopenFlags::FOPEN_DIRECT_IO
    }
}

fn lock_of(owner: LockOwner, kind: LockType, first: u64, last: u64, pid: u32) -> Lock {
    let kind = match kind {
        LockType::Read => LockKind::Read,
        LockType::Write => LockKind::Write,
        LockType::Unlock => LockKind::None,
    };
    let last = if last >= OFFSET_MAX { u64::MAX } else { last };

    OwnerId(owner.0).lock(kind, first, last, pid)
}

/// The kernel names a lock owner only in direct I/O.
fn io_path(owner: Option<LockOwner>) -> IoPath {
    if owner.is_some() { IoPath::Direct } else { IoPath::PageCache }
}

fn bytes(name: &OsStr) -> Vec<u8> {
    name.as_bytes().to_vec()
}

impl Filesystem for RequestReader {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        self.capabilities = config.capabilities();

        let needed = InitFlags::FUSE_POSIX_LOCKS
            | InitFlags::FUSE_FLOCK_LOCKS
            | InitFlags::FUSE_AUTO_INVAL_DATA
            | InitFlags::FUSE_POSIX_ACL
            | InitFlags::FUSE_DONT_MASK;
        let optional = InitFlags::FUSE_ASYNC_DIO
            | InitFlags::FUSE_PARALLEL_DIROPS
            | InitFlags::FUSE_DO_READDIRPLUS
            | InitFlags::FUSE_READDIRPLUS_AUTO
            | InitFlags::FUSE_CACHE_SYMLINKS
            | InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP;

        config.add_capabilities(needed | (optional & config.capabilities())).map_err(kernel_lacks)?;
        config.set_max_write(IO_BYTES_MAX as u32).map_err(|_| kernel_lacks("large writes"))?;
        config.set_max_background(BACKGROUND_MAX).map_err(|_| kernel_lacks("background requests"))?;
        Ok(())
    }

    fn destroy(&self) {
        self.post(Message::Unmounted);
    }

    fn interrupt(&self, _: &Request, id: RequestId) -> FuseResult<()> {
        self.post(Message::Interrupt(id));
        Ok(())
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let name = bytes(name);
        let work = async move |cx: &RequestContext| cx.lookup(&name).await;
        self.spawn_killable(request, Target::node(parent), work, reply::lookup(reply, self.nodes));
    }

    fn forget(&self, _: &Request, node: INodeNo, lookups: u64) {
        self.post(Message::Forget { node, lookups });
    }

    fn getattr(&self, request: &Request, node: INodeNo, fh: Option<FileHandle>, reply: ReplyAttr) {
        let work = async |cx: &RequestContext| cx.call_for_attr(Op::GetAttr).await;
        self.spawn_killable(request, Target::new(node, fh), work, reply::attr(reply, self.nodes));
    }

    fn setattr(
        &self,
        request: &Request,
        node: INodeNo,
        SetAttr { mode, uid, gid, size, atime, mtime, .. }: SetAttr,
        fh: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let atime = atime.map(from_time_or_now);
        let mut mtime = mtime.map(from_time_or_now);
        // The kernel leaves the time of a truncation to us.
        if size.is_some() && mtime.is_none() {
            mtime = Some(SetTime::Now);
        }

        let changes = AttrChanges { mode: mode.map(|mode| mode.bits().into()), uid, gid, size, atime, mtime };
        let op = Op::SetAttr { changes, ctime: None };
        let work = async |cx: &RequestContext| cx.call_for_attr(op).await;
        self.spawn_killable(request, Target::new(node, fh), work, reply::attr(reply, self.nodes));
    }

    fn readlink(&self, request: &Request, node: INodeNo, reply: ReplyData) {
        let work = async |cx: &RequestContext| cx.call_for_bytes(Op::ReadLink).await;
        let respond = move |result: FuseResult<Vec<u8>>| match result {
            Ok(target) => reply.data(&target),
            Err(error) => reply.error(error),
        };
        self.spawn_killable(request, Target::node(node), work, respond);
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        rdev: u32,
        _: fuser::Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let create = Create::new(name.as_bytes(), kind_of(kind), creation_mode(mode, umask).0);
        self.spawn_create(request, parent, Create { device: decode_dev(rdev), ..create }, reply);
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        _: fuser::Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        self.spawn_create(
            request,
            parent,
            Create::new(name.as_bytes(), FileKind::Directory, creation_mode(mode, umask).0),
            reply,
        );
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        _: fuser::Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let create = Create::new(name.as_bytes(), FileKind::Symlink, 0o777);
        self.spawn_create(request, parent, Create { target: bytes(target.as_os_str()), ..create }, reply);
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.spawn_change(request, parent, Op::Remove { name: bytes(name), mode: RemoveMode::File }, reply);
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.spawn_change(
            request,
            parent,
            Op::Remove { name: bytes(name), mode: RemoveMode::Directory },
            reply,
        );
    }

    fn rename(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        to: INodeNo,
        to_name: &OsStr,
        flags: RenameFlags,
        _: Option<fuser::Owner>,
        reply: ReplyEmpty,
    ) {
        let how = match flags {
            RenameFlags::RENAME_NOREPLACE => RenameMode::NoReplace,
            RenameFlags::RENAME_EXCHANGE => RenameMode::Exchange,
            _ if flags.is_empty() => RenameMode::Replace,
            _ => return reply.error(Errno::EINVAL),
        };

        let name = bytes(name);
        let to_name = bytes(to_name);
        let work = async move |cx: &RequestContext| {
            cx.call_for_body(Op::Rename { name, to: cx.client.env.nodes.handle(to), to_name, mode: how })
                .await
        };
        self.spawn_killable(request, Target::node(parent), work, reply::empty(reply));
    }

    fn link(&self, request: &Request, node: INodeNo, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let name = bytes(name);
        let work = async move |cx: &RequestContext| {
            cx.call_for_entry(&name, Op::Link { name: name.clone(), file: cx.client.env.nodes.handle(node) })
                .await
        };
        self.spawn_killable(request, Target::node(parent), work, reply::entry(reply, self.nodes));
    }

    fn open(&self, request: &Request, node: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        let live_flags = cache_flags(self.capabilities, flags);
        let work = async move |cx: &RequestContext| {
            let Opened { fh, is_cached } = cx.open(open_flags(flags)).await?;
            if is_cached {
                return Ok((fh, FopenFlags::FOPEN_KEEP_CACHE));
            }

            // Nothing changes in a snapshot, so its files can use the page cache.
            let cache_flags = if cx.handle.snapshot.is_some() { FopenFlags::empty() } else { live_flags };
            Ok((fh, cache_flags))
        };

        let respond = move |result: FuseResult<_>| match result {
            Ok((mount::FileHandle(fh), cache_flags)) => reply.opened(FileHandle(fh), cache_flags),
            Err(error) => reply.error(error),
        };
        self.spawn_killable(request, Target::node(node), work, respond);
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _: bool,
        _: fuser::Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let name = bytes(name);
        let mode = creation_mode(mode, umask);
        let respond = reply::created(reply, self.nodes, cache_flags(self.capabilities, flags));

        let work = async move |cx: &RequestContext| cx.create(&name, mode, open_flags(flags)).await;
        self.spawn_killable(request, Target::node(parent), work, respond);
    }

    fn read(
        &self,
        request: &Request,
        node: INodeNo,
        fh: FileHandle,
        offset: u64,
        len: u32,
        _: OpenFlags,
        owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let work = async move |cx: &RequestContext| cx.read(offset, len, io_path(owner)).await;
        let respond = move |result: FuseResult<IoBuf>| match result {
            Ok(data) => reply.data(data.as_slice()),
            Err(error) => reply.error(error),
        };
        self.spawn_killable(request, Target::open(node, fh), work, respond);
    }

    fn write(
        &self,
        request: &Request,
        node: INodeNo,
        fh: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let is_write_back = write_flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        let write = WriteRequest {
            offset,
            bytes: data.to_vec(),
            path: if is_write_back { IoPath::WriteBack } else { io_path(owner) },
            // Mapped pages are written at their own offset, however the file was opened.
            is_append: flags.0 & libc::O_APPEND != 0 && !is_write_back,
            is_sync: is_sync(flags) && !is_write_back,
            kill_suidgid: write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID),
        };

        let work = async move |cx: &RequestContext| cx.write(&write).await;
        self.spawn_write(request, Target::open(node, fh), work, reply::written(reply));
    }

    fn copy_file_range(
        &self,
        request: &Request,
        source: INodeNo,
        source_fh: FileHandle,
        source_offset: u64,
        node: INodeNo,
        fh: FileHandle,
        offset: u64,
        len: u64,
        _: CopyFileRangeFlags,
        reply: ReplyCopyFileRange,
    ) {
        let work = async move |cx: &RequestContext| {
            let source = cx.for_open(cx.client.env.nodes.handle(source), mount::FileHandle(source_fh.0));
            cx.copy_from(&source, source_offset, offset, len).await
        };
        self.spawn_write(request, Target::open(node, fh), work, reply::copied(reply));
    }

    fn flush(&self, request: &Request, node: INodeNo, fh: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
        self.spawn(request, Target::open(node, fh), async move |cx| {
            reply::empty(reply)(cx.close(OwnerId(owner.0)).await.map_err(to_fuse_errno));
        });
    }

    fn release(
        &self,
        request: &Request,
        node: INodeNo,
        fh: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        self.spawn(request, Target::node(node), async move |cx| {
            // No program waits for this, and it takes a place among the background requests that the unlock's write-back needs.
            reply.ok();
            cx.client.release(cx.handle, mount::FileHandle(fh.0)).await;
        });
    }

    fn fsync(&self, request: &Request, node: INodeNo, fh: FileHandle, _: bool, reply: ReplyEmpty) {
        self.spawn_fsync(request, Target::open(node, fh), reply);
    }

    fn fsyncdir(&self, request: &Request, node: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.spawn_fsync(request, Target::node(node), reply);
    }

    fn readdir(&self, request: &Request, node: INodeNo, _: FileHandle, cookie: u64, reply: ReplyDirectory) {
        let buffer_bytes = reply.remaining_capacity();
        let work = async move |cx: &RequestContext| cx.readdir(cookie, buffer_bytes).await;
        self.spawn_killable(request, Target::node(node), work, reply::directory(reply, self.nodes));
    }

    fn readdirplus(
        &self,
        request: &Request,
        node: INodeNo,
        _: FileHandle,
        cookie: u64,
        reply: ReplyDirectoryPlus,
    ) {
        let buffer_bytes = reply.remaining_capacity();
        let work = async move |cx: &RequestContext| cx.readdir_plus(cookie, buffer_bytes).await;
        self.spawn_killable(request, Target::node(node), work, reply::directory_plus(reply, self.nodes));
    }

    fn statfs(&self, request: &Request, node: INodeNo, reply: ReplyStatfs) {
        let work = async |cx: &RequestContext| cx.call_for_body(Op::Space).await;
        self.spawn_killable(request, Target::node(node), work, reply::statfs(reply));
    }

    fn setxattr(
        &self,
        request: &Request,
        node: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _position: u32,
        _kill_sgid: bool,
        reply: ReplyEmpty,
    ) {
        let name = bytes(name);
        if let Some(kind) = AclKind::of_xattr(&name) {
            return self.spawn_set_acl(request, node, kind, Some(value.to_vec()), reply);
        }
        if name == XATTR_NAME_CAPS || name.starts_with(XATTR_SYSTEM_PREFIX) {
            return reply.error(Errno::EOPNOTSUPP);
        }

        let mode = match flags {
            XattrFlags::XATTR_CREATE => XattrMode::Create,
            XattrFlags::XATTR_REPLACE => XattrMode::Replace,
            _ if flags.is_empty() => XattrMode::Any,
            _ => return reply.error(Errno::EINVAL),
        };
        self.spawn_change(request, node, Op::SetXattr { name, value: value.to_vec(), mode }, reply);
    }

    fn getxattr(&self, request: &Request, node: INodeNo, name: &OsStr, buffer_size: u32, reply: ReplyXattr) {
        let name = bytes(name);
        if name == XATTR_NAME_CAPS {
            return reply.error(Errno::ENODATA);
        }
        if name == XATTR_NAME_CACHING.as_bytes() {
            return reply::xattr(reply, buffer_size)(Ok(self.caching_option.into()));
        }
        if name == XATTR_NAME_SYNC.as_bytes() {
            let work = async |cx: &RequestContext| match abort_on(
                cx.client.env.gateway.sleep(SYNC_WAIT_MS),
                cx.client.sync_all(),
            )
            .await
            {
                // Nothing can be saved of a file system that is gone.
                Some(Ok(()) | Err(files_protocol::Error::Stale)) => Ok(Vec::new()),
                _ => Err(mount::Errno::TIMEDOUT),
            };
            return self.spawn_killable(request, Target::node(node), work, reply::xattr(reply, buffer_size));
        }
        if name.starts_with(XATTR_SYSTEM_PREFIX) && AclKind::of_xattr(&name).is_none() {
            return reply.error(Errno::EOPNOTSUPP);
        }

        let work = async |cx: &RequestContext| cx.get_xattr(name).await;
        self.spawn_killable(request, Target::node(node), work, reply::xattr(reply, buffer_size));
    }

    fn listxattr(&self, request: &Request, node: INodeNo, buffer_size: u32, reply: ReplyXattr) {
        let work = async |cx: &RequestContext| cx.list_xattrs().await;
        self.spawn_killable(request, Target::node(node), work, reply::xattr(reply, buffer_size));
    }

    fn removexattr(&self, request: &Request, node: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        if let Some(kind) = AclKind::of_xattr(name.as_bytes()) {
            return self.spawn_set_acl(request, node, kind, None, reply);
        }
        self.spawn_change(request, node, Op::RemoveXattr { name: bytes(name) }, reply);
    }

    fn getlk(
        &self,
        request: &Request,
        node: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        first: u64,
        last: u64,
        kind: LockType,
        reply: ReplyLock,
    ) {
        // A test of a lock names no process.
        let lock = lock_of(owner, kind, first, last, 0);
        let work = async |cx: &RequestContext| cx.test_lock(lock).await;
        self.spawn_killable(request, Target::open(node, fh), work, reply::conflict(reply, first, last));
    }

    fn setlk(
        &self,
        request: &Request,
        node: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        first: u64,
        last: u64,
        kind: LockType,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let lock = LockRequest {
            owner: OwnerId(owner.0),
            lock: lock_of(owner, kind, first, last, pid),
            waits,
            is_flock: false,
        };
        self.spawn_lock(request, Target::open(node, fh), lock, reply);
    }

    fn flock(
        &self,
        request: &Request,
        node: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        kind: LockType,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let lock = LockRequest {
            owner: OwnerId(owner.0),
            lock: lock_of(owner, kind, 0, u64::MAX, pid),
            waits,
            is_flock: true,
        };
        self.spawn_lock(request, Target::open(node, fh), lock, reply);
    }

    fn fallocate(
        &self,
        request: &Request,
        node: INodeNo,
        fh: FileHandle,
        offset: u64,
        len: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let work = async move |cx: &RequestContext| cx.allocate(offset, len, mode.bits()).await;
        self.spawn_killable(request, Target::open(node, fh), work, reply::empty(reply));
    }

    fn lseek(
        &self,
        request: &Request,
        node: INodeNo,
        fh: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        let op = Op::Seek { offset, hole: whence == Whence::Hole };
        let work = async |cx: &RequestContext| cx.call_for_body(op).await;
        self.spawn_killable(request, Target::open(node, fh), work, reply::offset(reply));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_can_be_mapped_is_cached_only_where_the_kernel_needs_that() {
        let is_direct = |kernel, flags| cache_flags(kernel, OpenFlags(flags)) == FopenFlags::FOPEN_DIRECT_IO;

        for flags in [libc::O_RDONLY, libc::O_RDWR, libc::O_RDWR | libc::O_APPEND] {
            assert!(is_direct(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP, flags));
            assert!(!is_direct(InitFlags::empty(), flags));
        }
        assert!(is_direct(InitFlags::empty(), libc::O_WRONLY | libc::O_APPEND));
    }
}
