//! Images of the state between voters. A voter that lags too far gets the whole state as Raft's snapshot. One that has lost
//! its ephemeral keys in a restart gets only those.

use super::Running;
use crate::bounds::{EPHEMERAL_WAIT_TICKS, RESEND_TICKS};
use crate::codec::{Body, Chunk, Op, RequestId};
use crate::context::Ctx;
use crate::error::MetaError;
use crate::machine::RequestHistory;
use crate::machine::image::{ImageParts, StateImage};
use crate::members::is_majority;
use crate::transfer::{ReceivedImage, TransferEvent, TransferKind};
use raft::SnapshotStatus;
use raft::eraftpb::{Message, MessageType};
use reactor::invariant::OrBug;
use std::collections::BTreeSet;
use wire::NodeId;

/// A new leader's search for a voter that still has the ephemeral keys.
#[derive(Default)]
pub struct EphemeralSearch {
    started_at: u64,
    /// The other members that have lost them, too.
    lost_at: BTreeSet<NodeId>,
    is_reset_proposed: bool,
}

impl Running {
    /// Asks for the ephemeral keys while they are lost here.
    pub(super) fn seek_ephemeral(&mut self, ctx: &mut Ctx<'_>) {
        if self.machine.knows_ephemeral() {
            self.ephemeral_search = None;
        } else if !self.is_leader() {
            self.ephemeral_search = None;
            self.seek_ephemeral_as_follower(ctx);
        } else if self.raw.raft.apply_to_current_term() {
            self.seek_ephemeral_as_leader(ctx);
        }
    }

    fn seek_ephemeral_as_follower(&self, ctx: &mut Ctx<'_>) {
        if let Some(leader) = self.leader()
            && self.ticks.is_multiple_of(RESEND_TICKS)
            && self.transfers.arriving_ephemeral_index().is_none()
        {
            ctx.send(leader, Body::WantEphemeral);
        }
    }

    /// If nobody has them in time, all leases end.
    fn seek_ephemeral_as_leader(&mut self, ctx: &mut Ctx<'_>) {
        let voter_count = self.members().all_voters().len();
        let search = self
            .ephemeral_search
            .get_or_insert(EphemeralSearch { started_at: self.ticks, ..EphemeralSearch::default() });
        let waited = self.ticks - search.started_at;

        if is_majority(search.lost_at.len() + 1, voter_count) || waited >= EPHEMERAL_WAIT_TICKS {
            if !search.is_reset_proposed {
                search.is_reset_proposed = true;
                self.propose(RequestId::LEADER, Op::EphemeralReset);
            }
        } else if waited.is_multiple_of(RESEND_TICKS) {
            for member in self.members().all().into_iter().filter(|member| *member != self.me()) {
                ctx.send(member, Body::WantEphemeral);
            }
        }
    }

    pub(super) fn on_ephemeral_lost(&mut self, from: NodeId) {
        if let Some(search) = &mut self.ephemeral_search {
            search.lost_at.insert(from);
        }
    }

    pub(super) fn on_want_ephemeral(&mut self, ctx: &mut Ctx<'_>, from: NodeId) {
        if !self.machine.knows_ephemeral() {
            ctx.send(from, Body::EphemeralLost);
        } else if self.transfers.sending_to(from).is_none() {
            self.start_transfer(ctx, from, TransferKind::Ephemeral);
        }
    }

    pub(super) fn send_snapshot(&mut self, ctx: &mut Ctx<'_>, to: NodeId) {
        if self.transfers.sending_to(to) != Some(TransferKind::Snapshot) {
            self.start_transfer(ctx, to, TransferKind::Snapshot);
        }
    }

    fn start_transfer(&mut self, ctx: &mut Ctx<'_>, to: NodeId, kind: TransferKind) {
        let parts = match kind {
            TransferKind::Snapshot => ImageParts::Whole,
            TransferKind::Ephemeral => ImageParts::Ephemeral,
        };
        let image = StateImage::of(&self.machine, parts);
        if let Some(event) = self.transfers.start(to, image, self.raw.raft.term, self.ticks) {
            self.on_transfer_event(ctx, event);
        }
    }

    pub(super) fn on_chunk_ack(&mut self, ctx: &mut Ctx<'_>, from: NodeId, transfer: u64, upto: u64) {
        if let Some(event) = self.transfers.on_ack(from, transfer, upto, self.ticks) {
            self.on_transfer_event(ctx, event);
        }
    }

    pub(super) fn on_transfer_event(&mut self, ctx: &mut Ctx<'_>, event: TransferEvent) {
        match event {
            TransferEvent::Send { to, chunk } => ctx.send(to, Body::Chunk(chunk)),
            TransferEvent::SnapshotDelivered { to } => self.raw.report_snapshot(to.0, SnapshotStatus::Finish),
            TransferEvent::SnapshotFailed { to } => self.raw.report_snapshot(to.0, SnapshotStatus::Failure),
        }
    }

    pub(super) fn on_chunk(
        &mut self,
        ctx: &mut Ctx<'_>,
        from: NodeId,
        chunk: &Chunk,
    ) -> Result<(), MetaError> {
        if let Some(receipt) = self.transfers.on_chunk(from, chunk, self.machine.kv(), self.ticks) {
            ctx.send(from, Body::ChunkAck { transfer: chunk.transfer, upto: receipt.upto });
            if let Some(image) = receipt.image {
                self.on_image(ctx, from, image)?;
            }
        }
        Ok(())
    }

    fn on_image(
        &mut self,
        ctx: &mut Ctx<'_>,
        from: NodeId,
        received: ReceivedImage,
    ) -> Result<(), MetaError> {
        let Ok(image) = received.state else {
            ctx.counters.refused += 1;
            return Ok(());
        };

        match received.kind {
            TransferKind::Snapshot if received.term < self.raw.raft.term || self.is_leader() => {}
            TransferKind::Snapshot => {
                self.check_snapshot(received.term, &image)?;
                self.on_snapshot(ctx, from, received.term, image);
            }
            TransferKind::Ephemeral => {
                self.ephemeral_image = Some(image);
                self.install_ephemeral_if_due(ctx);
            }
        }
        Ok(())
    }

    /// Offers a leader's snapshot to Raft.
    fn on_snapshot(&mut self, ctx: &mut Ctx<'_>, from: NodeId, term: u64, image: StateImage) {
        if !image.durable || image.index == 0 {
            return;
        }

        // A state that release 0.1.0 has stored may name no members. They are then the founders, whom only a founder knows.
        let members = image.members.as_ref().unwrap_or(self.members());
        if members.voters.is_empty() {
            ctx.counters.refused += 1;
            return;
        }
        if self.installing.is_some() {
            // The leader sends another snapshot if the one that is being written is not enough.
            return;
        }

        let mut message = Message { from: from.0, to: self.me().0, term, ..Message::default() };
        message.set_msg_type(MessageType::MsgSnapshot);
        let metadata = message.mut_snapshot().mut_metadata();
        metadata.index = image.index;
        metadata.term = image.term;
        metadata.set_conf_state(members.conf_state());

        // Raft ignores a snapshot whose entries it already has.
        drop(self.raw.step(message));
        if self.raw.snap().is_some() {
            self.installing = Some(image);
        }
    }

    /// Replaces the state by the leader's snapshot, which has become durable.
    pub(super) fn install_snapshot(&mut self, ctx: &mut Ctx<'_>) {
        let Some(image) = self.installing.take().or_bug() else { return };
        self.to_apply.retain(|entry| entry.index > image.index);
        ctx.publish(self.machine.install(image));
        self.report_applied();

        // The entries of some requests may lie within the snapshot, and are never applied here.
        for seq in ctx.requests.select(|_| true) {
            if let RequestHistory::Done(outcome) = self.machine.history_of(ctx.requests.id(seq)) {
                ctx.requests.complete(seq, outcome.reply());
            }
        }
    }

    /// Whether the next entry has to wait, because an image is arriving that fits only the present state.
    pub(super) fn awaits_ephemeral_image(&self) -> bool {
        !self.machine.knows_ephemeral()
            && !self.is_leader()
            && self.transfers.arriving_ephemeral_index() == Some(self.applied_index())
    }

    /// Installs an ephemeral image of exactly the applied index. A later one is kept, and an earlier one is dropped.
    pub(super) fn install_ephemeral_if_due(&mut self, ctx: &mut Ctx<'_>) {
        let applied = self.applied_index();
        if let Some(image) =
            self.ephemeral_image.take_if(|image| image.index <= applied || self.machine.knows_ephemeral())
            && image.index == applied
            && let Some(part) = image.ephemeral
        {
            ctx.publish(self.machine.install_ephemeral(part, image.revision));
        }
    }
}
