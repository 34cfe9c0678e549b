//! Pushes: what a member that lacks an object is sent of it.
//!
//! All written blocks, or only those changed since the state in which the member has it (`store::changed_since`). The
//! member looks whether it still has that state, and refuses a part that does not fit.

use super::recovery::Step;
use super::{Context, Link, Primary, StateHash};
use crate::peer::request;
use crate::planted::Bug;
use crate::slab::Key;
use reactor::{Frame, IoBuf};
use store::Presence;
use wire::frame::{FLAG_BACKGROUND, FLAG_PART, FLAG_RECOVERY};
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

    pub(super) fn send_to_all(&mut self, cx: &mut Context, key: Key) {
        for index in 0..self.members.len() {
            self.send_push(cx, key, index);
        }
    }

    pub(super) fn send_push(&mut self, cx: &mut Context, key: Key, index: usize) {
        let Some(repair) = cx.shared.repairs.get(key) else { return };
        let Some(member) = self.members.get(index) else { return };
        if repair.step != Step::Sending || repair.targets >> index & 1 == 0 || member.link != Link::Up {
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
            header.origin = member.missing.get(&repair.object).copied().unwrap_or(StateHash::NOTHING).0;
        }
        let (mut crcs, mut payload) = (BlockCrcs::default(), None);
        if let Some(data) = &repair.data {
            header.block = data.mask;
            header.blocks = data.mask.count_ones() as u16;
            crcs = data.crcs.clone();
            payload = data.data.clone();
        }
        header.payload_len = payload.as_ref().map_or(0, IoBuf::len) as u32;
        cx.shared.metrics.recovered_bytes.add(u64::from(header.payload_len));
        self.send_object_origins(cx, index, header.object, header.version);
        cx.send_peer(peer, Frame { header, crcs, payload });
    }
}
