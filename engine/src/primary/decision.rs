//! Decisions: changes by which the primary itself gives an object a state. They end divergences, repair bad blocks and compact stacks.
//!
//! A decision is ordered, fenced and sent again like any change. Its version is above all that members have shown.

use super::state::late::counter;
use super::{PgContext, Primary};
use crate::config::DECISION_RETRY_MS;
use crate::op::{Encoding, Op, OpKind};
use crate::planted::Bug;
use crate::slab::Key;
use crate::stripe::ALL_BLOCKS;
use engine_store::ObjectData;
use reactor::IoBuf;
use reactor::invariant::OrBug;
use wire::frame::{FLAG_PART, FLAG_RECOVERY};
use wire::{BlockCrcs, FrameKind, Header, Version};

#[derive(Clone, Copy)]
pub(super) enum DecisionKind {
    /// The object consists of just these blocks.
    Replace,
    /// These blocks are written, and the others stay.
    Patch,
    /// These blocks are removed, and leave no whiteouts.
    Trim,
    Delete,
}

impl DecisionKind {
    /// The kind and flags of the frame that members get.
    fn header(self) -> Header {
        let kind = match self {
            Self::Replace | Self::Patch => FrameKind::SubPush,
            Self::Trim => FrameKind::SubZero,
            Self::Delete => FrameKind::SubDelete,
        };
        let flags = match self {
            Self::Replace | Self::Delete => FLAG_RECOVERY,
            Self::Patch | Self::Trim => FLAG_RECOVERY | FLAG_PART,
        };
        Header { flags, ..Header::new(kind, 0) }
    }
}

pub(super) struct Decision {
    pub(super) kind: DecisionKind,
    /// The mask of the blocks that `kind` speaks of.
    pub(super) blocks: u32,
    /// The blocks that it changes or makes sound.
    pub(super) sound: u32,
    pub(super) crcs: BlockCrcs,
    pub(super) payload: Option<IoBuf>,
    /// Changes after this version may be gone, so they are applied if they are sent again.
    pub(super) back_to: Option<Version>,
    /// In a coded pool: its base, and the blocks that its parity needs.
    pub(super) coded: Option<Box<Encoding>>,
}

impl Decision {
    pub(super) fn new(kind: DecisionKind) -> Self {
        Self {
            kind,
            blocks: 0,
            sound: 0,
            crcs: BlockCrcs::default(),
            payload: None,
            back_to: None,
            coded: None,
        }
    }

    /// Leaves the object as it is, under a new version.
    pub(super) fn stamp() -> Self {
        Self::new(DecisionKind::Patch)
    }

    pub(super) fn delete() -> Self {
        Self { sound: ALL_BLOCKS, ..Self::new(DecisionKind::Delete) }
    }

    pub(super) fn patch(data: ObjectData) -> Self {
        Self {
            blocks: data.mask,
            sound: data.mask,
            crcs: data.crcs,
            payload: data.data,
            ..Self::new(DecisionKind::Patch)
        }
    }

    /// Replaces the object by `data`, which has marks in the place of the `lost` blocks.
    pub(super) fn replace(data: ObjectData, lost: u32) -> Self {
        Self { kind: DecisionKind::Replace, sound: !lost, ..Self::patch(data) }
    }
}

impl Primary {
    /// Starts a decision, which ends the object's divergence. Returns false if it was refused, and has changed nothing.
    pub(super) fn start_decision(&mut self, cx: &mut PgContext, entry_key: Key, decision: Decision) -> bool {
        let Some(entry) = cx.shared.entries.get(entry_key).or_bug() else { return false };
        let object = entry.id;
        let skipped = self.divergences.highest_counter(object).saturating_sub(counter(entry.presence));
        self.add_decision_distance(object, skipped + 1);

        // The dedup log changes first, since members get its entries ahead of the change.
        let mut origins = self.take_winner_origins(cx, object);
        if cx.planted.has(Bug::LeaveOriginsBehind) {
            origins = None;
        }
        let previous_origins = Self::replace_origins(cx, object, origins, decision.back_to);
        Self::redetect_duplicates(cx, entry_key);

        let mut header = decision.kind.header().with_block_mask(decision.blocks);
        header.pg = self.id;
        header.object = object;
        header.version.counter = self.divergences.highest_counter(object);

        let op = Op {
            mask: decision.sound,
            crcs: decision.crcs,
            payload: decision.payload,
            coded: decision.coded,
            ..Op::own(OpKind::Decide, self.key, entry_key, header, cx.now())
        };
        let key = self.ops.insert(&mut cx.shared.ops, op);
        cx.shared.rounds.deciding += 1;
        self.start_change(cx, key, entry_key);

        let has_started = cx.shared.ops.get(key).is_some();
        if has_started {
            self.divergences.remove(object);
            cx.shared.rounds.orphan_returned |= cx.shared.is_of_removed_image(object);
        } else {
            Self::replace_origins(cx, object, previous_origins, None);
            Self::redetect_duplicates(cx, entry_key);
            self.pause_divergences(cx, DECISION_RETRY_MS);
        }
        has_started
    }
}
