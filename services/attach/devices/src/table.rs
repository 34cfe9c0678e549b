//! The devices of one thread. Only those that are *awake* are polled, so an idle disk costs the busy ones nothing.

use crate::device::{Device, Port, Seat, place_and_tag};
use attach_nbd::Attach;
use client::{ClientCore, ImageHandle, IoDone};
use reactor::Env;
use reactor::backend::HostQueues;
use rustix::event::{Timespec, epoll};
use std::any::Any;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::rc::Rc;

/// Signals that are taken in one turn. The others stay for the next.
const SIGNALS_MAX: usize = 64;

struct Entry {
    seat: Seat,
    device: Box<dyn Device>,
    is_awake: bool,
}

enum Slot {
    Free,
    Used(Entry),
    /// Its device has ended, and these operations have not.
    Draining {
        in_flight: usize,
        _buffers: Box<dyn Any>,
    },
}

/// Each device has an open image or is one of the kernel's, which bounds their number.
pub(crate) struct Table {
    /// The last one is never free.
    slots: Vec<Slot>,
    /// Invariant: a device that is not listed here is armed.
    awake: Vec<usize>,
    epoll: Rc<OwnedFd>,
}

impl Table {
    pub fn new() -> io::Result<Self> {
        let epoll = Rc::new(epoll::create(epoll::CreateFlags::CLOEXEC)?);
        Ok(Self { slots: Vec::new(), awake: Vec::new(), epoll })
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// The seat for the next device.
    pub fn free_seat(&self, image: Option<ImageHandle>) -> Seat {
        let place = self.slots.iter().position(|slot| matches!(slot, Slot::Free)).unwrap_or(self.slots.len());
        Seat { place, image, in_flight: 0, epoll: self.epoll.clone() }
    }

    pub fn insert(&mut self, seat: Seat, device: Box<dyn Device>) {
        let place = seat.place;
        let used = Slot::Used(Entry { seat, device, is_awake: false });
        match self.slots.get_mut(place) {
            Some(slot) => *slot = used,
            None => self.slots.push(used),
        }
        self.wake(place);
    }

    pub fn remove(&mut self, place: usize) {
        let Some(slot) = self.slots.get_mut(place) else { return };
        if let Slot::Used(Entry { seat, device, .. }) = std::mem::replace(slot, Slot::Free) {
            *slot = Slot::Draining { in_flight: seat.in_flight, _buffers: device.into_buffers() };
        }
        self.awake.retain(|awake| *awake != place);
        self.free_if_drained(place);
    }

    fn free_if_drained(&mut self, place: usize) {
        if let Some(slot @ Slot::Draining { in_flight: 0, .. }) = self.slots.get_mut(place) {
            *slot = Slot::Free;
        }
        while self.slots.pop_if(|slot| matches!(slot, Slot::Free)).is_some() {}
    }

    /// A device, which takes part in the next turn.
    pub fn wake(&mut self, place: usize) -> Option<(&mut dyn Device, &mut Seat)> {
        let Slot::Used(entry) = self.slots.get_mut(place)? else { return None };
        if !std::mem::replace(&mut entry.is_awake, true) {
            self.awake.push(place);
        }
        Some((&mut *entry.device, &mut entry.seat))
    }

    pub fn complete(&mut self, done: IoDone) {
        let (place, tag) = place_and_tag(&done);
        if let Some((device, seat)) = self.wake(place) {
            seat.in_flight -= 1;
            device.complete(tag, done);
        } else if let Some(Slot::Draining { in_flight, .. }) = self.slots.get_mut(place) {
            *in_flight -= 1;
            drop(done);
            self.free_if_drained(place);
        }
    }

    pub fn turn(&mut self, client: &mut ClientCore, env: &mut dyn Env) {
        for place in &self.awake {
            if let Some(Slot::Used(Entry { seat, device, .. })) = self.slots.get_mut(*place) {
                device.turn(&mut Port { client, env, seat });
            }
        }
    }

    /// A turn of all devices, with their housekeeping.
    pub fn tick(&mut self, attach: &mut Attach, env: &mut dyn Env) {
        for place in 0..self.slots.len() {
            if let Some((device, seat)) = self.wake(place) {
                device.tick(&mut Port { client: attach.client(), env, seat });
            }
        }
        self.turn(attach.client(), env);

        // A thread that never sleeps would otherwise continue polling them all.
        self.arm();

        attach.set_device_waits(self.slots.iter().filter_map(|slot| match slot {
            Slot::Used(entry) => Some((entry.seat.image?, entry.device.waiting())),
            Slot::Free | Slot::Draining { .. } => None,
        }));
    }
}

impl HostQueues for Table {
    fn descriptor(&self) -> BorrowedFd<'_> {
        self.epoll.as_fd()
    }

    fn notified(&mut self) {
        let mut room = [MaybeUninit::<epoll::Event>::uninit(); SIGNALS_MAX];
        // After a failure the descriptor is still readable, and the next turn comes here again.
        let Ok((signals, _)) = epoll::wait(&self.epoll, &mut room, Some(&Timespec::default())) else {
            return;
        };
        for signal in signals {
            let place = signal.data;
            self.wake(place.u64() as usize);
        }
    }

    fn has_work(&mut self) -> bool {
        self.awake.iter().any(|place| match self.slots.get_mut(*place) {
            Some(Slot::Used(entry)) => entry.device.has_work(),
            _ => false,
        })
    }

    fn arm(&mut self) -> bool {
        self.awake.retain(|place| {
            let Some(Slot::Used(entry)) = self.slots.get_mut(*place) else { return false };
            entry.is_awake = !entry.device.arm();
            entry.is_awake
        });
        self.awake.is_empty()
    }
}
