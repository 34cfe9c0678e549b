//! The disk: the machine's requests become operations of the client library. None of them allocates memory in steady state.

mod queue;
mod requests;
mod setup;

use super::bounce::BouncePool;
use super::channel::Channel;
use super::guest::Guest;
use super::pending::Pending;
use super::request::Buffers;
use super::ring::{Ring, Suppression};
use crate::device::{Device, Port};
use attach_nbd::problem::DenialLog;
use attach_nbd::space_wait::{SpaceWait, Waiting};
use drystone::IoDone;
use placement::serial::SERIAL_BYTES;
use queue::Queue;
use requests::Request;
use std::any::Any;
use std::collections::VecDeque;
use std::rc::Rc;

/// Queues of a disk.
pub const QUEUES: u16 = 8;
/// Buffers of a queue at most.
pub const RING_MAX: u32 = 1024;
/// Requests that begin in one turn, after which the thread's other disks have theirs.
const TURN_REQUESTS_MAX: usize = 128;
/// The same in bytes, of which checksums are computed and copies may be made.
const TURN_BYTES_MAX: u64 = 4 << 20;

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
    /// The service is about to end, or to hang up.
    is_paused: bool,
    /// QEMU has stopped a queue, and so knows whether the machine runs.
    has_stopped: bool,
    /// For the queues that start from now on. A machine cannot choose again while one works.
    suppression: Suppression,
    guest: Rc<Guest>,
    queues: [Queue; QUEUES as usize],
    /// The queue that comes first in the next turn.
    first_queue: u16,
    pending: Option<Pending>,
    requests: Vec<Option<Request>>,
    free: Vec<usize>,
    /// Left by requests that have ended.
    spare: Vec<Buffers>,
    bounce: BouncePool,
    next_warning_ns: u64,
    /// Bytes of these requests.
    bytes: u64,
    /// The requests that have begun in this turn, or were refused, and their bytes.
    turn_requests: usize,
    turn_bytes: u64,
    /// Requests that were taken, and wait for room or for their next part. The rings' entries bound their number.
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

        self.turn_requests = 0;
        self.turn_bytes = 0;
        self.begin_waiting(port);
        self.take_requests(port);
        self.interrupt();
    }

    fn tick(&mut self, port: &mut Port<'_>) {
        self.is_stalled = false;
        self.bounce.trim(port.now_ns());
        self.announce_size(port);
    }

    fn has_work(&mut self) -> bool {
        self.can_begin() || self.can_take() && self.rings().any(Ring::has_more)
    }

    fn arm(&mut self) -> bool {
        !(self.can_begin() || self.can_take() && self.rings().any(Ring::enable_kicks))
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
            has_stopped: false,
            suppression: Suppression::default(),
            guest: Rc::default(),
            queues: Default::default(),
            first_queue: 0,
            pending: None,
            requests: Vec::new(),
            free: Vec::new(),
            spare: Vec::new(),
            bounce: BouncePool::default(),
            next_warning_ns: 0,
            bytes: 0,
            turn_requests: 0,
            turn_bytes: 0,
            waiting: VecDeque::new(),
            is_stalled: false,
            no_space: SpaceWait::default(),
            denials: DenialLog::default(),
            told_bytes: None,
        }
    }

    /// A request stays in its ring until it can begin, so a queue that is to stop has little to wait for.
    fn can_take(&self) -> bool {
        !self.is_paused && !self.is_stalled && !self.guest.log.is_missing()
    }

    fn can_begin(&self) -> bool {
        !self.is_stalled && !self.waiting.is_empty()
    }

    fn is_turn_over(&self) -> bool {
        self.is_stalled || self.turn_requests >= TURN_REQUESTS_MAX || self.turn_bytes >= TURN_BYTES_MAX
    }

    /// These come before new requests, and in their order, so that short ones cannot starve a long one.
    fn begin_waiting(&mut self, port: &mut Port<'_>) {
        while !self.is_turn_over()
            && let Some(taken) = self.waiting.pop_front()
        {
            self.resume(port, taken);
        }
    }

    fn take_requests(&mut self, port: &mut Port<'_>) {
        if !self.can_take() || self.is_turn_over() {
            return;
        }

        for number in (self.first_queue..QUEUES).chain(0..self.first_queue) {
            let Some(ring) = self.served_ring(number).filter(|ring| ring.has_more()) else { continue };
            // Kicks stay off while the queue is polled, which spares the machine an exit for each.
            ring.disable_kicks();

            while let Some(head) = self.served_ring(number).and_then(Ring::peek) {
                self.take(port, Taken { queue: number, head, done_bytes: 0 });
                if self.is_turn_over() {
                    self.first_queue = (number + 1) % QUEUES;
                    return;
                }
            }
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

    fn served_ring(&self, number: u16) -> Option<&Ring> {
        self.queues[usize::from(number)].served_ring()
    }
}
