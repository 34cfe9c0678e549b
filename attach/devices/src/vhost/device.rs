//! The disk: the machine's requests become operations of the client library. None of them allocates memory in steady state.

mod requests;
mod setup;

use super::bounce::BouncePool;
use super::channel::Channel;
use super::guest::Guest;
use super::pending::Pending;
use super::request::Buffers;
use super::ring::{Addresses, Ring, Suppression};
use crate::device::{Device, Port, Watched};
use attach_nbd::problem::DenialLog;
use attach_nbd::space_wait::{SpaceWait, Waiting};
use drystone::IoDone;
use placement::serial::SERIAL_BYTES;
use requests::Request;
use std::any::Any;
use std::collections::VecDeque;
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
    /// How far it has come for QEMU, while it does not work.
    base: u16,
    /// By the specification a queue begins disabled. But QEMU before 7.2 enables none, so only a message disables it.
    is_disabled: bool,
    /// A request has had no place for its status. Like QEMU's own disk, the queue then takes nothing until it is set up again.
    is_broken: bool,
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
    /// Its ring, if requests may be taken from that.
    fn served_ring(&self) -> Option<&Ring> {
        self.ring.as_ref().filter(|_| !self.is_disabled && !self.is_broken)
    }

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

/// A request that was taken from a queue.
#[derive(Clone, Copy)]
struct Taken {
    queue: u16,
    /// Its first buffer.
    head: u16,
    /// One that is too long for an operation is carried out part after part. These bytes are done.
    done_bytes: u32,
}

/// The disk of one connection.
pub struct Disk {
    name: String,
    serial: Vec<u8>,
    channel: Option<Channel>,
    is_paused: bool,
    /// The machine is migrating, so no page may be written without a log.
    needs_log: bool,
    has_had_log: bool,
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
    /// Requests that were taken and have not begun: at most `WAITING_MAX`.
    waiting: VecDeque<Taken>,
    /// The first of them has found no room, and nothing has ended since.
    is_stalled: bool,
    /// Changes that found the pool full, likewise: virtio has no result for that but an I/O error.
    no_space: SpaceWait<Taken>,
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
            needs_log: false,
            has_had_log: false,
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
            let ring = self.queues[usize::from(queue)].served_ring();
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
            let Some(taken) = self.waiting.pop_front() else { break };
            self.begin(port, taken);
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
        self.queues.iter().filter_map(Queue::served_ring)
    }

    fn ring(&mut self, queue: u16) -> Option<&mut Ring> {
        self.queues.get_mut(usize::from(queue))?.ring.as_mut()
    }

    fn taken(&mut self, queue: u16, head: u16) {
        if let Some(queue) = self.queues.get_mut(usize::from(queue)) {
            queue.in_flight += 1;
        }
        self.waiting.push_back(Taken { queue, head, done_bytes: 0 });
    }

    /// Gives a request back to the machine, with its result.
    fn answer(&mut self, taken: Taken, status: u64, result: u8, written: u32) {
        let Taken { queue: number, head, .. } = taken;
        let guest = self.guest.clone();
        guest.write(status, &[result]);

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
