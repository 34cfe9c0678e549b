//! The pages that are written during a migration, which QEMU has to copy again.

use super::{VhostError, failed};
use crate::memory::Mapping;
use std::cell::{Cell, RefCell};
use std::fs::File;
use std::sync::atomic::{AtomicU8, Ordering};

/// Bytes that a bit stands for. The protocol fixes this, whatever the size of the host's pages.
const PAGE_BYTES: u64 = 4096;
const PAGES_PER_BYTE: u64 = u8::BITS as u64;

/// A bit for each page, in a file of QEMU's.
pub struct Bitmap {
    mapping: Mapping,
    /// Where it begins in the mapping.
    start: usize,
}

impl Bitmap {
    pub fn map(file: &File, offset: u64, len: u64) -> Result<Self, VhostError> {
        let end = offset.checked_add(len).and_then(|end| usize::try_from(end).ok());
        let end = end.ok_or(VhostError::Protocol("a log without an end"))?;

        let mapping = Mapping::writable(file, end).map_err(failed("map the log of a migration"))?;
        Ok(Self { mapping, start: offset as usize })
    }

    fn byte(&self, place: u64) -> Option<&AtomicU8> {
        let byte = self.mapping.at(self.start.checked_add(usize::try_from(place).ok()?)?, 1)?;
        // SAFETY: a byte of the mapping, which QEMU changes atomically, too.
        Some(unsafe { AtomicU8::from_ptr(byte.as_ptr()) })
    }
}

/// The log of one connection.
#[derive(Default)]
pub struct DirtyLog {
    /// The machine is migrating.
    is_wanted: Cell<bool>,
    bitmap: RefCell<Option<Bitmap>>,
    has_had_bitmap: Cell<bool>,
}

impl DirtyLog {
    /// A migration begins or ends.
    pub fn set_wanted(&self, is_wanted: bool) {
        self.is_wanted.set(is_wanted);
    }

    pub fn is_wanted(&self) -> bool {
        self.is_wanted.get()
    }

    /// Whether a page that was written now would be missed.
    pub fn is_missing(&self) -> bool {
        self.is_wanted.get() && self.bitmap.borrow().is_none()
    }

    /// Logs to this bitmap from now on. QEMU reads the former one once more.
    pub fn replace(&self, bitmap: Bitmap) {
        // A migration that begins sends its bitmap first. So this one is older than the connection, and QEMU has dropped the log of
        // the lost connection unread: any page may be missing at the destination.
        let is_first = !self.has_had_bitmap.replace(true);
        if is_first && self.is_wanted.get() {
            for byte in (0..).map_while(|place| bitmap.byte(place)) {
                byte.store(u8::MAX, Ordering::Release);
            }
        }

        self.bitmap.replace(Some(bitmap));
    }

    /// Lets go of a bitmap that QEMU reads no more.
    pub fn forget(&self) {
        self.bitmap.take();
    }

    /// These bytes have been written.
    #[inline]
    pub fn mark(&self, address: u64, len: u64) {
        if self.is_wanted.get() && len > 0 {
            self.mark_pages(address / PAGE_BYTES, address.saturating_add(len - 1) / PAGE_BYTES);
        }
    }

    /// A bit is released after its page's bytes, so QEMU cannot clear it and then copy the old ones.
    #[cold]
    fn mark_pages(&self, first: u64, last: u64) {
        let Some(bitmap) = &*self.bitmap.borrow() else { return };
        for page in first..=last {
            if let Some(byte) = bitmap.byte(page / PAGES_PER_BYTE) {
                byte.fetch_or(1 << (page % PAGES_PER_BYTE), Ordering::SeqCst);
            }
        }
    }
}
