//! The end of parts and operations, by their answers or by cancellation.

use super::probes::release_waiters;
use super::step::Cancellation;
use super::{Announced, Io};
use crate::error::IoError;
use crate::index::{ImageIndex, OpIndex, PartIndex};
use crate::offload::Outcome;
use crate::op::{IoDone, Ticket};
use crate::part::{IoKind, OpState, Part, PartState};
use reactor::invariant::OrBug;
use reactor::{Env, Mono};

impl Io {
    /// Ends a part, which is in no queue and not in flight, and lets those continue that waited for it.
    pub(super) fn finish(&mut self, index: PartIndex, result: Result<(), IoError>) {
        let Some(part) = self.parts.get(index).or_bug() else { return };
        let Part { op: op_index, kind, in_window, share_cost, bytes, .. } = *part;
        let Some(op) = self.ops.get_mut(op_index).or_bug() else { return };

        if let Err(error) = result {
            op.error.get_or_insert(error);
            // A job has an origin of its owner, who notes the failure.
            if kind.changes() && op.owner.is_none() {
                self.own_changes.note_failed(part.origin);
            }
            if kind.is_probe() {
                release_waiters(&mut self.probes, index, &mut self.parts, &mut self.ready);
            }
        }
        op.parts_left -= 1;
        let is_last = op.parts_left == 0;
        let image = op.image;

        self.order.remove(&mut self.parts, index, &mut self.ready);
        if in_window {
            self.leave_window(image, bytes);
        }
        if share_cost > 0 {
            self.leave_share(image, kind, share_cost);
        }

        if is_last {
            self.complete(op_index);
            self.complete_flushes(image);
        }
    }

    /// Completes the flushes that no change precedes. The image may have gone with its last operation.
    pub(super) fn complete_flushes(&mut self, image: ImageIndex) {
        while let Some(oldest) = self.images.get(image).map(|image| image.flush_order.head())
            && self.ops.get(oldest).is_some_and(|op| op.kind == IoKind::Flush)
        {
            self.complete(oldest);
        }
    }

    /// Reports an operation to whoever has asked for it.
    fn complete(&mut self, index: OpIndex) {
        let ticket = Ticket(self.ops.key(index));
        let Some(op) = self.ops.remove(index).or_bug() else { return };
        let result = op.error.map_or(Ok(()), Err);

        if op.kind == IoKind::Announce {
            self.announced.push_back(Announced { handle: self.images.handle_of(op.image), result });
        } else if let Some(owner) = op.owner
            && let Some(offload) = self.offload.as_mut().or_bug()
        {
            let result = (!op.is_returned).then_some(result);
            offload.end_job(owner, Outcome { part: op.user as PartIndex, result });
        } else {
            self.done.push_back(IoDone { ticket, user: op.user, result, buf: op.buf });
        }

        let Some(image) = self.images.get_mut(op.image).or_bug() else { return };
        if op.kind.is_flushed() {
            image.flush_order.unlink(&mut self.ops, op.in_flush_order, |op| &mut op.in_flush_order);
        }
        image.usage.count(op.kind, op.len, self.now.since(op.accepted), result.is_ok() || image.is_abandoned);
        image.share.complete(op.kind, op.len);

        image.op_count -= 1;
        if image.is_closing && image.op_count == 0 {
            self.remove_image(op.image);
        }
    }

    pub(super) fn ops_where(&self, is_meant: impl Fn(&OpState) -> bool) -> Vec<OpIndex> {
        self.ops.iter().filter(|(_, op)| is_meant(op)).map(|(index, _)| index).collect()
    }

    /// Fails all operations, without waiting for the nodes.
    pub(crate) fn abort_all(&mut self, env: &mut dyn Env, error: IoError) {
        let all = self.ops_where(|_| true);
        self.cancel(env, &all, error, Cancellation::Disconnect);
    }

    /// Fails the changes of images that another client has taken.
    pub(crate) fn fail_fenced_changes(&mut self, env: &mut dyn Env, images: &[ImageIndex]) {
        let changes = self.ops_where(|op| images.contains(&op.image) && op.kind.changes());
        self.cancel(env, &changes, IoError::FENCED, Cancellation::AwaitReplies);
    }

    pub(super) fn expire_ops(&mut self, env: &mut dyn Env, now: Mono) {
        if self.options.io_timeout_ms.is_none() {
            return;
        }

        let expired = self.ops_where(|op| !op.is_cancelled && op.deadline.is_some_and(|at| at <= now));
        if !expired.is_empty() {
            self.cancel(env, &expired, IoError::TimedOut, Cancellation::Disconnect);
        }
    }

    /// Fails operations. Their parts that wait in a queue end now, and the others when they come back.
    pub(super) fn cancel(&mut self, env: &mut dyn Env, ops: &[OpIndex], error: IoError, how: Cancellation) {
        for index in ops {
            let Some(op) = self.ops.get_mut(*index).or_bug() else { continue };
            op.is_cancelled = true;
            op.error.get_or_insert(error);
        }

        for index in self.recall_cancelled_parts(env, how) {
            // The end of an earlier part may have unblocked this one.
            self.ready.retain(|ready| *ready != index);
            self.finish(index, Err(error));
        }

        // A flush has no parts. It is gone already if the changes before it have just ended.
        for index in ops {
            if let Some(&OpState { kind: IoKind::Flush, image, .. }) = self.ops.get(*index) {
                self.complete(*index);
                self.complete_flushes(image);
            }
        }
    }

    /// Takes the parts of cancelled operations out of all queues, and returns those that can end now.
    fn recall_cancelled_parts(&mut self, env: &mut dyn Env, how: Cancellation) -> Vec<PartIndex> {
        let is_cancelled = |part: &Part| self.ops.get(part.op).or_bug().is_some_and(|op| op.is_cancelled);

        let mut recalled = Vec::new();
        for (index, part) in self.parts.iter().filter(|(_, part)| is_cancelled(part)) {
            match part.state {
                PartState::InFlight { .. } if how == Cancellation::Disconnect => {
                    if let Some(peer) = self.peers.get_mut(part.peer).or_bug() {
                        peer.link.close(env);
                    }
                }
                PartState::InFlight { .. } | PartState::Spread | PartState::Offloaded { .. } => {}
                PartState::Blocked
                | PartState::Probed { .. }
                | PartState::Ready
                | PartState::Waiting
                | PartState::Parked { .. } => recalled.push(index),
            }
        }

        let stays =
            |index: &PartIndex| self.parts.get(*index).or_bug().is_some_and(|part| !is_cancelled(part));
        self.ready.retain(stays);
        self.parked.retain(stays);
        self.peers.retain_waiting(stays);
        for (_, image) in self.images.iter_mut() {
            image.window.retain_held(stays);
            image.share.retain_held(stays);
        }
        recalled
    }
}
