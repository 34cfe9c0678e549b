//! A reliable connection's queue pair, with its memory windows.
//!
//! Creating, connecting and destroying one are commands to the device's firmware, which block. A queue pair can therefore be sent to
//! another thread (`workers`). `send_queue` posts its work.

use crate::RdmaError;
use crate::device::{DeviceLimits, PIECES, check_released};
use crate::gid::GidEntry;
use crate::link::{HEAD_BYTES, RECEIVES, Receive, SENDS, WINDOWS};
use crate::offer::Offer;
use crate::receive_queue::post_with;
use crate::shared::DeviceQueues;
use rdma_sys as sys;
use std::ptr::NonNull;

/// How often the device tries again without an acknowledgement: for about a second.
const ACK_RETRIES: u8 = 6;
/// Without end, as verbs count it: a shared receive queue can run empty for a moment. `StallDetector` bounds the wait.
const NOT_READY_RETRIES: u8 = 7;
/// 0.64 ms, as verbs count it: what a receiver that is not ready asks us to wait.
const NOT_READY_TIMER: u8 = 12;
/// Hops a packet may take, for routed RoCE v2.
const HOP_LIMIT: u8 = 64;
/// The top three bits of a traffic class are the service level, which becomes the priority of a VLAN tag.
const PRIORITY_SHIFT: u8 = 5;
/// Packet sequence numbers have 24 bits.
const PSN_MASK: u32 = 0x00ff_ffff;

type Mask = sys::ibv_qp_attr_mask;

/// What a queue pair is made of and with.
#[derive(Clone, Copy)]
struct Attributes {
    domain: NonNull<sys::ibv_pd>,
    completions: *mut sys::ibv_cq,
    /// Null if it has `receives` of its own.
    srq: *mut sys::ibv_srq,
    receives: u16,
    limits: DeviceLimits,
    port: u8,
    gid: GidEntry,
    ack_timeout: u8,
    traffic_class: Option<u8>,
    psn: u32,
}

/// A reliable connection.
pub struct QueuePair {
    attributes: Attributes,
    /// `None` before `create` and after `destroy`.
    queue: Option<NonNull<sys::ibv_qp>>,
    windows: Vec<NonNull<sys::ibv_mw>>,
    inline_max: u32,
}

// SAFETY: verbs may be called on any thread. What the attributes point to outlives the queue pair (`QueuePair::new`).
unsafe impl Send for QueuePair {}

impl QueuePair {
    /// Describes a queue pair, without asking the device. It has `private_receives` of its own if there is no shared receive queue.
    /// `psn` numbers its first packet: best one that no earlier queue pair has used lately.
    ///
    /// # Safety
    /// `shared` must outlive it.
    pub unsafe fn new(shared: &DeviceQueues, gid: GidEntry, private_receives: u16, psn: u32) -> Self {
        let device = &shared.device;
        let srq = shared.receives.as_ref().map(|queue| queue.as_ptr());
        let attributes = Attributes {
            domain: device.domain(),
            completions: shared.completions.as_ptr(),
            srq: srq.unwrap_or(std::ptr::null_mut()),
            receives: if srq.is_some() { RECEIVES } else { private_receives },
            limits: device.limits(),
            port: device.port(),
            gid,
            ack_timeout: device.ack_timeout(),
            traffic_class: device.traffic_class(),
            psn: psn & PSN_MASK,
        };
        Self { attributes, queue: None, windows: Vec::new(), inline_max: 0 }
    }

    /// Moves it out, and leaves its description.
    pub(crate) fn take(&mut self) -> Self {
        Self { queue: self.queue.take(), windows: std::mem::take(&mut self.windows), ..*self }
    }

    /// Creates it, with one command: that is all that an offer needs. Blocks.
    pub fn create(&mut self) -> Result<(), RdmaError> {
        let Attributes { domain, completions, srq, receives, .. } = self.attributes;
        // SAFETY: the structure is plain data, for which zero bytes are a valid value.
        let mut attr: sys::ibv_qp_init_attr = unsafe { std::mem::zeroed() };
        attr.send_cq = completions;
        attr.recv_cq = completions;
        attr.srq = srq;
        attr.qp_type = sys::ibv_qp_type::IBV_QPT_RC;
        attr.cap.max_send_wr = SENDS.into();
        attr.cap.max_send_sge = PIECES as u32;
        if srq.is_null() {
            attr.cap.max_recv_wr = receives.into();
            attr.cap.max_recv_sge = PIECES as u32;
        }

        // A device that cannot take a head inline takes nothing.
        for inline_max in [HEAD_BYTES as u32, 0] {
            attr.cap.max_inline_data = inline_max;
            // SAFETY: a live domain, live queues, and attributes to read and write back.
            self.queue = NonNull::new(unsafe { sys::ibv_create_qp(domain.as_ptr(), &raw mut attr) });
            if self.queue.is_some() {
                self.inline_max = attr.cap.max_inline_data;
                return Ok(());
            }
        }
        Err(RdmaError::last("queue pair"))
    }

    pub(crate) fn as_ptr(&self) -> Result<*mut sys::ibv_qp, RdmaError> {
        self.queue.map(NonNull::as_ptr).ok_or(RdmaError::NoDevice)
    }

    /// Its number; zero if it does not exist.
    pub(crate) fn number(&self) -> u32 {
        // SAFETY: a live queue pair.
        self.queue.map_or(0, |queue| unsafe { queue.as_ref().qp_num })
    }

    /// The longest message that goes inline.
    pub(crate) fn inline_max(&self) -> u32 {
        self.inline_max
    }

    pub(crate) fn window(&self, number: u16) -> Option<NonNull<sys::ibv_mw>> {
        self.windows.get(usize::from(number)).copied()
    }

    /// The first keys of its windows.
    pub(crate) fn window_keys(&self) -> Vec<u32> {
        // SAFETY: live windows.
        self.windows.iter().map(|window| unsafe { window.as_ref().rkey }).collect()
    }

    /// What the peer has to know of it.
    pub fn offer(&self) -> Offer {
        let Attributes { limits, receives, psn, gid, traffic_class, .. } = self.attributes;
        Offer {
            mtu: limits.mtu,
            reads: limits.reads,
            receives,
            qpn: self.number(),
            psn,
            gid: gid.gid,
            traffic_class: traffic_class.unwrap_or(0),
        }
    }

    /// Uses this traffic class, unless one is configured.
    pub(crate) fn adopt_traffic_class(&mut self, class: u8) {
        self.attributes.traffic_class.get_or_insert(class);
    }

    /// Connects it to the peer's. Blocks, for a second if nobody has the peer's address.
    pub fn connect(&mut self, peer: &Offer) -> Result<(), RdmaError> {
        self.initialize()?;
        self.enable_receiving(peer)?;
        self.enable_sending(peer)?;

        if self.attributes.limits.has_windows {
            self.allocate_windows();
        }
        Ok(())
    }

    /// Takes as many as the device gives: a link works with any number.
    fn allocate_windows(&mut self) {
        let domain = self.attributes.domain.as_ptr();
        // SAFETY: a live domain.
        let allocate = || unsafe { sys::ibv_alloc_mw(domain, sys::ibv_mw_type::IBV_MW_TYPE_2) };
        self.windows.extend((0..WINDOWS).map_while(|_| allocate().and_then(NonNull::new)));
        if self.windows.is_empty() {
            tracing::info!("the RDMA device has run out of memory windows; a connection does without");
        }
    }

    fn initialize(&mut self) -> Result<(), RdmaError> {
        let mut attr = transition_to(sys::ibv_qp_state::IBV_QPS_INIT);
        attr.port_num = self.attributes.port;
        // The peer may read, and only through windows; nobody writes here.
        if self.attributes.limits.has_windows {
            attr.qp_access_flags = sys::ibv_access_flags::IBV_ACCESS_REMOTE_READ.0;
        }
        self.modify(attr, &[Mask::IBV_QP_PKEY_INDEX, Mask::IBV_QP_PORT, Mask::IBV_QP_ACCESS_FLAGS])
    }

    fn enable_receiving(&mut self, peer: &Offer) -> Result<(), RdmaError> {
        let Attributes { limits, port, gid, traffic_class, .. } = self.attributes;
        let mut attr = transition_to(sys::ibv_qp_state::IBV_QPS_RTR);
        attr.path_mtu = peer.mtu.min(limits.mtu).into();
        attr.dest_qp_num = peer.qpn;
        attr.rq_psn = peer.psn;
        attr.max_dest_rd_atomic = limits.reads;
        attr.min_rnr_timer = NOT_READY_TIMER;
        attr.ah_attr.is_global = 1;
        attr.ah_attr.port_num = port;
        attr.ah_attr.grh.dgid = sys::ibv_gid { raw: peer.gid.0 };
        attr.ah_attr.grh.sgid_index = gid.index;
        attr.ah_attr.grh.hop_limit = HOP_LIMIT;
        attr.ah_attr.grh.traffic_class = traffic_class.unwrap_or(0);
        attr.ah_attr.sl = attr.ah_attr.grh.traffic_class >> PRIORITY_SHIFT;

        let mask = [
            Mask::IBV_QP_AV,
            Mask::IBV_QP_PATH_MTU,
            Mask::IBV_QP_DEST_QPN,
            Mask::IBV_QP_RQ_PSN,
            Mask::IBV_QP_MAX_DEST_RD_ATOMIC,
            Mask::IBV_QP_MIN_RNR_TIMER,
        ];
        self.modify(attr, &mask)
    }

    fn enable_sending(&mut self, peer: &Offer) -> Result<(), RdmaError> {
        let mut attr = transition_to(sys::ibv_qp_state::IBV_QPS_RTS);
        attr.sq_psn = self.attributes.psn;
        attr.timeout = self.attributes.ack_timeout;
        attr.retry_cnt = ACK_RETRIES;
        attr.rnr_retry = NOT_READY_RETRIES;
        attr.max_rd_atomic = self.attributes.limits.reads.min(peer.reads);

        let mask = [
            Mask::IBV_QP_SQ_PSN,
            Mask::IBV_QP_TIMEOUT,
            Mask::IBV_QP_RETRY_CNT,
            Mask::IBV_QP_RNR_RETRY,
            Mask::IBV_QP_MAX_QP_RD_ATOMIC,
        ];
        self.modify(attr, &mask)
    }

    fn modify(&mut self, mut attr: sys::ibv_qp_attr, mask: &[Mask]) -> Result<(), RdmaError> {
        let mask = mask.iter().fold(Mask::IBV_QP_STATE.0, |all, one| all | one.0);
        // SAFETY: a live queue pair, and attributes to read.
        let errno = unsafe { sys::ibv_modify_qp(self.as_ptr()?, &raw mut attr, mask as i32) };
        RdmaError::check("queue pair's state", errno)
    }

    /// Posts a receive to its own queue, once it is connected. The caller keeps the memory.
    pub fn post_receive(&mut self, shared: &DeviceQueues, receive: Receive) -> Result<(), RdmaError> {
        let queue = self.as_ptr()?;
        // SAFETY: a live queue pair.
        post_with(&shared.region, receive, |request, bad| unsafe { sys::ibv_post_recv(queue, request, bad) })
    }

    /// Puts it into the error state: nothing begins any more, and all that has begun completes. Blocks.
    pub(crate) fn flush(&mut self) -> Result<(), RdmaError> {
        self.modify(transition_to(sys::ibv_qp_state::IBV_QPS_ERR), &[])
    }

    /// Destroys it. True when the device reads and writes no memory for it any more. Blocks.
    pub(crate) fn destroy(&mut self) -> bool {
        let Some(queue) = self.queue else { return true };

        // Windows go first: an open one holds its queue pair, and soft RoCE waits for it. No work may open one meanwhile.
        if !self.windows.is_empty() {
            // If this fails, the results below still say whether the device has let go.
            let _ = self.flush();
        }
        self.windows.retain(|window| {
            // SAFETY: ours, and forgotten when it is no more.
            !check_released("memory window", unsafe { sys::ibv_dealloc_mw(window.as_ptr()) })
        });

        if !self.windows.is_empty() {
            return false;
        }

        // SAFETY: ours, and forgotten when it is no more.
        if check_released("queue pair", unsafe { sys::ibv_destroy_qp(queue.as_ptr()) }) {
            self.queue = None;
        }
        self.queue.is_none()
    }
}

fn transition_to(qp_state: sys::ibv_qp_state::Type) -> sys::ibv_qp_attr {
    // SAFETY: the structure is plain data, for which zero bytes are a valid value.
    sys::ibv_qp_attr { qp_state, ..unsafe { std::mem::zeroed() } }
}

impl Drop for QueuePair {
    fn drop(&mut self) {
        self.destroy();
    }
}
