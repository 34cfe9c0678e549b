//! A device's asynchronous events: its port goes down or comes back, a queue breaks, or the device fails.

use crate::Device;
use rdma_sys as sys;
use std::ffi::CStr;
use std::io;
use std::mem::MaybeUninit;
use std::path::PathBuf;

/// Where the kernel lists devices that can be opened.
const NODES: &str = "/sys/class/infiniband_verbs";

/// What an event means for the transport.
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
    /// Interprets the verbs' number of an event. Events of other ports than `ours` do not count.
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
pub(crate) fn next_event(device: &Device) -> Option<DeviceEvent> {
    let mut event = MaybeUninit::<sys::ibv_async_event>::zeroed();
    // SAFETY: an open context and a structure to write to. The descriptor does not block.
    if unsafe { sys::ibv_get_async_event(device.context().as_ptr(), event.as_mut_ptr()) } != 0 {
        let error = io::Error::last_os_error();
        let is_empty = matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted);
        // The kernel has cut the process off from its device.
        return (!is_empty).then_some(DeviceEvent::Fatal);
    }

    // SAFETY: the library has written the event. Its kind is read as a number, since a newer library has kinds that the enum lacks.
    let kind = unsafe { (&raw const (*event.as_ptr()).event_type).cast::<u32>().read() };
    // SAFETY: any bits are a valid number. The port shares its place with pointers, and is used only for events of ports.
    let element = unsafe { (&raw const (*event.as_ptr()).element.port_num).read() };
    let meaning = if PAIR_ERRORS.contains(&kind) {
        // SAFETY: these events name a queue pair, which lives until they are acknowledged.
        DeviceEvent::PairBroken(unsafe { (*(*event.as_ptr()).element.qp).qp_num })
    } else {
        DeviceEvent::of(kind, u8::try_from(element).ok(), device.port())
    };

    // It is acknowledged at once, since destroying a resource blocks until its events are.
    // SAFETY: an event that was got and is given back once.
    unsafe { sys::ibv_ack_async_event(event.as_mut_ptr()) };
    Some(meaning)
}

/// The device's node, which goes when the device is being removed.
pub(crate) fn node_path(device: &Device) -> PathBuf {
    // SAFETY: an open context has a device, whose names are strings that live as long as it.
    let name = unsafe { CStr::from_ptr((*device.context().as_ref().device).dev_name.as_ptr()) };
    PathBuf::from(NODES).join(name.to_string_lossy().as_ref())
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
