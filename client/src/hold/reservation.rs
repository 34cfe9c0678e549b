//! Keeps others from an image that its source has given back or has died with, and that its successor has not changed yet.
//!
//! The successor cannot simply take it: the source may only be reconnecting, or be a successor itself. So it *reserves* the image, by
//! a sign of life under the last hold. That refuses new users, and leaves open who of the present ones writes first.
//! A source that was only silent replaces the reservation with its own sign of life.
//!
//! A reservation follows the source's end by two round trips. So while a destination is admitted, new users wait for it.

use super::lease::LEASE_MS;
use super::records::{cancel_reservation, revive};
use crate::context::ClientContext;
use crate::control::{CallId, CallResult};
use crate::fence::HoldGrant;
use crate::image::OpenImage;
use reactor::{Env, Mono};
use std::collections::BTreeMap;
use wire::{ImageId, Revision};

/// A claim's wait for a reservation. A destination that is silent for a whole lease counts as dead, as a holder does.
#[derive(Default)]
pub(super) struct ReservationWait {
    end: Option<Mono>,
}

impl ReservationWait {
    /// Starts the wait, unless it is running. A third of the claim's timeout is left for taking the image.
    pub(super) fn start(&mut self, now: Mono, timeout_ms: u64) {
        self.end.get_or_insert(now.plus_ms(LEASE_MS.min(timeout_ms / 3 * 2)));
    }

    pub(super) fn is_over(&self, now: Mono) -> bool {
        self.end.is_some_and(|end| now >= end)
    }
}

#[derive(Default)]
pub(super) struct Reservations {
    /// The images that this client may have reserved, each with the revision of its hold.
    made: BTreeMap<ImageId, Revision>,
    cancellations: BTreeMap<CallId, (ImageId, Revision)>,
}

/// The holds of this client's successors that have no sign of life.
fn unreserved(cx: &ClientContext) -> impl Iterator<Item = (ImageId, HoldGrant)> {
    let waiting =
        cx.io.images.values().filter(|image| image.fence.awaits_first_change() && !image.is_stale());
    waiting.filter_map(|image| {
        let (hold, revision) = cx.map.hold(image.id)?;
        let is_of_source = cx.map.tenure(image.id) < Some(image.fence.first_number());
        let is_unreserved = (hold.free || is_of_source) && !cx.map.is_holder_alive(image.id);
        is_unreserved.then_some((image.id, HoldGrant { number: hold.number, revision }))
    })
}

impl Reservations {
    pub(super) fn is_empty(&self) -> bool {
        self.made.is_empty()
    }

    pub(super) fn is_cancelling(&self) -> bool {
        !self.cancellations.is_empty()
    }

    /// Notes the reservations that are missing, and returns whether any of them is new. They are written after the next renewal.
    pub(super) fn note_missing(&mut self, cx: &ClientContext) -> bool {
        let mut has_new = false;
        for (id, grant) in unreserved(cx) {
            has_new |= self.made.insert(id, grant.revision) != Some(grant.revision);
        }
        has_new
    }

    /// Writes the missing reservations. The map shows whether that has worked.
    pub(super) fn write_missing(&mut self, env: &mut dyn Env, cx: &mut ClientContext) {
        let missing: Vec<_> = unreserved(cx).collect();
        for (id, grant) in missing {
            if cx.call(env, revive(id, grant, cx.identity.session())).is_ok() {
                self.made.insert(id, grant.revision);
            }
        }
    }

    /// Cancels the reservations that have no successor any more.
    pub(super) fn cancel_unused(&mut self, env: &mut dyn Env, cx: &mut ClientContext) {
        self.made.retain(|&id, &mut revision| {
            if cx.map.is_kept_alive_by_holder(id) {
                return false;
            }

            let is_successor =
                |image: &OpenImage| image.id == id && image.fence.is_successor() && !image.fence.is_fenced();
            if cx.io.images.values().any(is_successor) {
                return true;
            }

            let Ok(call) = cx.call(env, cancel_reservation(id, revision)) else { return true };
            self.cancellations.insert(call, (id, revision));
            false
        });
    }

    /// Takes the result of any call. A cancellation that has failed is repeated, unless the key has lost its right.
    pub(super) fn on_reply(&mut self, call: CallId, result: &CallResult) {
        if let Some((id, revision)) = self.cancellations.remove(&call)
            && result.as_ref().is_err_and(|error| error.denial().is_none())
        {
            self.made.entry(id).or_insert(revision);
        }
    }
}
