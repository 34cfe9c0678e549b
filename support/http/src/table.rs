//! The limit on a server's connections, which its ports and threads share.
//!
//! A connection is *busy* from the end of a request's headers until the response has been written, and *idle* otherwise. Every new
//! connection is accepted, and a full table evicts the one that has been idle longest. Only requests are refused, and early enough
//! that some of the table always stays idle. So a new client has time to send its request, and to read the refusal.

use futures_util::task::AtomicWaker;
use reactor::backend::open_files::report_if_exhausted;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;

/// For this many busy connections, a group leaves one place to idle connections and to other groups. So one group alone can keep
/// 80 % of the table busy, a second one 16 %, and a third one 3 %.
const BUSY_PER_SPARE: usize = 4;
/// How many evicted connections may wait for their threads to close them. Beyond that, new ones wait in the listener's backlog.
const EVICTED_MAX: usize = 32;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Requests that count together, such as those to one store. No group can lock out another.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ConnectionGroup(pub u64);

/// The open connections of a server. Clones refer to the same table.
#[derive(Clone)]
pub struct ConnectionTable {
    occupancy: Arc<Mutex<Occupancy>>,
    /// One permit for each open socket, evicted or not.
    sockets: Arc<Semaphore>,
}

/// Invariant: `idle.len() + busy <= capacity`. Evicted connections are in neither count.
struct Occupancy {
    capacity: usize,
    /// The first has been idle longest.
    idle: BTreeMap<IdleTicket, Arc<Eviction>>,
    next_ticket: IdleTicket,
    busy: usize,
    /// Its values add up to `busy`, and none is zero.
    busy_by_group: BTreeMap<ConnectionGroup, usize>,
}

/// A position in the queue of idle connections.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct IdleTicket(u64);

/// Tells a connection's task that it has been evicted.
#[derive(Default)]
struct Eviction {
    is_pending: AtomicBool,
    task: AtomicWaker,
}

impl Occupancy {
    fn push_idle(&mut self, eviction: &Arc<Eviction>) -> IdleTicket {
        let ticket = self.next_ticket;
        self.next_ticket.0 += 1;
        self.idle.insert(ticket, eviction.clone());
        ticket
    }

    fn admits_request(&self, group: ConnectionGroup) -> bool {
        let of_group = self.busy_by_group.get(&group).copied().unwrap_or(0) + 1;
        self.busy + 1 + of_group.div_ceil(BUSY_PER_SPARE) <= self.capacity
    }

    fn add_busy(&mut self, group: ConnectionGroup) {
        self.busy += 1;
        *self.busy_by_group.entry(group).or_default() += 1;
    }

    fn remove(&mut self, activity: Activity) {
        let group = match activity {
            Activity::Busy(group) => group,
            Activity::Idle(ticket) => {
                self.idle.remove(&ticket);
                return;
            }
        };

        self.busy -= 1;
        match self.busy_by_group.get_mut(&group) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.busy_by_group.remove(&group)),
        }
    }

    fn evict_excess(&mut self) {
        while self.idle.len() + self.busy > self.capacity
            && let Some((_, eviction)) = self.idle.pop_first()
        {
            eviction.is_pending.store(true, SeqCst);
            eviction.task.wake();
        }
    }
}

impl ConnectionTable {
    /// A table in which one group can have this many requests in flight.
    pub fn new(requests_max: usize) -> Self {
        let capacity = requests_max + requests_max.div_ceil(BUSY_PER_SPARE);
        let occupancy = Occupancy {
            capacity,
            idle: BTreeMap::new(),
            next_ticket: IdleTicket(0),
            busy: 0,
            busy_by_group: BTreeMap::new(),
        };

        Self {
            occupancy: Arc::new(Mutex::new(occupancy)),
            sockets: Arc::new(Semaphore::new(Self::descriptors_for(requests_max))),
        }
    }

    /// The most file descriptors that the connections of such a table take.
    pub const fn descriptors_for(requests_max: usize) -> usize {
        requests_max + requests_max.div_ceil(BUSY_PER_SPARE) + EVICTED_MAX
    }

    /// The largest `requests_max` that this many file descriptors are enough for, but at least one.
    pub fn requests_for(descriptors: usize) -> usize {
        let capacity = descriptors.saturating_sub(EVICTED_MAX);
        (capacity - capacity.div_ceil(BUSY_PER_SPARE + 1)).max(1)
    }

    /// Waits for the listener's next connection, and makes room for it.
    pub async fn accept(&self, listener: &TcpListener) -> (TcpStream, ConnectionSlot) {
        loop {
            if let Ok((stream, _)) = listener.accept().await.inspect_err(report_if_exhausted)
                && let Ok(socket) = self.sockets.clone().acquire_owned().await
            {
                return (stream, self.insert(socket));
            }

            // Such errors pass, as when the process has too many files open.
            sleep(ACCEPT_RETRY_DELAY).await;
        }
    }

    fn insert(&self, socket: OwnedSemaphorePermit) -> ConnectionSlot {
        let eviction = Arc::default();
        let mut occupancy = self.lock();
        let ticket = occupancy.push_idle(&eviction);
        occupancy.evict_excess();

        let activity = Cell::new(Activity::Idle(ticket));
        ConnectionSlot { table: self.clone(), activity, eviction, _socket: socket }
    }

    fn lock(&self) -> MutexGuard<'_, Occupancy> {
        self.occupancy.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Clone, Copy)]
enum Activity {
    /// The ticket is no longer in the queue if the connection has been evicted.
    Idle(IdleTicket),
    /// With the group of its request.
    Busy(ConnectionGroup),
}

/// One connection's place in the table, which is given up on drop.
///
/// Only the connection's own task closes it. If it finds input first, it stays, and the next in the queue is evicted instead.
pub struct ConnectionSlot {
    table: ConnectionTable,
    activity: Cell<Activity>,
    eviction: Arc<Eviction>,
    _socket: OwnedSemaphorePermit,
}

impl ConnectionSlot {
    pub(crate) fn is_busy(&self) -> bool {
        matches!(self.activity.get(), Activity::Busy(_))
    }

    /// Marks the connection as busy, unless the request's group has too many in flight. Returns whether the request is admitted.
    pub(crate) fn try_set_busy(&self, group: ConnectionGroup) -> bool {
        if matches!(self.activity.get(), Activity::Busy(present) if present == group) {
            return true;
        }

        let mut occupancy = self.table.lock();
        if !occupancy.admits_request(group) {
            return false;
        }

        occupancy.remove(self.activity.replace(Activity::Busy(group)));
        occupancy.add_busy(group);
        self.cancel_eviction(&mut occupancy);
        true
    }

    /// Marks the connection as idle from now on, also if it has been idle before.
    pub(crate) fn set_idle(&self) {
        let mut occupancy = self.table.lock();
        let ticket = occupancy.push_idle(&self.eviction);
        occupancy.remove(self.activity.replace(Activity::Idle(ticket)));
        self.cancel_eviction(&mut occupancy);
    }

    fn cancel_eviction(&self, occupancy: &mut Occupancy) {
        self.eviction.is_pending.store(false, SeqCst);
        occupancy.evict_excess();
    }

    /// Whether the connection has been evicted. If that happens later, the waker is woken.
    pub(crate) fn is_evicted(&self, waker: &Waker) -> bool {
        self.eviction.task.register(waker);
        self.eviction.is_pending.load(SeqCst)
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.table.lock().remove(self.activity.get());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(table: &ConnectionTable) -> ConnectionSlot {
        table.insert(table.sockets.clone().try_acquire_owned().unwrap())
    }

    fn evicted(slots: &[ConnectionSlot]) -> Vec<usize> {
        (0..slots.len()).filter(|&index| slots[index].is_evicted(Waker::noop())).collect()
    }

    #[test]
    fn the_longest_idle_is_evicted_and_the_next_if_that_has_input() {
        let table = ConnectionTable::new(4);
        let mut slots = Vec::from_iter((0..5).map(|_| open(&table)));
        assert!(slots[0].try_set_busy(ConnectionGroup(0)));
        slots[1].set_idle();
        assert_eq!(evicted(&slots), [0; 0]);

        slots.push(open(&table));
        assert_eq!(evicted(&slots), [2]);
        assert!(slots[2].try_set_busy(ConnectionGroup(0)));
        assert_eq!(evicted(&slots), [3]);
        slots[3].set_idle();
        assert_eq!(evicted(&slots), [4]);
    }

    #[test]
    fn each_group_leaves_room_for_the_next_and_a_closed_connection_gives_its_place_back() {
        let table = ConnectionTable::new(10_000);
        let fill = |group| {
            let slots = std::iter::repeat_with(|| open(&table));
            Vec::from_iter(slots.take_while(|slot| slot.try_set_busy(ConnectionGroup(group))))
        };

        let groups = [0, 1, 2, 3].map(fill);
        assert_eq!(groups.each_ref().map(Vec::len), [10_000, 2_000, 400, 80]);
        drop(groups);
        assert_eq!(fill(3).len(), 10_000);
    }

    #[test]
    fn a_connection_counts_for_the_group_of_its_present_request() {
        let table = ConnectionTable::new(8);
        let slots = Vec::from_iter((0..9).map(|_| open(&table)));
        assert!(slots[..8].iter().all(|slot| slot.try_set_busy(ConnectionGroup(1))));

        assert!(!slots[8].try_set_busy(ConnectionGroup(1)));
        assert!(slots[8].try_set_busy(ConnectionGroup(2)));
        assert!(!slots[8].try_set_busy(ConnectionGroup(1)));

        drop(slots);
        assert!(table.lock().busy_by_group.is_empty());
    }

    #[test]
    fn a_table_fits_the_descriptors_that_it_was_sized_for() {
        for descriptors in ConnectionTable::descriptors_for(1)..1000 {
            let requests_max = ConnectionTable::requests_for(descriptors);
            assert!(ConnectionTable::descriptors_for(requests_max) <= descriptors);
            assert!(ConnectionTable::descriptors_for(requests_max + 1) > descriptors);
        }
    }
}
