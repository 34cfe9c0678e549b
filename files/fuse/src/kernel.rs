//! The thread that reads the kernel's requests. It hands each to the gateway's thread, which answers it.

use crate::client::Owner;
use crate::convert::{device, errno, kind_of, when};
use crate::data::{IoPath, WriteRequest};
use crate::request::{Asked, Done, Listed, MODE_BITS, Taking};
use crate::signal::unless;
use files_protocol::{
    Body, Changes, Create, Credentials, IO_BYTES_MAX, Kind, Lock, LockKind, NAME_BYTES_MAX, Op, Removal,
    Renaming, When, XattrMode,
};
use fuser::{
    BsdFileFlags, Errno, FileAttr, FileHandle, Filesystem, FopenFlags, Generation, INodeNo, InitFlags,
    KernelConfig, LockOwner, OpenAccMode, OpenFlags, RenameFlags, ReplyAttr, ReplyCreate, ReplyData,
    ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyWrite,
    ReplyXattr, Request, RequestId, TimeOrNow, WriteFlags,
};
use reactor::backend::Poster;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::pin::Pin;
use std::time::{Duration, SystemTime};
use support_os::Stop;

/// Reads ahead, asynchronous writes and releases that may be in flight.
const BACKGROUND_MAX: u16 = 64;
/// Pause while the gateway's queue is full.
const FULL_PAUSE: Duration = Duration::from_millis(1);
/// How long `close` waits for the end of its locks, in milliseconds. Nothing can interrupt a process that exits.
const CLOSE_WAIT_MS: u64 = 5_000;
/// How long the kernel keeps names and attributes: not at all, as nothing tells it when another host changes them.
const TTL: Duration = Duration::ZERO;
/// The least that an entry takes of a listing.
const ENTRY_BYTES: usize = 32;
/// The unit of `df`.
const BLOCK_BYTES: u32 = 4096;
/// The kernel's end of a lock without end.
const LAST_BYTE: u64 = i64::MAX as u64;
/// Inode numbers are not used again while a mount lasts.
const GENERATION: Generation = Generation(0);
/// Not kept: the kernel asks for it before each write, and it would have no effect on a mount without set-user-ID.
const CAPABILITY: &[u8] = b"security.capability";
/// How the attributes of access control lists begin. Nothing would enforce them.
const SYSTEM: &[u8] = b"system.";

type Work = Box<dyn FnOnce(Asked) -> Pin<Box<dyn Future<Output = ()>>> + Send>;

/// A request with what answers it.
pub struct Job {
    pub id: RequestId,
    pub who: Credentials,
    pub about: About,
    pub work: Work,
}

/// A file, and the open through which it is used.
pub type About = (INodeNo, Option<FileHandle>);

/// What the gateway's thread is told.
pub enum Message {
    Job(Job),
    Signalled(RequestId),
    Forgotten { node: INodeNo, lookups: u64 },
    Unmounted,
}

pub struct Kernel {
    pub poster: Poster,
    /// Asked for when nobody takes messages any longer.
    pub ended: Stop,
    /// What the kernel offers, from `init` on.
    pub capabilities: InitFlags,
}

impl Kernel {
    fn post(&self, message: Message) {
        let mut message: reactor::MeshMsg = Box::new(message);
        while let Err((_, back)) = self.poster.post(message) {
            if self.ended.asked() {
                return;
            }
            message = back;
            std::thread::park_timeout(FULL_PAUSE);
        }
    }

    /// Work that no signal ends.
    fn start(&self, request: &Request, about: About, work: impl AsyncFnOnce(Asked) + Send + 'static) {
        let (uid, gid) = (request.uid().unwrap_or(u32::MAX), request.gid().unwrap_or(u32::MAX));
        let who = Credentials { uid, gid, is_checked: true, ..Credentials::default() };
        let work: Work = Box::new(|asked| Box::pin(work(asked)));
        self.post(Message::Job(Job { id: request.request_id(), who, about, work }));
    }

    /// Work that ends when its caller is killed.
    fn ask<T: 'static>(
        &self,
        request: &Request,
        about: About,
        work: impl AsyncFnOnce(&Asked) -> Done<T> + Send + 'static,
        answer: impl FnOnce(Done<T>) + Send + 'static,
    ) {
        let thread = request.pid();
        self.start(request, about, async move |asked| {
            let killed = asked.signal.fatal(&asked.client.gateway, thread);
            answer(unless(killed, work(&asked)).await.unwrap_or(Err(Errno::EINTR)));
        });
    }

    fn change(&self, request: &Request, node: INodeNo, op: Op, reply: ReplyEmpty) {
        self.ask(request, (node, None), async |asked| asked.body(op).await, empty(reply));
    }

    fn make(&self, request: &Request, parent: INodeNo, create: Create, reply: ReplyEntry) {
        self.ask(request, (parent, None), async |asked| asked.entry(Op::Create(create)).await, entry(reply));
    }

    fn take_lock(
        &self,
        request: &Request,
        about: About,
        owner: Owner,
        lock: Lock,
        how: Taking,
        reply: ReplyEmpty,
    ) {
        self.ask(request, about, async move |asked| asked.lock(owner, lock, how).await, empty(reply));
    }
}

/// What answers with the result, or with the error.
macro_rules! answer {
    ($reply:ident, |$result:pat_param| $send:expr) => {
        move |done| match done {
            Ok($result) => $send,
            Err(error) => $reply.error(error),
        }
    };
}

fn empty<T>(reply: ReplyEmpty) -> impl FnOnce(Done<T>) + Send {
    answer!(reply, |_| reply.ok())
}

fn entry(reply: ReplyEntry) -> impl FnOnce(Done<FileAttr>) + Send {
    answer!(reply, |attr| reply.entry_with_ttls(&TTL, &TTL, &attr, GENERATION))
}

fn attributes(reply: ReplyAttr) -> impl FnOnce(Done<FileAttr>) + Send {
    answer!(reply, |attr| reply.attr(&TTL, &attr))
}

/// With no room at all, the caller wants to know how much it needs.
fn xattr(reply: ReplyXattr, room: u32) -> impl FnOnce(Done<Vec<u8>>) + Send {
    answer!(reply, |bytes| match bytes.len() as u32 {
        len if room == 0 => reply.size(len),
        len if len > room => reply.error(Errno::ERANGE),
        _ => reply.data(&bytes),
    })
}

/// Files bypass the page cache. It pads a file that another host extends or truncates with zeroes, and cuts writes at its pages, so
/// that another host's bytes could get into an appended line. But before Linux 6.6 only a cached file can have a shared mapping.
fn caching(capabilities: InitFlags, flags: OpenFlags) -> FopenFlags {
    let can_be_mapped = flags.acc_mode() != OpenAccMode::O_WRONLY;
    if can_be_mapped && !capabilities.contains(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP) {
        FopenFlags::empty()
    } else {
        FopenFlags::FOPEN_DIRECT_IO
    }
}

fn lock_of(owner: LockOwner, kind: i32, first: u64, last: u64, pid: u32) -> Lock {
    let kind = match kind {
        libc::F_RDLCK => LockKind::Read,
        libc::F_WRLCK => LockKind::Write,
        _ => LockKind::None,
    };
    Owner(owner.0).lock(kind, first, if last >= LAST_BYTE { u64::MAX } else { last }, pid)
}

fn bytes(name: &OsStr) -> Vec<u8> {
    name.as_bytes().to_vec()
}

impl Filesystem for Kernel {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        self.capabilities = config.capabilities();

        let needed =
            InitFlags::FUSE_POSIX_LOCKS | InitFlags::FUSE_FLOCK_LOCKS | InitFlags::FUSE_AUTO_INVAL_DATA;
        let welcome = InitFlags::FUSE_ASYNC_DIO
            | InitFlags::FUSE_PARALLEL_DIROPS
            | InitFlags::FUSE_CACHE_SYMLINKS
            | InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP;
        let lacks = |what: &dyn std::fmt::Debug| std::io::Error::other(format!("this kernel lacks {what:?}"));
        config.add_capabilities(needed | (welcome & config.capabilities())).map_err(|flags| lacks(&flags))?;
        config.set_max_write(IO_BYTES_MAX as u32).map_err(|_| lacks(&"large writes"))?;
        config.set_max_background(BACKGROUND_MAX).map(drop).map_err(|_| lacks(&"background requests"))
    }

    fn destroy(&self) {
        self.post(Message::Unmounted);
    }

    fn interrupt(&self, _: &Request, id: RequestId) -> Done<()> {
        self.post(Message::Signalled(id));
        Ok(())
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let op = Op::Lookup { name: bytes(name) };
        self.ask(request, (parent, None), async |asked| asked.entry(op).await, entry(reply));
    }

    fn forget(&self, _: &Request, node: INodeNo, lookups: u64) {
        self.post(Message::Forgotten { node, lookups });
    }

    fn getattr(&self, request: &Request, node: INodeNo, file: Option<FileHandle>, reply: ReplyAttr) {
        self.ask(request, (node, file), async |asked| asked.attr(Op::GetAttr).await, attributes(reply));
    }

    fn setattr(
        &self,
        request: &Request,
        node: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        atime: Option<TimeOrNow>,
        mtime: Option<TimeOrNow>,
        _: Option<SystemTime>,
        file: Option<FileHandle>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<BsdFileFlags>,
        _: bool,
        reply: ReplyAttr,
    ) {
        // The kernel leaves the time of a truncation to us.
        let (atime, mtime) = (atime.map(when), mtime.map(when).or(size.map(|_| When::Now)));
        let changes = Changes { mode: mode.map(|mode| mode & MODE_BITS), uid, gid, size, atime, mtime };
        let op = Op::SetAttr { changes, ctime: None };
        self.ask(request, (node, file), async |asked| asked.attr(op).await, attributes(reply));
    }

    fn readlink(&self, request: &Request, node: INodeNo, reply: ReplyData) {
        let answer = answer!(reply, |target| reply.data(Vec::as_slice(&target)));
        self.ask(request, (node, None), async |asked| asked.bytes(Op::ReadLink).await, answer);
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        _: u32,
        rdev: u32,
        _: fuser::Owner,
        reply: ReplyEntry,
    ) {
        let create = Create::new(name.as_bytes(), kind_of(mode), mode & MODE_BITS);
        self.make(request, parent, Create { device: device(rdev), ..create }, reply);
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        _: u32,
        _: fuser::Owner,
        reply: ReplyEntry,
    ) {
        self.make(request, parent, Create::new(name.as_bytes(), Kind::Directory, mode & MODE_BITS), reply);
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        _: fuser::Owner,
        reply: ReplyEntry,
    ) {
        let create = Create::new(name.as_bytes(), Kind::Symlink, 0o777);
        self.make(request, parent, Create { target: bytes(target.as_os_str()), ..create }, reply);
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.change(request, parent, Op::Remove { name: bytes(name), what: Removal::File }, reply);
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.change(request, parent, Op::Remove { name: bytes(name), what: Removal::Directory }, reply);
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
            RenameFlags::RENAME_NOREPLACE => Renaming::NoReplace,
            RenameFlags::RENAME_EXCHANGE => Renaming::Exchange,
            _ if flags.is_empty() => Renaming::Replace,
            _ => return reply.error(Errno::EINVAL),
        };
        let (name, to_name) = (bytes(name), bytes(to_name));
        let work = async move |asked: &Asked| {
            asked.body(Op::Rename { name, to: asked.handle(to), to_name, how }).await
        };
        self.ask(request, (parent, None), work, empty(reply));
    }

    fn link(&self, request: &Request, node: INodeNo, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let name = bytes(name);
        let work = async move |asked: &Asked| asked.entry(Op::Link { name, file: asked.handle(node) }).await;
        self.ask(request, (parent, None), work, entry(reply));
    }

    fn open(&self, request: &Request, node: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        let live = caching(self.capabilities, flags);
        let work = async move |asked: &Asked| {
            // Nothing changes in a snapshot.
            let caching = if asked.at.snapshot.is_some() { FopenFlags::empty() } else { live };
            Ok((asked.open(flags).await?, caching))
        };
        self.ask(request, (node, None), work, answer!(reply, |(file, caching)| reply.opened(file, caching)));
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        _: u32,
        flags: i32,
        _: bool,
        _: fuser::Owner,
        reply: ReplyCreate,
    ) {
        let name = bytes(name);
        let flags = OpenFlags(flags);
        let caching = caching(self.capabilities, flags);
        let answer = answer!(reply, |(attr, file)| {
            reply.created_with_ttls(&TTL, &TTL, &attr, GENERATION, file, caching);
        });
        self.ask(request, (parent, None), async move |asked| asked.create(&name, mode, flags).await, answer);
    }

    fn read(
        &self,
        request: &Request,
        node: INodeNo,
        file: FileHandle,
        offset: u64,
        len: u32,
        _: OpenFlags,
        owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let answer = answer!(reply, |data| reply.data(reactor::IoBuf::as_slice(&data)));
        let work = async move |asked: &Asked| asked.read(offset, len, IoPath::of(owner)).await;
        self.ask(request, (node, Some(file)), work, answer);
    }

    fn write(
        &self,
        request: &Request,
        node: INodeNo,
        file: FileHandle,
        offset: u64,
        data: &[u8],
        how: WriteFlags,
        flags: OpenFlags,
        owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let is_write_back = how.contains(WriteFlags::FUSE_WRITE_CACHE);
        let write = WriteRequest {
            offset,
            bytes: data.to_vec(),
            path: if is_write_back { IoPath::WriteBack } else { IoPath::of(owner) },
            // Mapped pages have their place, however the file was opened.
            is_append: flags.0 & libc::O_APPEND != 0 && !is_write_back,
            ends_privileges: how.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID),
        };

        let thread = request.pid();
        self.start(request, (node, Some(file)), async move |asked| {
            let killed = asked.signal.fatal(&asked.client.gateway, thread);
            match unless(killed, asked.write(&write)).await {
                Some(Ok(len)) => reply.written(len),
                Some(Err(error)) => reply.error(error),
                None => {
                    asked.client.abandon_write(asked.at);
                    reply.error(Errno::EINTR);
                }
            }
        });
    }

    fn flush(&self, request: &Request, node: INodeNo, _: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
        self.start(request, (node, None), async move |Asked { client, at, .. }| {
            unless(client.gateway.sleep(CLOSE_WAIT_MS), client.unlock(at, Owner(owner.0))).await;
            reply.ok();
        });
    }

    fn release(
        &self,
        request: &Request,
        node: INodeNo,
        file: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        self.start(request, (node, None), async move |asked| {
            // No program waits for this, and it takes a place among the background requests that the unlock's write-back needs.
            reply.ok();
            asked.client.release(asked.at, file).await;
        });
    }

    /// Every change is durable before its answer.
    fn fsync(&self, request: &Request, node: INodeNo, file: FileHandle, _: bool, reply: ReplyEmpty) {
        let work = async |asked: &Asked| asked.client.usable(asked.at, asked.through).map_err(errno);
        self.ask(request, (node, Some(file)), work, empty(reply));
    }

    fn fsyncdir(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        reply.ok();
    }

    fn readdir(
        &self,
        request: &Request,
        node: INodeNo,
        _: FileHandle,
        cookie: u64,
        mut reply: ReplyDirectory,
    ) {
        let most = reply.remaining_capacity() / ENTRY_BYTES;
        let answer = answer!(reply, |all| {
            let mut is_full = |(cookie, name, attr): Listed| {
                reply.add(attr.ino, cookie, attr.kind, OsStr::from_bytes(&name))
            };
            Vec::into_iter(all).any(&mut is_full);
            reply.ok();
        });
        self.ask(request, (node, None), async move |asked| asked.list(cookie, most).await, answer);
    }

    fn statfs(&self, request: &Request, node: INodeNo, reply: ReplyStatfs) {
        let answer = answer!(reply, |body| {
            let Body::Space(space) = body else { return reply.error(Errno::EIO) };
            let block = u64::from(BLOCK_BYTES);
            let (used, free) = (space.used_bytes.div_ceil(block), space.free_bytes / block);
            let (files, name) = (space.files.saturating_add(space.free_files), NAME_BYTES_MAX as u32);
            reply.statfs(used + free, free, free, files, space.free_files, BLOCK_BYTES, name, BLOCK_BYTES);
        });
        self.ask(request, (node, None), async |asked| asked.body(Op::Space).await, answer);
    }

    fn setxattr(
        &self,
        request: &Request,
        node: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: i32,
        _: u32,
        reply: ReplyEmpty,
    ) {
        let (name, value) = (bytes(name), value.to_vec());
        let mode = match flags {
            _ if name == CAPABILITY || name.starts_with(SYSTEM) => return reply.error(Errno::EOPNOTSUPP),
            0 => XattrMode::Any,
            libc::XATTR_CREATE => XattrMode::Create,
            libc::XATTR_REPLACE => XattrMode::Replace,
            _ => return reply.error(Errno::EINVAL),
        };
        self.change(request, node, Op::SetXattr { name, value, mode }, reply);
    }

    fn getxattr(&self, request: &Request, node: INodeNo, name: &OsStr, room: u32, reply: ReplyXattr) {
        match bytes(name) {
            name if name == CAPABILITY => reply.error(Errno::ENODATA),
            name if name.starts_with(SYSTEM) => reply.error(Errno::EOPNOTSUPP),
            name => {
                let work = async |asked: &Asked| asked.bytes(Op::GetXattr { name }).await;
                self.ask(request, (node, None), work, xattr(reply, room));
            }
        }
    }

    fn listxattr(&self, request: &Request, node: INodeNo, room: u32, reply: ReplyXattr) {
        let work = async |asked: &Asked| {
            let names = asked.bytes(Op::ListXattrs).await?;
            let is_seen = |name: &&[u8]| asked.who.uid == 0 || !name.starts_with(b"trusted.");
            Ok(names.split_inclusive(|byte| *byte == 0).filter(is_seen).flatten().copied().collect())
        };
        self.ask(request, (node, None), work, xattr(reply, room));
    }

    fn removexattr(&self, request: &Request, node: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.change(request, node, Op::RemoveXattr { name: bytes(name) }, reply);
    }

    fn getlk(
        &self,
        request: &Request,
        node: INodeNo,
        file: FileHandle,
        owner: LockOwner,
        first: u64,
        last: u64,
        kind: i32,
        pid: u32,
        reply: ReplyLock,
    ) {
        let lock = lock_of(owner, kind, first, last, pid);
        let answer = answer!(reply, |found| match found {
            Some(Lock { kind, first, last, pid, .. }) => {
                let kind = if kind == LockKind::Read { libc::F_RDLCK } else { libc::F_WRLCK };
                reply.locked(first.min(LAST_BYTE), last.min(LAST_BYTE), kind, pid);
            }
            None => reply.locked(first, last, libc::F_UNLCK, 0),
        });
        self.ask(request, (node, Some(file)), async |asked| asked.test_lock(lock).await, answer);
    }

    fn setlk(
        &self,
        request: &Request,
        node: INodeNo,
        file: FileHandle,
        owner: LockOwner,
        first: u64,
        last: u64,
        kind: i32,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let (lock, how) = (lock_of(owner, kind, first, last, pid), Taking { waits, is_flock: false });
        self.take_lock(request, (node, Some(file)), Owner(owner.0), lock, how, reply);
    }

    fn flock(
        &self,
        request: &Request,
        node: INodeNo,
        file: FileHandle,
        owner: LockOwner,
        kind: i32,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let (lock, how) = (lock_of(owner, kind, 0, u64::MAX, pid), Taking { waits, is_flock: true });
        self.take_lock(request, (node, Some(file)), Owner(owner.0), lock, how, reply);
    }

    fn fallocate(
        &self,
        request: &Request,
        node: INodeNo,
        file: FileHandle,
        offset: u64,
        len: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let work = async move |asked: &Asked| asked.allocate(offset, len, mode).await;
        self.ask(request, (node, Some(file)), work, empty(reply));
    }

    fn lseek(
        &self,
        request: &Request,
        node: INodeNo,
        file: FileHandle,
        offset: i64,
        whence: i32,
        reply: ReplyLseek,
    ) {
        let Ok(offset) = u64::try_from(offset) else { return reply.error(Errno::ENXIO) };
        let op = Op::Seek { offset, hole: whence == libc::SEEK_HOLE };
        let answer = answer!(reply, |body| match body {
            Body::Offset(offset) => reply.offset(offset as i64),
            _ => reply.error(Errno::EIO),
        });
        self.ask(request, (node, Some(file)), async |asked| asked.body(op).await, answer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_can_be_mapped_is_cached_only_where_the_kernel_needs_that() {
        let is_direct = |kernel, flags| caching(kernel, OpenFlags(flags)) == FopenFlags::FOPEN_DIRECT_IO;

        for flags in [libc::O_RDONLY, libc::O_RDWR, libc::O_RDWR | libc::O_APPEND] {
            assert!(is_direct(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP, flags));
            assert!(!is_direct(InitFlags::empty(), flags));
        }
        assert!(is_direct(InitFlags::empty(), libc::O_WRONLY | libc::O_APPEND));
    }
}
