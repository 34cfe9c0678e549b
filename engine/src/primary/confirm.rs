//! Before recovery or compaction spreads a block whose checksum a whole format shares, the other copies confirm its contents.
//!
//! The primary's drive may have misplaced such a block unnoticed. Recovery would then give the wrong contents a majority, and
//! compaction would leave no other. Objects without such blocks cost no message.
//!
//! | outcome of the vote | recovery | compaction |
//! |---|---|---|
//! | the local block wins | continues | continues |
//! | it loses | waits for its repair | waits for its repair |
//! | a tie | pushes the mark of a lost block, which has no vote | leaves the stack as it is |

use super::state::damage::Damage;
use super::{MemberState, PgContext, Primary};
use crate::payload::bytes_of;
use crate::stripe::PackedBlocks;
use crate::vote::{Confirmation, ConfirmationOutcome, HASHES_SEED};
use engine_store::ObjectData;
use reactor::Frame;
use wire::{FrameKind, Header, ObjectId, Status};

impl Primary {
    /// Asks the other holders for their hashes. Returns `None` if the checksums suffice, or if there is nobody to ask.
    pub(super) fn start_confirmation(
        &self,
        cx: &mut PgContext,
        request: u64,
        object: ObjectId,
        read: &ObjectData,
    ) -> Option<Box<Confirmation>> {
        // Shards are checked while they are read (`coded::rows`).
        if self.is_coded() {
            return None;
        }

        let holders =
            self.members.select(|member| member.in_sync || member.is_peered()) - self.members.lacking(object);
        let slices = self.members.among(holders).map(|member| member.slice);
        let confirmation =
            Confirmation::new(object, read.presence.version()?, &PackedBlocks::of(read), slices)?;

        for member in self.members.among(holders) {
            self.request_hashes(cx, request, &confirmation, member);
        }
        Some(Box::new(confirmation))
    }

    pub(super) fn request_hashes(
        &self,
        cx: &mut PgContext,
        request: u64,
        confirmation: &Confirmation,
        member: &MemberState,
    ) {
        if !confirmation.awaits(member.slice) || !member.is_up() {
            return;
        }

        let header = self
            .header_for(member, FrameKind::SubVerify, request)
            .with_scrub_seed(HASHES_SEED)
            .with_deep_scrub(true)
            .with_scrub_blocks(confirmation.mask);
        cx.send_peer_header(member.peer, Header { object: confirmation.object, ..header });
    }

    /// Counts a member's reply to `request_hashes`.
    pub(super) fn count_hashes(confirmation: &mut Confirmation, reply: &Frame) {
        let Header { slice, status, object, .. } = reply.header;
        // A request that was sent again may be answered twice.
        if object != confirmation.object || !confirmation.awaits(slice) {
            return;
        }

        match (status, bytes_of(reply)) {
            (Status::Ok, Some(summary)) => confirmation.record_summary(slice, summary),
            (Status::Corrupt | Status::Io, _) => confirmation.record_abstention(slice),
            _ => confirmation.record_failure(),
        }
    }

    /// Acts on a refusal that concerns more than the one request.
    pub(super) fn on_hashes_status(&mut self, cx: &mut PgContext, reply: &Header) {
        let Some(index) = self.members.index_of(reply.slice) else { return };
        match reply.status {
            Status::StaleEpoch => self.supersede(reply.epoch),
            Status::NotActive | Status::NotPrimary | Status::NotFound => self.reactivate(cx, index),
            _ => {}
        }
    }

    /// Logs and flags an object whose local copy has not won.
    pub(super) fn report_dissent(
        &mut self,
        cx: &mut PgContext,
        object: ObjectId,
        outcome: &ConfirmationOutcome,
    ) {
        match outcome {
            ConfirmationOutcome::Outvoted(_) => tracing::error!(%object, "wrong block with a valid checksum"),
            ConfirmationOutcome::Tied(blocks) => {
                tracing::error!(%object, blocks = format!("{blocks:#x}"), "copies differ, and none has a majority");
            }
            ConfirmationOutcome::Confirmed | ConfirmationOutcome::Incomplete => return,
        }
        self.record_damage(cx, object, Damage::Inconsistent);
    }
}
