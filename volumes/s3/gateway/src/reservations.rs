//! The addresses that this thread has reserved in a store.
//!
//! Objects take their addresses from two shared reservations: small ones are packed block by block, and the others are aligned to
//! the cluster's objects. The largest get a reservation each. A reservation is renewed for as long as anything refers to its lease.
//!
//! An upload cannot be repeated once its body is read. So a shared reservation that may have ended is renewed before it is used.

use crate::Store;
use crate::store::{TRANSFER_TIMEOUT, with_timeout};
use s3_protocol::{Error, Extent, GarbageMark, LEASE_MS, Op, Reply, ReservationId};
use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::task::spawn_local;
use tokio::time::Instant;
use volume::{RESERVATION_BYTES, Range};
use wire::HoldNumber;

/// The largest object that shares a reservation.
const SHARED_BYTES_MAX: u64 = RESERVATION_BYTES / 8;
const RENEW_INTERVAL: Duration = Duration::from_secs(60);
/// A reservation that has not been renewed for this long is confirmed before it is used again, well before it could expire.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5 * 60);
const BLOCK_BYTES: u64 = wire::BLOCK_BYTES as u64;
const OBJECT_BYTES: u64 = wire::OBJECT_BYTES as u64;

// An upload that outlasts an outage finds its reservation, even if the renewals just before and after it were due.
const _: () = assert!(TRANSFER_TIMEOUT.as_millis() + 2 * RENEW_INTERVAL.as_millis() < LEASE_MS as u128);

/// When a reservation was last known to be valid. It ends with time, with a loss of data, or with a repair, which takes the hold.
#[derive(Clone, Copy)]
struct Confirmation {
    at: Instant,
    loss_updates: u64,
    hold: HoldNumber,
}

impl Confirmation {
    fn is_outdated_by(self, present: Self) -> bool {
        self.at + CONFIRMATION_TIMEOUT < present.at
            || self.loss_updates < present.loss_updates
            || self.hold < present.hold
    }
}

pub(crate) struct ReservationLease {
    id: ReservationId,
    /// The generation of the volume in which the addresses were reserved.
    pub generation: u64,
    pub is_lost: Cell<bool>,
    confirmed: Cell<Confirmation>,
}

/// Some or all addresses of a reservation.
pub(crate) struct Allocation {
    pub lease: Rc<ReservationLease>,
    pub range: Range,
}

impl Allocation {
    fn len(&self) -> u64 {
        self.range.end - self.range.start
    }

    fn split_off_front(&mut self, len: u64) -> Self {
        let start = self.range.start;
        self.range.start += len;
        Self { lease: self.lease.clone(), range: start..start + len }
    }

    pub(crate) fn to_extent(&self, written_bytes: u64) -> Extent {
        Extent {
            reservation: self.lease.id,
            address: self.range.start,
            size: written_bytes,
            span: self.len(),
        }
    }
}

/// The unused rest of a shared reservation. It stays locked while a task replaces it.
type SharedReservation = Mutex<Option<Allocation>>;

#[derive(Default)]
pub(crate) struct Reservations {
    packed: SharedReservation,
    aligned: SharedReservation,
    leases: RefCell<Vec<Weak<ReservationLease>>>,
    next_renewal: Cell<Option<Instant>>,
    /// The generation that the leader has named last.
    generation: Cell<Option<u64>>,
    /// That leader's hold number.
    hold: Cell<HoldNumber>,
}

impl Reservations {
    /// Returns whether a renewal is due, and then schedules the next one.
    pub(crate) fn take_due_renewal(&self, now: Instant) -> bool {
        let is_due = self.next_renewal.get().is_none_or(|due| due <= now) && !self.leases.borrow().is_empty();
        if is_due {
            self.next_renewal.set(Some(now + RENEW_INTERVAL));
        }
        is_due
    }

    /// Gives up what was reserved in other generations, so that the next upload does not fail on it.
    pub(crate) fn follow_leader(&self, GarbageMark { generation, hold, .. }: GarbageMark) {
        self.hold.set(hold);
        if self.generation.replace(Some(generation)) == Some(generation) {
            return;
        }

        for lease in self.prune_leases().iter().filter(|lease| lease.generation != generation) {
            lease.is_lost.set(true);
        }
    }

    /// Forgets the leases that nothing refers to, and returns the others.
    fn prune_leases(&self) -> Vec<Rc<ReservationLease>> {
        let mut leases = self.leases.borrow_mut();
        leases.retain(|lease| lease.strong_count() > 0);
        leases.iter().filter_map(Weak::upgrade).collect()
    }
}

impl Store {
    /// Allocates addresses for this many bytes.
    pub(crate) async fn allocate(&self, bytes: u64) -> Result<Allocation, Error> {
        self.mark_used();
        let reservations = &self.state.reservations;

        let packed_len = bytes.next_multiple_of(BLOCK_BYTES);
        let aligned_len = bytes.next_multiple_of(OBJECT_BYTES);
        if packed_len < OBJECT_BYTES {
            with_timeout(self.allocate_from(&reservations.packed, packed_len)).await
        } else if aligned_len <= SHARED_BYTES_MAX {
            with_timeout(self.allocate_from(&reservations.aligned, aligned_len)).await
        } else {
            self.reserve(aligned_len).await
        }
    }

    /// What the answer to a call that is made now confirms.
    fn next_confirmation(&self) -> Confirmation {
        Confirmation {
            at: Instant::now(),
            loss_updates: self.thread().with_hub(|hub| hub.catalog().loss_updates()),
            hold: self.state.reservations.hold.get(),
        }
    }

    async fn allocate_from(&self, shared: &SharedReservation, len: u64) -> Result<Allocation, Error> {
        let mut shared = shared.lock().await;
        if shared
            .as_ref()
            .is_some_and(|rest| rest.lease.confirmed.get().is_outdated_by(self.next_confirmation()))
        {
            self.renew_reservations().await?;
        }

        if let Some(unusable) = shared.take_if(|rest| rest.lease.is_lost.get() || rest.len() < len) {
            let store = self.clone();
            spawn_local(async move { store.abandon(unusable, 0).await });
        }

        let rest = match &mut *shared {
            Some(rest) => rest,
            None => shared.insert(self.reserve(RESERVATION_BYTES).await?),
        };
        Ok(rest.split_off_front(len))
    }

    async fn reserve(&self, len: u64) -> Result<Allocation, Error> {
        // The id has to fit into SQLite's signed integers, and 0 stands for no reservation.
        let random = self.thread().with_hub(|hub| hub.event_loop.with(|_, env| env.random()));
        let id = ReservationId((random >> 1) | 1);

        let confirmed = Cell::new(self.next_confirmation());
        let reply = self.call_untyped(Op::Reserve { reservation: id, len }).await?;
        let Reply::Reserved { address, mark } = reply else { return Err(Error::Unsupported) };

        let lease = Rc::new(ReservationLease {
            id,
            generation: mark.generation,
            is_lost: Cell::new(false),
            confirmed,
        });
        self.state.reservations.leases.borrow_mut().push(Rc::downgrade(&lease));
        Ok(Allocation { lease, range: address..address + len })
    }

    /// Renews all leases, and returns the leader's current mark.
    pub(crate) async fn renew_reservations(&self) -> Result<GarbageMark, Error> {
        let leases = self.state.reservations.prune_leases();
        let ids = leases.iter().map(|lease| lease.id).collect();

        let confirmation = self.next_confirmation();
        let reply = self.call_untyped(Op::Renew(ids)).await?;
        let Reply::Renewed { lost, mark } = reply else { return Err(Error::Unsupported) };

        for lease in &leases {
            if lost.contains(&lease.id) {
                lease.is_lost.set(true);
            } else {
                lease.confirmed.set(confirmation);
            }
        }
        Ok(mark)
    }

    /// Gives addresses back to the leader, which discards what was written there.
    pub(crate) async fn abandon(&self, allocation: Allocation, written_bytes: u64) {
        if allocation.range.is_empty() {
            return;
        }

        // If this fails, the addresses stay reserved only until their reservation ends.
        let _ = self.call::<()>(Op::Abandon(allocation.to_extent(written_bytes))).await;
    }

    /// A reservation that a task is replacing at this moment is in use, and is skipped.
    pub(crate) async fn abandon_shared_reservations(&self) {
        let reservations = &self.state.reservations;

        let mut unused = Vec::new();
        for shared in [&reservations.packed, &reservations.aligned] {
            if let Ok(mut rest) = shared.try_lock() {
                unused.extend(rest.take());
            }
        }

        for allocation in unused {
            self.abandon(allocation, 0).await;
        }
    }
}
