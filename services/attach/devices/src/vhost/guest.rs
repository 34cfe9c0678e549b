//! A virtual machine's memory.

use super::log::DirtyLog;
use super::{VhostError, failed};
use crate::memory::Mapping;
use std::cell::Cell;
use std::fs::File;
use std::ops::Range;
use std::ptr::NonNull;
use std::rc::Rc;
use std::sync::Arc;
use vhost::vhost_user::message::VhostUserMemoryRegion;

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
    /// All versions of the memory share it, so that a request is logged in the log that QEMU reads when the request ends.
    pub log: Rc<DirtyLog>,
}

impl Guest {
    /// No memory, and this one's log.
    pub fn emptied(&self) -> Self {
        Self { regions: Vec::new(), log: self.log.clone() }
    }

    /// Adds a region.
    pub fn add(&mut self, region: Region) -> Result<(), VhostError> {
        // As many again may have been removed a moment ago. Beyond that, the oldest of those makes room.
        if self.regions.len() >= 2 * REGIONS_MAX {
            let oldest = self.regions.iter().rposition(|region| region.removed.get());
            self.regions.remove(oldest.ok_or(VhostError::Protocol("too many regions of memory"))?);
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

    /// This memory without the regions that were removed, if there are any.
    pub fn without_removed(&self) -> Option<Self> {
        let regions = Vec::from_iter(self.regions.iter().filter(|region| !region.removed.get()).cloned());
        (regions.len() < self.regions.len()).then(|| Self { regions, ..self.emptied() })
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
            self.log.mark(address + at as u64, len as u64);
        })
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
        let rest = guest.without_removed().unwrap();
        assert!(!rest.read(4095, &mut read) && rest.read(0, &mut read));
    }
}
