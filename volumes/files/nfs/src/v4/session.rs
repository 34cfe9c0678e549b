//! Sessions, their slots, and the reply cache.

use super::callback::{BackChannel, CallbackParams, RECALL_BYTES_MAX, RECALL_OPERATIONS};
use super::failover::{ChangeKind, DeadSession};
use super::state::{ChannelAttrs, Session, SessionId, Slot, SlotState, StateTable};
use super::{Compound, Replay};
use crate::record::RECORD_MARK_BYTES;
use crate::xdr::{Reader, Writer};
use crate::{Host, RECORD_BYTES_MAX, Server, Status, digest};
use files_protocol::IdempotencyKey;
use std::rc::Rc;

const CLIENT_SESSIONS_MAX: usize = 8;
/// Once the gateway has this many sessions, a client gets only one, and that has `FEW_SLOTS`.
const FULL_SESSIONS_MAX: usize = 512;
const SLOTS_MAX: u32 = 64;
const FEW_SLOTS: u32 = 8;
const OPERATIONS_MAX: u32 = 64;
/// The longest reply that a slot caches.
const CACHED_BYTES_MAX: u32 = 4096;
/// The size of a message with nothing but a SEQUENCE.
const MESSAGE_BYTES_MIN: u32 = 80;
const SEQUENCE_RESULT_BYTES: usize = 36;
/// This many bytes of a request's operations tell it from another one that its client has sent with the same sequence number.
const CHECKSUM_BYTES_MAX: usize = 1024;

const SEQ4_STATUS_EXPIRED_SOME_STATE_REVOKED: u32 = 0x10;
const SEQ4_STATUS_RECALLABLE_STATE_REVOKED: u32 = 0x40;

const CREATE_SESSION4_FLAG_PERSIST: u32 = 0x1;
const CREATE_SESSION4_FLAG_CONN_BACK_CHAN: u32 = 0x2;
const CREATE_SESSION4_FLAG_CONN_RDMA: u32 = 0x4;
/// The flags that a client may ask for. Only the back channel is granted.
const CREATE_SESSION_FLAGS: u32 =
    CREATE_SESSION4_FLAG_PERSIST | CREATE_SESSION4_FLAG_CONN_BACK_CHAN | CREATE_SESSION4_FLAG_CONN_RDMA;

// enum channel_dir_from_client4
const CDFC4_FORE: u32 = 0x1;
const CDFC4_BACK: u32 = 0x2;
const CDFC4_FORE_OR_BOTH: u32 = 0x3;
const CDFC4_BACK_OR_BOTH: u32 = 0x7;

// enum channel_dir_from_server4
const CDFS4_FORE: u32 = 0x1;
const CDFS4_BACK: u32 = 0x2;
const CDFS4_BOTH: u32 = 0x3;

// How far the sequence number of a request is ahead of the last one.
const RETRY: u32 = 0;
const NEXT: u32 = 1;

/// What a request has in common with its retries, on any connection and at any gateway. Its XID may change.
#[derive(Clone, Copy)]
pub(super) struct RequestId {
    session: SessionId,
    pub(super) slot: u32,
    sequence: u32,
    checksum: u32,
}

impl RequestId {
    /// The key of a change that one of the request's operations makes.
    pub(super) fn idempotency_key(&self, op_index: u32, kind: ChangeKind) -> IdempotencyKey {
        let numbers = [self.slot, self.sequence, self.checksum, op_index, kind as u32].map(u32::to_be_bytes);
        IdempotencyKey(digest(&[&self.session, numbers.as_flattened()]))
    }

    /// Writes a `SEQUENCE4resok`.
    pub(super) fn write_sequence_result(&self, highest_slot: u32, status_flags: u32, out: &mut Writer) {
        let target_highest_slot = highest_slot;
        out.raw(&self.session);
        out.words(&[self.sequence, self.slot, highest_slot, target_highest_slot, status_flags]);
    }
}

impl ChannelAttrs {
    fn read(args: &mut Reader<'_>) -> Result<Self, Status> {
        let _header_padding = args.u32()?;
        let attrs = Self {
            request_bytes: args.u32()?,
            reply_bytes: args.u32()?,
            cached_bytes: args.u32()?,
            operations: args.u32()?,
            slots: args.u32()?,
        };
        let _rdma_ird = args.option(Reader::u32)?;
        Ok(attrs)
    }

    fn write(self, out: &mut Writer) {
        out.u32(0); // ca_headerpadsize
        out.words(&[self.request_bytes, self.reply_bytes, self.cached_bytes, self.operations, self.slots]);
        out.absent(); // ca_rdma_ird
    }

    fn is_too_small(self) -> bool {
        self.request_bytes.min(self.reply_bytes) < MESSAGE_BYTES_MIN
    }

    fn can_carry_recalls(self) -> bool {
        self.slots > 0 && self.operations >= RECALL_OPERATIONS && self.request_bytes >= RECALL_BYTES_MAX
    }

    /// `record_bytes` includes the record mark, which the limits do not count.
    fn check_reply_size(self, record_bytes: usize, cache_this: bool) -> Result<(), Status> {
        let size = record_bytes - RECORD_MARK_BYTES;
        if size > self.reply_bytes as usize {
            return Err(Status::REP_TOO_BIG);
        }
        if cache_this && size > self.cached_bytes as usize {
            return Err(Status::REP_TOO_BIG_TO_CACHE);
        }
        Ok(())
    }
}

/// Keeps a slot busy while its request runs.
pub(super) struct SlotGuard<'a, H: Host> {
    server: &'a Server<H>,
    pub(super) clientid: u64,
    pub(super) session: SessionId,
    slot: u32,
    limits: ChannelAttrs,
    cache_this: bool,
    /// The state in which dropping the guard leaves the slot.
    outcome: SlotState,
}

impl<H: Host> SlotGuard<'_, H> {
    pub(super) fn check_reply_size(&self, record_bytes: usize) -> Result<(), Status> {
        self.limits.check_reply_size(record_bytes, self.cache_this)
    }

    /// Frees the slot, and caches the reply from `results_offset` on if the client has asked for that. The reply to a change
    /// is cached unasked if it fits: Linux does not ask with DEALLOCATE, and would send it again as a new request.
    pub(super) fn complete(mut self, reply: &Writer, results_offset: usize, has_changed: bool) {
        let fits = self.limits.check_reply_size(reply.size(), true).is_ok();
        let replay = if self.cache_this || (has_changed && fits) {
            Replay::Cached(reply.to_vec().split_off(results_offset))
        } else {
            Replay::Uncached
        };
        self.outcome = SlotState::Answered(replay);
    }
}

impl<H: Host> Drop for SlotGuard<'_, H> {
    fn drop(&mut self) {
        let state = &mut *self.server.state.borrow_mut();
        let Some(session) = state.sessions.get_mut(&self.session) else { return };
        let Some(slot) = session.slots.get_mut(self.slot as usize) else { return };
        let Some(client) = state.clients.get(&self.clientid) else { return };

        slot.state = std::mem::take(&mut self.outcome);
        if matches!(slot.state, SlotState::Answered(_)) {
            slot.losses = client.losses;
        }
    }
}

/// Cuts what a client asks for a new session down to what it gets. Fails if it gets no further session.
fn negotiate_limits(
    state: &StateTable,
    clientid: u64,
    requested: ChannelAttrs,
) -> Result<ChannelAttrs, Status> {
    let is_crowded = state.sessions.len() >= FULL_SESSIONS_MAX;
    let sessions_max = if is_crowded { 1 } else { CLIENT_SESSIONS_MAX };
    let slots_max = if is_crowded { FEW_SLOTS } else { SLOTS_MAX };
    if state.session_count(clientid) >= sessions_max {
        return Err(Status::NOSPC);
    }

    Ok(ChannelAttrs {
        request_bytes: requested.request_bytes.min(RECORD_BYTES_MAX as u32),
        reply_bytes: requested.reply_bytes.min(RECORD_BYTES_MAX as u32),
        cached_bytes: requested.cached_bytes.min(CACHED_BYTES_MAX),
        operations: requested.operations.min(OPERATIONS_MAX),
        slots: requested.slots.min(slots_max),
    })
}

impl<H: Host> Compound<'_, H> {
    pub(super) fn sequence(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let session_id = args.array()?;
        let sequence = args.u32()?;
        let slot_id = args.u32()?;
        let highest_slot = args.u32()?;
        let cache_this = args.bool()?;

        let checksum = wire::crc::block_crc(args.0.get(..CHECKSUM_BYTES_MAX).unwrap_or(args.0));
        let request = RequestId { session: session_id, slot: slot_id, sequence, checksum };
        self.request = Some(request);

        let state = &mut *self.state();
        let Some(session) = state.sessions.get_mut(&session_id) else {
            self.note_unknown_id(state);
            if self.op_count > OPERATIONS_MAX {
                return Err(Status::BADSESSION);
            }
            self.dead_session = Some(DeadSession::begin(&request, highest_slot, cache_this, out));
            return Ok(());
        };

        let limits = session.limits;
        let client = state.clients.get_mut(&session.clientid).ok_or(Status::BADSESSION)?;
        let slot = session.slots.get_mut(slot_id as usize).ok_or(Status::BADSLOT)?;
        if self.caller.record.len() > limits.request_bytes as usize {
            return Err(Status::REQ_TOO_BIG);
        }
        if self.op_count > limits.operations {
            return Err(Status::TOO_MANY_OPS);
        }
        limits.check_reply_size(out.size() + SEQUENCE_RESULT_BYTES, cache_this)?;

        client.last_seen = self.caller.server.now();
        client.peer = Rc::downgrade(self.caller.peer);
        client.may_have_moved = false;

        match (sequence.wrapping_sub(slot.sequence), &slot.state) {
            (RETRY | NEXT, SlotState::Running) => return Err(Status::DELAY),
            (RETRY, SlotState::Answered(replay)) => self.replay = Some(replay.clone()),
            (RETRY, SlotState::Abandoned) | (NEXT, _) => {
                slot.sequence = sequence;
                slot.state = SlotState::Running;
                if slot.losses == client.losses {
                    client.losses_seen = client.losses;
                }

                self.slot = Some(SlotGuard {
                    server: self.caller.server,
                    clientid: session.clientid,
                    session: session_id,
                    slot: slot_id,
                    limits,
                    cache_this,
                    outcome: SlotState::Abandoned,
                });
            }
            _ => return Err(Status::SEQ_MISORDERED),
        }

        let mut status_flags = 0;
        if !client.revoked.is_empty() {
            status_flags |= SEQ4_STATUS_EXPIRED_SOME_STATE_REVOKED;
        }
        if !client.revoked_delegations.is_empty() {
            status_flags |= SEQ4_STATUS_RECALLABLE_STATE_REVOKED;
        }
        if status_flags == 0 {
            client.notified_at = None;
        } else {
            client.notified_at.get_or_insert(client.last_seen);
        }
        status_flags |= session.back_channel.as_ref().map_or(0, BackChannel::status_flags);

        request.write_sequence_result(limits.slots - 1, status_flags, out);
        Ok(())
    }

    pub(super) fn create_session(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let clientid = args.u64()?;
        let sequence = args.u32()?;
        let flags = args.u32()?;
        let fore_channel = ChannelAttrs::read(args)?;
        let back_channel = ChannelAttrs::read(args)?;
        let callback = CallbackParams::read(args)?.filter(|_| back_channel.can_carry_recalls());

        let state = &mut *self.state();
        let Some(client) = state.clients.get(&clientid) else {
            self.note_unknown_id(state);
            return Err(Status::STALE_CLIENTID);
        };
        if !client.is_confirmed && client.uid != self.caller.user.uid {
            return Err(Status::CLID_INUSE);
        }

        match (sequence.wrapping_sub(client.sequence), &client.create_session_result) {
            (RETRY, Some(result)) => {
                out.raw(result);
                return Ok(());
            }
            (NEXT, _) => {}
            _ => return Err(Status::SEQ_MISORDERED),
        }

        if flags & !CREATE_SESSION_FLAGS != 0 || fore_channel.slots == 0 {
            return Err(Status::INVAL);
        }
        if fore_channel.is_too_small() || back_channel.is_too_small() {
            return Err(Status::TOOSMALL);
        }
        let limits = negotiate_limits(state, clientid, fore_channel)?;

        // The first session confirms a record, which then replaces the former one. Unless the client has restarted, the leaders keep
        // its state for it to reclaim.
        if !client.is_confirmed
            && let Some((former_id, former)) = state.find_confirmed(client.id_at_leader)
        {
            if former.verifier == client.verifier {
                state.remove_client(former_id);
            } else {
                state.expire_client(former_id);
            }
        }

        let session_id: SessionId = state.generate_id();
        let granted_flags = if callback.is_some() { flags & CREATE_SESSION4_FLAG_CONN_BACK_CHAN } else { 0 };
        let mut result = Writer::new();
        result.raw(&session_id).words(&[sequence, granted_flags]);
        limits.write(&mut result);
        back_channel.write(&mut result);
        let result = result.to_vec();
        out.raw(&result);

        let client = state.client_mut(clientid)?;
        client.is_confirmed = true;
        client.last_seen = self.caller.server.now();
        client.sequence = sequence;
        client.create_session_result = Some(result);

        let unused = Slot { sequence: 0, state: SlotState::Unused, losses: client.losses };
        let slots = vec![unused; limits.slots as usize];
        let back_channel = callback.map(|params| BackChannel::new(params, self.minor));
        state.sessions.insert(session_id, Session { clientid, limits, slots, back_channel });
        if granted_flags != 0 {
            self.bind_back_channel(state, session_id);
        }
        Ok(())
    }

    pub(super) fn destroy_session(&mut self, args: &mut Reader<'_>) -> Result<(), Status> {
        let session_id = args.array()?;

        // A request may destroy its own session only with its last operation.
        let is_own = self.slot.as_ref().is_some_and(|slot| slot.session == session_id);
        if is_own && self.op_index + 1 < self.op_count {
            return Err(Status::NOT_ONLY_OP);
        }

        let session = self.state().sessions.remove(&session_id).ok_or(Status::BADSESSION)?;
        let interrupted = session.back_channel.and_then(|mut channel| channel.abandon_call());
        self.state().resume_callbacks(session.clientid, interrupted);
        Ok(())
    }

    /// Any connection may carry any session's requests. Callbacks take the one that was bound for them last.
    pub(super) fn bind_conn_to_session(
        &mut self,
        args: &mut Reader<'_>,
        out: &mut Writer,
    ) -> Result<(), Status> {
        let session_id = args.array()?;
        let direction = args.u32()?;
        let _use_rdma = args.bool()?;

        let mut state = self.state();
        let can_call = state.sessions.get(&session_id).ok_or(Status::BADSESSION)?.back_channel.is_some();
        let granted = match direction {
            CDFC4_BACK if can_call => CDFS4_BACK,
            CDFC4_FORE_OR_BOTH | CDFC4_BACK_OR_BOTH if can_call => CDFS4_BOTH,
            CDFC4_FORE | CDFC4_FORE_OR_BOTH => CDFS4_FORE,
            _ => return Err(Status::INVAL),
        };
        if granted != CDFS4_FORE {
            self.bind_back_channel(&mut state, session_id);
        }

        out.raw(&session_id).u32(granted);
        out.bool(false); // bctsr_use_conn_in_rdma_mode
        Ok(())
    }

    fn bind_back_channel(&self, state: &mut StateTable, session_id: SessionId) {
        let Some(session) = state.sessions.get_mut(&session_id) else { return };
        let clientid = session.clientid;
        let interrupted = session.back_channel.as_mut().and_then(|channel| channel.bind(self.caller.peer));

        self.caller.peer.has_back_channel.set(true);
        state.resume_callbacks(clientid, interrupted);
    }

    pub(super) fn backchannel_ctl(&mut self, args: &mut Reader<'_>) -> Result<(), Status> {
        let params = CallbackParams::read(args)?;

        let mut state = self.state();
        let session = self.slot.as_ref().and_then(|slot| state.sessions.get_mut(&slot.session));
        if let Some(channel) = session.and_then(|session| session.back_channel.as_mut())
            && let Some(params) = params
        {
            channel.params = params;
        }
        Ok(())
    }
}
