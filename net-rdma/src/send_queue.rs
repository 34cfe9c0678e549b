//! Posting to a queue pair's send queue.
//!
//! One doorbell for each batch: the work requests of a batch are chained and handed over together, and only large fetches and the
//! last request bring a completion. The last message wakes the peer, if it sleeps, and the others need not.
//! Messages without a payload go inline where they fit.

use crate::RdmaError;
use crate::device::PIECES;
use crate::link::{Work, WorkBatch};
use crate::queue_pair::QueuePair;
use crate::shared::DeviceQueues;
use crate::work_id::{WorkKind, WorkOwner, encode_work_id};
use rdma_sys as sys;
use reactor::invariant::OrBug;
use wire::BLOCK_BYTES;

/// Room to build a chain of work requests in, for all queue pairs of a core.
#[derive(Default)]
pub struct SendChain {
    requests: Vec<sys::ibv_send_wr>,
    pieces: Vec<[sys::ibv_sge; PIECES]>,
}

impl SendChain {
    /// Hands a batch to the device. What the spans point to stays alive and untouched until the completions are back: the link that made
    /// the batch sees to it.
    pub fn post(
        &mut self,
        shared: &DeviceQueues,
        pair: &mut QueuePair,
        owner: WorkOwner,
        batch: &WorkBatch,
    ) -> Result<(), RdmaError> {
        self.pieces.clear();
        self.requests.clear();
        for (seq, work) in (batch.first_seq..).zip(&batch.work) {
            let (request, pieces) = build_request(shared, pair, *work);
            self.pieces.push(pieces);
            self.requests.push(sys::ibv_send_wr {
                wr_id: encode_work_id(owner, WorkKind::Work(seq as u32)),
                ..request
            });
        }

        let Some(last) = self.requests.last_mut() else { return Ok(()) };
        last.send_flags |= sys::ibv_send_flags::IBV_SEND_SIGNALED.0;
        let is_message =
            |request: &&mut sys::ibv_send_wr| request.opcode == sys::ibv_wr_opcode::IBV_WR_SEND_WITH_IMM;
        if let Some(last) = self.requests.iter_mut().rev().find(is_message) {
            last.send_flags |= sys::ibv_send_flags::IBV_SEND_SOLICITED.0;
        }

        // Both vectors are complete: what points into them is set only now.
        let mut next = std::ptr::null_mut();
        for (request, pieces) in self.requests.iter_mut().zip(&mut self.pieces).rev() {
            request.sg_list = pieces.as_mut_ptr();
            request.next = next;
            next = request;
        }

        let mut bad = std::ptr::null_mut();
        // SAFETY: a live queue pair and a chain that lives until the call returns; the memory that it names is registered.
        let errno = unsafe { sys::ibv_post_send(pair.as_ptr()?, next, &raw mut bad) };
        update_window_keys(pair, batch);
        RdmaError::check("work request", errno)
    }
}

/// A window's structure holds its present key, by which the next work request names the window to be bound again.
fn update_window_keys(pair: &mut QueuePair, batch: &WorkBatch) {
    for work in &batch.work {
        if let Work::Bind { window, key, .. } = work
            && let Some(mut window) = pair.window(*window)
        {
            // SAFETY: a live window of ours; no work request binds a window twice in one batch.
            unsafe { window.as_mut().rkey = *key };
        }
    }
}

/// A work request without its number, and its pieces.
fn build_request(
    shared: &DeviceQueues,
    pair: &QueuePair,
    work: Work,
) -> (sys::ibv_send_wr, [sys::ibv_sge; PIECES]) {
    // SAFETY: both are plain data, for which zero bytes are a valid value.
    let (mut request, mut pieces): (sys::ibv_send_wr, [sys::ibv_sge; PIECES]) = unsafe { std::mem::zeroed() };
    match work {
        Work::Message { imm, head, payload } => {
            request.opcode = sys::ibv_wr_opcode::IBV_WR_SEND_WITH_IMM;
            request.imm_data_invalidated_rkey_union.imm_data = imm.to_be();
            let mut bytes = 0;
            for span in [head, payload].into_iter().flatten() {
                if let Some(piece) = pieces.get_mut(request.num_sge as usize).or_bug() {
                    *piece = shared.piece(span);
                }
                request.num_sge += 1;
                bytes += span.len;
            }
            if bytes <= pair.inline_max() && payload.is_none() {
                request.send_flags = sys::ibv_send_flags::IBV_SEND_INLINE.0;
            }
        }
        Work::Bind { window, key, span } => {
            request.opcode = sys::ibv_wr_opcode::IBV_WR_BIND_MW;
            let window = pair.window(window);
            request.bind_mw_tso_union.bind_mw = sys::bind_mw_t {
                mw: window.map_or(std::ptr::null_mut(), |window| window.as_ptr()),
                rkey: key,
                bind_info: sys::ibv_mw_bind_info {
                    mr: shared.region_of(span),
                    addr: span.addr,
                    length: span.len.into(),
                    mw_access_flags: sys::ibv_access_flags::IBV_ACCESS_REMOTE_READ.0,
                },
            };
        }
        Work::Invalidate { key } => {
            request.opcode = sys::ibv_wr_opcode::IBV_WR_LOCAL_INV;
            request.imm_data_invalidated_rkey_union.invalidated_rkey = key;
        }
        Work::Read { into, from } => {
            request.opcode = sys::ibv_wr_opcode::IBV_WR_RDMA_READ;
            request.wr.rdma = sys::rdma_t { remote_addr: from.addr, rkey: from.key };
            pieces[0] = shared.piece(into);
            request.num_sge = 1;
            // A batch of these can take long, and each shows that the path works.
            if into.len as usize > BLOCK_BYTES {
                request.send_flags = sys::ibv_send_flags::IBV_SEND_SIGNALED.0;
            }
        }
    }
    (request, pieces)
}
