//! From sent to finished: replies, and connections that end without one.

use super::step::NextStep;
use super::{Io, RETRY};
use crate::bounds::FAULT_TRIES_MAX;
use crate::error::IoError;
use crate::index::PartIndex;
use crate::map::{ClusterMap, ReadRoute};
use crate::op::Ticket;
use crate::options::OnNoSpace;
use crate::part::{IoKind, OpState, Part, PartState};
use crate::planted::{self, Bug};
use crate::scan::ScanStep;
use crate::{near, spread};
use reactor::invariant::OrBug;
use reactor::{CloseReason, ConnId, Env, Frame, IoBuf, frames};
use wire::{BLOCK_BYTES, FrameKind, Header, PgId, Status};

/// Pause before trying again where there was no space: an operator or a discard has to make some.
const NO_SPACE_PAUSE_MS: u64 = 100;
/// How often a part is retried that the key is not good for. A node may learn of an image or a right later than the client.
const DENIED_RETRIES_MAX: u8 = 10;
const DENIED_PAUSE_MS: u64 = 100;
/// What becomes of a part whose state is missing, which is a bug.
const BROKEN: NextStep = NextStep::Fail(IoError::Invalid);

/// Whether an answer says that the primary has not begun the change and will not. Everything else may
/// belong to a change that was made, or is still being made.
fn is_surely_not_done(status: Status) -> bool {
    matches!(
        status,
        Status::StaleEpoch
            | Status::NotPrimary
            | Status::NotActive
            | Status::Busy
            | Status::Corrupt
            | Status::ShuttingDown
            | Status::Inherited
            | Status::DENIED
    )
}

/// Whether a reply names what the part has asked for.
#[inline(always)]
fn is_reply_to(part: &Part, header: &Header) -> bool {
    part.frames().is_some_and(|kinds| kinds.reply == header.kind)
        && header.object == part.object
        && header.block == u32::from(part.block)
}

impl Io {
    pub(crate) fn on_reply(&mut self, env: &mut dyn Env, map: &ClusterMap, conn: ConnId, frame: &Frame) {
        // A reply may be late: its part has ended, or has been sent again since.
        let header = &frame.header;
        let index = header.request as PartIndex;
        let sent = PartState::InFlight { request: header.request };
        let Some(part) = self.parts.get_mut(index).filter(|part| part.state == sent) else { return };
        let Some(peer) = self.peers.get_mut(part.peer).or_bug() else { return };
        if peer.link.conn() != Some(conn) {
            return;
        }

        // A success ends the part, unless its reply names something else.
        let is_success = header.status == Status::Ok && is_reply_to(part, header);
        if header.kind != FrameKind::ReadReply && !is_success && !is_surely_not_done(header.status) {
            part.note_maybe_done();
        }
        let is_helper = part.is_helper();
        let peer_index = part.peer;

        peer.on_answer(env.now());
        peer.link.failures = 0;
        peer.remove_sent(&mut self.parts, index);
        self.in_flight -= 1;
        if !peer.waiting().is_empty() {
            self.requeue_waiting(peer_index);
        }

        if is_helper {
            return self.end_helper(env, map, index, Some(frame));
        }
        let is_refused = !matches!(header.status, Status::Ok | Status::Inherited);
        if is_refused && self.parts.get(index).is_some_and(|part| part.copy.is_some()) {
            return self.fall_back_to_primary(env, map, index);
        }

        match self.apply_reply(map, index, frame) {
            NextStep::Done => self.finish(index, Ok(())),
            NextStep::Continue => self.requeue(env, index, 0),
            NextStep::Fail(IoError::DENIED) => self.retry_denied(env, index),
            NextStep::Fail(error) => self.finish(index, Err(error)),
            NextStep::Retry => self.retry_refused(env, map, index),
            // This does not count as a fault, so that the part has all its tries with a node that verifies.
            step if self.is_unverified_mismatch(index, frame, step) => {
                self.discard_unverified(index, frame);
                self.retry(env, index, 0);
            }
            NextStep::Fault(error) => self.retry_fault(env, index, error),
            NextStep::AwaitSpace => self.await_space(env, index),
        }
    }

    /// Keeps what a reply brings, and decides how its part continues.
    #[inline(always)]
    pub(super) fn apply_reply(&mut self, map: &ClusterMap, index: PartIndex, frame: &Frame) -> NextStep {
        if self.parts.get(index).is_some_and(|part| part.doubt.is_some())
            && let Some(step) = self.apply_reply_in_doubt(index, frame)
        {
            return step;
        }

        let Some(part) = self.parts.get(index).or_bug() else { return BROKEN };
        let header = &frame.header;
        if part.parent_read.is_none() && !is_reply_to(part, header) {
            return self.count_corrupt();
        }

        let kind = part.kind;
        if part.parent_read.is_some() || header.status == Status::Inherited {
            if kind.is_probe() {
                return self.apply_probe_reply(index, header);
            }
            if kind != IoKind::Scan {
                if let Some(step) = self.apply_parent_reply(index, frame) {
                    return step;
                }
            } else if header.status == Status::Ok {
                return self.apply_page(map, index, frame);
            }
        }

        match header.status {
            Status::Ok if kind == IoKind::Read => self.deliver_data(index, frame),
            Status::Ok if kind == IoKind::Written => self.deliver_mask(index, header.written_blocks()),
            Status::Ok => NextStep::Done,
            Status::NoSpace => match self.options.on_no_space {
                OnNoSpace::Fail => NextStep::Fail(IoError::NoSpace),
                OnNoSpace::Wait => NextStep::AwaitSpace,
            },
            Status::Io => NextStep::Fault(IoError::Device),
            Status::Corrupt => self.count_corrupt(),
            // Nodes answer `Invalid` in place of `Fenced` to a client without a hold number.
            Status::Invalid if kind.changes() && self.is_fenced(index) => NextStep::Fail(IoError::FENCED),
            Status::Invalid => NextStep::Fail(IoError::Invalid),
            Status::NotFound => NextStep::Fail(IoError::NotFound),
            Status::Fenced => NextStep::Fail(IoError::Fenced),
            Status::DENIED => NextStep::Fail(IoError::Denied),
            Status::OutOfSync => NextStep::Retry,
            status if status.is_retryable() => NextStep::Retry,
            status => NextStep::Fail(IoError::Refused(status)),
        }
    }

    fn is_fenced(&self, part: PartIndex) -> bool {
        self.op_of(part).and_then(|op| self.images.get(op.image)).is_some_and(|image| image.fence.is_fenced())
    }

    pub(super) fn count_corrupt(&mut self) -> NextStep {
        self.counters.corrupt += 1;
        NextStep::Fault(IoError::Corrupt)
    }

    /// Verifies a read's payload and brings it to the caller's buffer, unless the transport already has.
    #[inline(always)]
    fn deliver_data(&mut self, index: PartIndex, frame: &Frame) -> NextStep {
        let Some(part) = self.parts.get(index).or_bug() else { return BROKEN };
        let Some(op) = self.ops.get_mut(part.op).or_bug() else { return BROKEN };
        let whole = usize::from(part.blocks) * BLOCK_BYTES;
        let Some(payload) = frame.payload.as_ref().filter(|payload| payload.len() == whole) else {
            return self.count_corrupt();
        };

        let mut is_intact = payload.matches(&frame.crcs);
        if self.options.planted().has(Bug::ReadCrcIgnored) {
            is_intact = true;
        }
        if !is_intact {
            return self.count_corrupt();
        }

        let at = part.offset_in(op);
        let Some(buf) = op.buf.as_mut().or_bug() else { return BROKEN };
        if buf.is_arena()
            && payload.is_arena()
            && payload.is_unique()
            && buf.len() == whole
            && part.len_bytes() == whole
        {
            // Buffers of the arena are interchangeable, which saves the copy.
            *buf = payload.clone();
        } else if !buf.has_at(at, payload) {
            let skip = usize::from(part.skip);
            let wanted = payload.as_slice().get(skip..skip + part.len_bytes()).unwrap_or(&[]);
            self.counters.copied += u64::from(buf.write_at(at, wanted));
        }
        NextStep::Done
    }

    /// Expands the mask of an object's written blocks into the caller's buffer, which has a byte for each block.
    pub(super) fn deliver_mask(&mut self, index: PartIndex, mask: u32) -> NextStep {
        let Some(part) = self.parts.get(index).or_bug() else { return BROKEN };
        let Some(op) = self.ops.get_mut(part.op).or_bug() else { return BROKEN };

        let first = part.offset_in(op) / BLOCK_BYTES;
        if let Some(bytes) =
            op.buf.as_mut().and_then(IoBuf::as_mut_slice).and_then(|all| all.get_mut(first..))
        {
            for (block, is_written) in (part.block..part.block + part.blocks).zip(bytes) {
                *is_written = (mask >> block & 1) as u8;
            }
        }
        NextStep::Done
    }

    /// Adds a page to its scan, and starts the parts that the scan asks for.
    #[inline(never)]
    fn apply_page(&mut self, map: &ClusterMap, index: PartIndex, frame: &Frame) -> NextStep {
        let Some(pairs) = frames::bytes_of(frame).and_then(wire::entry::decode_pairs) else {
            return NextStep::Fault(IoError::Corrupt);
        };
        let room = self.parts.room();
        let Some(part) = self.parts.get_mut(index).or_bug() else { return BROKEN };
        if map.pool(part.pg.pool).is_none() {
            return NextStep::Retry;
        }

        let Part { op, object, .. } = *part;
        let Some(scan) = self.scans.get_mut(&Ticket(self.ops.key(op))).or_bug() else { return BROKEN };
        match scan.add_page(part.pg, &frame.header, pairs, room) {
            Err(error) => NextStep::Fail(error),
            Ok(ScanStep::Done) => NextStep::Done,
            Ok(ScanStep::NextPage) => NextStep::Continue,
            Ok(ScanStep::NextPg { pg, more }) => {
                part.pg = pg;
                for index in more {
                    self.add_scan_part(op, object.image, PgId { index, ..pg });
                }
                NextStep::Continue
            }
        }
    }

    /// Another member has refused a read.
    fn fall_back_to_primary(&mut self, env: &mut dyn Env, map: &ClusterMap, index: PartIndex) {
        let Some(part) = self.parts.get(index).or_bug() else { return };
        let pause_ms = match map.pg(part.pg).reads {
            ReadRoute::Shards(_) => spread::PAUSE_MS,
            ReadRoute::Primary | ReadRoute::Near(_) => near::PAUSE_MS,
        };
        self.copy_pauses.pause(part, env.now().plus_ms(pause_ms));
        self.requeue(env, index, 0);
    }

    /// Retries at once if the map has changed since the last try, else after a pause.
    fn retry_refused(&mut self, env: &mut dyn Env, map: &ClusterMap, index: PartIndex) {
        let Some(part) = self.parts.get_mut(index).or_bug() else { return };
        let pg = map.pg(part.pg);
        if pg.epoch != part.epoch || pg.peer != part.peer {
            return self.retry(env, index, 0);
        }

        let pause_ms = RETRY.pause_ms(part.retries);
        part.retries = part.retries.saturating_add(1);
        self.retry(env, index, pause_ms);
    }

    fn retry_denied(&mut self, env: &mut dyn Env, index: PartIndex) {
        let Some(part) = self.parts.get_mut(index).or_bug() else { return };
        if part.denials >= DENIED_RETRIES_MAX {
            return self.finish(index, Err(IoError::DENIED));
        }

        part.denials += 1;
        self.retry(env, index, DENIED_PAUSE_MS);
    }

    fn retry_fault(&mut self, env: &mut dyn Env, index: PartIndex, error: IoError) {
        let Some(part) = self.parts.get_mut(index).or_bug() else { return };
        part.faults += 1;
        if part.faults >= FAULT_TRIES_MAX {
            return self.finish(index, Err(error));
        }

        let pause_ms = RETRY.pause_ms(part.faults.into());
        self.retry(env, index, pause_ms);
    }

    #[cold]
    fn await_space(&mut self, env: &mut dyn Env, index: PartIndex) {
        if let Some(&OpState { image, .. }) = self.op_of(index)
            && let Some(image) = self.images.get_mut(image).or_bug()
        {
            image.no_space_at = Some(self.now);
        }
        self.retry(env, index, NO_SPACE_PAUSE_MS);
    }

    fn retry(&mut self, env: &mut dyn Env, index: PartIndex, pause_ms: u64) {
        self.counters.retried += 1;
        self.requeue(env, index, pause_ms);
    }

    /// Queues a part that has come back for its next request. It ends instead if its operation was cancelled meanwhile.
    pub(super) fn requeue(&mut self, env: &mut dyn Env, index: PartIndex, pause_ms: u64) {
        let Some(op) = self.op_of(index) else { return };
        if op.is_cancelled {
            let error = op.error.or_bug().unwrap_or(IoError::TimedOut);
            self.finish(index, Err(error));
        } else if pause_ms == 0 {
            self.make_ready(index);
        } else {
            self.park(index, env.now().plus_ms(pause_ms));
        }
    }

    /// A connection has ended: what was sent on it and not answered is sent again, on the next one.
    pub(crate) fn on_closed(
        &mut self,
        env: &mut dyn Env,
        map: &ClusterMap,
        conn: ConnId,
        reason: CloseReason,
    ) {
        // An idle connection that was released has no peer any more.
        let Some((peer_index, peer)) = self.peers.by_conn(conn) else { return };
        peer.on_closed(env);
        self.counters.disconnects += 1;

        while let Some(index) = self.peers.get_mut(peer_index).and_then(|peer| peer.pop_sent(&mut self.parts))
        {
            self.in_flight -= 1;
            self.resend_unanswered(env, map, index, reason);
        }
        self.requeue_waiting(peer_index);
    }

    fn resend_unanswered(
        &mut self,
        env: &mut dyn Env,
        map: &ClusterMap,
        index: PartIndex,
        reason: CloseReason,
    ) {
        let Some(part) = self.parts.get_mut(index).or_bug() else { return };
        if part.is_helper() {
            return self.end_helper(env, map, index, None);
        }

        // Whatever has ended the connection, the request may have arrived.
        part.note_maybe_done();

        let planted = self.options.planted();
        if planted.has(Bug::WriteNotRetriedReportedOk) && part.kind == IoKind::Write {
            return self.finish(index, Ok(()));
        }
        if planted.has(Bug::FlushedTakenForFailed) && reason == planted::FLUSHED {
            part.origin = self.own_changes.next_origin();
            part.maybe_done = false;
            part.doubt = None;
        }

        self.retry(env, index, 0);
    }
}
