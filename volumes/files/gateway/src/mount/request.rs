//! The kernel's requests about names, attributes and opens.

use super::client::{MountClient, PendingOpen};
use super::env::{AccessMode, FileHandle, MountEnv, OpenFlags};
use super::errno::{Errno, KernelResult, errno};
use super::interrupt::{Interrupt, abort_on};
use super::state::OwnerId;
use files_protocol::{
    AclKind, Answer, Attr, AttrChanges, Body, Create, Credentials, Error, ExtendedMode, FileKind, Handle, Op,
    Reply, SetTime,
};
use std::rc::Rc;
use std::time::Duration;

/// How often a step is tried while other hosts change the file in between.
const RACES_MAX: usize = 64;
/// How long `close` waits for its locks to be released, in milliseconds. Nothing can interrupt a process that exits.
const CLOSE_WAIT_MS: u64 = 5_000;
/// Only root may see the extended attributes of this namespace.
const XATTR_TRUSTED_PREFIX: &[u8] = b"trusted.";

/// A file, and how long the kernel may use it without asking.
pub struct TimedAttr {
    pub attr: Attr,
    pub attr_timeout: Duration,
    pub name_timeout: Duration,
}

/// The result of FUSE_LOOKUP.
pub enum Lookup {
    Found(TimedAttr),
    Missing { directory: Attr, name_timeout: Duration },
}

/// The result of FUSE_OPEN.
pub struct Opened {
    pub fh: FileHandle,
    /// Reads use the page cache, with the pages of earlier opens.
    pub is_cached: bool,
}

/// The result of FUSE_CREATE.
pub struct OpenedEntry {
    pub attr: Attr,
    pub fh: FileHandle,
}

/// The caller and the file of one request.
pub struct RequestContext<E> {
    pub client: Rc<MountClient<E>>,
    pub interrupt: Rc<Interrupt>,
    pub credentials: Credentials,
    /// The caller's thread id.
    pub thread: u32,
    pub handle: Handle,
    /// The open through which the file is used, if there is one.
    pub fh: Option<FileHandle>,
}

impl<E: MountEnv> RequestContext<E> {
    /// The same request, for another open file.
    pub fn for_open(&self, handle: Handle, fh: FileHandle) -> Self {
        Self {
            client: self.client.clone(),
            interrupt: self.interrupt.clone(),
            credentials: self.credentials.clone(),
            handle,
            fh: Some(fh),
            ..*self
        }
    }

    pub async fn call(&self, op: Op) -> Answer {
        self.call_as(&self.credentials, op).await
    }

    /// The credentials must have `is_kernel_checked`, or the reply would not tell of ACLs.
    pub async fn call_as(&self, credentials: &Credentials, op: Op) -> Answer {
        if op.is_write() {
            self.interrupt.note_change();
        }
        let may_build_on_loss = op.changes_files() && self.client.is_write_back();
        if may_build_on_loss {
            self.report_lost_names()?;
            Box::pin(self.check_for_losses(&op)).await?;
        }
        let is_stat = op == Op::GetAttr;
        let is_creation = matches!(op, Op::Create(_));

        let answer = self.client.call(credentials, self.handle, self.fh, op).await;
        // A change that was under way at the loss fails by itself, and that is the group's report.
        if may_build_on_loss && answer == Err(Error::Io) {
            self.report_lost_names()?;
        }
        if let Ok(reply) = &answer {
            self.note_reply(reply, is_creation);
            for attr in reply.child.iter().chain([&reply.attr]) {
                self.client.recent_modes.observe(attr);
            }
        }
        if !matches!(answer, Err(Error::Stale)) {
            return answer;
        }

        // The file may be gone because its creation was lost.
        if !is_stat
            && self.client.buffers.borrow().has_error(self.handle)
            && self.is_misled_about(self.handle.inode)
        {
            return Err(Error::Io);
        }

        // The kernel holds FIFOs, working directories and `O_PATH` files without an open, so the leader does not keep them.
        // They answer as removed ones do on a local file system, unless the whole tree is stale.
        let root = Handle { snapshot: self.handle.snapshot, ..self.client.root };
        let root_attr = self.client.call(&self.credentials, root, None, Op::GetAttr).await?.attr;

        let last_known = self.client.inodes.get(self.handle).map(|inode| inode.attr());
        if is_stat && let Some(attr) = last_known {
            return Ok(Reply::new(Attr { links: 0, ..attr }, Body::None));
        }
        if last_known.unwrap_or(root_attr).kind == FileKind::Directory {
            return Err(Error::NotFound);
        }
        answer
    }

    pub async fn call_for_body(&self, op: Op) -> KernelResult<Body> {
        let reply = self.call(op).await.map_err(errno)?;

        // The removal of a name overtakes the reads of its file.
        if let Some(inode) = reply.child.and_then(|child| self.client.inodes.get(child.handle)) {
            inode.shrinkage.wait_until_settled(&self.client.env).await;
        }
        Ok(reply.body)
    }

    pub async fn call_for_bytes(&self, op: Op) -> KernelResult<Vec<u8>> {
        let Body::Bytes(bytes) = self.call_for_body(op).await? else { return Err(Errno::IO) };
        Ok(bytes)
    }

    pub async fn call_for_attr(&self, op: Op) -> KernelResult<TimedAttr> {
        if let Some(attr) = self.client.answer_from_buffer(self.handle, &op) {
            return Ok(self.without_timeouts(&attr));
        }

        let is_stat = op == Op::GetAttr;
        let truncates = matches!(&op, Op::SetAttr { changes, .. } if changes.size.is_some());
        if truncates && self.fh.is_none() {
            self.client.check_not_running(self.handle).await?;
        }
        let attr = self.call(op).await.map_err(errno)?.attr;

        if !truncates {
            self.prepare_attr_reply(&attr).await;
        } else if let Some(inode) = self.client.inodes.get(self.handle) {
            // The kernel always takes this size. It suspends write-back until then, which a notification would wait for.
            if !inode.is_populated.get() {
                self.extend_kernel_size(&inode, attr).await;
            }
            inode.observe(&attr);
            inode.lower_size(attr.size);
            inode.raise_size(attr.size);
            if inode.attr() == attr {
                inode.shrinkage.former_size.set(0);
            }
        }

        // A notification does not make the kernel discard the reply to a `SETATTR`.
        let attr_timeout = if is_stat { self.client.attr_timeout(&attr) } else { Duration::ZERO };
        Ok(TimedAttr { attr, attr_timeout, name_timeout: Duration::ZERO })
    }

    async fn prepare_attr_reply(&self, attr: &Attr) {
        if let Some(inode) = self.client.inodes.get(attr.handle)
            && self.client.is_open(self.client.live(attr.handle.inode))
        {
            inode.shrinkage.note_reader(self.thread);
        }
        self.client.prepare_reply(attr).await;
    }

    pub fn without_timeouts(&self, attr: &Attr) -> TimedAttr {
        TimedAttr { attr: *attr, attr_timeout: Duration::ZERO, name_timeout: Duration::ZERO }
    }

    async fn call_for_child(&self, op: Op) -> KernelResult<Attr> {
        self.call(op).await.map_err(errno)?.child.ok_or(Errno::IO)
    }

    /// Returns the directory entry that an operation finds or creates. It counts as a lookup, so it must go to the kernel.
    pub async fn call_for_entry(&self, name: &[u8], op: Op) -> KernelResult<TimedAttr> {
        let child = self.call_for_child(op).await?;
        let child = self.prepare_entry(child).await?;
        Ok(self.register_entry(name, &child))
    }

    pub async fn lookup(&self, name: &[u8]) -> KernelResult<Lookup> {
        match self.call_for_entry(name, Op::Lookup { name: name.to_vec() }).await {
            Err(Errno::NOENT) => {}
            result => return result.map(Lookup::Found),
        }

        let name_timeout = self.client.name_timeout(self.handle, name, None);
        let directory = self.client.leased_attr(self.handle).ok_or(Errno::NOENT)?;
        Ok(Lookup::Missing { directory, name_timeout })
    }

    /// Returns the attributes that the kernel can be given for a directory's entry.
    pub async fn prepare_entry(&self, mut child: Attr) -> KernelResult<Attr> {
        let handle = Handle { generation: 0, ..child.handle };
        // The attributes may lack writes that were answered before the request, and are still buffered or have landed since.
        if self.client.is_write_back() && self.client.opens_of(handle).is_writable {
            child = self.client.call(&self.credentials, handle, None, Op::GetAttr).await.map_err(errno)?.attr;
        }

        self.prepare_attr_reply(&child).await;
        Ok(child)
    }

    /// Counts an entry as a lookup. Nothing may be awaited between this and the reply.
    pub fn register_entry(&self, name: &[u8], child: &Attr) -> TimedAttr {
        self.client.inodes.count_lookup(child);
        self.client.recent_modes.observe(child);

        let name_timeout = self.client.name_timeout(self.handle, name, Some(child.handle));
        let attr_timeout = if self.client.may_keep_attr(child) { name_timeout } else { Duration::ZERO };
        TimedAttr { attr: *child, attr_timeout, name_timeout }
    }

    async fn register_opened_entry(&self, child: &Attr, open: PendingOpen<E>) -> OpenedEntry {
        self.client.prepare_reply(child).await;
        self.client.inodes.count_lookup(child);
        OpenedEntry { attr: *child, fh: open.commit() }
    }

    /// Notes an open that the leader is told of.
    fn begin_registered_open(&self, handle: Handle, flags: OpenFlags) -> PendingOpen<E> {
        let open = self.client.begin_open(handle, flags);
        self.client.mark_registered(handle);
        open
    }

    /// The names of the extended attributes that the caller may see, each followed by a zero byte.
    pub async fn list_xattrs(&self) -> KernelResult<Vec<u8>> {
        let reply = self.call(Op::ListXattrs).await.map_err(errno)?;
        let Body::Bytes(names) = reply.body else { return Err(Errno::IO) };
        let is_root = self.credentials.uid == 0;

        let mut visible = Vec::new();
        for name in names.split_inclusive(|byte| *byte == 0) {
            if is_root || !name.starts_with(XATTR_TRUSTED_PREFIX) {
                visible.extend_from_slice(name);
            }
        }

        for kind in AclKind::ALL {
            if ExtendedMode(reply.attr.mode).has_acl(kind) {
                visible.extend_from_slice(kind.xattr_name());
                visible.push(0);
            }
        }
        Ok(visible)
    }

    pub async fn open(&self, flags: OpenFlags) -> KernelResult<Opened> {
        let op = open_op(flags);
        let leased = self.client.leased_attr(self.handle).filter(|attr| attr.links > 0);
        if let Some(attr) = leased
            && !op.is_write()
            && !flags.is_direct
            && !(flags.executes && self.client.denies_writes.get())
            && !self.client.opens_of(self.handle).is_writable
        {
            let open = self.client.begin_open(self.handle, flags);
            self.client.prepare_cached_open(self.handle, open.fh, &attr).await;
            return Ok(Opened { fh: open.commit(), is_cached: true });
        }

        self.client.flush(self.handle).await;
        // Earlier opens must not depend on this one, which may be refused.
        self.client.register_opens(&[self.handle]).await;
        let open = self.begin_registered_open(self.handle, flags);

        // Nothing in a snapshot goes away by itself, so its readers need not be known.
        if self.handle.snapshot.is_none() || op.is_write() {
            let is_for_writing = op.is_write();
            let attr = self.call(op).await.map_err(errno)?.attr;
            // The descriptors from before a loss are fenced. A failed write would not do: libraries try it again at `close`.
            if is_for_writing {
                self.report_lost_names().map_err(errno)?;
            }

            self.client.reserve_executable(&attr, open.fh, flags).await?;
            self.client.prepare_reply(&attr).await;
        }
        Ok(Opened { fh: open.commit(), is_cached: false })
    }

    /// Handles the `close` of one descriptor: it hands buffered writes over, and ends the locks of their owner.
    pub async fn close(&self, owner: OwnerId) -> KernelResult<()> {
        let client = &self.client;
        let killed = self.interrupt.wait_for_kill(&client.env, self.thread);
        let flushed = abort_on(killed, client.flush(self.handle)).await;
        abort_on(client.env.sleep(CLOSE_WAIT_MS), client.unlock(self.handle, owner)).await;

        let errors = client.with_open(self.handle, self.fh, |open| {
            (open.mode != AccessMode::ReadOnly).then_some((open.write_error, open.sync_error))
        });
        let Some((unreported, error)) = errors.flatten() else { return flushed.ok_or(Errno::INTR) };

        if client.is_write_back() {
            self.note_close(unreported);
        }
        match error {
            Some(error) => Err(errno(error)),
            None => flushed.ok_or(Errno::INTR),
        }
    }

    /// Creates a file and opens it. The kernel has just found the name free, but another host may have been faster.
    pub async fn create(
        &self,
        name: &[u8],
        mode: ExtendedMode,
        flags: OpenFlags,
    ) -> KernelResult<OpenedEntry> {
        let create = Create { open: true, ..Create::new(name, FileKind::File, mode.0) };

        for _ in 0..RACES_MAX {
            match self.call_for_child(Op::Create(create.clone())).await {
                Ok(attr) => {
                    let open = self.begin_registered_open(Handle { generation: 0, ..attr.handle }, flags);
                    self.client.reserve_executable(&attr, open.fh, flags).await?;
                    return Ok(self.register_opened_entry(&attr, open).await);
                }
                Err(Errno::EXIST) if !flags.is_exclusive => {}
                Err(error) => return Err(error),
            }

            match self.open_existing(name, flags).await {
                // The other host's file is gone again.
                Err(Errno::NOENT) => {}
                result => return result,
            }
        }
        Err(Errno::STALE)
    }

    /// The kernel checks no permissions of a file that it takes for new, so the leader does. What the leader cannot decide fails with
    /// `ESTALE`, after which the kernel starts over.
    async fn open_existing(&self, name: &[u8], flags: OpenFlags) -> KernelResult<OpenedEntry> {
        let found = self.call_for_child(Op::Lookup { name: name.to_vec() }).await?;
        // An ACL may deny access to any of the caller's groups, which only the kernel is sure to know.
        if ExtendedMode(found.mode).has_acl(AclKind::Access) {
            return Err(Errno::STALE);
        }

        let handle = Handle { generation: 0, ..found.handle };
        let open = self.begin_registered_open(handle, flags);
        self.client.reserve_executable(&found, open.fh, flags).await?;

        let unchecked = Credentials { is_kernel_checked: false, ..self.credentials.clone() };
        let mut answer = self.client.call(&unchecked, handle, None, open_op(flags)).await;
        if answer.is_ok() && flags.truncates {
            let changes = AttrChanges { size: Some(0), mtime: Some(SetTime::Now), ..AttrChanges::default() };
            answer = self.client.call(&unchecked, handle, None, Op::SetAttr { changes, ctime: None }).await;
        }

        match answer {
            Ok(reply) if reply.attr.kind == FileKind::File => {
                Ok(self.register_opened_entry(&reply.attr, open).await)
            }
            Err(Error::Stale) => Err(Errno::NOENT),
            _ => Err(Errno::STALE),
        }
    }

    /// Sets attributes that depend on the present ones, by compare-and-swap on the `ctime`, and returns the result.
    pub async fn update_attr(
        &self,
        changes_for: impl Fn(&Attr) -> Option<AttrChanges>,
    ) -> KernelResult<Attr> {
        for _ in 0..RACES_MAX {
            let attr = self.call(Op::GetAttr).await.map_err(errno)?.attr;
            let Some(changes) = changes_for(&attr) else { return Ok(attr) };

            match self.call(Op::SetAttr { changes, ctime: Some(attr.ctime) }).await {
                Ok(reply) => return Ok(reply.attr),
                Err(Error::Changed) => {}
                Err(error) => return Err(errno(error)),
            }
        }
        Err(Errno::BUSY)
    }

    /// A thin pool cannot set space aside: allocation only makes the file longer. If it were refused, the C library would write
    /// each block by itself.
    pub async fn allocate(&self, offset: u64, len: u64, mode: i32) -> KernelResult<()> {
        let keeps_size = mode & libc::FALLOC_FL_KEEP_SIZE != 0;
        let op = match mode & !libc::FALLOC_FL_KEEP_SIZE {
            libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE => Op::Punch { offset, len },
            0 if !keeps_size => Op::CheckQuotas { offset, len },
            _ => return Err(Errno::OPNOTSUPP),
        };

        let reply = self.call(op).await.map_err(errno)?;
        if self.credentials.uid != 0 {
            self.drop_privileges(&reply.attr).await?;
        }
        if keeps_size {
            return Ok(());
        }

        let end = offset.saturating_add(len);
        let extension = AttrChanges { size: Some(end), ..AttrChanges::default() };
        let attr = self.update_attr(|attr| if attr.size < end { Some(extension) } else { None }).await?;

        if let Some(inode) = self.client.inodes.get(self.handle) {
            self.extend_kernel_size(&inode, attr).await;
            inode.raise_size(end);
        }
        Ok(())
    }
}

fn open_op(flags: OpenFlags) -> Op {
    let mode = flags.mode;
    let read = mode != AccessMode::WriteOnly;
    let write = mode != AccessMode::ReadOnly || flags.truncates;
    Op::Open { read, write }
}
