//! A store's image, and the addresses that this thread has reserved in it.
//!
//! Objects take their addresses from two shared reservations: small ones lie close together, and the others begin where the
//! cluster's objects do. The largest get a reservation each. One is renewed for as long as anything refers to it.

use crate::Store;
use crate::store::{AGAIN, apart, patiently};
use client::{AdminDone, AdminError, ImageHandle, OpenMode};
use placement::files::Kind;
use s3_protocol::*;
use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;
use volume::{RESERVATION_BYTES, Range};

/// The largest object that shares a reservation.
const SHARING_BYTES_MAX: u64 = RESERVATION_BYTES / 8;
/// The image is closed after this long without use.
const IDLE: Duration = Duration::from_secs(20);
const RENEW: Duration = Duration::from_millis(LEASE_MS / 10);
const BLOCK: u64 = wire::BLOCK_BYTES as u64;
const OBJECT: u64 = wire::OBJECT_BYTES as u64;

pub(crate) struct Lease {
    pub id: Reservation,
    /// Of the volume.
    generation: u64,
    pub is_lost: Cell<bool>,
}

/// Reserved addresses.
pub(crate) type Lot = (Rc<Lease>, Range);

#[derive(Clone, Copy)]
struct Opened {
    image: ImageHandle,
    generation: u64,
    /// It has the leader's hold number.
    is_writable: bool,
}

impl Opened {
    fn fits(&self, generation: u64, writes: bool) -> bool {
        self.generation == generation && (self.is_writable || !writes)
    }
}

#[derive(Default)]
pub(crate) struct Space {
    opened: Cell<Option<Opened>>,
    /// Held by the task that opens the image or borrows the hold.
    opening: Mutex<()>,
    /// What is left of the shared reservations.
    lanes: [Mutex<Option<Lot>>; 2],
    leases: RefCell<Vec<Weak<Lease>>>,
    is_used: Cell<bool>,
    used_at: Cell<Option<Instant>>,
    renew_at: Cell<Option<Instant>>,
}

impl Store {
    fn space(&self) -> &Space {
        &self.0.space
    }

    pub(crate) fn close(&self, image: ImageHandle) {
        if self.space().opened.get().is_some_and(|it| it.image == image) {
            self.space().opened.set(None);
            self.0.thread.with_hub(|hub| hub.station.with(|client, env| client.close(env, image)));
        }
    }

    async fn open(&self) -> Result<Opened, Error> {
        loop {
            if let Some((name, false)) = self.0.thread.find(self.0.image) {
                let name = Kind::Store.image_name(&name);
                let opening = self.0.thread.with_hub(|hub| {
                    hub.admin(move |client, env| client.open(env, &name, OpenMode::ReadOnly))
                });
                match opening.await {
                    AdminDone::Opened { result: Ok(image), .. } => {
                        let (info, generation) = self.0.thread.with_hub(|hub| {
                            (hub.station.client().info(image), hub.station.client().generation_of(image))
                        });
                        let opened =
                            Opened { image, generation: generation.unwrap_or(0), is_writable: false };
                        self.space().opened.set(Some(opened));
                        if info.is_some_and(|info| info.id == self.0.image) {
                            return Ok(opened);
                        }
                        // Another store has taken the name.
                        self.close(image);
                    }
                    AdminDone::Opened { result: Err(error), .. } if error.denial().is_some() => {
                        return Err(Error::Denied);
                    }
                    AdminDone::Opened {
                        result: Err(AdminError::Unreachable { .. } | AdminError::NoAnswer { .. }),
                        ..
                    } => {}
                    _ => return Err(Error::Unavailable),
                }
            }
            tokio::time::sleep(AGAIN).await;
        }
    }

    /// The slow way of `image`.
    async fn prepare(self, generation: u64, writes: bool) -> Result<Option<ImageHandle>, Error> {
        let _only = self.space().opening.lock().await;
        loop {
            let opened = match self.space().opened.get() {
                Some(opened) => opened,
                None => self.open().await?,
            };
            if opened.fits(generation, writes) {
                return Ok(Some(opened.image));
            }
            // Only the leader says which generation counts: a restore of the metadata can bring back an earlier one.
            let mark = match writes {
                true => self.renew().await?,
                false => self.call::<Begun>(Op::Begin(Begin::default())).await?.mark,
            };
            if mark.generation != generation {
                return Ok(None);
            }
            if opened.generation != generation {
                self.close(opened.image);
                tokio::time::sleep(AGAIN).await;
            } else if self.space().opened.get().is_some() {
                let borrow = |client: &mut client::ClientCore| client.borrow_hold(opened.image, mark.hold);
                self.0.thread.with_hub(|hub| hub.station.with(|client, _| borrow(client)));
                self.space().opened.set(Some(Opened { is_writable: true, ..opened }));
            }
        }
    }

    /// The image in this generation, and with `writes` under the leader's hold number. `None`: it has been rolled back since, and
    /// its addresses mean something else.
    pub(crate) async fn image(&self, generation: u64, writes: bool) -> Result<Option<ImageHandle>, Error> {
        self.space().is_used.set(true);
        match self.space().opened.get().filter(|it| it.fits(generation, writes)) {
            Some(opened) => Ok(Some(opened.image)),
            None => apart(patiently(self.clone().prepare(generation, writes))).await,
        }
    }

    /// The image, for writing to a reservation.
    pub(crate) async fn image_for(&self, lease: &Lease) -> Result<ImageHandle, Error> {
        let image = self.image(lease.generation, true).await?;
        lease.is_lost.set(lease.is_lost.get() || image.is_none());
        image.filter(|_| !lease.is_lost.get()).ok_or(Error::ReservationLost)
    }

    async fn renew(&self) -> Result<Mark, Error> {
        self.space().leases.borrow_mut().retain(|lease| lease.strong_count() > 0);
        let leases: Vec<Rc<Lease>> = self.space().leases.borrow().iter().filter_map(Weak::upgrade).collect();
        let Reply::Renewed { lost, mark } =
            self.ask(Op::Renew(leases.iter().map(|it| it.id).collect())).await?
        else {
            return Err(Error::Unsupported);
        };
        leases.iter().filter(|lease| lost.contains(&lease.id)).for_each(|lease| lease.is_lost.set(true));
        Ok(mark)
    }

    async fn reserve(&self, len: u64) -> Result<Lot, Error> {
        let id = Reservation(self.0.thread.with_hub(|hub| hub.station.with(|_, env| env.random())) >> 1 | 1);
        let Reply::Reserved { address, mark } = self.ask(Op::Reserve { reservation: id, len }).await? else {
            return Err(Error::Unsupported);
        };
        let lease = Rc::new(Lease { id, generation: mark.generation, is_lost: Cell::new(false) });
        self.space().leases.borrow_mut().push(Rc::downgrade(&lease));
        Ok((lease, address..address + len))
    }

    /// Addresses for this many bytes.
    pub(crate) async fn allocate(&self, bytes: u64) -> Result<Lot, Error> {
        let [small, large] = &self.space().lanes;
        let (lane, len) = match bytes.next_multiple_of(BLOCK) {
            len if len < OBJECT => (small, len),
            len => (large, len.next_multiple_of(OBJECT)),
        };
        self.space().is_used.set(true);
        if len > SHARING_BYTES_MAX {
            return self.reserve(len).await;
        }
        patiently(async {
            let mut lane = lane.lock().await;
            if let Some(rest) =
                lane.take_if(|(lease, free)| lease.is_lost.get() || free.end - free.start < len)
            {
                drop(apart(self.clone().abandon(rest, 0)));
            }
            let (lease, free) = match &mut *lane {
                Some(lot) => lot,
                none => none.insert(self.reserve(RESERVATION_BYTES).await?),
            };
            free.start += len;
            Ok((lease.clone(), free.start - len..free.start))
        })
        .await
    }

    /// If this fails the addresses stay reserved, until their reservation ends.
    pub(crate) async fn abandon(self, (lease, range): Lot, written: u64) -> Result<(), Error> {
        let extent = make!(Extent {
            reservation: lease.id,
            address: range.start,
            size: written,
            span: range.end - range.start
        });
        if range.is_empty() { Ok(()) } else { self.call(Op::Abandon(extent)).await }
    }

    /// Closes the image, and gives back the rest of the shared reservations.
    pub(crate) async fn release(self) {
        self.space().opened.get().into_iter().for_each(|it| self.close(it.image));
        let rests: Vec<Lot> =
            self.space().lanes.iter().filter_map(|lane| lane.try_lock().ok()?.take()).collect();
        for rest in rests {
            let _ = self.clone().abandon(rest, 0).await;
        }
    }

    /// Starts what is due. Returns whether anybody else has this store.
    pub(crate) fn tidy(&self, now: Instant) -> bool {
        let (space, is_shared) = (self.space(), Rc::strong_count(&self.0) > 1);
        if space.is_used.take() || space.used_at.get().is_none() {
            space.used_at.set(Some(now));
        }
        let is_idle = space.used_at.get().is_some_and(|at| at + IDLE < now);
        let renews = space.renew_at.get().is_none_or(|at| at <= now) && !space.leases.borrow().is_empty();
        if renews {
            space.renew_at.set(Some(now + RENEW));
        }
        let store = self.clone();
        tokio::task::spawn_local(async move {
            // A rollback waits for all who have the image open.
            if is_idle || store.0.thread.find(store.0.image).is_none_or(|(_, is_stopped)| is_stopped) {
                store.clone().release().await;
            }
            if renews {
                let _ = store.renew().await;
            }
        });
        is_shared
    }
}
