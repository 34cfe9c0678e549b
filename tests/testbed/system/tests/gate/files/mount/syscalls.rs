//! Ways to read and write that the standard library lacks.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::ptr::null_mut;

const IOCB_CMD_PREAD: u16 = 0;
const IOCB_CMD_PWRITE: u16 = 1;

/// A shared, writable mapping of a file's start. It may be longer than the file.
pub struct Mapping {
    start: *mut u8,
    len: usize,
}

impl Mapping {
    pub fn new(file: &File, len: usize) -> Self {
        let access = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: the kernel chooses addresses that nothing else uses.
        let start = unsafe { libc::mmap(null_mut(), len, access, libc::MAP_SHARED, file.as_raw_fd(), 0) };
        assert_ne!(start, libc::MAP_FAILED, "{}", io::Error::last_os_error());
        Self { start: start.cast(), len }
    }

    /// The kernel makes the copy, so that a page past its end of the file is an error, and no `SIGBUS`.
    pub fn load(&self, offset: usize) -> u8 {
        assert!(offset < self.len);
        let (mut reader, writer) = io::pipe().unwrap();
        // SAFETY: the byte lies within the mapping.
        let copied = unsafe { libc::write(writer.as_raw_fd(), self.start.wrapping_add(offset).cast(), 1) };
        assert_eq!(copied, 1, "byte {offset}: {}", io::Error::last_os_error());

        let mut byte = [0];
        reader.read_exact(&mut byte).unwrap();
        byte[0]
    }

    /// Returns false where `store` would get `SIGBUS`.
    pub fn try_store(&self, offset: usize, byte: u8) -> bool {
        assert!(offset < self.len);
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(&[byte]).unwrap();
        // SAFETY: the byte lies within the mapping, and no reference points there.
        unsafe { libc::read(reader.as_raw_fd(), self.start.wrapping_add(offset).cast(), 1) == 1 }
    }

    pub fn store(&self, offset: usize, byte: u8) {
        assert!(offset < self.len);
        // SAFETY: the byte lies within the mapping, and no reference points there.
        unsafe { self.start.wrapping_add(offset).write_volatile(byte) }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: `new` has mapped this range, and nothing borrows from it.
        unsafe { libc::munmap(self.start.cast(), self.len) };
    }
}

/// Up to a page from this offset on.
pub fn sendfile(file: &File, mut offset: u64) -> Vec<u8> {
    let (mut reader, writer) = io::pipe().unwrap();
    let len = rustix::fs::sendfile(&writer, file, Some(&mut offset), 4096).unwrap();

    let mut bytes = vec![0; len];
    reader.read_exact(&mut bytes).unwrap();
    bytes
}

/// Up to a page from this offset on. In FUSE, Linux AIO takes the same way as io_uring.
pub fn read_async(file: &File, offset: u64) -> Vec<u8> {
    let mut bytes = vec![0; 4096];
    let len = submit_and_wait(file, IOCB_CMD_PREAD, offset, &mut bytes).unwrap();
    bytes.truncate(len);
    bytes
}

/// Returns how many bytes were written.
pub fn write_async(file: &File, bytes: &[u8]) -> io::Result<usize> {
    submit_and_wait(file, IOCB_CMD_PWRITE, 0, &mut bytes.to_vec())
}

fn submit_and_wait(file: &File, opcode: u16, offset: u64, bytes: &mut [u8]) -> io::Result<usize> {
    // SAFETY: an `iocb` has only integers.
    let mut request: libc::iocb = unsafe { std::mem::zeroed() };
    request.aio_lio_opcode = opcode;
    request.aio_fildes = file.as_raw_fd() as u32;
    request.aio_buf = bytes.as_mut_ptr() as u64;
    request.aio_nbytes = bytes.len() as u64;
    request.aio_offset = offset as i64;

    let requests = [&raw mut request];
    let mut context: usize = 0;
    let mut event = [0_i64; 4];
    // SAFETY: the call writes one word.
    assert_eq!(unsafe { libc::syscall(libc::SYS_io_setup, 1_usize, &raw mut context) }, 0);
    // SAFETY: the request and its buffer outlive the context.
    assert_eq!(unsafe { libc::syscall(libc::SYS_io_submit, context, 1_usize, requests.as_ptr()) }, 1);
    // SAFETY: `event` has the size of an `io_event`.
    while unsafe { libc::syscall(libc::SYS_io_getevents, context, 1_usize, 1_usize, &raw mut event, 0_usize) }
        != 1
    {
        assert_eq!(io::Error::last_os_error().kind(), io::ErrorKind::Interrupted);
    }
    // SAFETY: the context is not used again.
    unsafe { libc::syscall(libc::SYS_io_destroy, context) };

    let [_, _, result, _] = event;
    usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result as i32))
}
