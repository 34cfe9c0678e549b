//! The inodes that the kernel knows, from their lookup to their `FORGET`.

use super::errno::Errno;
use super::overlay::Overlay;
use super::shrinkage::Shrinkage;
use files_protocol::{Attr, Handle, Time};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::Mutex;

/// A part of a long append that was not stored whole.
#[derive(Clone, Copy)]
pub struct FailedAppend {
    /// The offset that the kernel gives to the next part of the same system call.
    pub next_offset: u64,
    pub error: Errno,
}

/// What the kernel has of one inode.
pub struct KernelInode {
    lookups: Cell<u64>,
    /// The newest attributes that the leader has sent.
    attr: Cell<Attr>,
    /// The file's last byte as of those attributes, if this mount has written it.
    pub last_byte: Cell<Option<u8>>,
    /// The kernel's size of the file is at least this. It discards attributes that race with others, so a reply with attributes
    /// can lower this bound, but never raises it.
    size_floor: Cell<u64>,
    /// The same, once the system calls have ended whose writes were answered.
    written_size: Cell<u64>,
    /// The page cache has been used since the file was last closed.
    pub has_pages: Cell<bool>,
    /// The page cache has been used since all pages were last dropped, so there may be some, and they may be dirty.
    pub is_populated: Cell<bool>,
    /// No cached page is older than this `ctime`.
    pub pages_ctime: Cell<Time>,
    /// Held while the kernel's cache is brought up to date.
    pub refreshing: Arc<Mutex<()>>,
    /// Held by a write that extends the file. The mutex is fair, so these keep the kernel's order.
    pub extending: Mutex<Option<FailedAppend>>,
    pub overlay: Overlay,
    pub shrinkage: Shrinkage,
}

impl KernelInode {
    fn new(attr: Attr) -> Self {
        Self {
            lookups: Cell::new(0),
            attr: Cell::new(attr),
            last_byte: Cell::new(None),
            size_floor: Cell::new(attr.size),
            written_size: Cell::new(attr.size),
            has_pages: Cell::new(false),
            is_populated: Cell::new(false),
            pages_ctime: Cell::new(attr.ctime),
            refreshing: Arc::default(),
            extending: Mutex::default(),
            overlay: Overlay::default(),
            shrinkage: Shrinkage::default(),
        }
    }

    pub fn attr(&self) -> Attr {
        self.attr.get()
    }

    /// Keeps these attributes unless newer ones are known, and returns whether it has.
    pub fn observe(&self, attr: &Attr) -> bool {
        let is_newest = attr.ctime >= self.attr().ctime;
        let (older, newer) =
            if is_newest { (self.attr().size, attr.size) } else { (attr.size, self.attr().size) };
        if newer < older {
            self.shrinkage.former_size.update(|size| size.max(older));
        }

        if is_newest && self.attr.replace(*attr) != *attr {
            self.last_byte.set(None);
        }
        is_newest
    }

    /// Notes that changes were lost, so that attributes with an older `ctime` are the newest, and no page is current.
    pub fn forget_version(&self) {
        self.attr.set(Attr { ctime: Time::default(), ..self.attr() });
        self.pages_ctime.set(Time::default());
        self.last_byte.set(None);
    }

    pub fn size_floor(&self) -> u64 {
        self.size_floor.get()
    }

    /// Notes that the kernel may take this size.
    pub fn lower_size(&self, size: u64) {
        self.size_floor.set(self.size_floor().min(size));
        self.written_size.set(self.written_size().min(size));
    }

    /// Notes that the kernel is sure to take this size, unless it has a larger one.
    pub fn raise_size(&self, size: u64) {
        self.size_floor.set(self.size_floor().max(size));
        self.note_written(size);
    }

    pub fn written_size(&self) -> u64 {
        self.written_size.get()
    }

    /// Notes that the kernel takes this size when a write's system call ends, unless it has a larger one.
    pub fn note_written(&self, end: u64) {
        self.written_size.set(self.written_size().max(end));
    }
}

/// The inodes, by the numbers of their handles. The kernel's inode cache bounds them.
/// The root is never looked up, and is not among them.
#[derive(Default)]
pub struct InodeTable(RefCell<BTreeMap<u64, Rc<KernelInode>>>);

impl InodeTable {
    pub fn get(&self, handle: Handle) -> Option<Rc<KernelInode>> {
        self.0.borrow().get(&handle.file_id()).cloned()
    }

    /// Counts a reply that gives the kernel a directory entry. Nothing may be awaited between this and the reply.
    pub fn count_lookup(&self, attr: &Attr) {
        let mut inodes = self.0.borrow_mut();
        let inode = inodes.entry(attr.handle.file_id()).or_insert_with(|| Rc::new(KernelInode::new(*attr)));
        inode.lookups.set(inode.lookups.get() + 1);
    }

    pub fn forget(&self, handle: Handle, lookups: u64) {
        let Some(inode) = self.get(handle) else { return };

        inode.lookups.set(inode.lookups.get().saturating_sub(lookups));
        if inode.lookups.get() == 0 {
            self.0.borrow_mut().remove(&handle.file_id());
        }
    }
}
