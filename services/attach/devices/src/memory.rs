//! Memory from `mmap`: what another side shares, and buffers.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::ptr::NonNull;

/// A mapping. Dropping it gives it back.
pub struct Mapping {
    start: NonNull<u8>,
    len: usize,
}

// SAFETY: the memory belongs to the mapping, whichever thread has that.
unsafe impl Send for Mapping {}
// SAFETY: a shared reference yields only addresses.
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Memory of this process, taken when it is first touched. In small pages: with huge ones, 4 KiB at the start of each buffer
    /// would have the kernel clear and keep all of it.
    pub fn private(len: usize) -> io::Result<Self> {
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
        let mapping = Self::new(len, libc::PROT_READ | libc::PROT_WRITE, flags, -1, 0)?;
        // SAFETY: advice on this very mapping. It fails only where there are no huge pages.
        unsafe { libc::madvise(mapping.start.as_ptr().cast(), len, libc::MADV_NOHUGEPAGE) };
        Ok(mapping)
    }

    /// A part of a file, to be read.
    pub fn shared(file: &File, offset: usize, len: usize) -> io::Result<Self> {
        Self::new(len, libc::PROT_READ, libc::MAP_SHARED | libc::MAP_POPULATE, file.as_raw_fd(), offset)
    }

    /// The beginning of a file, to be read and written.
    pub fn writable(file: &File, len: usize) -> io::Result<Self> {
        // An access past the end would be a SIGBUS, and end all disks of this process.
        let metadata = file.metadata()?;
        if metadata.is_file() && metadata.len() < len as u64 {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "its file is too short"));
        }

        let protection = libc::PROT_READ | libc::PROT_WRITE;
        Self::new(len, protection, libc::MAP_SHARED | libc::MAP_NORESERVE, file.as_raw_fd(), 0)
    }

    fn new(len: usize, protection: i32, flags: i32, file: i32, offset: usize) -> io::Result<Self> {
        // SAFETY: a new mapping wherever the kernel finds room; the result is checked.
        let start =
            unsafe { libc::mmap(std::ptr::null_mut(), len, protection, flags, file, offset as libc::off_t) };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        NonNull::new(start.cast()).map(|start| Self { start, len }).ok_or_else(|| io::ErrorKind::Other.into())
    }

    /// Where `len` bytes from `offset` on are; `None` when the mapping ends before.
    pub fn at(&self, offset: usize, len: usize) -> Option<NonNull<u8>> {
        let within = offset.checked_add(len).is_some_and(|end| end <= self.len);
        // SAFETY: within the mapping.
        within.then(|| unsafe { self.start.add(offset) })
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: this very mapping, which nobody uses any more.
        unsafe { libc::munmap(self.start.as_ptr().cast(), self.len) };
    }
}
