//! Images that somebody holds: changes by others are refused when they start.
//!
//! The control core passes on what the metadata store says, ahead of later records of placement groups: a new primary knows
//! it. A client that names a higher number is believed at once, so that a new holder can end the time of the one before by
//! speaking to all primaries.
//!
//! *Limits:* a change that was in flight when its primary heard the number is still made, before anything of the new holder;
//! the store has no say in it after it was restored from a copy.

use crate::op::OpKind;
use crate::planted::Bug;
use crate::shared::Shared;
use std::collections::BTreeMap;
use wire::{Header, HoldNumber, ImageId, Status};

/// Images whose holds are believed on a client's word; of more the control core has to tell.
const TOLD_BY_CLIENTS_MAX: usize = 1 << 16;

/// Who may change an image.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Held {
    /// The holder's.
    number: HoldNumber,
    /// Whoever never held it may change it, too.
    free: bool,
}

/// Of all images that were ever held.
pub(crate) type Holds = BTreeMap<ImageId, Held>;

/// A client's word, in a request for the image.
pub(crate) fn hear_hold(holds: &mut Holds, header: &Header) {
    let (image, number) = (header.object.image, header.hold());
    if number == HoldNumber(0) || holds.len() >= TOLD_BY_CLIENTS_MAX && !holds.contains_key(&image) {
        return;
    }
    let held = holds.entry(image).or_default();
    if number > held.number {
        *held = Held { number, free: false };
    }
}

impl Shared {
    /// The metadata store's word. `None`: the image is gone.
    pub(crate) fn told_hold(&mut self, image: ImageId, hold: Option<(HoldNumber, bool)>) {
        let Some((number, free)) = hold else {
            self.cluster_settings.holds.remove(&image);
            return;
        };
        let held = self.cluster_settings.holds.entry(image).or_default();
        if number >= held.number {
            *held = Held { number, free };
        }
    }

    /// Why a client's change must not be made, if so. Who holds nothing may not know the reason: programs of older versions
    /// would try again for ever.
    pub(crate) fn fenced(&self, kind: OpKind, header: &Header) -> Option<Status> {
        if self.cluster_settings.holds.is_empty()
            || !matches!(kind, OpKind::Write | OpKind::Zero)
            || header.truncation().is_some()
            || self.bug(Bug::IgnoreHolds)
        {
            return None;
        }
        let held = self.cluster_settings.holds.get(&header.object.image.base())?;
        match header.hold() {
            HoldNumber(0) => (!held.free).then_some(Status::Invalid),
            number => (number < held.number).then_some(Status::Fenced),
        }
    }
}
