//! A virtual machine's memory, and the log of the pages that are written during a migration.

use super::{VhostError, failed};
use crate::memory::Mapping;
use std::cell::Cell;
use std::fs::File;
use std::ops::Range;
use std::ptr::NonNull;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use vhost::vhost_user::message::VhostUserMemoryRegion;

/// Bytes that a bit of the log stands for. The protocol fixes this, whatever the size of the host's pages.
const PAGE_BYTES: u64 = 4096;

/// Regions that QEMU is told it may add.
pub const REGIONS_MAX: usize = 512;

/// A part of the memory.
pub struct Region {
    /// Where it begins for the machine, and for QEMU.
    guest: u64,
    user: u64,
    len: u64,
    /// Where it begins in the mapping.
    offset: u64,
    mapping: Arc<Mapping>,
    /// QEMU has taken it away, and it is about to be unmapped.
    removed: Cell<bool>,
}

impl Region {
    /// Maps a region that QEMU shares.
    pub fn map(region: &VhostUserMemoryRegion, file: &File) -> Result<Self, VhostError> {
        let len = region.memory_size;
        let offset = region.mmap_offset;
        let whole = len.checked_add(offset).and_then(|len| usize::try_from(len).ok());
        let whole = whole.ok_or(VhostError::Protocol("a region of memory without an end"))?;

        let mapping = Arc::new(Mapping::writable(file, whole).map_err(failed("map the machine's memory"))?);
        Ok(Self {
            guest: region.guest_phys_addr,
            user: region.user_addr,
            len,
            offset,
            mapping,
            removed: Cell::new(false),
        })
    }

    /// Its mapping, and its bytes there.
    pub fn memory(&self) -> (Arc<Mapping>, Range<usize>) {
        (self.mapping.clone(), self.offset as usize..(self.offset + self.len) as usize)
    }
}

/// The memory. A change makes another one, which shares the mappings: requests in flight keep the one that they began with.
#[derive(Clone, Default)]
pub struct Guest {
    /// The newest first.
    regions: Vec<Rc<Region>>,
    log: Option<Rc<Mapping>>,
}

impl Guest {
    /// No memory, and this one's log.
    pub fn emptied(&self) -> Self {
        Self { regions: Vec::new(), log: self.log.clone() }
    }

    /// Adds a region.
    pub fn add(&mut self, region: Region) -> Result<(), VhostError> {
        // As many again may have been removed a moment ago.
        if self.regions.len() >= 2 * REGIONS_MAX {
            return Err(VhostError::Protocol("too many regions of memory"));
        }
        self.regions.insert(0, Rc::new(region));
        Ok(())
    }

    /// Notes that a region is removed. It can be used until `without_removed`. False when there is no such region.
    pub fn remove(&self, region: &VhostUserMemoryRegion) -> bool {
        let wanted = (region.guest_phys_addr, region.memory_size, false);
        let found = self.regions.iter().find(|own| (own.guest, own.len, own.removed.get()) == wanted);
        found.inspect(|own| own.removed.set(true)).is_some()
    }

    /// This memory without the regions that were removed.
    pub fn without_removed(&self) -> Self {
        let regions = self.regions.iter().filter(|region| !region.removed.get()).cloned().collect();
        Self { regions, ..self.emptied() }
    }

    fn find(&self, at: u64, len: u64, begin: impl Fn(&Region) -> u64) -> Option<NonNull<u8>> {
        self.regions.iter().find_map(|region| {
            let within = at.checked_sub(begin(region))?;
            let fits = within.checked_add(len).is_some_and(|end| end <= region.len);
            let offset = usize::try_from(region.offset.checked_add(within)?).ok()?;
            if fits { region.mapping.at(offset, len as usize) } else { None }
        })
    }

    /// Memory by the machine's address.
    pub fn at(&self, address: u64, len: u64) -> Option<NonNull<u8>> {
        self.find(address, len, |region| region.guest)
    }

    /// Memory by QEMU's address.
    pub fn at_user(&self, address: u64, len: u64) -> Option<NonNull<u8>> {
        self.find(address, len, |region| region.user)
    }

    /// Visits a range region by region: each part's memory, place in the range, and length. False where there is no such memory.
    fn parts(&self, address: u64, len: usize, mut visit: impl FnMut(*mut u8, usize, usize)) -> bool {
        let mut done = 0;
        while done < len {
            let part = self.regions.iter().find_map(|region| {
                let at = address.checked_add(done as u64)?;
                let left = region.len.checked_sub(at.checked_sub(region.guest)?).filter(|left| *left > 0)?;
                let bytes = left.min((len - done) as u64);
                Some((self.at(at, bytes)?, bytes as usize))
            });
            let Some((memory, bytes)) = part else { return false };
            visit(memory.as_ptr(), done, bytes);
            done += bytes;
        }
        true
    }

    /// Copies from the machine. False where there is no such memory.
    pub fn read(&self, address: u64, into: &mut [u8]) -> bool {
        // SAFETY: both have this length; what the machine changes meanwhile is its own affair, as bytes have no forbidden values.
        self.parts(address, into.len(), |from, at, len| unsafe {
            from.copy_to(into.as_mut_ptr().add(at), len)
        })
    }

    /// Copies to the machine. False where there is no such memory.
    pub fn write(&self, address: u64, from: &[u8]) -> bool {
        self.parts(address, from.len(), |to, at, len| {
            // SAFETY: as in `read`.
            unsafe { to.copy_from(from.as_ptr().add(at), len) };
            self.mark(address + at as u64, len as u64);
        })
    }

    /// This memory without a log.
    pub fn without_log(&self) -> Self {
        Self { regions: self.regions.clone(), log: None }
    }

    pub fn has_log(&self) -> bool {
        self.log.is_some()
    }

    /// Logs written pages from now on.
    pub fn log_to(&mut self, log: Mapping) {
        self.log = Some(Rc::new(log));
    }

    /// Logs every page as written.
    pub fn mark_all(&self) {
        let Some(log) = &self.log else { return };
        for byte in (0..).map_while(|place| log.at(place, 1)) {
            // SAFETY: as in `mark`.
            unsafe { AtomicU8::from_ptr(byte.as_ptr()) }.store(u8::MAX, Ordering::Release);
        }
    }

    /// These bytes have been written. The bit is released after them, so QEMU cannot clear it and then copy the old bytes.
    pub fn mark(&self, address: u64, len: u64) {
        let Some(log) = self.log.as_ref().filter(|_| len > 0) else { return };
        for page in address / PAGE_BYTES..=(address + len - 1) / PAGE_BYTES {
            if let Some(byte) = log.at((page / 8) as usize, 1) {
                // SAFETY: a byte of the mapping, which QEMU changes atomically, too.
                unsafe { AtomicU8::from_ptr(byte.as_ptr()) }.fetch_or(1 << (page % 8), Ordering::SeqCst);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{MemfdFlags, memfd_create};

    #[test]
    fn a_buffer_may_span_two_regions_but_not_leave_the_memory() {
        let file = File::from(memfd_create("machine", MemfdFlags::CLOEXEC).unwrap());
        file.set_len(8192).unwrap();
        let regions = [0, 4096].map(|at| VhostUserMemoryRegion::new(at, 4096, at, 4096 - at));
        let mut guest = Guest::default();
        regions.iter().for_each(|region| guest.add(Region::map(region, &file).unwrap()).unwrap());
        let mut read = [0; 4];
        assert!(guest.write(4093, b"abcdef") && guest.read(4095, &mut read));
        assert_eq!(&read, b"cdef");
        assert!(!guest.write(8190, b"abc") && !guest.read(u64::MAX, &mut read));
        assert!(guest.remove(&regions[1]) && !guest.remove(&regions[1]) && guest.read(4095, &mut read));
        assert!(!guest.without_removed().read(4095, &mut read) && guest.without_removed().read(0, &mut read));
    }
}
