//! What a device says by itself: that its port has gone down or come back, and that it is no more.
//!
//! A driver says so through a descriptor, which the ring watches: nothing is asked on the way of an operation. Some
//! drivers, soft RoCE among them, have no word for their device's removal: the kernel takes its node away and then
//! waits, for ever, until nobody has it open. So the node is looked for now and then.
//!
//! When the port goes down, connections over it end at once and start over on TCP; when it comes back, RDMA is offered again,
//! also if it was down when the process started. A dead link that the port does not see (behind a switch) shows when
//! acknowledgements stay out. The end that notices tells the one that connected, which then keeps to TCP for a while instead
//! of trying the same path at once (`net-rdma/src/endings.rs`). Some drivers (soft RoCE) do not announce that their device is
//! removed: the kernel takes its node away and waits until nobody has it open. So each core looks for the node once a second
//! and gives the device up when it is gone. *Limit:* a device that comes back is used after a restart of the process; a
//! client that does not turn its loop keeps a removal waiting.

use crate::Device;
use crate::transport::{CHANNEL, EVENTS, RdmaTransport, watch};
use rdma_sys as sys;
use reactor::backend::TransportIo;
use reactor::{CloseReason, Mono};
use std::ffi::CStr;
use std::io;
use std::mem::MaybeUninit;
use std::path::PathBuf;

/// How often the device's node is looked for, in milliseconds: nobody waits for its removal but an administrator.
const NODE_CHECK_MS: u64 = 1_000;
/// Where the kernel lists devices that can be opened.
const NODES: &str = "/sys/class/infiniband_verbs";

/// What a device says.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DeviceEvent {
    PortDown,
    /// It is active, or its addresses have changed.
    PortChanged,
    /// Nothing works any more.
    Fatal,
    /// This core's completion queue or shared receive queue does not work any more.
    QueueBroken,
    /// The queue pair with this number has broken. Without receives of its own it may have nothing to complete with an error.
    PairBroken(u32),
    /// Of no consequence here.
    Other,
}

impl DeviceEvent {
    /// By the numbers of verbs. Only of our port, where a port is meant.
    fn of(kind: u32, port: Option<u8>, ours: u8) -> Self {
        let is = |event: sys::ibv_event_type| kind == event as u32;
        if is(sys::ibv_event_type::IBV_EVENT_DEVICE_FATAL) {
            Self::Fatal
        } else if is(sys::ibv_event_type::IBV_EVENT_CQ_ERR) || is(sys::ibv_event_type::IBV_EVENT_SRQ_ERR) {
            Self::QueueBroken
        } else if port == Some(ours) && is(sys::ibv_event_type::IBV_EVENT_PORT_ERR) {
            Self::PortDown
        } else if port == Some(ours)
            && (is(sys::ibv_event_type::IBV_EVENT_PORT_ACTIVE)
                || is(sys::ibv_event_type::IBV_EVENT_GID_CHANGE))
        {
            Self::PortChanged
        } else {
            Self::Other
        }
    }
}

/// The events of a queue pair in the error state.
const PAIR_ERRORS: [u32; 4] = [
    sys::ibv_event_type::IBV_EVENT_QP_FATAL as u32,
    sys::ibv_event_type::IBV_EVENT_QP_REQ_ERR as u32,
    sys::ibv_event_type::IBV_EVENT_QP_ACCESS_ERR as u32,
    sys::ibv_event_type::IBV_EVENT_QP_LAST_WQE_REACHED as u32,
];

/// The next event, if there is one.
fn next(device: &Device) -> Option<DeviceEvent> {
    let mut event = MaybeUninit::<sys::ibv_async_event>::zeroed();
    // SAFETY: an open context and a structure to write to. The descriptor does not block.
    if unsafe { sys::ibv_get_async_event(device.context().as_ptr(), event.as_mut_ptr()) } != 0 {
        let error = io::Error::last_os_error();
        let none = matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted);
        // The kernel has cut the process off from its device.
        return (!none).then_some(DeviceEvent::Fatal);
    }
    // SAFETY: the library has written it. The number is read as such, as an enum knows only those of its time, and so
    // is the port, which shares its place with pointers and is asked for only where the number says so below.
    let (kind, element) = unsafe {
        let event = event.as_ptr();
        ((&raw const (*event).event_type).cast::<u32>().read(), (&raw const (*event).element.port_num).read())
    };
    let meaning = if PAIR_ERRORS.contains(&kind) {
        // SAFETY: these events name a queue pair, which lives until they are acknowledged.
        DeviceEvent::PairBroken(unsafe { (*(*event.as_ptr()).element.qp).qp_num })
    } else {
        DeviceEvent::of(kind, u8::try_from(element).ok(), device.port())
    };
    // At once: destroying what an event speaks of waits for that.
    // SAFETY: an event that was got and is given back once.
    unsafe { sys::ibv_ack_async_event(event.as_mut_ptr()) };
    Some(meaning)
}

/// The device's node, which goes when the device is being removed.
pub(crate) fn node(device: &Device) -> PathBuf {
    // SAFETY: an open context has a device, whose names are strings that live as long as it.
    let name = unsafe { CStr::from_ptr((*device.context().as_ref().device).dev_name.as_ptr()) };
    PathBuf::from(NODES).join(name.to_string_lossy().as_ref())
}

impl RdmaTransport {
    /// Has the ring tell of events.
    pub(crate) fn watch_events(&mut self, io: &mut TransportIo<'_>) {
        for index in self.cards.indices() {
            if let Some(card) = self.cards.get_mut(index) {
                watch(io, &mut card.watches_events, card.device.events_fd(), EVENTS | index as u64);
            }
        }
    }

    /// A device's descriptor has something, or is watched no more.
    pub(crate) fn events(&mut self, io: &mut TransportIo<'_>, index: usize) {
        while let Some(card) = self.cards.get_mut(index) {
            card.watches_events = false;
            let Some(event) = next(&card.device) else { return };
            tracing::debug!(device = card.device.name(), ?event, "the RDMA device says");

            match event {
                // Whoever sends again does so over TCP, and need not wait for retries to run out.
                DeviceEvent::PortDown => {
                    tracing::warn!(device = card.device.name(), "the RDMA device's port is down");
                    card.device.mark_down();
                    self.end_all(io, index, CloseReason::Broken(libc::ENETDOWN), "the port is down");
                }
                DeviceEvent::PortChanged => self.look_at_port(index, io.now),
                DeviceEvent::Fatal => self.lose_device(io, index, "the RDMA device has failed"),
                DeviceEvent::QueueBroken => self.lose_device(io, index, "a shared RDMA queue has failed"),
                DeviceEvent::PairBroken(number) => {
                    if let Some(slot) = card.slots.get(&number).copied() {
                        self.broke(io, slot, CloseReason::Broken(libc::EIO), "the queue pair has failed");
                    }
                }
                DeviceEvent::Other => {}
            }
        }
    }

    /// Uses a port as soon as it is active and has an address, whatever of the two came first.
    fn look_at_port(&mut self, index: usize, now: Mono) {
        let Some(card) = self.cards.get(index) else { return };
        let was_usable = card.device.is_usable();
        if card.device.look() && !was_usable {
            tracing::info!(device = card.device.name(), "the RDMA device's port is active");
            // What was learnt of peers was learnt without it.
            self.peers = Default::default();
            self.offer_check = Some(now);
        }
    }

    /// Looks whether a device is being removed.
    pub(crate) fn check_nodes(&mut self, io: &mut TransportIo<'_>) {
        self.node_check = None;
        for index in self.cards.indices() {
            let Some(card) = self.cards.get(index) else { continue };
            if !node(&card.device).exists() {
                self.lose_device(io, index, "the RDMA device is being removed");
            } else if !card.device.is_usable() && (index == 0 || card.shared.is_some()) {
                // Not every driver tells of every change. Asking can be a firmware command, so spare ports are left alone.
                self.look_at_port(index, io.now);
            }
        }
    }

    /// When to look next.
    pub(crate) fn check_node_later(&mut self, now: Mono) {
        if self.node_check.is_none() && !self.cards.is_empty() {
            self.node_check = Some(now.plus_ms(NODE_CHECK_MS));
        }
    }

    /// Gives a device up. It is closed when the last of its queue pairs is destroyed.
    fn lose_device(&mut self, io: &mut TransportIo<'_>, index: usize, why: &str) {
        self.end_all(io, index, CloseReason::Broken(libc::ENODEV), why);
        let Some(card) = self.cards.remove(index) else { return };
        tracing::error!(
            device = card.device.name(),
            why,
            "this core uses TCP in place of the device from now on"
        );

        // The ring holds what it watches open.
        for (watched, data) in [(card.watches_channel, CHANNEL), (card.watches_events, EVENTS)] {
            if watched {
                io.ring.cancel_net(data | index as u64);
            }
        }
    }

    fn end_all(&mut self, io: &mut TransportIo<'_>, card: usize, reason: CloseReason, why: &str) {
        for slot in 0..self.entries.len() as u16 {
            if self.entry(slot).is_some_and(|entry| entry.card == card) {
                self.broke(io, slot, reason, why);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_port_counts_and_unknown_events_do_nothing() {
        let of = |kind, port| DeviceEvent::of(kind, Some(port), 2);
        assert_eq!((of(10, 2), of(10, 1)), (DeviceEvent::PortDown, DeviceEvent::Other));
        assert_eq!((of(9, 2), of(9, 1)), (DeviceEvent::PortChanged, DeviceEvent::Other));
        // A port that had no address when the process started has one now.
        assert_eq!((of(18, 2), of(18, 1)), (DeviceEvent::PortChanged, DeviceEvent::Other));
        assert_eq!((of(8, 0), of(3, 2)), (DeviceEvent::Fatal, DeviceEvent::Other));
        assert_eq!(of(77, 2), DeviceEvent::Other);
    }

    #[test]
    fn a_broken_completion_queue_counts_although_it_names_no_port() {
        assert_eq!(DeviceEvent::of(0, None, 1), DeviceEvent::QueueBroken);
    }
}
