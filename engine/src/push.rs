//! Pushes: what a member that lacks an object is sent of it.
//!
//! All written blocks, or only those changed since the state in which the member has it (`store::changed_since`). The
//! member looks whether it still has that state, and refuses a part that does not fit.

use crate::core::DataCore;
use crate::peer::request;
use crate::pg::{Link, StateHash};
use crate::planted::Bug;
use crate::recovery::Step;
use crate::slab::Key;
use reactor::{Env, Frame, IoBuf};
use store::Presence;
use wire::frame::{FLAG_BACKGROUND, FLAG_PART, FLAG_RECOVERY};
use wire::{BlockCrcs, FrameKind, Header, ObjectId};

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

impl DataCore {
    /// What these members need of an object that they lack: one push for all.
    pub(crate) fn plan_push(&self, pg: Key, object: ObjectId, targets: u32) -> Push {
        let Some(primary) = self.primary(pg) else { return Push::Whole };
        let Some(store) = self.store_ref(primary.at) else { return Push::Whole };
        let mut blocks = 0;
        for (index, member) in primary.members.iter().enumerate() {
            if targets >> index & 1 == 0 {
                continue;
            }
            let held = member.missing.get(&object).copied().unwrap_or(StateHash::NOTHING);
            match store.changed_since(object, held.0) {
                Some(changed) => blocks |= changed,
                None => return Push::Whole,
            }
        }
        if self.bug(Bug::PushTooLittle) {
            blocks &= blocks.wrapping_sub(1);
        }
        // A part brings blocks; only the whole object takes away what was discarded.
        if blocks == 0 || blocks & !store.written_mask(object) != 0 {
            Push::Whole
        } else {
            Push::Part(blocks)
        }
    }

    pub(crate) fn send_to_all(&mut self, env: &mut dyn Env, key: Key) {
        let count =
            self.repairs.get(key).and_then(|repair| self.primary(repair.pg)).map_or(0, |p| p.members.len());
        for index in 0..count {
            self.send_push(env, key, index);
        }
    }

    pub(crate) fn send_push(&mut self, env: &mut dyn Env, key: Key, index: usize) {
        let Some(repair) = self.repairs.get(key) else { return };
        let Some(pg) = self.pgs.get(repair.pg) else { return };
        let Some(primary) = pg.primary.as_deref() else { return };
        let Some(member) = primary.members.get(index) else { return };
        if repair.step != Step::Sending || repair.targets >> index & 1 == 0 || member.link != Link::Up {
            return;
        }
        let kind = match repair.presence {
            Presence::Live(_) => FrameKind::SubPush,
            Presence::Tombstone(_) => FrameKind::SubDelete,
            Presence::Absent => FrameKind::SubPurge,
        };
        let mut header = Header::new(kind, key.tagged(request::PUSH));
        header.flags = FLAG_RECOVERY;
        if repair.background && !member.in_sync {
            header.flags |= FLAG_BACKGROUND;
        }
        header.pg = pg.id;
        header.epoch = primary.epoch;
        header.object = repair.object;
        header.version = repair.presence.version().unwrap_or_default();
        header.slice = member.slice;
        header.primary = primary.slice;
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
        self.metrics.recovered_bytes.add(u64::from(header.payload_len));
        let (peer, pg) = (member.peer, repair.pg);
        self.send_object_origins(env, pg, index, header.object, header.version);
        self.send_peer(env, peer, Frame { header, crcs, payload });
    }
}
