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

use crate::core::ClientCore;
use crate::io::{ImageState, Io};
use crate::op::ImageHandle;
use crate::options::{IMAGES_MAX, IN_FLIGHT_MAX, OPS_MAX, PARTS_MAX};
use crate::part::{IoKind, Part};
use crate::slab::Slab;
use reactor::{Env, Mono};
use std::collections::VecDeque;
use wire::{BLOCK_BYTES, OBJECT_BYTES};

/// An operation is accepted while its handle has fewer than this many, and the long ones of its lane have fewer parts.
const RESERVED_PARTS: u32 = 256;
/// Room for the reserves of all handles: two lanes each, which a last operation may double. Memory is taken when first used.
const RESERVES_MAX: usize = IMAGES_MAX * 4 * RESERVED_PARTS as usize;
/// The budget of a lane however busy the client is, in small parts.
const BUDGET_MIN: usize = 32;
/// Beside other images, a read or write costs one more for each of these bytes.
const DATA_BYTES_PER_COST: u32 = 16 << 10;
/// How long after two handles were last seen busy at once a handle counts as alone, in milliseconds.
const ALONE_AFTER_MS: u64 = 1_000;

#[derive(Default)]
struct Lane {
    /// The whole objects in the operations that were accepted and have not completed.
    accepted: u32,
    /// The cost of the parts that have started and not ended. Invariant: above zero while any part is held.
    started: usize,
    /// The parts that wait for the budget, oldest first.
    held: VecDeque<u32>,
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
    fn lane(&mut self, kind: IoKind) -> Option<&mut Lane> {
        match kind {
            IoKind::Read | IoKind::Write | IoKind::Flush => Some(&mut self.data),
            IoKind::Zero | IoKind::Written | IoKind::Delete | IoKind::Flatten => Some(&mut self.ranges),
            IoKind::Scan | IoKind::Tell => None,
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

    pub(crate) fn retain_held(&mut self, stays: impl Fn(&u32) -> bool) {
        self.data.held.retain(&stays);
        self.ranges.held.retain(&stays);
    }
}

/// Whether several images are busy.
#[derive(Default)]
pub(crate) struct Sharing {
    contended_until: Mono,
}

impl Sharing {
    #[inline]
    fn note(&mut self, now: Mono, image: &ImageState, all_ops: usize) {
        if all_ops > image.outstanding as usize {
            self.contended_until = now.plus_ms(ALONE_AFTER_MS);
        }
    }

    /// Beside other images a part counts by its work, since theirs wait behind it on the connection.
    #[inline]
    fn cost(&self, now: Mono, part: &Part) -> u8 {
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

    /// Starts the oldest part that is held, if the budget allows.
    #[inline]
    fn start_next(
        &mut self,
        budget: usize,
        parts: &mut Slab<Part>,
        cost: impl Fn(&Part) -> u8,
    ) -> Option<u32> {
        if self.held.is_empty() || self.started >= budget {
            return None;
        }
        let index = self.held.pop_front()?;
        let part = parts.get_mut(index)?;
        self.start(part, cost(part));
        Some(index)
    }
}

impl ImageState {
    /// Whether a part ends instead of being sent, because its user has gone. A change that a node may still carry out goes on, or
    /// it could overtake a later one from another thread.
    #[inline]
    pub(crate) fn drops(&self, part: &Part) -> bool {
        self.is_abandoned && !part.may_take_effect()
    }
}

impl Io {
    /// Whether an operation for which the common room does not suffice is accepted all the same.
    #[cold]
    #[inline(never)]
    pub(crate) fn fits_reserve(&mut self, image: u32, kind: IoKind, parts: usize) -> bool {
        let image = self.images.get_mut(image).filter(|image| image.outstanding < RESERVED_PARTS);
        let lane = image.and_then(|image| image.share.lane(kind));
        let has_reserve = self.sharing.is_some() && lane.is_some_and(|lane| lane.accepted < RESERVED_PARTS);
        has_reserve && self.ops.room() > 0 && self.parts.room() >= parts
    }

    /// Whether a part that is ready may be sent. If not, it becomes ready again when it may.
    #[inline]
    pub(crate) fn enter_share(&mut self, now: Mono, index: u32, bytes: u32) -> bool {
        let is_exempt =
            self.sharing.is_none() || bytes < DATA_BYTES_PER_COST && self.parts.len() <= IN_FLIGHT_MAX;
        is_exempt || self.enter_lane(now, index)
    }

    #[inline(never)]
    fn enter_lane(&mut self, now: Mono, index: u32) -> bool {
        let Some(sharing) = &mut self.sharing else { return true };
        let Some(part) = self.parts.get_mut(index).filter(|part| part.share_cost == 0) else { return true };
        let Some(image) = self.ops.get(part.op).and_then(|op| self.images.get_mut(op.image)) else {
            return true;
        };
        sharing.note(now, image, self.ops.len());

        let Some(lane) = image.share.lane(part.kind) else { return true };
        if !lane.held.is_empty() || lane.started >= budget(self.in_flight) {
            lane.held.push_back(index);
            return false;
        }
        lane.start(part, sharing.cost(now, part));
        true
    }

    /// A part that had started at this cost has ended.
    #[inline(never)]
    pub(crate) fn leave_share(&mut self, image: u32, kind: IoKind, cost: u8) {
        let Some(sharing) = &mut self.sharing else { return };
        let Some(image) = self.images.get_mut(image) else { return };
        sharing.note(self.now, image, self.ops.len());

        let Some(lane) = image.share.lane(kind) else { return };
        lane.started -= usize::from(cost);

        let budget = budget(self.in_flight);
        while let Some(index) = lane.start_next(budget, &mut self.parts, |part| sharing.cost(self.now, part))
        {
            self.ready.push_back(index);
        }
    }

    /// Lets the lanes in which nothing ends use a budget that has grown.
    pub(crate) fn refill_shares(&mut self, now: Mono) {
        let Some(sharing) = &self.sharing else { return };
        for (_, image) in self.images.iter_mut() {
            for lane in [&mut image.share.data, &mut image.share.ranges] {
                let budget = budget(self.in_flight + self.ready.len());
                while let Some(index) =
                    lane.start_next(budget, &mut self.parts, |part| sharing.cost(now, part))
                {
                    self.ready.push_back(index);
                }
            }
        }
    }

    /// Has the waiting parts of a handle dispatched at once, which drops them.
    pub(crate) fn abandon(&mut self, handle: ImageHandle) {
        let Some(index) = self.images.index_of(handle.0) else { return };
        let Some(image) = self.images.get_mut(index) else { return };
        image.is_abandoned = true;

        self.ready.append(&mut image.share.data.held);
        self.ready.append(&mut image.share.ranges.held);
        self.ready.extend(image.window.held.drain(..).map(|(part, _)| part));
        self.release(&[index]);
    }
}

impl ClientCore {
    /// Gives each image a share of this client. `SubmitError::Busy` then concerns one handle only, and more than `OPS_MAX`
    /// operations may be accepted. To be called before an image is opened.
    pub fn enable_fair_sharing(&mut self) {
        self.io.sharing = Some(Sharing::default());
        self.io.ops = Slab::new(OPS_MAX + RESERVES_MAX);
        self.io.parts = Slab::new(PARTS_MAX + RESERVES_MAX);
    }

    /// The user of a handle has gone. Its operations that wait end with an error. Those that a node has end with its answer.
    pub fn abandon(&mut self, env: &mut dyn Env, image: ImageHandle) {
        self.io.abandon(image);
        self.settle(env);
    }

    /// Whether a handle has been closed, and its last operation has ended.
    pub fn is_closed(&self, image: ImageHandle) -> bool {
        !self.io.is_there(image)
    }
}
