//! From sent to finished: answers, and connections that end without one.

use crate::error::IoError;
use crate::io::Io;
use crate::map::{ClusterMap, Reads};
use crate::options::{FAULT_TRIES_MAX, OnNoSpace};
use crate::part::{IoKind, PartState};
use crate::peer::is_sent_as;
use crate::send::RETRY;
use crate::slab::NIL;
use crate::{near, spread};
use reactor::{CloseReason, ConnId, Env, Frame, IoBuf};
use wire::{BLOCK_BYTES, FrameKind, Status};

/// Pause before trying again where there was no space: an operator or a discard has to make some.
const NO_SPACE_PAUSE_MS: u64 = 100;

/// How often a part is tried that the key is not good for, and the pause: a node may hear of an image or a right after the client.
const DENIED_TRIES: (u8, u64) = (10, 100);

/// What becomes of a part after an answer.
pub(crate) enum Verdict {
    Done,
    /// It goes on with another request.
    Next,
    Failed(IoError),
    /// Not now, or not there.
    Again,
    /// Damaged or device error: again a few times, then this error.
    Fault(IoError),
    /// Full, and the caller wants to wait.
    NoSpace,
}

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

impl Io {
    /// Takes an answer. Answers that nobody waits for (any more) are ignored.
    pub(crate) fn reply(&mut self, env: &mut dyn Env, map: &ClusterMap, conn: ConnId, frame: &Frame) {
        let index = frame.header.request as u32;
        let Some(part) = self.parts.get(index) else { return };
        if !is_sent_as(part, frame.header.request) {
            return;
        }
        let (peer_index, is_helper) = (part.peer, part.spread != NIL);
        let Some(peer) = self.peers.get_mut(peer_index) else { return };
        if peer.link.conn() != Some(conn) {
            return;
        }
        peer.link.heard(env.now());
        peer.link.failures = 0;
        peer.unlink_sent(&mut self.parts, index);
        self.in_flight -= 1;
        if !peer.waiting.is_empty() {
            self.reconsider_waiting(peer_index);
        }
        if is_helper {
            return self.end_helper(env, map, index, Some(frame));
        }
        if !is_surely_not_done(frame.header.status)
            && frame.header.kind != FrameKind::ReadReply
            && let Some(part) = self.parts.get_mut(index)
        {
            part.maybe_done = true;
        }
        let is_refused = !matches!(frame.header.status, Status::Ok | Status::Inherited);
        if is_refused && let Some(part) = self.parts.get(index).filter(|part| part.copy.is_some()) {
            let is_coded = matches!(map.pg(part.pg).reads, Reads::Shards(_));
            self.pause_copy(
                env.now().plus_ms(if is_coded { spread::PAUSE_MS } else { near::PAUSE_MS }),
                index,
            );
            return self.send_after(env, index, 0);
        }
        match self.judge(map, index, frame) {
            Verdict::Failed(IoError::DENIED) => match self.parts.get_mut(index) {
                Some(part) if part.denials < DENIED_TRIES.0 => {
                    part.denials += 1;
                    self.again_after(env, index, DENIED_TRIES.1);
                }
                _ => self.finish(index, Err(IoError::DENIED)),
            },
            Verdict::Next => self.send_after(env, index, 0),
            Verdict::Done => self.finish(index, Ok(())),
            Verdict::Failed(error) => self.finish(index, Err(error)),
            Verdict::Again => self.again(env, map, index),
            Verdict::NoSpace => {
                self.note_no_space(index);
                self.again_after(env, index, NO_SPACE_PAUSE_MS);
            }
            Verdict::Fault(error) => {
                let faults = self.parts.get_mut(index).map_or(u8::MAX, |part| {
                    part.faults = part.faults.saturating_add(1);
                    part.faults
                });
                if faults >= FAULT_TRIES_MAX {
                    self.finish(index, Err(error));
                } else {
                    self.again_after(env, index, RETRY.pause_ms(u32::from(faults)));
                }
            }
        }
    }

    #[inline(always)]
    pub(crate) fn judge(&mut self, map: &ClusterMap, index: u32, frame: &Frame) -> Verdict {
        let Some(part) = self.parts.get(index) else { return Verdict::Done };
        let header = &frame.header;
        let ours = part.parent_read.is_some()
            || part.frames().is_some_and(|(_, reply)| reply == header.kind)
                && header.object == part.object
                && header.block == u32::from(part.block);
        if !ours {
            self.counters.corrupt += 1;
            return Verdict::Fault(IoError::Corrupt);
        }
        let kind = part.kind;
        if part.parent_read.is_some() || header.status == Status::Inherited {
            let verdict = match kind {
                IoKind::Scan => self.judge_page(map, index, frame),
                _ => self.judge_parent_read(index, frame),
            };
            if let Some(verdict) = verdict {
                return verdict;
            }
        }
        match header.status {
            Status::Ok if kind == IoKind::Read => self.deliver(index, frame),
            Status::Ok if kind == IoKind::Written => self.note_written(index, header.written_blocks()),
            Status::Ok => Verdict::Done,
            Status::NoSpace => match self.options.on_no_space {
                OnNoSpace::Fail => Verdict::Failed(IoError::NoSpace),
                OnNoSpace::Wait => Verdict::NoSpace,
            },
            Status::Io => Verdict::Fault(IoError::Device),
            Status::Corrupt => {
                self.counters.corrupt += 1;
                Verdict::Fault(IoError::Corrupt)
            }
            // What clients are told that hold nothing.
            Status::Invalid if self.parts.get(index).is_some_and(|part| self.is_fenced(part)) => {
                Verdict::Failed(IoError::FENCED)
            }
            Status::Invalid => Verdict::Failed(IoError::Invalid),
            Status::NotFound => Verdict::Failed(IoError::NotFound),
            Status::OutOfSync => Verdict::Again,
            status if status.is_retryable() => Verdict::Again,
            status => Verdict::Failed(IoError::Refused(status)),
        }
    }

    /// Verifies a read's payload and brings it to the caller's buffer, unless the transport already has.
    #[inline(always)]
    fn deliver(&mut self, index: u32, frame: &Frame) -> Verdict {
        let Some(part) = self.parts.get(index) else { return Verdict::Done };
        let Some(op) = self.ops.get_mut(part.op) else { return Verdict::Done };
        let whole = usize::from(part.blocks) * BLOCK_BYTES;
        let is_intact = |payload: &&IoBuf| {
            #[cfg(feature = "planted")]
            if self.options.bug == Some(crate::planted::Bug::ReadCrcIgnored) {
                return true;
            }
            payload.matches(&frame.crcs)
        };
        let Some(arrived) = frame.payload.as_ref().filter(|payload| payload.len() == whole).filter(is_intact)
        else {
            self.counters.corrupt += 1;
            return Verdict::Fault(IoError::Corrupt);
        };

        // Buffers of the arena are interchangeable, which saves the copy.
        let Some(buf) = op.buf.as_mut() else { return Verdict::Done };
        if buf.is_arena()
            && arrived.is_arena()
            && arrived.is_unique()
            && (buf.len(), part.len_bytes()) == (whole, whole)
        {
            *buf = arrived.clone();
            return Verdict::Done;
        }

        let at = (part.image_offset() - op.offset.min(part.image_offset())) as usize;
        if !buf.has_at(at, arrived) {
            let skip = usize::from(part.skip);
            let wanted = arrived.as_slice().get(skip..skip + part.len_bytes()).unwrap_or(&[]);
            self.counters.copied += u64::from(buf.write_at(at, wanted));
        }
        Verdict::Done
    }

    /// Notes which blocks of a part are written, one bit each.
    pub(crate) fn note_written(&mut self, index: u32, mask: u32) -> Verdict {
        let Some(part) = self.parts.get(index) else { return Verdict::Done };
        let Some(op) = self.ops.get_mut(part.op) else { return Verdict::Done };
        let first =
            ((part.image_offset() - op.offset.min(part.image_offset())) / BLOCK_BYTES as u64) as usize;
        let into = op.buf.as_mut().and_then(IoBuf::as_mut_slice).and_then(|all| all.get_mut(first..));
        for (block, written) in (part.block..part.block + part.blocks).zip(into.into_iter().flatten()) {
            *written = (mask >> block & 1) as u8;
        }
        Verdict::Done
    }

    /// Tries again: at once when the map already knows better than the last try did, else after a pause.
    fn again(&mut self, env: &mut dyn Env, map: &ClusterMap, index: u32) {
        let Some(part) = self.parts.get_mut(index) else { return };
        let entry = map.pg(part.pg);
        if (entry.epoch, entry.peer) != (part.epoch, part.peer) {
            self.again_after(env, index, 0);
        } else {
            let pause = RETRY.pause_ms(part.retries);
            part.retries = part.retries.saturating_add(1);
            self.again_after(env, index, pause);
        }
    }

    fn again_after(&mut self, env: &mut dyn Env, index: u32, pause_ms: u64) {
        self.counters.retried += 1;
        self.send_after(env, index, pause_ms);
    }

    pub(crate) fn send_after(&mut self, env: &mut dyn Env, index: u32, pause_ms: u64) {
        let Some(op) = self.parts.get(index).and_then(|part| self.ops.get(part.op)) else { return };
        if op.cancelled {
            let error = op.error.unwrap_or(IoError::TimedOut);
            return self.finish(index, Err(error));
        }
        if pause_ms == 0 {
            self.make_ready(index);
        } else {
            self.park(index, env.now().plus_ms(pause_ms));
        }
    }

    /// A connection ended: what was sent on it and not answered is sent again, on the next one.
    #[cfg_attr(
        not(feature = "planted"),
        allow(unused_variables, reason = "whatever ended it, the fate is unknown")
    )]
    pub(crate) fn peer_closed(
        &mut self,
        env: &mut dyn Env,
        map: &ClusterMap,
        conn: ConnId,
        reason: CloseReason,
    ) -> bool {
        let Some((peer_index, peer)) = self.peers.by_conn(conn) else { return false };
        peer.closed(env);
        self.counters.disconnects += 1;
        while let Some(peer) = self.peers.get_mut(peer_index)
            && let Some(index) = peer.oldest_sent()
        {
            peer.unlink_sent(&mut self.parts, index);
            self.in_flight -= 1;
            if self.parts.get(index).is_some_and(|part| part.spread != NIL) {
                self.end_helper(env, map, index, None);
                continue;
            }
            #[cfg(feature = "planted")]
            if self.options.bug == Some(crate::planted::Bug::WriteNotRetriedReportedOk)
                && self.parts.get(index).is_some_and(|part| part.kind == IoKind::Write)
            {
                self.finish(index, Ok(()));
                continue;
            }
            if let Some(part) = self.parts.get_mut(index) {
                part.state = PartState::Ready;
                part.maybe_done = true;
                #[cfg(feature = "planted")]
                if self.options.bug == Some(crate::planted::Bug::FlushedTakenForFailed)
                    && reason == crate::planted::FLUSHED
                {
                    self.last_origin = self.last_origin.wrapping_add(1).max(1);
                    (part.origin, part.maybe_done) = (self.last_origin, false);
                }
            }
            self.again_after(env, index, 0);
        }
        self.reconsider_waiting(peer_index);
        true
    }
}
