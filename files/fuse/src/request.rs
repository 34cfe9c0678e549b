//! One request of the kernel, on the gateway's thread: those that take more than one operation.

use crate::client::{Client, Owner};
use crate::convert::errno;
use crate::signal::{Signal, unless};
use files_protocol::{
    Answer, Attr, Body, Changes, Create, Credentials, ENTRIES_MAX, Error, Files, Handle, Kind, Lock,
    LockKind, Op, Reply, When,
};
use fuser::{Errno, FileAttr, FileHandle, INodeNo, OpenAccMode, OpenFlags};
use std::rc::Rc;

/// First and longest pause before a lock that somebody else has is asked for again, in milliseconds.
const LOCK_PAUSE_MS: (u64, u64) = (2, 200);
/// How often a step is tried while other hosts change the file in between.
const RACES_MAX: usize = 64;
/// What `mode` has beside the sort of file.
pub const MODE_BITS: u32 = 0o7777;

pub type Done<T> = Result<T, Errno>;

/// How a lock is taken.
#[derive(Clone, Copy)]
pub struct Taking {
    pub waits: bool,
    pub is_flock: bool,
}

/// A name in a listing, after the place where the listing goes on.
pub type Listed = (u64, Vec<u8>, FileAttr);

/// Who asks, and about what.
pub struct Asked {
    pub client: Rc<Client>,
    pub signal: Rc<Signal>,
    pub who: Credentials,
    pub at: Handle,
    pub through: Option<FileHandle>,
}

impl Asked {
    async fn call(&self, op: Op) -> Answer {
        if op.changes() {
            self.signal.note_change();
        }
        let is_stat = op == Op::GetAttr;

        let answer = self.client.call(&self.who, self.at, self.through, op).await;
        if !matches!(answer, Err(Error::Stale)) {
            return answer;
        }

        // The kernel holds FIFOs, working directories and `O_PATH` files without an open, so the leader does not keep them.
        // They answer as removed ones do on a local file system, unless the whole tree is stale.
        let root = Handle { snapshot: self.at.snapshot, ..self.client.nodes.root };
        let root = self.client.call(&self.who, root, None, Op::GetAttr).await?.attr;
        match self.client.inodes.get(self.at).map(|inode| inode.attr()) {
            Some(last) if is_stat => Ok(Reply::new(Attr { links: 0, ..last }, Body::None)),
            last if last.unwrap_or(root).kind == Kind::Directory => Err(Error::NotFound),
            _ => answer,
        }
    }

    pub async fn body(&self, op: Op) -> Done<Body> {
        Ok(self.call(op).await.map_err(errno)?.body)
    }

    pub async fn bytes(&self, op: Op) -> Done<Vec<u8>> {
        let Body::Bytes(bytes) = self.body(op).await? else { return Err(Errno::EIO) };
        Ok(bytes)
    }

    pub async fn attr(&self, op: Op) -> Done<FileAttr> {
        let truncates = matches!(&op, Op::SetAttr { changes, .. } if changes.size.is_some());
        let attr = self.call(op).await.map_err(errno)?.attr;

        if !truncates {
            self.client.prepare_reply(&attr).await;
        } else if let Some(inode) = self.client.inodes.get(self.at) {
            // The kernel always takes this size. It suspends write-back until then, so a notification could wait for ever.
            inode.observe(&attr);
            inode.lower_size(attr.size);
            inode.raise_size(attr.size);
        }
        Ok(self.client.nodes.stat(&attr))
    }

    async fn child(&self, op: Op) -> Done<Attr> {
        self.call(op).await.map_err(errno)?.child.ok_or(Errno::EIO)
    }

    /// The directory entry that an operation finds or makes. It must go to the kernel.
    pub async fn entry(&self, op: Op) -> Done<FileAttr> {
        let child = self.child(op).await?;
        Ok(self.register(&child).await)
    }

    async fn register(&self, child: &Attr) -> FileAttr {
        self.client.prepare_reply(child).await;
        self.client.inodes.count_lookup(child);
        self.client.nodes.stat(child)
    }

    pub fn handle(&self, node: INodeNo) -> Handle {
        self.client.nodes.handle(node)
    }

    /// At most `most` names after this place, and `.` and `..` where they are due.
    pub async fn list(&self, cookie: u64, most: usize) -> Done<Vec<Listed>> {
        let op = Op::List { cookie, most: most.clamp(1, ENTRIES_MAX as usize) as u32 };
        let reply = self.call(op).await.map_err(errno)?;
        let Body::Entries { entries, .. } = reply.body else { return Err(Errno::EIO) };
        let dots = [(1, b".".to_vec(), reply.attr), (2, b"..".to_vec(), reply.child.unwrap_or(reply.attr))];
        let entries = entries.into_iter().map(|entry| (entry.cookie, entry.name, entry.attr));
        let all = dots.into_iter().filter(|dot| dot.0 > cookie).chain(entries);
        Ok(all.map(|(cookie, name, attr)| (cookie, name, self.client.nodes.stat(&attr))).collect())
    }

    pub async fn open(&self, flags: OpenFlags) -> Done<FileHandle> {
        let opening = self.client.opening(self.at, flags.acc_mode());
        match open_op(flags) {
            // Nothing in a snapshot goes away by itself.
            Op::Open { write: false, .. } if self.at.snapshot.is_some() => {}
            op => {
                let attr = self.call(op).await.map_err(errno)?.attr;
                self.client.prepare_reply(&attr).await;
            }
        }
        Ok(opening.keep())
    }

    /// Makes a file and opens it. The kernel has just found the name free, but another host may have been faster.
    pub async fn create(&self, name: &[u8], mode: u32, flags: OpenFlags) -> Done<(FileAttr, FileHandle)> {
        let create = Create { open: true, ..Create::new(name, Kind::File, mode & MODE_BITS) };
        for _ in 0..RACES_MAX {
            let opened = match self.child(Op::Create(create.clone())).await {
                Ok(attr) => {
                    let opening =
                        self.client.opening(Handle { generation: 0, ..attr.handle }, flags.acc_mode());
                    Ok((self.register(&attr).await, opening.keep()))
                }
                Err(Errno::EEXIST) if flags.0 & libc::O_EXCL == 0 => self.open_existing(name, flags).await,
                Err(error) => return Err(error),
            };
            if !matches!(opened, Err(Errno::ENOENT)) {
                return opened;
            }
        }
        Err(Errno::ESTALE)
    }

    /// The kernel checks no permissions of a file that it takes for new, so the leader does. What that cannot decide is `ESTALE`,
    /// after which the kernel starts over.
    async fn open_existing(&self, name: &[u8], flags: OpenFlags) -> Done<(FileAttr, FileHandle)> {
        let found = self.child(Op::Lookup { name: name.to_vec() }).await?;
        let at = Handle { generation: 0, ..found.handle };
        let opening = self.client.opening(at, flags.acc_mode());

        let who = Credentials { is_checked: false, ..self.who.clone() };
        let changes = Changes { size: Some(0), mtime: Some(When::Now), ..Changes::default() };
        let mut answer = self.client.call(&who, at, None, open_op(flags)).await;
        if answer.is_ok() && flags.0 & libc::O_TRUNC != 0 {
            answer = self.client.call(&who, at, None, Op::SetAttr { changes, ctime: None }).await;
        }
        match answer {
            Ok(reply) if reply.attr.kind == Kind::File => {
                Ok((self.register(&reply.attr).await, opening.keep()))
            }
            Err(Error::Stale) => Err(Errno::ENOENT),
            _ => Err(Errno::ESTALE),
        }
    }

    /// Sets attributes that depend on the present ones.
    pub async fn amend(&self, wanted: impl Fn(&Attr) -> Option<Changes>) -> Done<()> {
        for _ in 0..RACES_MAX {
            let attr = self.call(Op::GetAttr).await.map_err(errno)?.attr;
            let Some(changes) = wanted(&attr) else { return Ok(()) };
            match self.call(Op::SetAttr { changes, ctime: Some(attr.ctime) }).await {
                Err(Error::Changed) => {}
                answer => return answer.map(drop).map_err(errno),
            }
        }
        Err(Errno::EBUSY)
    }

    /// A thin pool cannot set space aside: allocation only makes the file longer. If it were refused, the C library would write
    /// each block by itself.
    pub async fn allocate(&self, offset: u64, len: u64, mode: i32) -> Done<()> {
        let keeps_size = mode & libc::FALLOC_FL_KEEP_SIZE != 0;
        match mode & !libc::FALLOC_FL_KEEP_SIZE {
            libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE => {
                self.body(Op::Punch { offset, len }).await?;
            }
            0 if !keeps_size => {}
            _ => return Err(Errno::EOPNOTSUPP),
        }
        let end = offset.saturating_add(len);
        let longer =
            |attr: &Attr| (attr.size < end).then(|| Changes { size: Some(end), ..Changes::default() });
        if !keeps_size {
            self.amend(longer).await?;
            if let Some(inode) = self.client.inodes.get(self.at) {
                inode.raise_size(end);
            }
        }
        Ok(())
    }

    /// The lock that is in the way. The process of another host has no number here.
    pub async fn test_lock(&self, lock: Lock) -> Done<Option<Lock>> {
        if self.at.snapshot.is_some() {
            return Ok(None);
        }
        let test = async |who: &Credentials| {
            let body = self.client.gateway.call(who, self.at, Op::TestLock(lock.clone())).await?.body;
            let Body::Conflict(held) = body else { return Ok(None) };
            Ok(Some(Lock {
                pid: if who.client == Some(held.client) { held.lock.pid } else { 0 },
                ..held.lock
            }))
        };
        self.client.leased(&self.who, self.at, self.through, test).await.map_err(errno)
    }

    /// Takes, changes or ends a lock. Any signal ends the wait for one.
    pub async fn lock(&self, owner: Owner, lock: Lock, how: Taking) -> Done<()> {
        let (client, at, through) = (&self.client, self.at, self.through.ok_or(Errno::EBADF)?);
        if at.snapshot.is_some() {
            return if lock.kind == LockKind::Write { Err(Errno::EROFS) } else { Ok(()) };
        }

        self.signal.note_change();
        if (lock.kind, lock.first, lock.last) == (LockKind::None, 0, u64::MAX) {
            client.unlock(at, owner).await;
            return Ok(());
        }
        if lock.kind != LockKind::Write && client.may_hold_exclusive(at, owner) {
            client.finish_writes().await;
        }

        let attempt = async |who: &Credentials| {
            client.note_lock(at, owner, through, LockKind::None);
            client.gateway.call(who, at, Op::Lock { lock: lock.clone(), reclaim: false }).await
        };
        let (mut pause_ms, longest_ms) = LOCK_PAUSE_MS;
        let locked = loop {
            match client.leased(&self.who, at, self.through, attempt).await {
                Ok(Reply { body: Body::Conflict(_), .. }) => {}
                Ok(reply) => break reply.attr,
                Err(Error::TooMany) => return Err(Errno::ENOLCK),
                Err(error) => return Err(errno(error)),
            }
            // As on a local file system: two that both turn a shared lock into an exclusive one would wait for each other.
            if how.is_flock && pause_ms == LOCK_PAUSE_MS.0 {
                client.unlock(at, owner).await;
            }
            if !how.waits {
                return Err(Errno::EAGAIN);
            }
            unless(self.signal.any(), client.gateway.sleep(pause_ms)).await.ok_or(Errno::EINTR)?;
            pause_ms = (pause_ms * 2).min(longest_ms);
        };

        client.note_lock(at, owner, through, lock.kind);
        if lock.kind != LockKind::None {
            client.revalidate_after_lock(&locked).await;
        }
        Ok(())
    }
}

fn open_op(flags: OpenFlags) -> Op {
    let mode = flags.acc_mode();
    let write = mode != OpenAccMode::O_RDONLY || flags.0 & libc::O_TRUNC != 0;
    Op::Open { read: mode != OpenAccMode::O_WRONLY, write }
}
