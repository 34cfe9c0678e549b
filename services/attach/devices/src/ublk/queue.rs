//! A device's requests. Each has a tag, a place in memory that the driver shares, and a buffer. Tags are numbered through all
//! queues here, while the driver counts them in each.

use super::abi::{self, Description};
use super::{Control, DEPTH, IO_BYTES, LeftRings, UblkError, failed};
use crate::memory::Mapping;
use io_uring::types::Fd;
use io_uring::{opcode, squeue};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::ptr::NonNull;

const SECTOR_BYTES: u64 = 512;

#[allow(clippy::disallowed_types, reason = "the driver gives its requests by io_uring only")]
type Ring = io_uring::IoUring;

/// What the kernel wants.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequestKind {
    Read,
    Write,
    Flush,
    Discard,
    WriteZeroes,
    Unknown(u8),
}

/// A request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Request {
    pub tag: u16,
    pub wanted: RequestKind,
    pub offset: u64,
    pub len: u64,
}

/// The requests of one device. All calls come from the thread that has made it.
pub struct Queues {
    file: File,
    ring: Ring,
    /// One for each queue.
    descriptions: Vec<Mapping>,
    /// The last one is in use. See `replace_buffers`.
    buffers: Vec<Mapping>,
    /// Tags for which the driver will give no more requests.
    ended: u16,
    /// Where the ring stays if these are dropped by the end of their thread.
    left_rings: Option<LeftRings>,
}

impl Queues {
    /// A device's file, and the number of its queues.
    #[allow(clippy::disallowed_methods, reason = "a device file")]
    pub fn find(driver: &mut Control, device: u32) -> Result<(File, u16), UblkError> {
        let path = format!("/dev/ublkc{device}");
        let no_driver = |source| UblkError::NoDriver { path: path.clone().into(), source };
        let file = File::options().read(true).write(true).open(&path).map_err(no_driver)?;
        let status = driver.find(device)?;
        let count = status.ok_or_else(|| no_driver(io::ErrorKind::NotFound.into()))?.queues;
        Ok((file, count))
    }

    /// Tells the driver that this thread serves the device.
    pub fn open(file: File, count: u16) -> Result<Self, UblkError> {
        let tags = count * DEPTH;

        let no_memory = || failed("share memory");
        let buffers = Mapping::private(usize::from(tags) * IO_BYTES as usize).map_err(no_memory())?;
        let ring = Ring::builder().build(u32::from(tags) + 2).map_err(failed("be reached by io_uring"))?;
        let mut queues =
            Self { file, ring, descriptions: Vec::new(), buffers: vec![buffers], ended: 0, left_rings: None };

        // One system call fetches for all queues, so that a crash cannot leave only some of them with a server.
        for tag in 0..tags {
            queues.command(abi::FETCH, tag, 0)?;
        }
        queues.ring.submit().map_err(failed("take a server"))?;

        // Last: Linux 6.12 ties the device to the process that maps this, and can only undo that for one that has fetched.
        let bytes_of = |depth: usize| (depth * size_of::<Description>()).next_multiple_of(page_bytes());
        for queue in 0..usize::from(count) {
            let offset = queue * bytes_of(abi::MAX_QUEUE_DEPTH);
            let descriptions = Mapping::shared(&queues.file, offset, bytes_of(DEPTH.into()));
            queues.descriptions.push(descriptions.map_err(no_memory())?);
        }
        Ok(queues)
    }

    /// The number of tags in all queues.
    pub fn tags(&self) -> usize {
        self.descriptions.len() * usize::from(DEPTH)
    }

    /// The memory of a tag's data.
    pub fn buffer(&self, tag: u16) -> Option<NonNull<u8>> {
        self.buffers.last()?.at(usize::from(tag) * IO_BYTES as usize, IO_BYTES as usize)
    }

    /// Gives each tag another buffer with its next answer, so that a request can be failed while the client still uses its data.
    pub fn replace_buffers(&mut self) -> Result<(), UblkError> {
        let buffers = Mapping::private(self.tags() * IO_BYTES as usize).map_err(failed("share memory"))?;
        self.buffers.push(buffers);
        Ok(())
    }

    /// Has the ring outlive this thread, unless the queues are given up before.
    pub fn outlive_thread(&mut self, left_rings: LeftRings) {
        self.left_rings = Some(left_rings);
    }

    /// Gives up queues that are about to be dropped while their thread continues. Returns the buffers that can be freed.
    pub fn give_up(&mut self) -> Vec<Mapping> {
        self.left_rings = None;
        if !self.has_ended() {
            self.leak_buffers();
        }
        std::mem::take(&mut self.buffers)
    }

    /// The driver may copy a request there for as long as this thread lives.
    fn leak_buffers(&mut self) {
        std::mem::forget(std::mem::take(&mut self.buffers));
    }

    fn command(&mut self, number: u32, tag: u16, result: i32) -> Result<(), UblkError> {
        let buffer = self.buffer(tag).map_or(0, |buffer| buffer.as_ptr() as u64);
        let command = opcode::UringCmd16::new(Fd(self.file.as_raw_fd()), number);
        let entry =
            command.cmd(abi::io(tag / DEPTH, tag % DEPTH, result, buffer)).build().user_data(u64::from(tag));
        self.push(&entry)
    }

    fn push(&mut self, entry: &squeue::Entry) -> Result<(), UblkError> {
        // SAFETY: descriptor and buffers live as long as the ring.
        while unsafe { self.ring.submission().push(entry) }.is_err() {
            self.ring.submit().map_err(failed("take answers"))?;
        }
        Ok(())
    }

    /// Answers a request: bytes, or a negative errno. It goes out with the next `submit`.
    pub fn answer(&mut self, tag: u16, result: i32) -> Result<(), UblkError> {
        self.command(abi::COMMIT_AND_FETCH, tag, result)
    }

    /// The next request that has come.
    pub fn next(&mut self) -> Option<Request> {
        loop {
            let done = self.ring.completion().next()?;
            let tag = done.user_data() as u16;
            if done.result() != 0 {
                self.ended += 1;
                continue;
            }
            let descriptions = self.descriptions.get(usize::from(tag / DEPTH))?;
            let place = usize::from(tag % DEPTH) * size_of::<Description>();
            let Some(place) = descriptions.at(place, size_of::<Description>()) else {
                continue;
            };
            // SAFETY: within the shared memory and aligned; the driver has written it before the completion, which the ring has
            // acquired, and does not write it again before the tag is answered.
            let Description { operation, sectors, first_sector, .. } =
                unsafe { place.cast::<Description>().read_volatile() };
            let wanted = match operation as u8 {
                abi::READ => RequestKind::Read,
                abi::WRITE => RequestKind::Write,
                abi::FLUSH => RequestKind::Flush,
                abi::DISCARD => RequestKind::Discard,
                abi::WRITE_ZEROES => RequestKind::WriteZeroes,
                other => RequestKind::Unknown(other),
            };
            let (offset, len) = (first_sector * SECTOR_BYTES, u64::from(sectors) * SECTOR_BYTES);
            return Some(Request { tag, wanted, offset, len });
        }
    }

    /// Whether anything has come.
    pub fn has_requests(&mut self) -> bool {
        !self.ring.completion().is_empty()
    }

    /// Whether answers are yet to be sent.
    pub fn has_answers(&mut self) -> bool {
        !self.ring.submission().is_empty()
    }

    /// Whether the device is being removed: no requests come any more.
    pub fn has_ended(&self) -> bool {
        usize::from(self.ended) >= self.tags()
    }

    /// Sends the answers.
    pub fn submit(&mut self) -> Result<(), UblkError> {
        if !self.has_answers() {
            return Ok(());
        }
        match self.ring.submit() {
            Err(error) if is_harmless(&error) => Ok(()),
            done => done.map(|_| ()).map_err(failed("take answers")),
        }
    }
}

impl Drop for Queues {
    fn drop(&mut self) {
        if let Some(left_rings) = self.left_rings.take() {
            left_rings.keep_open(self.as_fd());
            self.leak_buffers();
        }
    }
}

impl AsFd for Queues {
    fn as_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the ring keeps its descriptor open.
        unsafe { BorrowedFd::borrow_raw(self.ring.as_raw_fd()) }
    }
}

/// A signal has come, or completions are to be taken first.
fn is_harmless(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EINTR | libc::EBUSY))
}

fn page_bytes() -> usize {
    // SAFETY: a plain question.
    let bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    usize::try_from(bytes).ok().filter(|bytes| *bytes > 0).unwrap_or(4096)
}
