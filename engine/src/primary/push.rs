//! Pushes: what a member that lacks an object is sent of it.
//!
//! All written blocks, or only those changed since the state in which the member has it (`engine_store::changed_since`). The
//! member checks that it still has that state, and refuses a part that does not fit.

use super::coded::shard_frame;
use super::state::members::StateHash;
use super::state::recoveries::{PushContent, PushExtent, Recovery};
use super::{MemberState, PgContext, Primary};
use crate::member_set::MemberSet;
use crate::peer::request;
use crate::planted::Bug;
use crate::slab::Key;
use crate::stripe::Decoded;
use engine_store::{Presence, StoreError};
use reactor::invariant::OrBug;
use reactor::{Frame, IoBuf};
use wire::frame::{FLAG_BACKGROUND, FLAG_PART, FLAG_RECOVERY};
use wire::shard::{Base, Shard, ShardNote};
use wire::{BlockCrcs, FrameKind, Header, ObjectId};

impl Primary {
    /// The one push that gives all these members what they lack of an object.
    pub(super) fn plan_push(&self, cx: &PgContext, object: ObjectId, targets: MemberSet) -> PushExtent {
        let Some(store) = cx.store_ref() else { return PushExtent::Whole };

        let mut blocks = 0;
        for member in self.members.among(targets) {
            let StateHash(base) = member.stale_state(object);
            match store.changed_since(object, base) {
                Some(changed) => blocks |= changed,
                None => return PushExtent::Whole,
            }
        }
        if cx.planted.has(Bug::PushTooLittle) {
            blocks &= blocks.wrapping_sub(1);
        }

        // A part only brings blocks. It takes the whole object to remove those that were discarded.
        let has_discards = blocks & !store.written_mask(object) != 0;
        if blocks == 0 || has_discards { PushExtent::Whole } else { PushExtent::Part(blocks) }
    }

    fn shards_of(&self, members: MemberSet) -> impl Iterator<Item = Shard> {
        members.iter().filter_map(|index| self.shard_of(index))
    }

    /// Reads what these members need of an object.
    pub(super) fn read_for_push(
        &mut self,
        cx: &mut PgContext,
        ticket: u64,
        object: ObjectId,
        extent: PushExtent,
        targets: MemberSet,
    ) -> Result<(), StoreError> {
        let Some(code) = self.shard.map(Shard::code) else {
            return cx.store()?.read_blocks(ticket, object, extent.blocks());
        };

        let wanted = if self.shards_of(targets).any(Shard::is_parity) {
            code.blocks_in(code.rows_of(extent.blocks()))
        } else {
            extent.blocks() & self.shards_of(targets).fold(0, |blocks, shard| blocks | shard.run())
        };
        self.read_newest(cx, ticket, object, wanted);
        Ok(())
    }

    /// Computes the shards that these members need from the blocks that were read.
    pub(super) fn shards_for_push(
        &self,
        cx: &mut PgContext,
        found: &Decoded,
        extent: PushExtent,
        targets: MemberSet,
    ) -> Result<PushContent, StoreError> {
        let code = self.shard.or_bug().ok_or(StoreError::Invalid)?.code();
        let mut marks = found.marks();
        if cx.planted.has(Bug::MarksFromBytes) {
            marks.whiteouts = 0;
        }

        let changed = extent.blocks() & found.wanted;
        let pieces = if self.shards_of(targets).any(Shard::is_parity) {
            found.blocks.encode(cx.env, cx.shared.coders.of(code), changed, marks.data)
        } else {
            found.blocks.split(cx.env, code, changed & marks.data)
        };
        Ok(PushContent::Shards { marks, pieces: pieces.ok_or(StoreError::Busy)? })
    }

    pub(super) fn start_pushes(
        &self,
        cx: &mut PgContext,
        key: Key,
        presence: Presence,
        content: PushContent,
    ) {
        let Some(recovery) = cx.work.recoveries.get_mut(key).or_bug() else { return };
        recovery.start_sending(presence, content);

        for index in recovery.targets().iter() {
            self.send_push(cx, key, index);
        }
    }

    /// Repeats the open pushes and requests for hashes to a member that has promised again.
    pub(super) fn resend_pushes(&mut self, cx: &mut PgContext, index: usize) {
        for key in self.recoveries.keys(&cx.work.recoveries) {
            self.send_push(cx, key, index);
        }
        self.schedule_recovery(cx);
    }

    fn send_push(&self, cx: &mut PgContext, key: Key, index: usize) {
        let Some(recovery) = cx.work.recoveries.get(key).or_bug() else { return };
        let Some(member) = self.members.get(index).or_bug() else { return };
        if let Some(unconfirmed) = &recovery.unconfirmed {
            let confirmation = unconfirmed.confirmation.clone();
            return self.request_hashes(cx, key.tagged(request::PUSH), &confirmation, member);
        }
        if !recovery.is_sending_to(index) || !member.is_up() {
            return;
        }

        let mut header = self.push_header(key, recovery, member);
        let frame = match recovery.content() {
            PushContent::Nothing => Frame { header, crcs: BlockCrcs::default(), payload: None },
            PushContent::Replica(read) => {
                header.payload_len = read.data.as_ref().map_or(0, IoBuf::len) as u32;
                Frame {
                    header: header.with_block_mask(read.mask),
                    crcs: read.crcs.clone(),
                    payload: read.data.clone(),
                }
            }
            PushContent::Shards { marks, pieces } => {
                let Some(shard) = self.shard_of(index).or_bug() else { return };
                let base = match recovery.extent() {
                    PushExtent::Whole => Base::Keeps(header.version),
                    PushExtent::Part(_) => Base::Changes(header.version),
                };
                let changed = recovery.extent().blocks();
                shard_frame(
                    header,
                    ShardNote { shard, base, marks: Some(*marks), changed, is_stable: true },
                    pieces,
                )
            }
        };

        cx.shared.metrics.recovered_bytes.add(u64::from(frame.header.payload_len));
        self.send_object_origins(cx, member, header.object, header.version);
        cx.send_peer(member.peer, frame);
    }

    fn push_header(&self, key: Key, recovery: &Recovery, member: &MemberState) -> Header {
        let kind = match recovery.presence() {
            Presence::Live(_) => FrameKind::SubPush,
            Presence::Tombstone(_) => FrameKind::SubDelete,
            Presence::Absent => FrameKind::SubPurge,
        };
        let mut header = self.header_for(member, kind, key.tagged(request::PUSH));
        header.object = recovery.object;
        header.version = recovery.presence().version().unwrap_or_default();

        header.flags = FLAG_RECOVERY;
        if recovery.is_background() && !member.in_sync {
            header.flags |= FLAG_BACKGROUND;
        }
        if recovery.extent() != PushExtent::Whole && kind == FrameKind::SubPush {
            let StateHash(base) = member.stale_state(recovery.object);
            header.flags |= FLAG_PART;
            header = header.with_base_digest(base);
        }
        header.with_in_flight(self.in_flight_bound_of(member))
    }
}
