//! Posting receives: to the queue that a device's connections share, or to a queue pair's own where the device has no such queue.

use crate::device::{PIECES, Region, check_released};
use crate::link::{Receive, ReceiveBuffer};
use crate::work_id::{WorkKind, WorkOwner, encode_work_id};
use crate::{Device, RdmaError};
use rdma_sys as sys;
use reactor::Arena;
use std::cell::RefCell;
use std::ptr::NonNull;
use std::rc::Rc;

/// Builds the work request of a receive, and has `verb` post it.
pub(crate) fn post_with(
    region: &Region,
    receive: Receive,
    verb: impl FnOnce(*mut sys::ibv_recv_wr, *mut *mut sys::ibv_recv_wr) -> i32,
) -> Result<(), RdmaError> {
    // SAFETY: a registered region.
    let lkey = unsafe { (*region.as_ptr()).lkey };
    let mut pieces =
        [receive.head, receive.payload].map(|span| sys::ibv_sge { addr: span.addr, length: span.len, lkey });
    let mut request = sys::ibv_recv_wr {
        wr_id: encode_work_id(WorkOwner::default(), WorkKind::Receive(receive.slot)),
        next: std::ptr::null_mut(),
        sg_list: pieces.as_mut_ptr(),
        num_sge: PIECES as i32,
    };

    let mut bad = std::ptr::null_mut();
    RdmaError::check("receive", verb(&raw mut request, &raw mut bad))
}

/// A shared receive queue. All its buffers are posted, but for the one whose message is being read.
pub(crate) struct SharedReceiveQueue {
    queue: NonNull<sys::ibv_srq>,
    buffers: RefCell<Vec<ReceiveBuffer>>,
    _device: Rc<Device>,
}

impl SharedReceiveQueue {
    /// With `count` buffers, which `post_all` has yet to post.
    pub(crate) fn new(device: &Rc<Device>, arena: &Arena, count: u16) -> Result<Self, RdmaError> {
        let buffers = ReceiveBuffer::allocate(arena, count).map_err(|_| RdmaError::NoBuffers)?;
        let attr = sys::ibv_srq_attr { max_wr: count.into(), max_sge: PIECES as u32, srq_limit: 0 };
        let mut attr = sys::ibv_srq_init_attr { srq_context: std::ptr::null_mut(), attr };

        // SAFETY: a live domain, and attributes to read and write back.
        let queue = unsafe { sys::ibv_create_srq(device.domain().as_ptr(), &raw mut attr) };
        let queue = NonNull::new(queue).ok_or_else(|| RdmaError::last("shared receive queue"))?;
        Ok(Self { queue, buffers: RefCell::new(buffers), _device: device.clone() })
    }

    pub(crate) fn as_ptr(&self) -> *mut sys::ibv_srq {
        self.queue.as_ptr()
    }

    pub(crate) fn post_all(&self, region: &Region) -> Result<(), RdmaError> {
        self.buffers
            .borrow()
            .iter()
            .zip(0..)
            .try_for_each(|(buffer, slot)| self.post(region, buffer.receive(slot)))
    }

    /// Lets `read` have the buffer of a completed receive, and posts it again.
    pub(crate) fn consume<R>(
        &self,
        region: &Region,
        slot: u16,
        read: impl FnOnce(&mut ReceiveBuffer) -> R,
    ) -> Result<R, RdmaError> {
        let mut buffers = self.buffers.borrow_mut();
        let buffer = buffers.get_mut(usize::from(slot)).ok_or(RdmaError::NoBuffers)?;
        let result = read(buffer);
        self.post(region, buffer.receive(slot))?;
        Ok(result)
    }

    fn post(&self, region: &Region, receive: Receive) -> Result<(), RdmaError> {
        // SAFETY: a live queue, which keeps the buffer.
        post_with(region, receive, |request, bad| unsafe {
            sys::ibv_post_srq_recv(self.as_ptr(), request, bad)
        })
    }
}

impl Drop for SharedReceiveQueue {
    fn drop(&mut self) {
        // SAFETY: ours, and destroyed once.
        if !check_released("shared receive queue", unsafe { sys::ibv_destroy_srq(self.as_ptr()) }) {
            std::mem::forget(self.buffers.take());
        }
    }
}
