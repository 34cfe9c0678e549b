//! The disk: QEMU's messages set it up, and the machine's requests become operations of the client library.

use super::VhostError;
use super::guest::{Guest, REGIONS_MAX};
use super::pending::Pending;
use super::request::*;
use super::ring::{Addresses, Ring, Segment};
use crate::TURN;
use crate::usage::Meter;
use attach::problem::DenialLog;
use attach::space_wait::SpaceWait;
use drystone::{Client, ImageHandle, IoDone, IoError, MAX_IO_BYTES, SubmitError};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::rc::Rc;
use std::time::Duration;
use vhost::vhost_user::message::*;
use vhost::vhost_user::{Error, Result, VhostUserBackendReqHandlerMut};

/// Queues of a disk.
pub const QUEUES: u16 = 8;
/// Buffers of a queue at most.
const RING_MAX: u32 = 1024;
/// Requests that wait for room: `Ring::take` gives no more than a ring has entries.
const WAITING_MAX: usize = QUEUES as usize * RING_MAX as usize;
/// Buffers of a request that the machine is told of: with its header and its status, they fit QEMU's default queue of 128.
const SEGMENTS: u32 = 126;
/// Bytes of requests in flight: the machine's buffers need not lie together, and then they are copied.
const BYTES_MAX: u64 = 64 << 20;
/// How long removed memory stays mapped, in nanoseconds. QEMU changes a region by removing it and adding its parts, one message
/// after the other, while the machine's requests continue.
const UNMAP_AFTER_NS: u64 = 2_000_000_000;

/// What the disk can do, by the protocol's bits: sizes of blocks and segments, several queues, discards, write-zeroes, buffers that
/// list buffers, and logging for migrations. Whatever is answered is durable, so there is no flush.
const FEATURES: u64 =
    1 << 2 | 1 << 6 | 1 << 10 | 1 << 12 | 1 << 13 | 1 << 14 | 1 << 26 | 1 << 28 | 1 << 30 | 1 << 32;
/// The bit of a disk that cannot be changed.
const READ_ONLY: u64 = 1 << 5;

/// A queue as QEMU sets it up.
#[derive(Default)]
struct Queue {
    size: u16,
    at: Addresses,
    kick: Option<File>,
    call: Option<File>,
    ring: Option<Ring>,
    /// Requests without an answer.
    in_flight: usize,
    /// There are answers for which the machine has had no interrupt.
    answered: bool,
}

impl Queue {
    /// Looks a working ring up again, after a change of the memory or of `at`. False when it is not there, which ends its work.
    fn place_ring(&mut self, guest: &Guest) -> bool {
        let Some(Ring { next_available, next_used, .. }) = self.ring.take() else { return true };
        self.ring = Ring::new(guest, self.size, self.at, next_available);
        self.ring.as_mut().map(|ring| ring.next_used = next_used).is_some()
    }
}

/// A request that the client library carries out.
struct Request {
    queue: u16,
    head: u16,
    /// Where its result goes.
    status: u64,
    /// The machine's buffers for what is read.
    into: Vec<Segment>,
    bytes: u64,
    /// The memory stays as long as somebody may write to it.
    guest: Rc<Guest>,
}

/// The disk of one connection.
pub struct Device {
    client: Client,
    image: ImageHandle,
    name: String,
    serial: Vec<u8>,
    socket: Rc<UnixStream>,
    guest: Rc<Guest>,
    /// When the regions that QEMU has removed are unmapped.
    unmap_ns: Option<u64>,
    queues: Vec<Queue>,
    pending: Option<Pending>,
    requests: Vec<Option<Request>>,
    free: Vec<usize>,
    /// Bytes of these requests.
    bytes: u64,
    /// Requests that were taken and have not begun, by queue and first buffer: at most `WAITING_MAX`.
    waiting: VecDeque<(u16, u16)>,
    /// Changes that found the pool full, likewise: virtio has no result for that but an I/O error.
    no_space: SpaceWait<(u16, u16)>,
    denials: DenialLog,
    /// The size that QEMU was told of since the first queue began to work.
    told_bytes: Option<u64>,
    meter: Meter,
}

fn protocol(why: &'static str) -> Error {
    Error::ReqHandlerError(std::io::Error::other(why))
}

fn carried(error: VhostError) -> Error {
    Error::ReqHandlerError(std::io::Error::other(error.to_string()))
}

impl Device {
    /// The disk that an open image is.
    pub fn new(client: Client, image: ImageHandle, name: &str, serial: &str, socket: Rc<UnixStream>) -> Self {
        Self {
            client,
            image,
            name: name.to_owned(),
            serial: serial.bytes().chain(std::iter::repeat(0)).take(SERIAL_BYTES).collect(),
            socket,
            guest: Rc::default(),
            unmap_ns: None,
            queues: (0..QUEUES).map(|_| Queue::default()).collect(),
            pending: None,
            requests: Vec::new(),
            free: Vec::new(),
            bytes: 0,
            waiting: VecDeque::new(),
            no_space: SpaceWait::default(),
            denials: DenialLog::default(),
            told_bytes: None,
            meter: Meter::new(),
        }
    }

    /// The client, to wait for.
    pub fn client(&mut self) -> &mut Client {
        &mut self.client
    }

    /// What the machine kicks.
    pub fn kicks(&self) -> impl Iterator<Item = &File> {
        self.queues.iter().filter(|queue| queue.ring.is_some()).filter_map(|queue| queue.kick.as_ref())
    }

    /// Whether QEMU has to be told of the size, which counts as done then. It listens only while the disk works, and the size may
    /// have changed while the disk did not, or while there was no service.
    pub fn has_new_size(&mut self) -> bool {
        let works = self.ring(0).is_some();
        let size_bytes =
            self.client.info(self.image).filter(|info| works && !info.removed).map(|info| info.disk_bytes);
        std::mem::replace(&mut self.told_bytes, size_bytes) != size_bytes && size_bytes.is_some()
    }

    /// Answers what the client library has completed, and begins what has waited for room. False when nothing has happened.
    fn collect(&mut self, wait: Option<Duration>) -> std::result::Result<bool, VhostError> {
        let mut busy = self.client.poll(wait)? > 0;
        while let Some(done) = self.client.next_io() {
            busy = true;
            self.done(done);
        }
        while self.no_space.is_active()
            && let Some(request) = self.no_space.due(self.client.now().0)
        {
            self.waiting.push_back(request);
        }
        busy |= self.begin_waiting();
        self.interrupt();
        self.meter.publish(&mut self.client, &self.no_space);
        Ok(busy)
    }

    /// Begins requests in their order until one finds no room, so that short ones cannot starve a long one. True when any began.
    fn begin_waiting(&mut self) -> bool {
        let before = self.waiting.len();
        while let Some((queue, head)) = self.waiting.pop_front() {
            let others = self.waiting.len();
            self.begin(queue, head);
            if self.waiting.len() > others {
                break;
            }
        }
        self.waiting.len() < before
    }

    /// One interrupt for each queue that has new answers.
    fn interrupt(&mut self) {
        for queue in &mut self.queues {
            if std::mem::take(&mut queue.answered)
                && queue.ring.as_ref().is_some_and(Ring::wants_interrupt)
                && let Some(mut call) = queue.call.as_ref()
            {
                let _ = call.write(&1u64.to_ne_bytes());
            }
        }
    }

    /// Takes what has come. False when that was nothing, and the machine will kick for more.
    pub fn turn(&mut self) -> std::result::Result<bool, VhostError> {
        let mut busy = self.collect(None)?;
        if self.unmap_ns.take_if(|due_ns| self.client.now().0 >= *due_ns).is_some() {
            self.set_memory(self.guest.without_removed())?;
        }
        for queue in 0..QUEUES {
            while self.waiting.len() < WAITING_MAX
                && let Some(head) = self.ring(queue).and_then(Ring::take)
            {
                busy = true;
                if let Some(pending) = &mut self.pending {
                    pending.begin(queue, head);
                }
                self.taken(queue, head);
            }
        }
        busy |= self.begin_waiting();
        self.interrupt();
        // Only then it is known that there will be a kick.
        Ok(busy || (0..QUEUES).any(|queue| self.ring(queue).is_some_and(|ring| ring.want_kicks(true))))
    }

    fn ring(&mut self, queue: u16) -> Option<&mut Ring> {
        self.queues.get_mut(usize::from(queue))?.ring.as_mut()
    }

    fn taken(&mut self, queue: u16, head: u16) {
        if let Some(ring) = self.ring(queue) {
            ring.want_kicks(false);
        }
        if let Some(queue) = self.queues.get_mut(usize::from(queue)) {
            queue.in_flight += 1;
        }
        self.waiting.push_back((queue, head));
    }

    /// Begins a request, answers it at once, or puts it back as the first that waits.
    fn begin(&mut self, queue: u16, head: u16) {
        let guest = self.guest.clone();
        let segments = self.ring(queue).and_then(|ring| ring.segments(&guest, head)).unwrap_or_default();
        let (mut readable, mut writable): (Vec<Segment>, Vec<Segment>) =
            segments.into_iter().partition(|segment| !segment.writable);
        let Some(status) = take_status(&mut writable) else {
            tracing::warn!(image = self.name, "a request without a place for its result");
            return self.answer(queue, head, None, 0);
        };
        let Some((kind, offset)) = take_header(&guest, &mut readable) else {
            return self.answer(queue, head, Some((status, FAILED)), 0);
        };
        let bytes: u64 = readable.iter().chain(&writable).map(|segment| u64::from(segment.len)).sum();
        if bytes > MAX_IO_BYTES {
            return self.answer(queue, head, Some((status, FAILED)), 0);
        }
        if self.bytes > 0 && self.bytes + bytes > BYTES_MAX {
            return self.waiting.push_front((queue, head));
        }
        let (op, into) = match kind {
            READ => (read_op(&guest, offset, &writable), writable),
            WRITE => (write_op(&guest, offset, &readable), Vec::new()),
            DISCARD | WRITE_ZEROES => (zero_op(&guest, kind, &readable), Vec::new()),
            FLUSH => return self.answer(queue, head, Some((status, DONE)), 0),
            IDENTITY => {
                scatter(&guest, &writable, &self.serial);
                let written =
                    writable.iter().map(|segment| segment.len).sum::<u32>().min(SERIAL_BYTES as u32);
                return self.answer(queue, head, Some((status, DONE)), written);
            }
            _ => return self.answer(queue, head, Some((status, UNSUPPORTED)), 0),
        };
        let op = match op {
            Ok(op) => op,
            Err(result) => return self.answer(queue, head, Some((status, result)), 0),
        };
        let request = Request { queue, head, status, into, bytes, guest };
        let place = self.free.pop().unwrap_or_else(|| {
            self.requests.push(None);
            self.requests.len() - 1
        });
        match self.client.submit(self.image, op, place as u64) {
            Ok(_) => {
                self.bytes += bytes;
                if let Some(free) = self.requests.get_mut(place) {
                    *free = Some(request);
                }
            }
            Err((error, _)) => {
                self.free.push(place);
                if error == SubmitError::Busy {
                    return self.waiting.push_front((queue, head));
                }
                tracing::warn!(%error, image = self.name, "a request of the machine is refused");
                self.answer(queue, head, Some((status, FAILED)), 0);
            }
        }
    }

    fn done(&mut self, done: IoDone) {
        let place = done.user as usize;
        let Some(request) = self.requests.get_mut(place).and_then(Option::take) else { return };
        self.free.push(place);
        let Request { queue, head, status, into, bytes, guest } = request;
        self.bytes -= bytes;
        self.denials.see(done.result);
        if done.result == Err(IoError::NoSpace) {
            return self.no_space.add((queue, head));
        }
        let len: u32 = into.iter().map(|segment| segment.len).sum();
        let mut good = done.result.is_ok();
        if let (Ok(()), Some(buf)) = (&done.result, &done.buf)
            && len > 0
        {
            if buf.is_foreign() {
                into.iter().for_each(|segment| guest.mark(segment.address, u64::from(segment.len)));
            } else {
                good = scatter(&guest, &into, buf.as_slice());
            }
        }
        let result = if good { DONE } else { FAILED };
        self.answer(queue, head, Some((status, result)), len);
    }

    /// Gives a request back to the machine, with its result.
    fn answer(&mut self, number: u16, head: u16, result: Option<(u64, u8)>, written: u32) {
        let guest = self.guest.clone();
        if let Some((status, result)) = result {
            guest.write(status, &[result]);
        }
        let Some(queue) = self.queues.get_mut(usize::from(number)) else { return };
        queue.in_flight = queue.in_flight.saturating_sub(1);
        let Some(ring) = &mut queue.ring else { return };
        ring.put(&guest, head, written + 1);
        if let Some(pending) = &self.pending {
            pending.ending(number, head);
            ring.publish(&guest);
            pending.ended(number, head, ring);
        } else {
            ring.publish(&guest);
        }
        queue.answered = true;
    }

    /// Begins a queue's work, with what the last connection has left.
    fn start(&mut self, number: u32) -> Result<()> {
        let guest = self.guest.clone();
        let queue = self.queues.get_mut(number as usize).ok_or(Error::InvalidParam)?;
        if queue.ring.is_some() || queue.kick.is_none() || queue.at.table == 0 {
            return Ok(());
        }
        let mut ring =
            Ring::new(&guest, queue.size, queue.at, 0).ok_or(protocol("a queue outside the memory"))?;
        ring.next_used = ring.used_index();
        let open =
            self.pending.as_mut().map(|pending| pending.resume(number as u16, &ring)).unwrap_or_default();
        ring.next_available = ring.next_used.wrapping_add(open.len() as u16);
        queue.ring = Some(ring);
        // The last service may have died between an answer and its interrupt.
        queue.answered = true;
        open.into_iter().for_each(|head| self.taken(number as u16, head));
        Ok(())
    }

    /// Takes requests from this memory from now on.
    fn set_memory(&mut self, guest: Guest) -> std::result::Result<(), VhostError> {
        let placed = self.queues.iter_mut().map(|queue| queue.place_ring(&guest)).filter(|placed| !placed);
        let lost = placed.count();
        self.guest = Rc::new(guest);
        if lost == 0 { Ok(()) } else { Err(VhostError::Protocol("a queue outside the memory")) }
    }

    /// Waits until a queue, or all, have no request in flight, or QEMU has gone: changes may wait for space for any time.
    fn settle(&mut self, number: Option<u32>) -> Result<()> {
        let is_meant = |at: usize| number.is_none_or(|number| number as usize == at);
        while self.queues.iter().enumerate().any(|(at, queue)| is_meant(at) && queue.in_flight > 0) {
            self.collect(Some(TURN)).map_err(carried)?;
            let mut hangup = [PollFd::new(&*self.socket, PollFlags::empty())];
            if poll(&mut hangup, Some(&Timespec::default())) == Ok(1) {
                return Err(Error::Disconnected);
            }
        }
        Ok(())
    }

    /// QEMU has gone, or this program ends.
    pub fn end(&mut self, gone: bool) -> std::result::Result<(), VhostError> {
        let mut last = Vec::new();
        crate::end(&mut self.client, self.image, gone, |done| last.push(done))?;
        last.into_iter().for_each(|done| self.done(done));
        self.interrupt();
        Ok(())
    }

    /// What a machine reads about its disk.
    fn config(&self) -> Vec<u8> {
        let sectors = self.client.info(self.image).map_or(0, |info| info.disk_bytes) / SECTOR_BYTES;
        let zeroes = (MAX_IO_BYTES / SECTOR_BYTES) as u32;
        let parts: [&[u8]; 15] = [
            &sectors.to_le_bytes(),
            &0u32.to_le_bytes(),
            &SEGMENTS.to_le_bytes(),
            &[0; 4],
            &(SECTOR_BYTES as u32).to_le_bytes(),
            // Physical blocks of 4096 bytes; 128 KiB lie together.
            &[3, 0],
            &8u16.to_le_bytes(),
            &256u32.to_le_bytes(),
            &[0, 0],
            &QUEUES.to_le_bytes(),
            &zeroes.to_le_bytes(),
            &1u32.to_le_bytes(),
            &8u32.to_le_bytes(),
            &[zeroes.to_le_bytes(), 1u32.to_le_bytes()].concat(),
            &[1, 0, 0, 0],
        ];
        parts.concat()
    }
}

impl VhostUserBackendReqHandlerMut for Device {
    fn set_owner(&mut self) -> Result<()> {
        Ok(())
    }
    fn reset_owner(&mut self) -> Result<()> {
        Ok(())
    }
    fn reset_device(&mut self) -> Result<()> {
        Err(Error::InvalidOperation("reset"))
    }
    fn get_features(&mut self) -> Result<u64> {
        Ok(FEATURES | self.client.snapshot_of(self.image).map_or(0, |_| READ_ONLY))
    }
    fn set_features(&mut self, features: u64) -> Result<()> {
        if features & !self.get_features()? == 0 { Ok(()) } else { Err(Error::InvalidParam) }
    }

    fn set_mem_table(
        &mut self,
        regions: &[VhostUserMemoryRegion],
        files: Vec<File>,
        _postcopy: Option<bool>,
    ) -> Result<Option<Vec<vhost::VhostUserMemoryRegionBase>>> {
        let mut guest = self.guest.emptied();
        regions.iter().zip(&files).try_for_each(|(region, file)| guest.add(region, file)).map_err(carried)?;
        self.set_memory(guest).map_err(carried)?;
        Ok(None)
    }

    fn set_vring_num(&mut self, index: u32, num: u32) -> Result<()> {
        let queue = self.queues.get_mut(index as usize).ok_or(Error::InvalidParam)?;
        if num == 0 || num > RING_MAX || !num.is_power_of_two() {
            return Err(Error::InvalidParam);
        }
        queue.size = num as u16;
        Ok(())
    }

    fn set_vring_addr(
        &mut self,
        index: u32,
        flags: VhostUserVringAddrFlags,
        descriptor: u64,
        used: u64,
        available: u64,
        log: u64,
    ) -> Result<()> {
        let guest = self.guest.clone();
        let queue = self.queues.get_mut(index as usize).ok_or(Error::InvalidParam)?;
        let log = flags.contains(VhostUserVringAddrFlags::VHOST_VRING_F_LOG).then_some(log);
        queue.at = Addresses { table: descriptor, available, used, log };
        // A migration begins or ends while the queue works: only the log is another one.
        if queue.place_ring(&guest) { Ok(()) } else { Err(Error::InvalidParam) }
    }

    fn set_vring_base(&mut self, _index: u32, _base: u32) -> Result<()> {
        // The used ring says how far the machine has come, and `pending` what has no answer.
        Ok(())
    }

    fn get_vring_base(&mut self, index: u32) -> Result<VhostUserVringState> {
        self.settle(Some(index))?;
        let queue = self.queues.get_mut(index as usize).ok_or(Error::InvalidParam)?;
        let next = queue.ring.take().map_or(0, |ring| ring.next_available);
        (queue.kick, queue.call) = (None, None);
        Ok(VhostUserVringState::new(index, u32::from(next)))
    }

    fn set_vring_kick(&mut self, index: u8, fd: Option<File>) -> Result<()> {
        let queue = self.queues.get_mut(usize::from(index)).ok_or(Error::InvalidParam)?;
        queue.kick = fd;
        self.start(index.into())
    }

    fn set_vring_call(&mut self, index: u8, fd: Option<File>) -> Result<()> {
        let queue = self.queues.get_mut(usize::from(index)).ok_or(Error::InvalidParam)?;
        queue.call = fd;
        // What was answered before may have had nobody to tell.
        if let Some(mut call) = queue.call.as_ref().filter(|_| queue.ring.is_some()) {
            let _ = call.write(&1u64.to_ne_bytes());
        }
        Ok(())
    }

    fn set_vring_err(&mut self, _index: u8, _fd: Option<File>) -> Result<()> {
        Ok(())
    }

    fn get_protocol_features(&mut self) -> Result<VhostUserProtocolFeatures> {
        Ok(VhostUserProtocolFeatures::MQ
            | VhostUserProtocolFeatures::CONFIG
            | VhostUserProtocolFeatures::CONFIGURE_MEM_SLOTS
            | VhostUserProtocolFeatures::BACKEND_REQ
            | VhostUserProtocolFeatures::INFLIGHT_SHMFD
            | VhostUserProtocolFeatures::LOG_SHMFD)
    }
    fn set_protocol_features(&mut self, _features: u64) -> Result<()> {
        Ok(())
    }
    fn get_queue_num(&mut self) -> Result<u64> {
        Ok(QUEUES.into())
    }
    fn set_vring_enable(&mut self, _index: u32, _enable: bool) -> Result<()> {
        // A queue works from its kick's descriptor on: QEMU enables it then, and disables none that has requests.
        Ok(())
    }

    fn get_config(&mut self, offset: u32, size: u32, _flags: VhostUserConfigFlags) -> Result<Vec<u8>> {
        let mut config = self.config();
        let end = (offset as usize).checked_add(size as usize).ok_or(Error::InvalidParam)?;
        if config.len() < end {
            config.resize(end, 0);
        }
        config.get(offset as usize..end).map(<[u8]>::to_vec).ok_or(Error::InvalidParam)
    }
    fn set_config(&mut self, _offset: u32, _buf: &[u8], _flags: VhostUserConfigFlags) -> Result<()> {
        Err(Error::InvalidOperation("the disk's settings are the image's"))
    }

    fn get_inflight_fd(&mut self, asked: &VhostUserInflight) -> Result<(VhostUserInflight, File)> {
        let (queues, size) = (asked.num_queues, asked.queue_size);
        if queues > QUEUES || u32::from(size) > RING_MAX {
            return Err(Error::InvalidParam);
        }
        let (file, len) = Pending::make(queues, size).map_err(carried)?;
        Ok((VhostUserInflight::new(len, 0, queues, size), file))
    }
    fn set_inflight_fd(&mut self, given: &VhostUserInflight, file: File) -> Result<()> {
        let (queues, size) = (given.num_queues, given.queue_size);
        self.pending = Some(Pending::open(&file, given.mmap_size, queues, size).map_err(carried)?);
        Ok(())
    }

    fn set_log_base(&mut self, log: &VhostUserLog, file: File) -> Result<()> {
        self.settle(None)?;
        let guest = Rc::get_mut(&mut self.guest).ok_or(protocol("the memory is in use"))?;
        guest.log_to(&file, log.mmap_size).map_err(carried)
    }

    fn set_gpu_socket(&mut self, _socket: vhost::vhost_user::GpuBackend) -> Result<()> {
        Err(Error::InvalidOperation("displays"))
    }
    fn get_shared_object(&mut self, _uuid: VhostUserSharedMsg) -> Result<File> {
        Err(Error::InvalidOperation("shared objects"))
    }
    fn get_max_mem_slots(&mut self) -> Result<u64> {
        Ok(REGIONS_MAX as u64)
    }
    fn add_mem_region(
        &mut self,
        region: &VhostUserSingleMemoryRegion,
        file: File,
        _postcopy: Option<bool>,
    ) -> Result<Option<vhost::VhostUserMemoryRegionBase>> {
        let mut guest = Guest::clone(&self.guest);
        guest.add(region, &file).and_then(|()| self.set_memory(guest)).map_err(carried)?;
        Ok(None)
    }
    fn remove_mem_region(&mut self, region: &VhostUserSingleMemoryRegion) -> Result<()> {
        self.unmap_ns = Some(self.client.now().0 + UNMAP_AFTER_NS);
        if self.guest.remove(region) { Ok(()) } else { Err(protocol("no such region of memory")) }
    }
    fn set_device_state_fd(
        &mut self,
        _direction: VhostTransferStateDirection,
        _phase: VhostTransferStatePhase,
        _fd: File,
    ) -> Result<Option<File>> {
        Err(Error::InvalidOperation("device state"))
    }
    fn check_device_state(&mut self) -> Result<()> {
        Err(Error::InvalidOperation("device state"))
    }
    fn get_shmem_config(&mut self) -> Result<VhostUserShMemConfig> {
        Err(Error::InvalidOperation("shared memory"))
    }
}

/// Empties a kick's descriptor.
pub fn clear(mut kick: &File) {
    let _ = kick.read(&mut [0; 8]);
}
