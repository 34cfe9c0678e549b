//! Fair sharing of a client whose images have different users: the disks of a hypervisor's thread, or the volumes of a gateway.
//!
//! Each handle has two *lanes*: one for reads and writes, and one for operations on ranges, such as discards, which cost their caller
//! nothing and make hundreds of parts. Three rules keep a lane from taking what others need:
//!
//! - Its operations are accepted up to `RESERVED_PARTS`, even if others have used up the client's common room.
//! - Its parts start within a budget, and wait here for the rest. So they fill no connection's queue, and few are retried while
//!   their pool is stopped. The budget shrinks with what the whole client has in flight, and never to nothing.
//! - When its user has gone, it ends all that can safely be ended.
//!
//! Short operations are counted in no lane until the client is crowded, so that they pay almost nothing for this.

use crate::bounds::{IMAGES_MAX, IN_FLIGHT_MAX};
use crate::index::PartIndex;
use crate::part::{IoKind, Part};
use crate::slab::Slab;
use reactor::Mono;
use reactor::invariant::{OrBug, holds};
use std::collections::VecDeque;
use wire::{BLOCK_BYTES, OBJECT_BYTES};

/// An operation is accepted while its handle has fewer than this many, and the long ones of its lane have fewer parts.
const RESERVED_PARTS: u32 = 256;
/// Room for the reserves of all handles: two lanes each, which a last operation may double. Memory is taken when first used.
pub(crate) const RESERVES_MAX: usize = IMAGES_MAX * 4 * RESERVED_PARTS as usize;
/// The budget of a lane however busy the client is, in small parts.
const BUDGET_MIN: usize = 32;
/// Beside other images, a read or write costs one more for each of these bytes.
const DATA_BYTES_PER_COST: u32 = 16 << 10;
/// How long after two handles were last seen busy at once a handle counts as alone, in milliseconds.
const ALONE_AFTER_MS: u64 = 1_000;

#[derive(Default)]
pub(crate) struct Lane {
    /// The whole objects in the operations that were accepted and have not completed.
    accepted: u32,
    /// The cost of the parts that have started and not ended. Invariant: above zero while any part is held.
    started: usize,
    /// The parts that wait for the budget, oldest first.
    held: VecDeque<PartIndex>,
}

/// What one handle uses of its client.
#[derive(Default)]
pub(crate) struct Share {
    data: Lane,
    ranges: Lane,
}

impl Share {
    /// Scans have their own bound. So has the announcement of a holder, for which started changes may be waiting.
    #[inline]
    pub(crate) fn lane(&mut self, kind: IoKind) -> Option<&mut Lane> {
        match kind {
            IoKind::Read | IoKind::Write | IoKind::Flush => Some(&mut self.data),
            IoKind::Zero
            | IoKind::Written
            | IoKind::Delete
            | IoKind::Flatten
            | IoKind::ProbeZero
            | IoKind::ProbeWritten => Some(&mut self.ranges),
            IoKind::Scan | IoKind::Announce => None,
        }
    }

    #[inline]
    pub(crate) fn accept(&mut self, kind: IoKind, len: u64) {
        if len > OBJECT_BYTES as u64
            && let Some(lane) = self.lane(kind)
        {
            lane.accepted += (len / OBJECT_BYTES as u64) as u32;
        }
    }

    #[inline]
    pub(crate) fn complete(&mut self, kind: IoKind, len: u64) {
        if len > OBJECT_BYTES as u64
            && let Some(lane) = self.lane(kind)
        {
            lane.accepted -= (len / OBJECT_BYTES as u64) as u32;
        }
    }

    pub(crate) fn lanes(&mut self) -> [&mut Lane; 2] {
        [&mut self.data, &mut self.ranges]
    }

    /// Whether a handle with this many operations may have one more, although the client's common room is used up.
    pub(crate) fn has_reserve(&mut self, kind: IoKind, own_ops: u32) -> bool {
        own_ops < RESERVED_PARTS && self.lane(kind).is_some_and(|lane| lane.accepted < RESERVED_PARTS)
    }

    pub(crate) fn retain_held(&mut self, stays: impl Fn(&PartIndex) -> bool) {
        self.data.held.retain(&stays);
        self.ranges.held.retain(&stays);
    }

    /// Gives up the parts that wait, without starting them.
    pub(crate) fn drain_held(&mut self) -> impl Iterator<Item = PartIndex> {
        self.data.held.drain(..).chain(self.ranges.held.drain(..))
    }
}

/// Whether a part of this length is counted in no lane, while the client has this many parts.
#[inline]
pub(crate) fn is_exempt(bytes: u32, all_parts: usize) -> bool {
    bytes < DATA_BYTES_PER_COST && all_parts <= IN_FLIGHT_MAX
}

/// Whether several images are busy.
#[derive(Default)]
pub(crate) struct Contention {
    contended_until: Mono,
}

impl Contention {
    /// Notes how many of the client's operations are those of one busy handle.
    #[inline]
    pub(crate) fn observe(&mut self, now: Mono, own_ops: u32, all_ops: usize) {
        if all_ops > own_ops as usize {
            self.contended_until = now.plus_ms(ALONE_AFTER_MS);
        }
    }

    /// Beside other images a part counts by its work, since theirs wait behind it on the connection.
    #[inline]
    pub(crate) fn cost(&self, now: Mono, part: &Part) -> u8 {
        if now >= self.contended_until {
            return 1;
        }
        let extra = match part.kind {
            IoKind::Read | IoKind::Write => part.bytes / DATA_BYTES_PER_COST,
            _ => part.bytes / BLOCK_BYTES as u32,
        };
        1 + extra as u8
    }
}

/// A lane may have as much as is left of twice `IN_FLIGHT_MAX`. So greedy lanes converge on equal budgets without being counted.
#[inline]
fn budget(in_flight: usize) -> usize {
    (2 * IN_FLIGHT_MAX).saturating_sub(in_flight).clamp(BUDGET_MIN, IN_FLIGHT_MAX)
}

impl Lane {
    #[inline]
    fn start(&mut self, part: &mut Part, cost: u8) {
        part.share_cost = cost;
        self.started += usize::from(cost);
    }

    /// Starts a part at this cost, or holds it until the budget allows. Returns whether it has started.
    #[inline]
    pub(crate) fn enter(&mut self, index: PartIndex, part: &mut Part, cost: u8, in_flight: usize) -> bool {
        if !self.held.is_empty() || self.started >= budget(in_flight) {
            holds(self.started > 0);
            self.held.push_back(index);
            return false;
        }
        self.start(part, cost);
        true
    }

    /// A part that had started at this cost has ended. To be followed by `start_held`.
    #[inline]
    pub(crate) fn leave(&mut self, cost: u8) {
        self.started -= usize::from(cost);
    }

    /// Starts the oldest parts that are held, as far as the budget allows, and appends them to `ready`.
    #[inline]
    pub(crate) fn start_held(
        &mut self,
        in_flight: usize,
        parts: &mut Slab<Part>,
        ready: &mut VecDeque<PartIndex>,
        cost_of: impl Fn(&Part) -> u8,
    ) {
        while self.started < budget(in_flight)
            && let Some(index) = self.held.pop_front()
            && let Some(part) = parts.get_mut(index).or_bug()
        {
            self.start(part, cost_of(part));
            ready.push_back(index);
        }
    }
}
