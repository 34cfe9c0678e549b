//! Images that somebody holds: changes by others are refused when they start.
//!
//! The control core passes on what the metadata store says, ahead of later records of placement groups: a new primary knows
//! it. A client that names a higher number is believed at once, so that a new holder can end the time of the one before by
//! speaking to all primaries.
//!
//! A client that shares an image has no number. It names the generation in which it has opened the image, so that a rollback fences it.
//!
//! *Limits:* a change that was in flight when its primary heard the number is still made, before anything of the new holder;
//! the store has no say in it after it was restored from a copy.
//!
//! # Invariants
//!
//! - The number of an image's hold never falls while the image exists.
//! - Only the metadata store frees an image.

use crate::op::OpKind;
use std::collections::BTreeMap;
use wire::{Header, HoldNumber, ImageId, Status};

/// The most images whose holds are learned from clients. Further ones count only when the control core reports them.
const LEARNED_MAX: usize = 1 << 16;
/// The number in the requests of a client that holds nothing.
const NO_HOLD: HoldNumber = HoldNumber(0);

/// Who may change an image.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Hold {
    /// The latest holder's number.
    number: HoldNumber,
    /// Clients that never held the image may change it, too.
    is_free: bool,
}

/// The holds of all images that were ever held.
#[derive(Debug, Default)]
pub(crate) struct Holds {
    by_image: BTreeMap<ImageId, Hold>,
    /// The generations of the images whose contents were ever replaced.
    generations: BTreeMap<ImageId, u64>,
}

impl Holds {
    /// Learns of a new holder from its request.
    pub(crate) fn learn(&mut self, request: &Header) {
        let image = request.object.image;
        let number = request.hold();
        if number == NO_HOLD || self.by_image.len() >= LEARNED_MAX && !self.by_image.contains_key(&image) {
            return;
        }

        let hold = self.by_image.entry(image).or_default();
        if number > hold.number {
            *hold = Hold { number, is_free: false };
        }
    }

    /// Whether an image is a single client's.
    pub(crate) fn is_held(&self, image: ImageId) -> bool {
        self.by_image.get(&image).is_some_and(|hold| !hold.is_free)
    }

    /// Applies a `ToData::Hold`.
    pub(crate) fn update(&mut self, image: ImageId, record: Option<(HoldNumber, bool)>) {
        let Some((number, is_free)) = record else {
            self.by_image.remove(&image);
            return;
        };

        let hold = self.by_image.entry(image).or_default();
        if number >= hold.number {
            *hold = Hold { number, is_free };
        }
    }

    /// Applies a `ToData::Generation`.
    pub(crate) fn set_generation(&mut self, image: ImageId, generation: Option<u64>) {
        match generation {
            Some(generation) => self.generations.insert(image, generation),
            None => self.generations.remove(&image),
        };
    }

    /// Why a client's change must not be made, if so.
    pub(crate) fn refusal(&self, kind: OpKind, request: &Header) -> Option<Status> {
        if (self.by_image.is_empty() && self.generations.is_empty())
            || !matches!(kind, OpKind::Write | OpKind::Zero)
            || request.truncation().is_some()
        {
            return None;
        }

        let image = request.object.image.base();
        if let Some(opened_in) = request.generation()
            && self.generations.get(&image).is_some_and(|present| opened_in < *present)
        {
            return Some(Status::Fenced);
        }

        let hold = self.by_image.get(&image)?;
        match request.hold() {
            // A client from before holds does not know `Fenced`, and would retry for ever.
            NO_HOLD => (!hold.is_free).then_some(Status::Invalid),
            number => (number < hold.number).then_some(Status::Fenced),
        }
    }
}
