//! The disk: the machine's requests become operations of the client library. None of them allocates memory in steady state.

mod setup;

use super::bounce::BouncePool;
use super::channel::Channel;
use super::guest::Guest;
use super::pending::Pending;
use super::request::*;
use super::ring::{Addresses, Ring, Segment, Suppression};
use crate::device::{Device, Port, Watched};
use attach_nbd::problem::DenialLog;
use attach_nbd::space_wait::{SpaceWait, Waiting};
use drystone::{IoDone, IoError, MAX_IO_BYTES, SubmitError};
use std::any::Any;
use std::collections::VecDeque;
use std::fmt::Display;
use std::fs::File;
use std::io::{Read, Write};
use std::rc::Rc;

/// Queues of a disk.
pub const QUEUES: u16 = 8;
/// Buffers of a queue at most.
pub const RING_MAX: u32 = 1024;
/// Requests that wait for room: `Ring::take` gives no more than a ring has entries.
const WAITING_MAX: usize = QUEUES as usize * RING_MAX as usize;
/// Requests that begin in one turn, after which the thread's other disks have theirs.
const TURN_REQUESTS_MAX: usize = 128;
/// The same in bytes, of which checksums are computed and copies may be made.
const TURN_BYTES_MAX: u64 = 4 << 20;
/// Bytes of requests in flight: all of them may need bounce buffers.
const BYTES_MAX: u64 = 64 << 20;
/// Shortest time between two warnings of bad requests, in nanoseconds: all disks share the log.
const WARNING_NS: u64 = 60_000_000_000;

/// The eventfd that the machine signals for new requests.
struct Kick(Watched<File>);

impl Drop for Kick {
    /// QEMU would take the count for a new kick.
    fn drop(&mut self) {
        let _ = self.0.source.read(&mut [0; size_of::<u64>()]);
    }
}

/// A queue as QEMU sets it up.
#[derive(Default)]
struct Queue {
    size: u16,
    at: Addresses,
    suppression: Suppression,
    kick: Option<Kick>,
    call: Option<File>,
    ring: Option<Ring>,
    /// Requests without an answer.
    in_flight: usize,
    /// There are answers for which the machine has had no interrupt.
    answered: bool,
}

impl Queue {
    fn interrupt(&self) {
        if let Some(mut call) = self.call.as_ref() {
            let _ = call.write(&1u64.to_ne_bytes());
        }
    }

    /// Looks a working ring up again, after a change of the memory or of its settings. False when it is not there, which ends its work.
    fn place_ring(&mut self, guest: &Guest) -> bool {
        let Some(Ring { next_available, next_used, .. }) = self.ring.take() else { return true };
        let Some(mut ring) = Ring::new(guest, self.size, self.at, self.suppression) else { return false };
        ring.next_available = next_available;
        ring.next_used = next_used;
        self.ring = Some(ring);
        true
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
pub struct Disk {
    name: String,
    serial: Vec<u8>,
    channel: Option<Channel>,
    is_paused: bool,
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
    next_warning_ns: u64,
    /// Bytes of these requests.
    bytes: u64,
    /// Bytes of those that have begun in this turn, or were refused.
    turn_bytes: u64,
    /// Requests that were taken and have not begun, by queue and first buffer: at most `WAITING_MAX`.
    waiting: VecDeque<(u16, u16)>,
    /// The first of them has found no room, and nothing has ended since.
    is_stalled: bool,
    /// Changes that found the pool full, likewise: virtio has no result for that but an I/O error.
    no_space: SpaceWait<(u16, u16)>,
    denials: DenialLog,
    /// The size that QEMU was told of since the first queue began to work.
    told_bytes: Option<u64>,
}

impl Device for Disk {
    fn complete(&mut self, tag: u32, done: IoDone) {
        self.is_stalled = false;
        self.done(tag as usize, done);
    }

    fn turn(&mut self, port: &mut Port<'_>) {
        while self.no_space.is_active()
            && let Some(request) = self.no_space.due(port.now_ns())
        {
            port.note_space_wait(&self.no_space);
            self.waiting.push_back(request);
        }

        self.take_requests();
        self.begin_waiting(port);
        self.interrupt();
    }

    fn tick(&mut self, port: &mut Port<'_>) {
        let now_ns = port.now_ns();
        self.is_stalled = false;
        self.bounce.trim(now_ns);
        self.announce_size(port);

        if self.unmap_ns.take_if(|due_ns| now_ns >= *due_ns).is_some()
            && let Err(error) = self.set_memory(self.guest.without_removed())
        {
            tracing::warn!(image = self.name, "a queue is no longer served: {error}");
        }
    }

    fn has_work(&mut self) -> bool {
        self.can_begin() || self.can_take() && self.rings().any(Ring::has_more)
    }

    fn arm(&mut self) -> bool {
        !(self.can_begin() || self.can_take() && self.rings().any(|ring| ring.enable_kicks(&self.guest)))
    }

    fn waiting(&self) -> Waiting {
        self.no_space.waiting()
    }

    fn into_buffers(self: Box<Self>) -> Box<dyn Any> {
        Box::new(self.requests)
    }
}

impl Disk {
    /// A disk without memory and queues.
    pub fn new(name: String, serial: &str) -> Self {
        Self {
            name,
            serial: serial.bytes().chain(std::iter::repeat(0)).take(SERIAL_BYTES).collect(),
            channel: None,
            is_paused: false,
            guest: Rc::default(),
            unmap_ns: None,
            queues: (0..QUEUES).map(|_| Queue::default()).collect(),
            pending: None,
            requests: Vec::new(),
            free: Vec::new(),
            spare: Vec::new(),
            bounce: BouncePool::default(),
            next_warning_ns: 0,
            bytes: 0,
            turn_bytes: 0,
            waiting: VecDeque::new(),
            is_stalled: false,
            no_space: SpaceWait::default(),
            denials: DenialLog::default(),
            told_bytes: None,
        }
    }

    fn can_take(&self) -> bool {
        !self.is_paused && self.waiting.len() < WAITING_MAX
    }

    fn can_begin(&self) -> bool {
        !self.is_stalled && !self.waiting.is_empty()
    }

    fn take_requests(&mut self) {
        for queue in 0..QUEUES {
            let ring = self.queues[usize::from(queue)].ring.as_ref();
            let Some(ring) = ring.filter(|ring| ring.has_more()) else { continue };
            // Kicks stay off while the queue is polled, which spares the machine an exit for each.
            ring.disable_kicks(&self.guest);

            while self.can_take()
                && let Some(head) = self.ring(queue).and_then(Ring::take)
            {
                if let Some(pending) = &mut self.pending {
                    pending.begin(queue, head);
                }
                self.taken(queue, head);
            }
        }
    }

    /// Begins requests in their order until one finds no room, so that short ones cannot starve a long one.
    fn begin_waiting(&mut self, port: &mut Port<'_>) {
        self.turn_bytes = 0;
        for _ in 0..TURN_REQUESTS_MAX {
            if self.is_stalled || self.turn_bytes >= TURN_BYTES_MAX {
                break;
            }
            let Some((queue, head)) = self.waiting.pop_front() else { break };
            self.begin(port, queue, head);
        }
    }

    /// One interrupt for each queue that has new answers.
    fn interrupt(&mut self) {
        for queue in &mut self.queues {
            if std::mem::take(&mut queue.answered) && queue.ring.as_mut().is_some_and(Ring::decide_interrupt)
            {
                queue.interrupt();
            }
        }
    }

    fn rings(&self) -> impl Iterator<Item = &Ring> {
        self.queues.iter().filter_map(|queue| queue.ring.as_ref())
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
    fn begin(&mut self, port: &mut Port<'_>, queue: u16, head: u16) {
        let guest = self.guest.clone();
        let mut buffers = self.spare.pop().unwrap_or_default();
        let sort = |segment: Segment| match segment.writable {
            true => buffers.writable.push(segment),
            false => buffers.readable.push(segment),
        };
        let listed = self.ring(queue).and_then(|ring| ring.segments(&guest, head, sort));
        let Some(status) = listed.and_then(|()| take_status(&mut buffers.writable)) else {
            self.warn(port, "its descriptors are broken, or have no place for its result");
            self.recycle(buffers);
            return self.answer(queue, head, None, 0);
        };

        let place = self.free.pop().unwrap_or_else(|| {
            self.requests.push(None);
            self.requests.len() - 1
        });
        match self.submit(port, place, &mut buffers) {
            Submission::Submitted { bytes } => {
                self.bytes += bytes;
                self.requests[place] = Some(Request { queue, head, status, buffers, bytes, guest });
                return;
            }
            Submission::Busy => {
                self.is_stalled = true;
                self.waiting.push_front((queue, head));
            }
            Submission::Ended { result, written } => {
                self.answer(queue, head, Some((status, result)), written)
            }
        }
        self.free.push(place);
        self.recycle(buffers);
    }

    fn submit(&mut self, port: &mut Port<'_>, place: usize, buffers: &mut Buffers) -> Submission {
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
        self.turn_bytes += bytes;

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

        match port.submit(op, place as u32) {
            Ok(()) => Submission::Submitted { bytes },
            Err(SubmitError::Busy) => Submission::Busy,
            Err(error) => {
                self.warn(port, error);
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

    fn warn(&mut self, port: &Port<'_>, why: impl Display) {
        let now_ns = port.now_ns();
        if now_ns >= self.next_warning_ns {
            self.next_warning_ns = now_ns + WARNING_NS;
            tracing::warn!(image = self.name, "a request of the machine is refused: {why}");
        }
    }

    fn done(&mut self, place: usize, done: IoDone) {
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
}
