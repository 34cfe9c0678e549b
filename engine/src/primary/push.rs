//! Pushes: what a member that lacks an object is sent of it.
//!
//! All written blocks, or only those changed since the state in which the member has it (`engine_store::changed_since`). The
//! member looks whether it still has that state, and refuses a part that does not fit.

use super::coded::shard_frame;
use super::recovery::RepairStage;
use super::{Context, Link, Primary, StateHash};
use crate::peer::request;
use crate::planted::Bug;
use crate::slab::Key;
use crate::stripe::{Decoded, PackedBlocks};
use engine_store::{Presence, StoreError};
use reactor::invariant::OrBug;
use reactor::{Frame, IoBuf};
use wire::frame::{FLAG_BACKGROUND, FLAG_PART, FLAG_RECOVERY};
use wire::layers::blocks;
use wire::shard::{Base, Marks, Shard, ShardNote};
use wire::{BlockCrcs, FrameKind, ObjectId};

/// How much of an object is sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Push {
    /// Everything written.
    Whole,
    /// These blocks, all of them written.
    Part(u32),
}

impl Push {
    /// The blocks to read for it, written or not.
    pub(crate) fn blocks(self) -> u32 {
        match self {
            Self::Whole => u32::MAX,
            Self::Part(blocks) => blocks,
        }
    }
}

impl Primary {
    /// What these members need of an object that they lack: one push for all.
    pub(super) fn plan_push(&self, cx: &Context, object: ObjectId, targets: u32) -> Push {
        let Some(store) = cx.store_ref() else { return Push::Whole };
        let mut blocks = 0;
        for (index, member) in self.members.iter().enumerate() {
            if targets >> index & 1 == 0 {
                continue;
            }
            let held = member.missing.get(&object).copied().unwrap_or(StateHash::NOTHING);
            match store.changed_since(object, held.0) {
                Some(changed) => blocks |= changed,
                None => return Push::Whole,
            }
        }
        if cx.bug(Bug::PushTooLittle) {
            blocks &= blocks.wrapping_sub(1);
        }
        // A part brings blocks; only the whole object takes away what was discarded.
        if blocks == 0 || blocks & !store.written_mask(object) != 0 {
            Push::Whole
        } else {
            Push::Part(blocks)
        }
    }

    /// Whether one of these members holds parity.
    fn wants_parity(&self, targets: u32) -> bool {
        blocks(targets).filter_map(|index| self.shard_of(index)).any(Shard::is_parity)
    }

    /// Reads what these members need of an object.
    pub(super) fn read_for_push(
        &mut self,
        cx: &mut Context,
        ticket: u64,
        object: ObjectId,
        push: Push,
        targets: u32,
    ) -> Result<(), StoreError> {
        let Some(code) = self.shard.map(Shard::code) else {
            return cx.store()?.read_blocks(ticket, object, push.blocks());
        };
        let runs = blocks(targets)
            .filter_map(|index| self.shard_of(index))
            .fold(0, |runs, shard| runs | shard.run());
        let wanted = match self.wants_parity(targets) {
            true => code.blocks_in(code.rows_of(push.blocks())),
            false => push.blocks() & runs,
        };
        self.read_newest(cx, ticket, object, wanted);
        Ok(())
    }

    /// Computes the shards that the members in `targets` need from the blocks that were read.
    pub(super) fn shards_for_push(
        &self,
        cx: &mut Context,
        found: &Decoded,
        push: Push,
        targets: u32,
    ) -> Result<(Marks, Vec<PackedBlocks>), StoreError> {
        let code = self.shard.ok_or(StoreError::Invalid)?.code();
        let mut marks = found.marks();
        if cx.bug(Bug::MarksFromBytes) {
            marks.whiteouts = 0;
        }

        let changed = push.blocks() & found.wanted;
        let pieces = if self.wants_parity(targets) {
            found.blocks.encode(cx.env, cx.shared.coders.of(code), changed, marks.data)
        } else {
            found.blocks.split(cx.env, code, changed & marks.data)
        };
        Ok((marks, pieces.ok_or(StoreError::Busy)?))
    }

    pub(super) fn send_to_all(&mut self, cx: &mut Context, key: Key) {
        for index in 0..self.members.len() {
            self.send_push(cx, key, index);
        }
    }

    pub(super) fn send_push(&mut self, cx: &mut Context, key: Key, index: usize) {
        let Some(repair) = cx.work.repairs.get(key).or_bug() else { return };
        let Some(member) = self.members.get(index).or_bug() else { return };
        if repair.step != RepairStage::Sending || repair.targets >> index & 1 == 0 || member.link != Link::Up
        {
            return;
        }
        let kind = match repair.presence {
            Presence::Live(_) => FrameKind::SubPush,
            Presence::Tombstone(_) => FrameKind::SubDelete,
            Presence::Absent => FrameKind::SubPurge,
        };
        let Some((peer, mut header)) = self.question(index, kind, key.tagged(request::PUSH)) else { return };
        header.flags = FLAG_RECOVERY;
        if repair.background && !member.in_sync {
            header.flags |= FLAG_BACKGROUND;
        }
        header.object = repair.object;
        header.version = repair.presence.version().unwrap_or_default();
        if repair.push != Push::Whole && kind == FrameKind::SubPush {
            header.flags |= FLAG_PART;
            let base = member.missing.get(&repair.object).copied().unwrap_or(StateHash::NOTHING);
            header = header.with_base_digest(base.0);
        }
        let mut frame = Frame { header, crcs: BlockCrcs::default(), payload: None };
        if let Some(data) = &repair.data {
            header.payload_len = data.data.as_ref().map_or(0, IoBuf::len) as u32;
            header = header.with_block_mask(data.mask);
            frame = Frame { header, crcs: data.crcs.clone(), payload: data.data.clone() };
        } else if let Some(((marks, pieces), shard)) = repair.shards.as_ref().zip(self.shard_of(index)) {
            let base = if repair.push == Push::Whole { Base::Keeps } else { Base::Changes }(header.version);
            let note = ShardNote {
                shard,
                base,
                marks: Some(*marks),
                changed: repair.push.blocks(),
                is_stable: true,
            };
            frame = shard_frame(header, note, pieces);
        }
        cx.shared.metrics.recovered_bytes.add(u64::from(frame.header.payload_len));
        self.send_object_origins(cx, index, header.object, header.version);
        cx.send_peer(peer, frame);
    }
}
