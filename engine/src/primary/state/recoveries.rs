//! The objects that a primary is bringing to its members. `primary::recovery` has the rules.
//!
//! # Invariants
//!
//! - A recovery goes from `Draining`, through `Reading` if the object has blocks, to `Sending`. Only a partial push that will not do
//!   takes it back to the start.
//! - Its targets only get fewer.
//! - A PG's turn counts only in the queue in which it was scheduled last.

use crate::member_set::MemberSet;
use crate::op::ObjectEntry;
use crate::rounds::Urgency;
use crate::slab::{Key, Owned, Slab};
use crate::stripe::{ALL_BLOCKS, PackedBlocks};
use crate::vote::Confirmation;
use engine_store::{ObjectData, Presence};
use reactor::invariant::holds;
use wire::ObjectId;
use wire::crc::LOST_BLOCK_CRC;
use wire::shard::Marks;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RecoveryPriority {
    /// It starts at once, usually because an operation waits for it.
    Foreground,
    /// It counts against the background's bounds, and a nearly full member may refuse it.
    Background,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RecoveryStage {
    /// Changes in flight must become durable on the copies that will be read.
    Draining,
    Reading,
    Sending,
}

/// How much of an object is pushed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PushExtent {
    /// Everything that is written.
    Whole,
    /// The blocks of this mask, all of which are written.
    Part(u32),
}

impl PushExtent {
    /// The blocks to read, whether written or not.
    pub(crate) fn blocks(self) -> u32 {
        match self {
            Self::Whole => ALL_BLOCKS,
            Self::Part(blocks) => blocks,
        }
    }
}

/// What a push carries.
pub(crate) enum PushContent {
    /// The object is deleted, or has not been read yet.
    Nothing,
    Replica(ObjectData),
    /// `pieces` is indexed by position.
    Shards {
        marks: Marks,
        pieces: Vec<PackedBlocks>,
    },
}

/// What a recovery has read, while the other copies vote on it.
pub(crate) struct UnconfirmedRead {
    pub(crate) read: ObjectData,
    pub(crate) confirmation: Box<Confirmation>,
}

/// The recovery of one object.
pub(crate) struct Recovery {
    pub(crate) pg: Key,
    pub(crate) entry: Key,
    pub(crate) object: ObjectId,
    priority: RecoveryPriority,
    stage: RecoveryStage,
    /// The members that have not answered.
    targets: MemberSet,
    extent: PushExtent,
    presence: Presence,
    content: PushContent,
    /// Set only at the end of `Reading`.
    pub(crate) unconfirmed: Option<Box<UnconfirmedRead>>,
}

impl Recovery {
    pub(crate) fn new(
        entry_key: Key,
        entry: &ObjectEntry,
        targets: MemberSet,
        priority: RecoveryPriority,
    ) -> Self {
        Self {
            pg: entry.pg,
            entry: entry_key,
            object: entry.id,
            priority,
            stage: RecoveryStage::Draining,
            targets,
            extent: PushExtent::Whole,
            presence: Presence::Absent,
            content: PushContent::Nothing,
            unconfirmed: None,
        }
    }

    pub(crate) fn is_background(&self) -> bool {
        self.priority == RecoveryPriority::Background
    }

    pub(crate) fn stage(&self) -> RecoveryStage {
        self.stage
    }

    pub(crate) fn targets(&self) -> MemberSet {
        self.targets
    }

    pub(crate) fn extent(&self) -> PushExtent {
        self.extent
    }

    pub(crate) fn presence(&self) -> Presence {
        self.presence
    }

    pub(crate) fn content(&self) -> &PushContent {
        &self.content
    }

    pub(crate) fn is_sending_to(&self, member: usize) -> bool {
        self.stage == RecoveryStage::Sending && self.targets.contains(member)
    }

    /// Whether a replica goes out with marks in the place of lost blocks.
    pub(crate) fn has_lost_blocks(&self) -> bool {
        matches!(&self.content, PushContent::Replica(data) if data.crcs.as_slice().contains(&LOST_BLOCK_CRC))
    }

    pub(crate) fn start_reading(&mut self, presence: Presence, extent: PushExtent) {
        holds(self.stage == RecoveryStage::Draining);
        self.stage = RecoveryStage::Reading;
        self.presence = presence;
        self.extent = extent;
    }

    pub(crate) fn start_sending(&mut self, presence: Presence, content: PushContent) {
        holds(self.stage != RecoveryStage::Sending);
        self.stage = RecoveryStage::Sending;
        self.presence = presence;
        self.content = content;
    }

    pub(crate) fn restart(&mut self) {
        holds(self.extent != PushExtent::Whole);
        self.stage = RecoveryStage::Draining;
        self.extent = PushExtent::Whole;
        self.content = PushContent::Nothing;
    }

    /// Records a target's answer. Returns whether it was the last one.
    pub(crate) fn remove_target(&mut self, member: usize) -> bool {
        holds(self.is_sending_to(member));
        self.targets.remove(member);
        self.targets.is_empty()
    }
}

/// One PG's recoveries in the core's table, and its place in the background's round.
#[derive(Default)]
pub(crate) struct Recoveries {
    running: Owned<Recovery>,
    scheduled_as: Option<Urgency>,
}

impl Recoveries {
    pub(crate) fn insert(&mut self, table: &mut Slab<Recovery>, recovery: Recovery) -> Key {
        self.running.insert(table, recovery)
    }

    pub(crate) fn remove(&mut self, table: &mut Slab<Recovery>, key: Key) -> Option<Recovery> {
        self.running.remove(table, key)
    }

    pub(crate) fn keys(&self, table: &Slab<Recovery>) -> Vec<Key> {
        self.running.keys(table)
    }

    /// Returns whether the PG has to be added to the queue of this urgency.
    pub(crate) fn schedule(&mut self, urgency: Urgency) -> bool {
        self.scheduled_as.replace(urgency) != Some(urgency)
    }

    /// Returns false for the turn of a queue that the PG has left since.
    pub(crate) fn begin_turn(&mut self, urgency: Urgency) -> bool {
        self.scheduled_as.take_if(|scheduled| *scheduled == urgency).is_some()
    }
}
