//! A queue, in the states that the vhost-user specification gives it: stopped or started, and apart from that disabled or enabled.
//! It begins stopped and disabled, and takes requests only while it is started and enabled.

use crate::device::Watched;
use crate::vhost::guest::Guest;
use crate::vhost::ring::{Addresses, Ring, Suppression};
use std::fs::File;
use std::io::{Read, Write};
use std::rc::Rc;

/// The eventfd that the machine signals for new requests.
pub struct Kick(pub Watched<File>);

impl Drop for Kick {
    /// QEMU would take the count for a new kick.
    fn drop(&mut self) {
        let _ = self.0.source.read(&mut [0; size_of::<u64>()]);
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum State {
    #[default]
    Stopped,
    Started,
    /// It is to stop, and answers what it has taken.
    Draining,
}

#[derive(Default)]
pub struct Queue {
    pub state: State,
    pub is_enabled: bool,
    pub size: u16,
    pub at: Option<Addresses>,
    /// The next entry of the available ring, while there is no `ring`.
    pub base: u16,
    /// The available index when its ring was opened.
    pub first_available: u16,
    /// Without one, a started queue is looked at with each tick.
    pub kick: Option<Kick>,
    /// The eventfds for interrupts, and for errors.
    pub call: Option<File>,
    pub alarm: Option<File>,
    /// From the first moment at which it may take requests, until it stops.
    pub ring: Option<Ring>,
    /// Its ring is not in the memory, or its next request has no place for a status. Only a message from QEMU can change that.
    pub is_blocked: bool,
    /// Requests that it has taken and not answered.
    pub in_flight: usize,
    /// There are answers for which the machine has had no interrupt.
    pub answered: bool,
}

fn signal(event: Option<&File>) {
    if let Some(mut event) = event {
        // It fails only if the count is full, which is as good as a signal.
        let _ = event.write(&1u64.to_ne_bytes());
    }
}

impl Queue {
    pub fn is_started_and_enabled(&self) -> bool {
        self.state == State::Started && self.is_enabled
    }

    /// Its ring, if requests may be taken from that.
    #[inline]
    pub fn served_ring(&self) -> Option<&Ring> {
        self.ring.as_ref().filter(|_| self.is_started_and_enabled() && !self.is_blocked)
    }

    /// Its ring as it is in this memory, before any work.
    pub fn find_ring(&self, guest: &Rc<Guest>, suppression: Suppression) -> Option<Ring> {
        Ring::new(guest, self.size, self.at?, suppression)
    }

    pub fn interrupt(&self) {
        signal(self.call.as_ref());
    }

    /// Takes no more requests, and tells QEMU.
    pub fn block(&mut self) {
        self.is_blocked = true;
        signal(self.alarm.as_ref());
    }

    /// Looks its ring up again, after a change of the memory or of its addresses. One that is not there answers what it has taken at
    /// its old place.
    pub fn place_ring(&mut self, guest: &Rc<Guest>) {
        let Some((ring, at)) = self.ring.as_mut().zip(self.at) else { return };
        match ring.moved(guest, at) {
            Some(moved) => {
                *ring = moved;
                self.is_blocked = false;
            }
            None => self.block(),
        }
    }

    /// Stops a queue that has drained, and returns the next entry of its available ring.
    pub fn stop(&mut self) -> u16 {
        if let Some(mut ring) = self.ring.take() {
            ring.set_unclean(false);
            self.base = ring.next_available;
        }
        self.state = State::Stopped;
        self.kick = None;
        self.is_blocked = false;
        self.base
    }
}
