//! Before its first try a part passes its image's `window`, and then its `share`. One that is held there becomes ready again when it
//! may go.

use super::Io;
use crate::index::{ImageIndex, PartIndex};
use crate::op::ImageHandle;
use crate::part::{IoKind, Part};
use crate::share;
use crate::slab::Slab;
use crate::window::Window;
use reactor::Mono;
use reactor::invariant::OrBug;
use std::collections::VecDeque;

/// Makes the parts ready that a window has room for.
fn admit_held(window: &mut Window, parts: &mut Slab<Part>, ready: &mut VecDeque<PartIndex>) {
    while let Some(index) = window.admit_next() {
        let Some(part) = parts.get_mut(index).or_bug() else { continue };
        part.in_window = true;
        ready.push_back(index);
    }
}

impl Io {
    /// Returns whether the part may continue.
    #[inline]
    pub(super) fn enter_window(&mut self, now: Mono, index: PartIndex) -> bool {
        let Some(part) = self.parts.get_mut(index).or_bug() else { return false };
        if !Window::applies_to(part) {
            return true;
        }

        let Some(op) = self.ops.get(part.op).or_bug() else { return true };
        if op.owner.is_some() {
            // A job has passed its owner's window.
            return true;
        }

        let Some(image) = self.images.get_mut(op.image).or_bug() else { return true };
        part.in_window = image.window.enter(now, index, part.bytes);
        part.in_window
    }

    pub(super) fn leave_window(&mut self, image: ImageIndex, bytes: u32) {
        let Some(image) = self.images.get_mut(image).or_bug() else { return };
        image.window.leave(self.now, bytes.into());
        admit_held(&mut image.window, &mut self.parts, &mut self.ready);
    }

    pub(super) fn open_stalled_windows(&mut self, now: Mono) {
        for (_, image) in self.images.iter_mut() {
            if image.window.is_stalled(now) {
                image.window.open();
                admit_held(&mut image.window, &mut self.parts, &mut self.ready);
            }
        }
    }

    /// Whether an operation for which the common room does not suffice is accepted all the same.
    #[cold]
    #[inline(never)]
    pub(super) fn fits_reserve(&mut self, image: ImageIndex, kind: IoKind, parts: usize) -> bool {
        let Some(image) = self.images.get_mut(image).or_bug() else { return false };
        let has_reserve = image.share.has_reserve(kind, image.op_count);
        self.is_shared() && has_reserve && self.ops.room() > 0 && self.parts.room() >= parts
    }

    /// Returns whether the part, which has this length, may continue.
    #[inline]
    pub(super) fn enter_share(&mut self, now: Mono, index: PartIndex, bytes: u32) -> bool {
        !self.is_shared() || share::is_exempt(bytes, self.parts.len()) || self.enter_lane(now, index)
    }

    #[inline(never)]
    fn enter_lane(&mut self, now: Mono, index: PartIndex) -> bool {
        let Some(part) = self.parts.get_mut(index).or_bug() else { return false };
        if part.share_cost > 0 {
            return true;
        }

        let Some(contention) = self.contention.as_mut().or_bug() else { return true };
        let Some(op) = self.ops.get(part.op).or_bug() else { return true };
        let Some(image) = self.images.get_mut(op.image).or_bug() else { return true };
        contention.observe(now, image.op_count, self.ops.len());

        let Some(lane) = image.share.lane(part.kind) else { return true };
        let cost = contention.cost(now, part);
        lane.enter(index, part, cost, self.in_flight)
    }

    /// A part that had started at this cost has ended.
    #[inline(never)]
    pub(super) fn leave_share(&mut self, image: ImageIndex, kind: IoKind, cost: u8) {
        let Some(contention) = self.contention.as_mut().or_bug() else { return };
        let Some(image) = self.images.get_mut(image).or_bug() else { return };
        contention.observe(self.now, image.op_count, self.ops.len());

        let Some(lane) = image.share.lane(kind).or_bug() else { return };
        lane.leave(cost);
        lane.start_held(self.in_flight, &mut self.parts, &mut self.ready, |part| {
            contention.cost(self.now, part)
        });
    }

    /// Lets the lanes in which nothing ends use a budget that has grown.
    pub(super) fn refill_shares(&mut self, now: Mono) {
        let Some(contention) = &self.contention else { return };
        for (_, image) in self.images.iter_mut() {
            for lane in image.share.lanes() {
                let in_flight = self.in_flight + self.ready.len();
                lane.start_held(in_flight, &mut self.parts, &mut self.ready, |part| {
                    contention.cost(now, part)
                });
            }
        }
    }

    /// Has the waiting parts of a handle dispatched at once, which fails them. A stale handle is ignored.
    pub(crate) fn abandon(&mut self, handle: ImageHandle) {
        let Some(index) = self.images.index_of(handle) else { return };
        let Some(image) = self.images.get_mut(index).or_bug() else { return };
        image.is_abandoned = true;

        self.ready.extend(image.share.drain_held());
        self.ready.extend(image.window.drain_held());
        self.unpark_images(&[index]);
    }
}
