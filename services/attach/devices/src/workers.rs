//! The threads of a process to which clients offload, and the rings between them. `client::offload` has the rules.
//!
//! An owner and a worker share two rings, made with the first job. Only that takes a lock.
//!
//! The rings also hand over a job's memory: pushing the job releases it to the worker, and pushing the outcome releases it back. A
//! worker that ends releases it by `has_ended`. Each side wakes the other after its pushes, never before.

use client::offload::{Channels, JOBS_MAX, Job, Message, Outcome, OwnerId};
use reactor::backend::Poster;
use reactor::backend::spsc::{self, Consumer, Producer};
use reactor::{IoBuf, RawBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

/// With fewer small operations in flight, a worker's batches would be too short to pay for its system calls.
const DEPTH_PER_WORKER: usize = 32;
/// The owner reads and copies NBD's requests itself. A shorter part of one then costs it about as much to hand over as to send.
const COPIED_JOB_BYTES_MIN: usize = 16 << 10;
/// How often an owner that ends looks whether its jobs have.
const ABORT_POLL: Duration = Duration::from_millis(1);

/// A job with the owner's memory.
struct SentJob {
    job: Job,
    buf: RawBuf,
}

/// How a worker is reached.
#[derive(Default)]
struct Mailbox {
    /// Set when it has started.
    poster: OnceLock<Poster>,
    new_owners: Mutex<Vec<Inbound>>,
    has_new_owners: AtomicBool,
    /// It touches no owner's memory any more.
    has_ended: AtomicBool,
}

/// A set of workers. It is cheap to clone.
#[derive(Clone)]
pub struct Workers {
    mailboxes: Arc<[Arc<Mailbox>]>,
    owners: Arc<AtomicU32>,
}

impl Workers {
    /// Places for this many. Each takes its own with `channels`.
    pub fn new(count: usize) -> Self {
        Self { mailboxes: (0..count).map(|_| Arc::default()).collect(), owners: Arc::default() }
    }

    /// Has a worker's loop turn, if it has started.
    pub fn wake(&self, place: usize) {
        if let Some(poster) = self.mailboxes.get(place).and_then(|mailbox| mailbox.poster.get()) {
            poster.wake();
        }
    }

    /// The channels of the client that `poster` wakes. It is the worker at `place` itself.
    pub fn channels(&self, poster: Poster, place: usize) -> Rings {
        let id = OwnerId(self.owners.fetch_add(1, Ordering::Relaxed));
        let own = self.mailboxes.get(place).cloned();
        if let Some(own) = &own {
            own.poster.get_or_init(|| poster.clone());
        }

        // Owners prefer their first workers, so each begins with another.
        let count = self.mailboxes.len();
        let rotated =
            self.mailboxes.iter().enumerate().cycle().skip(id.0 as usize % count.max(1)).take(count);
        let others = rotated.filter(|(index, _)| *index != place);
        let workers = others.map(|(_, mailbox)| Link { mailbox: mailbox.clone(), outbound: None }).collect();
        Rings { id, poster, own, workers, owners: Vec::new(), next_owner: 0, foreign_bytes_max: usize::MAX }
    }
}

/// An owner's ends of the rings to a worker.
struct Outbound {
    jobs: Producer<SentJob>,
    outcomes: Consumer<Outcome>,
    is_closed: Arc<AtomicBool>,
    worker: Poster,
    in_flight: usize,
    needs_wake: bool,
}

impl Outbound {
    fn receive(&mut self) -> Option<Outcome> {
        let outcome = self.outcomes.pop()?;
        self.in_flight -= 1;
        Some(outcome)
    }
}

/// The worker's ends.
struct Inbound {
    id: OwnerId,
    jobs: Consumer<SentJob>,
    outcomes: Producer<Outcome>,
    is_closed: Arc<AtomicBool>,
    /// `Message::Closed` has been given.
    has_ended: bool,
    owner: Poster,
    in_flight: usize,
    needs_wake: bool,
}

impl Inbound {
    fn receive(&mut self) -> Option<Message> {
        // Before the ring is looked at, so that no job follows the end.
        let is_closed = self.is_closed.load(Ordering::Acquire);
        if let Some(SentJob { job, buf }) = self.jobs.pop() {
            self.in_flight += 1;
            // SAFETY: the owner keeps the memory until it has the outcome, also when it is dropped: see `Drop for Rings`.
            return Some(Message::Job(self.id, job, unsafe { buf.into_foreign() }));
        }

        (is_closed && !std::mem::replace(&mut self.has_ended, true)).then_some(Message::Closed(self.id))
    }
}

struct Link {
    mailbox: Arc<Mailbox>,
    outbound: Option<Outbound>,
}

impl Link {
    /// `None` unless the worker runs.
    fn connect(&mut self, id: OwnerId, owner: &Poster) -> Option<&mut Outbound> {
        let worker = self.mailbox.poster.get().filter(|_| !self.mailbox.has_ended.load(Ordering::Acquire))?;
        Some(self.outbound.get_or_insert_with(|| {
            let (job_producer, job_consumer) = spsc::ring(JOBS_MAX);
            let (outcome_producer, outcome_consumer) = spsc::ring(JOBS_MAX);
            let is_closed = Arc::new(AtomicBool::new(false));

            self.mailbox.new_owners.lock().unwrap_or_else(PoisonError::into_inner).push(Inbound {
                id,
                jobs: job_consumer,
                outcomes: outcome_producer,
                is_closed: is_closed.clone(),
                has_ended: false,
                owner: owner.clone(),
                in_flight: 0,
                needs_wake: false,
            });
            self.mailbox.has_new_owners.store(true, Ordering::Release);

            Outbound {
                jobs: job_producer,
                outcomes: outcome_consumer,
                is_closed,
                worker: worker.clone(),
                in_flight: 0,
                needs_wake: false,
            }
        }))
    }
}

/// One client's channels.
pub struct Rings {
    id: OwnerId,
    poster: Poster,
    own: Option<Arc<Mailbox>>,
    workers: Vec<Link>,
    /// Ordered by their numbers.
    owners: Vec<Inbound>,
    /// Those before this one have been emptied since the last wake-up.
    next_owner: usize,
    foreign_bytes_max: usize,
}

impl Rings {
    /// Longer parts in a device's memory stay on the owner's thread.
    pub fn limit_foreign_jobs(&mut self, bytes_max: usize) {
        self.foreign_bytes_max = bytes_max;
    }

    fn outbound(&mut self) -> impl Iterator<Item = &mut Outbound> {
        self.workers.iter_mut().filter_map(|link| link.outbound.as_mut())
    }
}

impl Channels for Rings {
    fn workers(&self) -> usize {
        self.workers.len()
    }

    fn depth_per_worker(&self) -> usize {
        DEPTH_PER_WORKER
    }

    fn send_job(&mut self, worker: usize, job: Job, buf: &IoBuf) -> bool {
        let relieves_owner = if buf.is_foreign() {
            buf.len() <= self.foreign_bytes_max
        } else {
            buf.len() >= COPIED_JOB_BYTES_MIN
        };
        if !relieves_owner {
            return false;
        }
        let Some(outbound) =
            self.workers.get_mut(worker).and_then(|link| link.connect(self.id, &self.poster))
        else {
            return false;
        };
        if outbound.jobs.push(SentJob { job, buf: buf.to_raw() }).is_err() {
            return false;
        }

        outbound.in_flight += 1;
        outbound.needs_wake = true;
        true
    }

    fn send_outcome(&mut self, to: OwnerId, outcome: Outcome) {
        let place = self.owners.binary_search_by_key(&to, |inbound| inbound.id);
        let Some(inbound) = place.ok().and_then(|place| self.owners.get_mut(place)) else { return };
        let pushed = inbound.outcomes.push(outcome);
        debug_assert!(pushed.is_ok(), "an owner has no more jobs here than the ring has room");
        inbound.in_flight -= 1;
        inbound.needs_wake = true;
    }

    fn notify(&mut self) {
        for outbound in self.outbound() {
            if std::mem::take(&mut outbound.needs_wake) {
                outbound.worker.wake();
            }
        }
        for inbound in &mut self.owners {
            if std::mem::take(&mut inbound.needs_wake) {
                inbound.owner.wake();
            }
        }
        self.owners.retain(|inbound| !inbound.has_ended || inbound.in_flight > 0);
    }

    fn receive(&mut self) -> Option<Message> {
        if let Some(own) = &self.own
            && own.has_new_owners.load(Ordering::Relaxed)
            && own.has_new_owners.swap(false, Ordering::Acquire)
        {
            self.owners.append(&mut own.new_owners.lock().unwrap_or_else(PoisonError::into_inner));
            self.owners.sort_by_key(|inbound| inbound.id);
            self.next_owner = 0;
        }

        while let Some(inbound) = self.owners.get_mut(self.next_owner) {
            if let Some(message) = inbound.receive() {
                return Some(message);
            }
            self.next_owner += 1;
        }
        if let Some(outcome) = self.outbound().find_map(Outbound::receive) {
            return Some(Message::Outcome(outcome));
        }

        self.next_owner = 0;
        None
    }
}

impl Drop for Rings {
    /// Waits until no worker uses this owner's memory. A core is dropped before its service, so its own transport is at rest.
    fn drop(&mut self) {
        // First, or two that work for each other would wait for each other.
        if let Some(own) = &self.own {
            own.has_ended.store(true, Ordering::Release);
        }

        for Link { mailbox, outbound } in &mut self.workers {
            let Some(outbound) = outbound else { continue };
            outbound.is_closed.store(true, Ordering::Release);
            outbound.worker.wake();
            while outbound.in_flight > 0 && !mailbox.has_ended.load(Ordering::Acquire) {
                if outbound.receive().is_none() {
                    std::thread::park_timeout(ABORT_POLL);
                }
            }
        }
    }
}
