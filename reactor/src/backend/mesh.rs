//! Rings between the cores of a node, and the mailbox for threads that are not cores.
//!
//! A sender pushes and then marks the receiver's `Waker`. Only when the receiver is parked does it pay for
//! a write to the receiver's eventfd, which the receiver keeps armed in its io_uring.
//!
//! No wake-up is lost on any processor, because the news and `PARKED` share one atomic, which both sides change only by
//! read-modify-writes. Those have a single order: either `park` sees the news, or `notify` sees `PARKED`. Two flags would need a full
//! fence on each side. For the same reason `notify` must write even if the news is set already: only that write releases the push.

use super::eventfd;
use super::spsc::{self, Consumer, Producer};
use crate::env::{Full, MESH_RING_MESSAGES, MeshMsg};
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use wire::{CONTROL_CORE, CoreId};

/// The sender of messages that a `Poster` delivers: no core has this number.
pub const OUTSIDE: CoreId = CoreId(u16::MAX - 1);

/// Something lies in one of the rings.
const PENDING: u8 = 1;
/// The receiver sleeps, or is about to.
const PARKED: u8 = 2;
/// Something lies in a ring that the service reads by itself.
const WOKEN: u8 = 4;
const NEWS: u8 = PENDING | WOKEN;

/// Notifies a core of messages, and wakes it if it is parked.
pub(crate) struct Waker {
    state: AtomicU8,
    eventfd: OwnedFd,
    /// What a host program waits for instead of sleeping in the ring. It is signalled here: the ring would do it too, but
    /// Linux 6.12 forgets to when the completion came of a write to an eventfd.
    host: OnceLock<OwnedFd>,
}

impl Waker {
    pub(crate) fn new() -> io::Result<Arc<Self>> {
        let eventfd = eventfd::create(0, 0)?;
        Ok(Arc::new(Self { state: AtomicU8::new(0), eventfd, host: OnceLock::new() }))
    }

    pub(crate) fn fd(&self) -> RawFd {
        self.eventfd.as_raw_fd()
    }

    /// Has `host` signalled too whenever the receiver is woken. The first one stays.
    pub(crate) fn wake_host(&self, host: OwnedFd) {
        let _ = self.host.set(host);
    }

    /// After a push: makes sure that the receiver checks its rings.
    fn notify(&self, news: u8) {
        // The push happened before this read-modify-write; the receiver's own one orders it (see `take`).
        if self.state.fetch_or(news, Ordering::AcqRel) == PARKED {
            eventfd::signal(&self.eventfd);
            if let Some(host) = self.host.get() {
                eventfd::signal(host);
            }
        }
    }

    /// The news since the last call. The caller then empties those rings.
    fn take(&self) -> u8 {
        if self.pending() { self.state.fetch_and(!NEWS, Ordering::AcqRel) } else { 0 }
    }

    /// Only a hint, which orders nothing: `take` acquires the pushes, and `park` sees news that this has missed.
    pub(crate) fn pending(&self) -> bool {
        self.state.load(Ordering::Relaxed) & NEWS != 0
    }

    /// Announces sleep; false when something came and sleeping would be wrong.
    pub(crate) fn park(&self) -> bool {
        if self.state.fetch_or(PARKED, Ordering::AcqRel) & NEWS != 0 {
            self.unpark();
            return false;
        }
        true
    }

    pub(crate) fn unpark(&self) {
        self.state.fetch_and(!PARKED, Ordering::AcqRel);
    }
}

/// Posts messages to one core from any thread: signals, hosts of a `ForeignCore`. `post` locks, so it is not for data.
#[derive(Clone)]
pub struct Poster {
    waker: Arc<Waker>,
    mailbox: Arc<Mutex<VecDeque<MeshMsg>>>,
}

impl Poster {
    pub(crate) fn new(waker: Arc<Waker>) -> Self {
        Self { waker, mailbox: Arc::new(Mutex::new(VecDeque::new())) }
    }

    /// Delivers `Event::Mesh { from: OUTSIDE, msg }`. On refusal the message comes back.
    pub fn post(&self, msg: MeshMsg) -> Result<(), (Full, MeshMsg)> {
        {
            let mut mailbox = self.mailbox.lock().unwrap_or_else(PoisonError::into_inner);
            if mailbox.len() >= MESH_RING_MESSAGES {
                return Err((Full, msg));
            }
            mailbox.push_back(msg);
        }
        self.waker.notify(PENDING);
        Ok(())
    }

    /// Delivers the message `()`, without a lock or an allocation. Several may arrive as one.
    pub fn wake(&self) {
        self.waker.notify(WOKEN);
    }

    fn take(&self) -> Option<MeshMsg> {
        self.mailbox.lock().unwrap_or_else(PoisonError::into_inner).pop_front()
    }
}

struct Peer {
    core: CoreId,
    to: Producer<MeshMsg>,
    from: Consumer<MeshMsg>,
    waker: Arc<Waker>,
}

/// One core's end of the mesh.
pub(crate) struct MeshEnd {
    core: CoreId,
    waker: Arc<Waker>,
    poster: Poster,
    /// Ordered by core.
    peers: Vec<Peer>,
}

impl MeshEnd {
    /// A core without others.
    pub(crate) fn alone(core: CoreId) -> io::Result<Self> {
        let waker = Waker::new()?;
        Ok(Self { core, poster: Poster::new(waker.clone()), waker, peers: Vec::new() })
    }

    /// The ends of a mesh between `cores`, in their order.
    pub(crate) fn build(cores: &[CoreId]) -> io::Result<Vec<Self>> {
        let mut ends = cores.iter().map(|core| Self::alone(*core)).collect::<io::Result<Vec<_>>>()?;
        for a in 0..ends.len() {
            let (left, right) = ends.split_at_mut(a + 1);
            let Some(one) = left.last_mut() else { continue };
            for two in right {
                let (to_two, from_one) = spsc::ring(MESH_RING_MESSAGES);
                let (to_one, from_two) = spsc::ring(MESH_RING_MESSAGES);
                one.peers.push(Peer { core: two.core, to: to_two, from: from_two, waker: two.waker.clone() });
                two.peers.push(Peer { core: one.core, to: to_one, from: from_one, waker: one.waker.clone() });
            }
        }

        for end in &mut ends {
            end.peers.sort_by_key(|peer| peer.core);
        }
        Ok(ends)
    }

    pub(crate) fn core(&self) -> CoreId {
        self.core
    }

    pub(crate) fn waker(&self) -> &Arc<Waker> {
        &self.waker
    }

    pub(crate) fn poster(&self) -> Poster {
        self.poster.clone()
    }

    pub(crate) fn post(&mut self, to: CoreId, msg: MeshMsg) -> Result<(), (Full, MeshMsg)> {
        // The control core sorts last; the others are found by search.
        let found = if to == CONTROL_CORE {
            self.peers.last_mut().filter(|peer| peer.core == to)
        } else {
            self.peers.binary_search_by_key(&to, |peer| peer.core).ok().and_then(|at| self.peers.get_mut(at))
        };
        let Some(peer) = found else { return Err((Full, msg)) };

        peer.to.push(msg).map_err(|msg| (Full, msg))?;
        peer.waker.notify(PENDING);
        Ok(())
    }

    /// Gives every message that has come to `each`, when any has. Returns how many came from one core at most.
    pub(crate) fn receive(&mut self, mut each: impl FnMut(CoreId, MeshMsg)) -> u64 {
        let news = self.waker.take();
        if news & WOKEN != 0 {
            each(OUTSIDE, Box::new(()));
        }
        if news & PENDING == 0 {
            return 0;
        }

        let mut most = 0;
        for peer in &mut self.peers {
            let mut waited = 0;
            while let Some(msg) = peer.from.pop() {
                each(peer.core, msg);
                waited += 1;
            }
            most = waited.max(most);
        }

        while let Some(msg) = self.poster.take() {
            each(OUTSIDE, msg);
        }
        most
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbers(end: &mut MeshEnd) -> Vec<(u16, u32)> {
        let mut out = Vec::new();
        end.receive(|from, msg| out.push((from.0, *msg.downcast::<u32>().unwrap())));
        out
    }

    #[test]
    fn every_pair_has_its_ring_and_full_gives_the_message_back() {
        let mut ends = MeshEnd::build(&[CoreId(0), CoreId(1), CONTROL_CORE]).unwrap();
        ends[0].post(CONTROL_CORE, Box::new(1u32)).unwrap();
        ends[1].post(CONTROL_CORE, Box::new(2u32)).unwrap();
        ends[2].post(CoreId(1), Box::new(3u32)).unwrap();
        assert_eq!(numbers(&mut ends[2]), [(0, 1), (1, 2)]);
        assert_eq!(numbers(&mut ends[1]), [(u16::MAX, 3)]);
        assert!(ends[0].post(CoreId(7), Box::new(0u32)).is_err());
        for i in 0..MESH_RING_MESSAGES {
            ends[0].post(CoreId(1), Box::new(i as u32)).unwrap();
        }
        let (_, back) = ends[0].post(CoreId(1), Box::new(77u32)).unwrap_err();
        assert_eq!(*back.downcast::<u32>().unwrap(), 77);
        assert_eq!(numbers(&mut ends[1]).len(), MESH_RING_MESSAGES);
    }

    #[test]
    fn parking_is_refused_when_something_has_come() {
        let mut end = MeshEnd::alone(CoreId(0)).unwrap();
        assert!(end.waker().park());
        end.waker().unpark();
        end.poster().post(Box::new(5u32)).unwrap();
        assert!(!end.waker().park());
        assert_eq!(numbers(&mut end), [(OUTSIDE.0, 5)]);
        assert!(end.waker().park());
    }
}
