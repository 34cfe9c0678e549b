//! The disk: the machine's requests become operations of the client library. None of them allocates memory in steady state.

mod messages;

use super::bounce::BouncePool;
use super::guest::Guest;
use super::pending::Pending;
use super::registered::Registered;
use super::request::*;
use super::ring::{Addresses, Ring, Segment};
use super::{DiskOptions, VhostError};
use crate::usage::Meter;
use attach_nbd::problem::DenialLog;
use attach_nbd::space_wait::SpaceWait;
use drystone::{Client, ImageHandle, IoDone, IoError, MAX_IO_BYTES, SubmitError};
use std::collections::VecDeque;
use std::fmt::Display;
use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::rc::Rc;
use std::time::Duration;

/// Queues of a disk.
pub const QUEUES: u16 = 8;
/// Buffers of a queue at most.
const RING_MAX: u32 = 1024;
/// Requests that wait for room: `Ring::take` gives no more than a ring has entries.
const WAITING_MAX: usize = QUEUES as usize * RING_MAX as usize;
/// Bytes of requests in flight: all of them may need bounce buffers.
const BYTES_MAX: u64 = 64 << 20;
/// Shortest time between two warnings of bad requests, in nanoseconds: all disks share the log.
const WARNING_NS: u64 = 60_000_000_000;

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
    /// Only a read has writable ones.
    buffers: Buffers,
    bytes: u64,
    /// The memory stays as long as somebody may write to it.
    guest: Rc<Guest>,
}

/// What has become of a request that was to begin.
enum Submission {
    /// The client library has it.
    Submitted { bytes: u64 },
    /// It has to wait for room.
    Busy,
    /// Its result, and the number of bytes that were written to its buffers.
    Ended { result: u8, written: u32 },
}

/// The disk of one connection.
pub struct Device {
    /// First: it uses the memory of the other fields until it is dropped.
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
    /// Left by requests that have ended.
    spare: Vec<Buffers>,
    bounce: BouncePool,
    registered: Option<Registered>,
    next_warning_ns: u64,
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

impl Device {
    /// The disk that an open image is.
    pub fn new(client: Client, image: ImageHandle, options: DiskOptions<'_>, socket: Rc<UnixStream>) -> Self {
        let DiskOptions { name, serial, register_memory } = options;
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
            spare: Vec::new(),
            bounce: BouncePool::default(),
            registered: register_memory.then(Registered::default),
            next_warning_ns: 0,
            bytes: 0,
            waiting: VecDeque::new(),
            no_space: SpaceWait::default(),
            denials: DenialLog::default(),
            told_bytes: None,
            meter: Meter::register(),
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
    fn collect(&mut self, wait: Option<Duration>) -> Result<bool, VhostError> {
        let mut busy = self.client.poll(wait)? > 0;
        while let Some(done) = self.client.next_io() {
            busy = true;
            self.done(done);
        }
        while self.no_space.is_active()
            && let Some(request) = self.no_space.due(self.client.now().0)
        {
            self.no_space
                .report(self.client.now().0, |count, ms| self.client.note_space_wait(self.image, count, ms));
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
    pub fn turn(&mut self) -> Result<bool, VhostError> {
        let mut busy = self.collect(None)?;
        if self.unmap_ns.take_if(|due_ns| self.client.now().0 >= *due_ns).is_some() {
            self.set_memory(self.guest.without_removed())?;
        }
        for queue in 0..QUEUES {
            if let Some(ring) = self.ring(queue).filter(|ring| ring.has_more()) {
                ring.want_kicks(false);
            }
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
        if busy {
            return Ok(true);
        }

        self.bounce.trim(self.client.now().0);
        let rings = || self.queues.iter().filter_map(|queue| queue.ring.as_ref());
        // Kicks stay off while the queues are polled, which spares the machine an exit for each.
        Ok(self.client.spin(|| rings().any(Ring::has_more))? || rings().any(|ring| ring.want_kicks(true)))
    }

    fn ring(&mut self, queue: u16) -> Option<&mut Ring> {
        self.queues.get_mut(usize::from(queue))?.ring.as_mut()
    }

    fn taken(&mut self, queue: u16, head: u16) {
        if let Some(queue) = self.queues.get_mut(usize::from(queue)) {
            queue.in_flight += 1;
        }
        self.waiting.push_back((queue, head));
    }

    /// Begins a request, answers it at once, or puts it back as the first that waits.
    fn begin(&mut self, queue: u16, head: u16) {
        let guest = self.guest.clone();
        let mut buffers = self.spare.pop().unwrap_or_default();
        let sort = |segment: Segment| match segment.writable {
            true => buffers.writable.push(segment),
            false => buffers.readable.push(segment),
        };
        let listed = self.ring(queue).and_then(|ring| ring.segments(&guest, head, sort));
        let Some(status) = listed.and_then(|()| take_status(&mut buffers.writable)) else {
            self.warn("its descriptors are broken, or have no place for its result");
            self.recycle(buffers);
            return self.answer(queue, head, None, 0);
        };

        let place = self.free.pop().unwrap_or_else(|| {
            self.requests.push(None);
            self.requests.len() - 1
        });
        match self.submit(place, &mut buffers) {
            Submission::Submitted { bytes } => {
                self.bytes += bytes;
                self.requests[place] = Some(Request { queue, head, status, buffers, bytes, guest });
                return;
            }
            Submission::Busy => self.waiting.push_front((queue, head)),
            Submission::Ended { result, written } => {
                self.answer(queue, head, Some((status, result)), written)
            }
        }
        self.free.push(place);
        self.recycle(buffers);
    }

    fn submit(&mut self, place: usize, buffers: &mut Buffers) -> Submission {
        let ended = |result| Submission::Ended { result, written: 0 };
        let Some((kind, offset)) = take_header(&self.guest, &mut buffers.readable) else {
            return ended(FAILED);
        };
        let bytes = bytes_of(&buffers.readable) + bytes_of(&buffers.writable);
        if bytes > MAX_IO_BYTES {
            return ended(FAILED);
        }
        if self.bytes > 0 && self.bytes + bytes > BYTES_MAX {
            return Submission::Busy;
        }

        let op = match kind {
            READ | WRITE => buffers.data_op(&self.guest, &mut self.bounce, kind, offset).ok_or(FAILED),
            DISCARD | WRITE_ZEROES => zero_op(&self.guest, kind, &buffers.readable),
            FLUSH => return ended(DONE),
            IDENTITY => {
                scatter(&self.guest, &buffers.writable, &self.serial);
                let written = bytes_of(&buffers.writable).min(SERIAL_BYTES as u64) as u32;
                return Submission::Ended { result: DONE, written };
            }
            _ => return ended(UNSUPPORTED),
        };
        let op = match op {
            Ok(op) => op,
            Err(result) => return ended(result),
        };
        if kind != READ {
            buffers.writable.clear();
        }

        match self.client.submit(self.image, op, place as u64) {
            Ok(_) => Submission::Submitted { bytes },
            Err((SubmitError::Busy, _)) => Submission::Busy,
            Err((error, _)) => {
                self.warn(error);
                ended(FAILED)
            }
        }
    }

    fn recycle(&mut self, mut buffers: Buffers) {
        if let Some(bounce) = buffers.bounce.take() {
            self.bounce.give(bounce);
        }
        buffers.readable.clear();
        buffers.writable.clear();
        self.spare.push(buffers);
    }

    fn warn(&mut self, why: impl Display) {
        let now_ns = self.client.now().0;
        if now_ns >= self.next_warning_ns {
            self.next_warning_ns = now_ns + WARNING_NS;
            tracing::warn!(image = self.name, "a request of the machine is refused: {why}");
        }
    }

    fn done(&mut self, done: IoDone) {
        let place = done.user as usize;
        let Some(request) = self.requests.get_mut(place).and_then(Option::take) else { return };
        self.free.push(place);
        let Request { queue, head, status, buffers, bytes, guest } = request;
        self.bytes -= bytes;
        self.denials.see(done.result);

        if done.result == Err(IoError::NoSpace) {
            self.no_space.add((queue, head));
        } else {
            let result = if done.result.is_ok() && buffers.deliver(&guest) { DONE } else { FAILED };
            self.answer(queue, head, Some((status, result)), bytes_of(&buffers.writable) as u32);
        }
        self.recycle(buffers);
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

    /// Takes requests from this memory from now on.
    fn set_memory(&mut self, guest: Guest) -> Result<(), VhostError> {
        let placed = self.queues.iter_mut().map(|queue| queue.place_ring(&guest)).filter(|placed| !placed);
        let lost = placed.count();

        if let Some(registered) = &mut self.registered
            && let Err(error) = registered.follow(&mut self.client, &guest)
        {
            tracing::warn!(
                image = self.name,
                "the machine's memory cannot be locked for RDMA, so its data is copied: {error}. Raise `ulimit -l` or LimitMEMLOCK="
            );
        }
        self.guest = Rc::new(guest);
        if lost == 0 { Ok(()) } else { Err(VhostError::Protocol("a queue outside the memory")) }
    }

    /// QEMU has gone, or this program ends.
    pub fn end(&mut self, gone: bool) -> Result<(), VhostError> {
        let mut last = Vec::new();
        crate::end(&mut self.client, self.image, gone, |done| last.push(done))?;
        last.into_iter().for_each(|done| self.done(done));
        self.interrupt();
        Ok(())
    }
}

/// Empties a kick's descriptor.
pub fn clear(mut kick: &File) {
    let _ = kick.read(&mut [0; 8]);
}
