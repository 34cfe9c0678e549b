//! The order in which waiting owners get their locks. It is only in memory: at a new leader they queue again.
//!
//! `Op::AwaitLock` is answered when it is the owner's turn, and the owner then takes the lock with `Op::Lock`. So a wait can be given
//! up at any time. Only a waiter whose turn it is keeps others out, as if it had the lock already, so the queue adds no deadlock.
//!
//! Waiters that only repeat `Op::Lock` get a place too, or the others would never leave the lock free for them.
//!
//! Linux's NFS client gives an owner a new name at each attempt. So a client's owners without a process share a place if they want
//! the same lock. Otherwise each attempt would queue behind the place of the one before, for ever.

use crate::Request;
use crate::state::{Outcome, Progress, State};
use files_protocol::{Body, Call, ClientId, Error, HeldLock, Inode, Lock, LockKind, Op};
use reactor::Mono;
use std::collections::BTreeMap;
use volume::{Result, require};

/// `Op::AwaitLock` is answered after this time at the latest, so that its owner has to show that it is alive.
const LONG_POLL_MS: u64 = 1_000;
/// How long an owner keeps others out after an answer. A mount that could not wait in the queue pauses for up to 200 ms.
const GRACE_MS: u64 = 400;
/// How much later it can still return to its place. Without that, two slow waiters would each arrive in the other's turn.
const LATE_RETURN_MS: u64 = 5_000;
const FILES_MAX: usize = 1024;
const WAITERS_PER_FILE_MAX: usize = 256;
/// Parked requests count against a gateway's calls in flight, which must leave room for the unlock.
const PARKED_PER_GATEWAY_MAX: usize = 128;

/// How sure it is that an owner will take its turn.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Intent {
    /// It was refused once, and delays nobody.
    Tried,
    /// It was refused again. Those who wait let it go first.
    Polls,
    /// Nobody may take the lock during its turn.
    Waits,
}

struct Waiter {
    client: ClientId,
    lock: Lock,
    intent: Intent,
    /// Its unanswered `Op::AwaitLock`. Several threads of one owner may wait for the same lock.
    parked: Vec<Request>,
    /// When the parked requests are answered. If there are none, the waiter loses its turn then.
    deadline: Mono,
}

impl Waiter {
    fn has_owner(&self, client: ClientId, lock: &Lock) -> bool {
        self.client == client && self.lock.owner == lock.owner
    }

    fn wants(&self, client: ClientId, lock: &Lock) -> bool {
        let own = &self.lock;
        let is_same_lock = own.kind == lock.kind && own.first == lock.first && own.last == lock.last;
        let is_same_owner = own.pid == lock.pid && (own.pid == 0 || own.owner == lock.owner);
        self.client == client && is_same_lock && is_same_owner
    }

    fn conflicts_with(&self, client: ClientId, lock: &Lock) -> bool {
        let overlaps = self.lock.first <= lock.last && lock.first <= self.lock.last;
        let is_exclusive = self.lock.kind == LockKind::Write || lock.kind == LockKind::Write;
        overlaps && is_exclusive && !self.has_owner(client, lock)
    }

    fn has_expired(&self, now: Mono) -> bool {
        self.parked.is_empty() && self.deadline <= now
    }

    /// Its deadline, or after that the time at which it loses its place.
    fn review_at(&self, now: Mono) -> Mono {
        let may_return = self.has_expired(now) && self.intent == Intent::Waits;
        if may_return { self.deadline.plus_ms(LATE_RETURN_MS) } else { self.deadline }
    }
}

#[derive(Default)]
struct FileQueue {
    /// The oldest comes first.
    waiters: Vec<Waiter>,
    /// No parked request can be due before this time.
    review_at: Mono,
}

impl FileQueue {
    fn find(&mut self, client: ClientId, lock: &Lock) -> Option<&mut Waiter> {
        self.waiters.iter_mut().find(|waiter| waiter.wants(client, lock))
    }

    /// Gives an owner the last place, if it has none and there is room.
    fn enter(&mut self, client: ClientId, lock: &Lock, now: Mono) {
        if self.find(client, lock).is_none() && self.waiters.len() < WAITERS_PER_FILE_MAX {
            let deadline = now.plus_ms(GRACE_MS);
            self.waiters.push(Waiter {
                client,
                lock: lock.clone(),
                intent: Intent::Tried,
                parked: Vec::new(),
                deadline,
            });
        }
    }
}

#[derive(Default)]
pub(crate) struct LockQueue {
    files: BTreeMap<Inode, FileQueue>,
    /// The requests that are no longer parked, until the end of the turn.
    woken: Vec<Request>,
    /// The number of parked and woken requests of each gateway that has any.
    parked_counts: BTreeMap<u64, usize>,
}

impl LockQueue {
    pub(crate) fn due(&self) -> Option<Mono> {
        self.files.values().map(|queue| queue.review_at).min()
    }

    /// Keeps an `Op::AwaitLock` until its turn. Beyond the bounds its owner has to poll.
    fn park(&mut self, client: ClientId, lock: &Lock, request: &Request, now: Mono) -> Outcome {
        let inode = request.call.handle.inode;
        let count = self.parked_counts.get(&request.gateway).copied().unwrap_or(0);
        require(count < PARKED_PER_GATEWAY_MAX, Error::TooMany)?;
        require(self.files.len() < FILES_MAX || self.files.contains_key(&inode), Error::TooMany)?;

        let queue = self.files.entry(inode).or_default();
        queue.review_at = now;
        queue.enter(client, lock, now);

        let waiter = queue.find(client, lock).ok_or(Error::TooMany)?;
        if waiter.parked.is_empty() {
            waiter.deadline = now.plus_ms(LONG_POLL_MS);
        }
        waiter.lock.clone_from(lock);
        waiter.intent = Intent::Waits;
        waiter.parked.push(request.clone());
        self.parked_counts.insert(request.gateway, count + 1);
        Ok(())
    }

    /// Notes a refused `Op::Lock`. It starts no queue, since those who poll do not wait for each other.
    pub(crate) fn note_conflict(&mut self, inode: Inode, client: ClientId, lock: &Lock, now: Mono) {
        let Some(queue) = self.files.get_mut(&inode) else { return };
        match queue.find(client, lock) {
            Some(waiter) if waiter.parked.is_empty() => {
                waiter.intent = waiter.intent.max(Intent::Polls);
                waiter.deadline = now.plus_ms(GRACE_MS);
                queue.review_at = queue.review_at.min(now.plus_ms(GRACE_MS));
            }
            Some(_) => {}
            None => queue.enter(client, lock, now),
        }
    }

    /// Ends an owner's waits within a range that it has locked, unlocked or given up.
    pub(crate) fn withdraw(&mut self, inode: Inode, client: ClientId, lock: &Lock) {
        let Some(queue) = self.files.get_mut(&inode) else { return };
        queue.review_at = Mono(0);

        let is_ended = |waiter: &mut Waiter| {
            let is_within = lock.first <= waiter.lock.first && waiter.lock.last <= lock.last;
            waiter.wants(client, lock) || (waiter.has_owner(client, lock) && is_within)
        };
        self.woken.extend(queue.waiters.extract_if(.., is_ended).flat_map(|waiter| waiter.parked));
    }

    /// Each request becomes an `Op::Renew`, so that its reply has the attributes of the moment.
    fn take_woken(&mut self) -> Vec<Request> {
        for request in &mut self.woken {
            request.call.op = Op::Renew;
            if let Some(count @ 2..) = self.parked_counts.remove(&request.gateway) {
                self.parked_counts.insert(request.gateway, count - 1);
            }
        }
        std::mem::take(&mut self.woken)
    }
}

impl State {
    pub(crate) fn await_lock(&mut self, request: &Request, lock: &Lock) -> Outcome<Progress> {
        let Call { credentials, handle, .. } = &request.call;
        let client = credentials.client.ok_or(Error::Expired)?;
        let file = self.resolve(*handle)?;
        crate::locks::validate(lock)?;

        if lock.kind == LockKind::None || self.is_snapshot() {
            self.lock_queue.withdraw(file.id, client, lock);
            return Ok(Progress::Done(self.reply(&file, Body::None)));
        }
        self.lock_queue.park(client, lock, request, self.now.mono)?;
        Ok(Progress::Parked)
    }

    /// The waiters with at least this intent whose turn it is, by their places.
    fn next_in_line<'a>(
        &self,
        inode: Inode,
        waiters: &'a [Waiter],
        intent: Intent,
    ) -> Result<BTreeMap<usize, &'a Waiter>> {
        let mut next: BTreeMap<usize, &Waiter> = BTreeMap::new();
        for (place, waiter) in waiters.iter().enumerate() {
            let is_present = !waiter.has_expired(self.now.mono) && self.lease(Some(waiter.client)).is_ok();
            if is_present
                && waiter.intent >= intent
                && !next.values().any(|earlier| earlier.conflicts_with(waiter.client, &waiter.lock))
                && self.find_conflict(Some(waiter.client), inode, &waiter.lock)?.is_none()
            {
                next.insert(place, waiter);
            }
        }
        Ok(next)
    }

    /// The conflicting lock that an earlier waiter is about to take.
    pub(crate) fn find_earlier_waiter(
        &self,
        inode: Inode,
        client: ClientId,
        lock: &Lock,
    ) -> Result<Option<HeldLock>> {
        let Some(queue) = self.lock_queue.files.get(&inode) else { return Ok(None) };
        let earlier = queue.waiters.split(|waiter| waiter.wants(client, lock)).next().unwrap_or_default();

        // An owner that waits must get the same verdict as from `review_queue`.
        let waits = queue.waiters.get(earlier.len()).is_some_and(|own| own.intent == Intent::Waits);
        let next = self.next_in_line(inode, earlier, if waits { Intent::Polls } else { Intent::Waits })?;

        Ok(next.into_values().find(|waiter| waiter.conflicts_with(client, lock)).map(|waiter| HeldLock {
            number: 0,
            inode,
            path: Vec::new(),
            client: waiter.client,
            label: String::new(),
            lock: waiter.lock.clone(),
        }))
    }

    /// Returns the parked requests whose turn or deadline has come, to be served again.
    pub(crate) fn wake_lock_waiters(&mut self) -> Result<Vec<Request>> {
        let due = self.lock_queue.files.iter().filter(|(_, queue)| queue.review_at <= self.now.mono);
        for inode in Vec::from_iter(due.map(|(inode, _)| *inode)) {
            self.review_queue(inode)?;
        }
        Ok(self.lock_queue.take_woken())
    }

    fn review_queue(&mut self, inode: Inode) -> Result {
        let now = self.now.mono;
        let mut waiters = self.lock_queue.files.remove(&inode).unwrap_or_default().waiters;
        waiters.retain(|waiter| !waiter.has_expired(now) || now < waiter.review_at(now));

        // If the locks are on a lost page, each waiter learns that after its deadline.
        let next = self.db.attempt(|| self.next_in_line(inode, &waiters, Intent::Polls))?;
        let places = Vec::from_iter(next.unwrap_or_default().into_keys());
        for (place, waiter) in waiters.iter_mut().enumerate() {
            if !waiter.parked.is_empty() && (waiter.deadline <= now || places.contains(&place)) {
                self.lock_queue.woken.append(&mut waiter.parked);
                waiter.deadline = now.plus_ms(GRACE_MS);
            }
        }

        if let Some(review_at) = waiters.iter().map(|waiter| waiter.review_at(now)).min() {
            self.lock_queue.files.insert(inode, FileQueue { waiters, review_at });
        }
        Ok(())
    }
}
