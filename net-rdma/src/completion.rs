//! A core's completion queue and the channel that wakes the core.
//!
//! Memory that the device writes is read only after `ibv_poll_cq` has returned its completion, and memory that it reads is written
//! before the request is posted. The provider has the processor's barriers in those calls. Nothing polls a buffer's contents, so
//! regions may have relaxed ordering: the device writes a completion only after the data.

use crate::{Device, RdmaError};
use rdma_sys as sys;
use std::cell::{Cell, RefCell};
use std::mem::MaybeUninit;
use std::os::fd::RawFd;
use std::ptr::NonNull;
use std::rc::Rc;

/// Completions taken out of the queue at once.
const POLL_BATCH: usize = 64;

/// A completion, in native form.
#[derive(Clone, Copy, Debug)]
pub struct Completion {
    /// As given with the work request.
    pub id: u64,
    /// The number of its queue pair.
    pub qpn: u32,
    /// The error is the status of a queue pair that has broken.
    pub result: Result<Transferred, u32>,
}

/// What a successful completion reports. It has a meaning only for receives.
#[derive(Clone, Copy, Debug)]
pub struct Transferred {
    /// The length of the message.
    pub bytes: u32,
    /// Its immediate data.
    pub imm: u32,
}

/// Which completions wake a core that sleeps.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum WokenBy {
    /// None.
    Nothing,
    /// Messages whose sender wants them to, and on most devices errors. What our own work requests come to does not
    /// matter until something waits for it.
    Messages,
    /// All of them.
    Everything,
}

/// A vector is an interrupt, and drivers spread theirs over the CPUs in order: so no single CPU wakes all threads of a host.
fn vector_of(cpu: i32, vectors: i32) -> i32 {
    cpu.max(0) % vectors.max(1)
}

/// A completion queue for all connections of a core.
pub struct CompletionQueue {
    queue: NonNull<sys::ibv_cq>,
    channel: NonNull<sys::ibv_comp_channel>,
    /// The completions that make the channel readable.
    armed: Cell<WokenBy>,
    /// Completions that `drain` has taken out of the queue.
    backlog: RefCell<Vec<Completion>>,
    _device: Rc<Device>,
}

impl CompletionQueue {
    /// With room for this many completions.
    pub fn new(device: &Rc<Device>, entries: u32) -> Result<Self, RdmaError> {
        let context = device.context().as_ptr();
        // SAFETY: an open context.
        let channel = NonNull::new(unsafe { sys::ibv_create_comp_channel(context) })
            .ok_or_else(|| RdmaError::last("completion channel"))?;
        // SAFETY: the channel's descriptor is open; it is made non-blocking.
        unsafe {
            let fd = channel.as_ref().fd;
            libc::fcntl(fd, libc::F_SETFL, libc::fcntl(fd, libc::F_GETFL) | libc::O_NONBLOCK);
        }

        let entries = i32::try_from(entries).unwrap_or(i32::MAX);
        // SAFETY: an open context, and a call without arguments.
        let vector = unsafe { vector_of(libc::sched_getcpu(), (*context).num_comp_vectors) };
        // SAFETY: an open context and channel; no context pointer is passed.
        let queue =
            unsafe { sys::ibv_create_cq(context, entries, std::ptr::null_mut(), channel.as_ptr(), vector) };
        let Some(queue) = NonNull::new(queue) else {
            let error = RdmaError::last("completion queue");
            // SAFETY: ours, and nothing uses it.
            unsafe { sys::ibv_destroy_comp_channel(channel.as_ptr()) };
            return Err(error);
        };
        Ok(Self {
            queue,
            channel,
            armed: Cell::new(WokenBy::Nothing),
            backlog: RefCell::default(),
            _device: device.clone(),
        })
    }

    pub(crate) fn as_ptr(&self) -> *mut sys::ibv_cq {
        self.queue.as_ptr()
    }

    /// The channel's descriptor: readable when the queue has something and was armed.
    pub(crate) fn fd(&self) -> RawFd {
        // SAFETY: an open channel.
        unsafe { self.channel.as_ref().fd }
    }

    /// Takes some completions. False when there were none. No system call.
    pub fn take(&self, into: &mut Vec<Completion>) -> bool {
        let mut backlog = self.backlog.borrow_mut();
        if backlog.is_empty() {
            return self.poll(into);
        }
        into.append(&mut backlog);
        true
    }

    /// Empties the device's queue, for `take` to find later. Drivers discard the completions of a queue pair that is destroyed, and the
    /// shared receives among them would never be posted again.
    pub(crate) fn drain(&self) {
        while self.poll(&mut self.backlog.borrow_mut()) {}
    }

    fn poll(&self, into: &mut Vec<Completion>) -> bool {
        let mut taken = [const { MaybeUninit::<sys::ibv_wc>::uninit() }; POLL_BATCH];
        // SAFETY: the array has room for this many; the library writes the first `count` of them.
        let count =
            unsafe { sys::ibv_poll_cq(self.queue.as_ptr(), POLL_BATCH as i32, taken.as_mut_ptr().cast()) };
        let count = usize::try_from(count).unwrap_or(0);

        into.extend(taken.iter().take(count).map(|wc| {
            // SAFETY: `count` entries were written.
            let wc = unsafe { wc.assume_init_ref() };
            // SAFETY: immediate data and an invalidated key have the same form.
            let imm = u32::from_be(unsafe { wc.imm_data_invalidated_rkey_union.imm_data });
            let is_success = wc.status == sys::ibv_wc_status::IBV_WC_SUCCESS;
            Completion {
                id: wc.wr_id,
                qpn: wc.qp_num,
                result: if is_success { Ok(Transferred { bytes: wc.byte_len, imm }) } else { Err(wc.status) },
            }
        }));
        count > 0
    }

    /// Requests a notification of the next completion of this kind. An earlier request cannot be withdrawn, so a core may be
    /// woken once too often.
    pub fn arm(&self, by: WokenBy) {
        if self.armed.get() < by {
            self.armed.set(by);
            // SAFETY: an open queue. A failure would mean one that does not exist.
            unsafe { sys::ibv_req_notify_cq(self.queue.as_ptr(), i32::from(by == WokenBy::Messages)) };
        }
    }

    /// Blocks until the armed channel is readable. Returns false after `ms` milliseconds. Not for a core that serves others.
    pub fn sleep(&self, ms: i32) -> bool {
        let mut poll = libc::pollfd { fd: self.fd(), events: libc::POLLIN, revents: 0 };
        // SAFETY: one descriptor, which is open.
        let is_readable = unsafe { libc::poll(&raw mut poll, 1, ms) } != 0;
        self.acknowledge_event();
        is_readable
    }

    /// Consumes the channel's notification, so that it can be armed again.
    pub(crate) fn acknowledge_event(&self) {
        self.armed.set(WokenBy::Nothing);
        let mut queue = std::ptr::null_mut();
        let mut context = std::ptr::null_mut();
        // SAFETY: both pointers are valid to write to. The channel does not block.
        if unsafe { sys::ibv_get_cq_event(self.channel.as_ptr(), &raw mut queue, &raw mut context) } == 0 {
            // SAFETY: the event belongs to our only queue.
            unsafe { sys::ibv_ack_cq_events(self.queue.as_ptr(), 1) };
        }
    }
}

impl Drop for CompletionQueue {
    fn drop(&mut self) {
        // SAFETY: ours, and every queue pair that used them holds the queue, so none is left.
        unsafe {
            sys::ibv_destroy_cq(self.queue.as_ptr());
            sys::ibv_destroy_comp_channel(self.channel.as_ptr());
        }
    }
}

/// A status in words.
pub fn status_text(status: u32) -> String {
    // SAFETY: the library returns a static string for every number.
    let text = unsafe { std::ffi::CStr::from_ptr(sys::ibv_wc_status_str(status)) };
    text.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpus_are_spread_over_the_vectors_that_exist() {
        assert_eq!([0, 5, 62, 63, 127].map(|cpu| vector_of(cpu, 63)), [0, 5, 62, 0, 1]);
        assert_eq!([vector_of(-1, 8), vector_of(3, 0)], [0, 0]);
    }
}
