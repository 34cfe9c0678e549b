//! What a core's queue pairs on one device share.

use crate::completion::CompletionQueue;
use crate::device::Region;
use crate::link::{Span, Staging};
use crate::receive_queue::SharedReceiveQueue;
use crate::sizing::CompletionBudget;
use crate::{Device, RdmaError};
use rdma_sys as sys;
use reactor::Arena;
use std::cell::Cell;
use std::ptr::NonNull;
use std::rc::Rc;

/// The queues and the registered memory. Its fields are dropped in their order.
pub struct DeviceQueues {
    /// Buffers for copies.
    pub(crate) staging: Staging,
    /// `None` where each queue pair has receives of its own.
    pub(crate) receives: Option<SharedReceiveQueue>,
    /// Of all queue pairs.
    pub completions: CompletionQueue,
    /// The arena, registered.
    pub(crate) region: Region,
    pub(crate) device: Rc<Device>,
    /// Queue pairs that there are, also those on their way out, and how many there may be.
    pub(crate) connections: Cell<usize>,
    pub(crate) connections_max: usize,
    /// Room in the completion queue that no connection has borrowed.
    pub(crate) spare_sends: Cell<usize>,
}

impl DeviceQueues {
    /// Registers the arena, and makes the queues.
    pub fn new(device: &Rc<Device>, arena: &Arena) -> Result<Self, RdmaError> {
        let limits = device.limits();
        let budget = CompletionBudget::new(
            arena.region().1,
            limits.completions as usize,
            limits.shared_receives as usize,
        );

        // First, as these may fail each second until there are buffers: to register them all takes long.
        let staging = Staging::new(arena).map_err(|_| RdmaError::NoBuffers)?;
        let receives = match budget.shared_receives {
            0 => None,
            count => Some(SharedReceiveQueue::new(device, arena, count)?),
        };

        let region = Region::of(device, arena)?;
        let completions = CompletionQueue::new(device, budget.completions as u32)?;
        if let Some(receives) = &receives {
            receives.post_all(&region)?;
        }
        Ok(Self {
            staging,
            receives,
            completions,
            region,
            device: device.clone(),
            connections: Cell::new(0),
            connections_max: budget.connections,
            spare_sends: Cell::new(budget.spare_sends),
        })
    }

    /// The region that a span lies in: the arena's, or one that the host program has lent.
    pub(crate) fn region_of(&self, span: Span) -> *mut sys::ibv_mr {
        let lent = if self.region.holds(span) { None } else { self.device.lent_region(span) };
        lent.map_or(self.region.as_ptr(), NonNull::as_ptr)
    }

    pub(crate) fn piece(&self, span: Span) -> sys::ibv_sge {
        // SAFETY: a registered region, which is not given back before what refers to it is done.
        let lkey = unsafe { (*self.region_of(span)).lkey };
        sys::ibv_sge { addr: span.addr, length: span.len, lkey }
    }
}
