//! Requests that wait for their volume's image to open are neither calls nor operations yet, so they are timed here.

use client::{StallNote, StallTimer};
use placement::stalls::Blocker;
use reactor::Mono;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use wire::ImageId;

/// A request counts as waiting until this is dropped.
#[must_use]
pub struct OpeningGuard {
    _image: Rc<ImageId>,
}

#[derive(Default)]
pub(crate) struct Openings {
    /// By rising ids.
    waiting: BTreeMap<u64, Weak<ImageId>>,
    last_sampled_id: u64,
    timer: StallTimer,
}

impl Openings {
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(crate) fn begin(&mut self, id: u64, image: ImageId) -> OpeningGuard {
        let image = Rc::new(image);
        self.waiting.insert(id, Rc::downgrade(&image));
        OpeningGuard { _image: image }
    }

    /// Forgets those that have ended, and returns those that are stalled.
    pub(crate) fn sample_stalls(&mut self, now: Mono) -> Vec<StallNote> {
        self.waiting.retain(|_, image| image.strong_count() > 0);
        self.timer.sample(now, self.waiting.range(..=self.last_sampled_id).map(|(id, _)| *id));
        self.last_sampled_id = self.waiting.last_key_value().map_or(0, |(id, _)| *id);

        let mut notes = BTreeMap::new();
        for (id, waited_ms) in self.timer.stalled() {
            let Some(image) = self.waiting.get(&id).and_then(Weak::upgrade) else { continue };
            let oldest =
                StallNote { image: *image, name: None, blocker: Blocker::Metadata, count: 0, waited_ms };
            notes.entry(*image).or_insert(oldest).count += 1;
        }
        notes.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_opening_is_stalled_from_its_tenth_second_until_it_ends() {
        let mut openings = Openings::default();
        let guards = [1, 2].map(|id| openings.begin(id, ImageId(7)));
        let mut counts_at = |second: u64| -> Vec<u32> {
            openings.sample_stalls(Mono(0).plus_ms(second * 1000)).iter().map(|note| note.count).collect()
        };

        assert!((100..110).all(|second| counts_at(second).is_empty()));
        assert_eq!(counts_at(110), [2]);

        drop(guards);
        assert!(counts_at(111).is_empty());
        assert!(openings.is_empty());
    }
}
