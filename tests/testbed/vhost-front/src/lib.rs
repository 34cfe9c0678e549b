//! A vhost-user-blk front end without a virtual machine: what QEMU and the guest's driver do, for benchmarks and tests.
//!
//! It has one queue of `DEPTH` slots. A slot is a request: a header, one block of data, and a status. The first `LARGE_DEPTH`
//! slots can also make large requests.
//!
//! Kicks and interrupts are suppressed as by Linux's driver: with the event index if the back end offers it, or else by flags.

mod odd;
mod states;

pub use states::Log;

use attach_devices::Mapping;
use attach_devices::vhost::{HEADER_BYTES, header, receive};
use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::net::{RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use std::fs::File;
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::{Ordering, fence};
use std::time::Duration;
use vhost::vhost_user::message::{FrontendReq as Req, VhostUserProtocolFeatures as Protocol};
use wire::BLOCK_BYTES;

/// Requests in flight at most.
pub const DEPTH: u16 = 128;
/// The same of large requests.
pub const LARGE_DEPTH: u16 = 16;
/// Pages of a large request at most.
pub const LARGE_PAGES: usize = 96;
/// Entries of the queue: each slot has four.
pub const ENTRIES: u16 = 4 * DEPTH;
/// Where things are in the shared memory.
const TABLE: usize = 0x1000;
const AVAILABLE: usize = 0x3000;
const USED: usize = 0x4000;
const HEADERS: usize = 0x6000;
const STATUS: usize = 0x7000;
const DATA: usize = 0x8000;
const LARGE: usize = DATA + DEPTH as usize * BLOCK_BYTES;
/// A large slot has a page for its indirect table, and two for each page of data.
const LARGE_SLOT_BYTES: usize = (1 + 2 * LARGE_PAGES) * BLOCK_BYTES;
/// The size of the machine's memory.
pub const MEMORY_BYTES: usize = LARGE + LARGE_DEPTH as usize * LARGE_SLOT_BYTES;
/// The event indices: the used entry for which we want an interrupt, and the available one for which the back end wants a kick.
const USED_EVENT: usize = AVAILABLE + 4 + 2 * ENTRIES as usize;
const AVAILABLE_EVENT: usize = USED + 4 + 8 * ENTRIES as usize;
/// Indirect tables, protocol features, and virtio 1.0.
const FEATURES: u64 = 1 << 28 | PROTOCOL_FEATURES | 1 << 32;
const PROTOCOL_FEATURES: u64 = 1 << 30;
const LOG_ALL: u64 = 1 << 26;
const EVENT_INDEX: u64 = 1 << 29;
/// From the virtio specification: kinds of requests, and the status of one that succeeded.
const READ: u32 = 0;
const WRITE: u32 = 1;
const DONE: u8 = 0;
/// Flags of an entry of the table.
const NEXT: u16 = 1;
const WRITABLE: u16 = 2;
const INDIRECT: u16 = 4;
/// Flag of the used ring: the back end needs no kick.
const NO_KICK: u16 = 1;
/// Flag of the available ring: we need no interrupt.
const NO_INTERRUPT: u16 = 1;
/// Longest wait for the back end.
const LIMIT: Duration = Duration::from_secs(60);

/// What the back end has done.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Signal {
    /// There may be answers.
    Interrupt,
    /// It has announced a change of the disk, which has this many bytes now.
    Size(u64),
    /// It has gone. Requests without an answer wait for the next connection.
    Closed,
}

/// What a virtual machine would have paid an exit for.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Notifications {
    /// Those to the back end.
    pub kicks: u64,
    /// Those from the back end, even if they came too fast to be taken one by one.
    pub interrupts: u64,
}

/// How the pages of a large request lie in the machine's memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Layout {
    /// One after the other.
    Contiguous,
    /// Backwards, and with gaps.
    Scattered,
}

impl Layout {
    fn pages(self, slot: u16) -> impl Iterator<Item = usize> {
        let first = LARGE + usize::from(slot) * LARGE_SLOT_BYTES + BLOCK_BYTES;
        (0..LARGE_PAGES).map(move |page| match self {
            Self::Contiguous => first + page * BLOCK_BYTES,
            Self::Scattered => first + 2 * (LARGE_PAGES - 1 - page) * BLOCK_BYTES,
        })
    }
}

/// The machine's side of a disk. It outlives connections.
pub struct Front {
    /// It asks for a log with each connection.
    is_migrating: bool,
    file: File,
    memory: Mapping,
    kick: File,
    call: File,
    /// The back end signals errors there.
    alarm: File,
    /// The back end's record of requests without an answer: its description, and its file.
    pending: Option<(Vec<u8>, OwnedFd)>,
    next_available: u16,
    next_used: u16,
    /// Negotiated at the first connection, and kept from then on, as by QEMU.
    features: Option<u64>,
    wants_interrupts: bool,
    notifications: Notifications,
    large_pages: usize,
}

/// A connection to a back end.
pub struct Connection {
    stream: UnixStream,
    channel: UnixStream,
}

fn words<const N: usize>(words: [usize; N]) -> Vec<u8> {
    words.map(|word| (word as u64).to_le_bytes()).concat()
}

impl Connection {
    fn tell(&self, request: Req, body: &[u8], files: &[BorrowedFd<'_>]) -> io::Result<()> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut beside = SendAncillaryBuffer::new(&mut space);
        beside.push(SendAncillaryMessage::ScmRights(files));
        let header = header(request.into(), body.len());
        sendmsg(
            &self.stream,
            &[IoSlice::new(&header), IoSlice::new(body)],
            &mut beside,
            SendFlags::NOSIGNAL,
        )?;
        Ok(())
    }

    /// The answer to a question: as long as that, or one number.
    fn ask(&self, request: Req, body: &[u8]) -> io::Result<(Vec<u8>, Option<OwnedFd>)> {
        self.tell(request, body, &[])?;
        self.answer_to(body)
    }

    fn answer_to(&self, body: &[u8]) -> io::Result<(Vec<u8>, Option<OwnedFd>)> {
        let (_, file) = receive(&self.stream, RecvFlags::WAITALL)?;
        let mut answer = vec![0; body.len().max(8)];
        (&self.stream).read_exact(&mut answer)?;
        Ok((answer, file))
    }

    fn ask_number(&self, request: Req) -> io::Result<u64> {
        let (answer, _) = self.ask(request, &[])?;
        Ok(u64::from_le_bytes(*answer.first_chunk().ok_or(ErrorKind::InvalidData)?))
    }

    /// Eight bytes of the disk's configuration.
    pub fn config(&self, offset: u32) -> io::Result<u64> {
        let (config, _) = self.ask(Req::GET_CONFIG, &[offset, 8, 0, 0, 0].map(u32::to_le_bytes).concat())?;
        Ok(u64::from_le_bytes(*config.last_chunk().ok_or(ErrorKind::InvalidData)?))
    }

    /// The disk's size.
    pub fn size_bytes(&self) -> io::Result<u64> {
        Ok(self.config(0)? << 9)
    }

    /// Gives the machine more memory at an address. Returns when the back end has taken it.
    pub fn plug_memory(&self, at: usize, len: usize) -> io::Result<()> {
        let file = File::from(memfd_create("plugged", MemfdFlags::CLOEXEC)?);
        file.set_len(len as u64)?;
        self.tell(Req::ADD_MEM_REG, &words([0, at, len, at, 0]), &[file.as_fd()])?;
        self.size_bytes().map(drop)
    }

    /// Asks the back end to stop the queue, as QEMU does when the machine stops. It does not wait for the answer.
    pub fn stop_queue(&self) -> io::Result<()> {
        self.tell(Req::GET_VRING_BASE, &words([0]), &[])
    }
}

impl Front {
    /// An empty queue.
    pub fn new() -> io::Result<Self> {
        let file = File::from(memfd_create("machine", MemfdFlags::CLOEXEC)?);
        file.set_len(MEMORY_BYTES as u64)?;
        let memory = Mapping::writable(&file, MEMORY_BYTES)?;
        let event = || eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK).map(File::from);
        Ok(Self {
            is_migrating: false,
            file,
            memory,
            kick: event()?,
            call: event()?,
            alarm: event()?,
            pending: None,
            next_available: 0,
            next_used: 0,
            features: None,
            wants_interrupts: true,
            notifications: Notifications::default(),
            large_pages: LARGE_PAGES,
        })
    }

    /// Whether it has negotiated the event index.
    pub fn has_event_index(&self) -> bool {
        self.features.is_some_and(|features| features & EVENT_INDEX != 0)
    }

    /// Shortens its large requests to this many pages.
    pub fn set_large_pages(&mut self, pages: usize) {
        self.large_pages = pages.min(LARGE_PAGES);
    }

    /// All that there have been.
    pub fn notifications(&mut self) -> Notifications {
        self.take_interrupts();
        self.notifications
    }

    /// Gives the queue to the back end at a socket.
    pub fn connect(&mut self, socket: &Path) -> io::Result<Connection> {
        let to = self.introduce(socket)?;
        self.start_queue(&to)?;
        to.set_enabled(true)?;
        Ok(to)
    }

    /// The same, but neither starts nor enables it.
    pub fn introduce(&mut self, socket: &Path) -> io::Result<Connection> {
        let (channel, theirs) = UnixStream::pair()?;
        let to = Connection { stream: UnixStream::connect(socket)?, channel };
        to.stream.set_read_timeout(Some(LIMIT))?;
        let offered = to.ask_number(Req::GET_FEATURES)?;
        self.features.get_or_insert(FEATURES | offered & EVENT_INDEX);
        self.set_migrating(&to, self.is_migrating)?;

        let protocol = Protocol::CONFIG
            | Protocol::INFLIGHT_SHMFD
            | Protocol::BACKEND_REQ
            | Protocol::LOG_SHMFD
            | Protocol::CONFIGURE_MEM_SLOTS;
        let protocol = protocol & Protocol::from_bits_truncate(to.ask_number(Req::GET_PROTOCOL_FEATURES)?);
        to.tell(Req::SET_PROTOCOL_FEATURES, &protocol.bits().to_le_bytes(), &[])?;
        to.tell(Req::SET_BACKEND_REQ_FD, &[], &[theirs.as_fd()])?;
        let entries = usize::from(ENTRIES);
        if self.pending.is_none() && protocol.contains(Protocol::INFLIGHT_SHMFD) {
            let (description, file) = to.ask(Req::GET_INFLIGHT_FD, &words([0, 0, 1 | entries << 16]))?;
            self.pending = Some((description, file.ok_or(ErrorKind::InvalidData)?));
        }
        if let Some((description, file)) = &self.pending {
            to.tell(Req::SET_INFLIGHT_FD, description, &[file.as_fd()])?;
        }

        // One region, whose addresses are places in its file.
        to.tell(Req::SET_MEM_TABLE, &words([1, 0, MEMORY_BYTES, 0, 0]), &[self.file.as_fd()])?;
        to.tell(Req::SET_VRING_NUM, &words([entries << 32]), &[])?;
        to.set_addresses(false)?;
        Ok(to)
    }

    /// Replaces the one region of memory with many, a message at a time. Returns when the back end has taken them.
    /// The memory of large requests is left out.
    pub fn split_memory(&self, to: &Connection) -> io::Result<()> {
        to.ask(Req::GET_MAX_MEM_SLOTS, &[])?;
        to.remove_memory()?;
        for at in (0..LARGE).step_by(DATA) {
            to.tell(Req::ADD_MEM_REG, &words([0, at, DATA, at, at]), &[self.file.as_fd()])?;
        }
        to.size_bytes().map(drop)
    }

    fn put<T>(&self, place: usize, number: T) {
        if let Some(at) = self.memory.at(place, size_of::<T>()) {
            // SAFETY: within the mapping; this file puts numbers only at multiples of their size.
            unsafe { at.cast().write_volatile(number) };
        }
    }

    fn get<T: Default>(&self, place: usize) -> T {
        // SAFETY: as in `put`; numbers have no forbidden values.
        self.memory
            .at(place, size_of::<T>())
            .map_or_else(T::default, |at| unsafe { at.cast().read_volatile() })
    }

    /// Queues a request in a free slot: a write of a block that begins with `stamp`, or without one a read.
    pub fn submit(&mut self, slot: u16, offset: u64, stamp: Option<u64>) {
        let (kind, way) = if stamp.is_some() { (WRITE, 0) } else { (READ, WRITABLE) };
        self.set_data(slot, [stamp.unwrap_or(0)]);
        self.queue(slot, [u64::from(kind), offset >> 9], &[(0, 16)], (BLOCK_BYTES, way));
    }

    /// Queues a request of any kind whose header lies in two buffers. The back end gets the first `len` bytes of the slot's
    /// block: to write to with `answered`, else to read.
    pub fn submit_other(&mut self, slot: u16, kind: u32, len: usize, answered: bool) {
        self.queue(
            slot,
            [u64::from(kind), 0],
            &[(0, 3), (3, 13)],
            (len, if answered { WRITABLE } else { 0 }),
        );
    }

    /// Queues a read into the first slot's block, as guests have one page for all that they read and do not need.
    pub fn submit_unwanted(&mut self, slot: u16, offset: u64) {
        self.submit(slot, offset, None);
        self.put(TABLE + 16 * (4 * usize::from(slot) + 1), DATA);
    }

    fn queue(&mut self, slot: u16, words: [u64; 2], parts: &[(usize, usize)], (len, way): (usize, u16)) {
        let (first, slot) = (4 * slot, usize::from(slot));
        let (header, data) = (HEADERS + 16 * slot, DATA + BLOCK_BYTES * slot);
        self.put(header, words);
        self.put(STATUS + slot, u8::MAX);
        let buffers = parts.iter().map(|(at, len)| (header + at, *len, NEXT));
        let buffers = buffers.chain([(data, len, NEXT | way), (STATUS + slot, 1, WRITABLE)]);
        self.describe(TABLE, first, buffers);
        self.offer(first);
    }

    /// Queues a large request: a write whose pages begin with the numbers from `stamp` on, or without one a read.
    pub fn submit_large(&mut self, slot: u16, offset: u64, layout: Layout, stamp: Option<u64>) {
        let (kind, way) = if stamp.is_some() { (WRITE, 0) } else { (READ, WRITABLE) };
        for (number, page) in (0..).zip(layout.pages(slot).take(self.large_pages)) {
            self.put(page, stamp.map_or(0, |stamp| stamp.wrapping_add(number)));
        }
        let header = HEADERS + 16 * usize::from(slot);
        let status = STATUS + usize::from(slot);
        self.put(header, [u64::from(kind), offset >> 9]);
        self.put(status, u8::MAX);

        // A guest's driver joins pages that follow each other.
        let segments = if layout == Layout::Contiguous { 1 } else { self.large_pages };
        let data = layout
            .pages(slot)
            .take(segments)
            .map(|page| (page, self.large_pages / segments * BLOCK_BYTES, NEXT | way));
        let table = LARGE + usize::from(slot) * LARGE_SLOT_BYTES;
        self.describe(table, 0, [(header, 16, NEXT)].into_iter().chain(data).chain([(status, 1, WRITABLE)]));
        self.describe(TABLE, 4 * slot, [(table, 16 * (segments + 2), INDIRECT)]);
        self.offer(4 * slot);
    }

    /// Whether the pages of a large slot begin with the numbers from `stamp` on.
    pub fn has_stamps(&self, slot: u16, layout: Layout, stamp: u64) -> bool {
        layout
            .pages(slot)
            .take(self.large_pages)
            .zip(stamp..)
            .all(|(page, stamp)| self.get::<u64>(page) == stamp)
    }

    /// Fills entries of a table with addresses, lengths and flags.
    fn describe(&self, table: usize, first: u16, buffers: impl IntoIterator<Item = (usize, usize, u16)>) {
        for (entry, (address, len, flags)) in (usize::from(first)..).zip(buffers) {
            self.put(table + 16 * entry, [address, len | usize::from(flags) << 32 | (entry + 1) << 48]);
        }
    }

    fn offer(&mut self, first: u16) {
        self.put(AVAILABLE + 4 + 2 * usize::from(self.next_available % ENTRIES), first);
        self.next_available = self.next_available.wrapping_add(1);
    }

    /// Changes the beginning of a slot's block, also while its request is in flight.
    pub fn set_data<const N: usize>(&self, slot: u16, words: [u64; N]) {
        self.put(DATA + BLOCK_BYTES * usize::from(slot), words);
    }

    /// The beginning of a slot's block, and the status of its last request.
    pub fn outcome(&self, slot: u16) -> ([u8; 32], u8) {
        (self.get(DATA + BLOCK_BYTES * usize::from(slot)), self.get(STATUS + usize::from(slot)))
    }

    /// Shows the back end what was queued.
    pub fn kick(&mut self) -> io::Result<()> {
        let first = self.get::<u16>(AVAILABLE + 2);
        if first == self.next_available {
            return Ok(());
        }
        fence(Ordering::Release);
        self.put(AVAILABLE + 2, self.next_available);
        fence(Ordering::SeqCst);

        let is_wanted = if self.has_event_index() {
            self.get::<u16>(AVAILABLE_EVENT).wrapping_sub(first) < self.next_available.wrapping_sub(first)
        } else {
            self.get::<u16>(USED) & NO_KICK == 0
        };
        if is_wanted {
            self.notifications.kicks += 1;
            (&self.kick).write_all(&1u64.to_ne_bytes())?;
        }
        Ok(())
    }

    fn has_answer(&self) -> bool {
        self.get::<u16>(USED + 2) != self.next_used
    }

    /// Asks for an interrupt with the next answer, unless it has already. True if one has come before the back end could know.
    fn enable_interrupts(&mut self) -> bool {
        if std::mem::replace(&mut self.wants_interrupts, true) {
            return false;
        }
        if self.has_event_index() {
            self.put(USED_EVENT, self.next_used);
        } else {
            self.put(AVAILABLE, 0u16);
        }
        fence(Ordering::SeqCst);
        self.has_answer()
    }

    /// An answer has come, and so has passed the event index already.
    fn disable_interrupts(&mut self) {
        if std::mem::take(&mut self.wants_interrupts) && !self.has_event_index() {
            self.put(AVAILABLE, NO_INTERRUPT);
        }
    }

    fn take_interrupts(&mut self) {
        let mut count = [0; size_of::<u64>()];
        if (&self.call).read_exact(&mut count).is_ok() {
            self.notifications.interrupts += u64::from_ne_bytes(count);
        }
    }

    /// The next answer: its slot, and how its block begins unless the request has failed. Interrupts are off until there is none.
    pub fn answer(&mut self) -> Option<(u16, Option<u64>)> {
        if !self.has_answer() && !self.enable_interrupts() {
            return None;
        }
        self.disable_interrupts();
        fence(Ordering::Acquire);
        let slot = self.get::<u16>(USED + 4 + 8 * usize::from(self.next_used % ENTRIES)) / 4;
        self.next_used = self.next_used.wrapping_add(1);
        let done = self.get::<u8>(STATUS + usize::from(slot)) == DONE;
        Some((slot, done.then(|| self.get(DATA + BLOCK_BYTES * usize::from(slot)))))
    }

    /// Kicks, and waits for the back end.
    pub fn wait(&mut self, to: &Connection) -> io::Result<Signal> {
        self.kick()?;
        if self.enable_interrupts() {
            return Ok(Signal::Interrupt);
        }

        let mut files = [PollFd::new(&self.call, PollFlags::IN), PollFd::new(&to.channel, PollFlags::IN)];
        if poll(&mut files, LIMIT.try_into().ok().as_ref())? == 0 {
            return Err(ErrorKind::TimedOut.into());
        }
        if files[1].revents().is_empty() {
            self.take_interrupts();
            return Ok(Signal::Interrupt);
        }
        let size = (&to.channel).read_exact(&mut [0; HEADER_BYTES]).and_then(|()| to.size_bytes());
        Ok(size.map_or(Signal::Closed, Signal::Size))
    }
}
