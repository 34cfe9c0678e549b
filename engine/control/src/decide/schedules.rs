//! The queue of the images whose options may ask the leader for something, by the running time at which they are due.
//!
//! An entry only says when to look: what is done follows from the map. So the queue may be early, but never late.

use crate::clock::ClusterTime;
use crate::periods::{SCHEDULE_DRIFT_MAX_MS, SCHEDULE_REVIEW_MS};
use crate::view::View;
use meta::rights::image_of_key;
use placement::key::IMAGES;
use placement::layers::{LAYERS, OPTIONS, SNAPSHOTS};
use std::collections::{BTreeMap, BTreeSet};
use wire::ImageId;

#[derive(Debug, Default)]
pub(crate) struct ScheduleQueue {
    by_time: BTreeSet<(u64, ImageId)>,
    due_ms: BTreeMap<ImageId, u64>,
    /// The date less the running time when the queue was filled. `None` while this node does not lead.
    offset_ms: Option<i128>,
    /// The running time of the last pass.
    running_ms: u64,
}

impl ScheduleQueue {
    /// Follows the change of a key. Its image comes after those that are due already.
    pub(crate) fn on_change(&mut self, key: &str) {
        if self.offset_ms.is_some()
            && [IMAGES, LAYERS, OPTIONS, SNAPSHOTS].iter().any(|table| key.starts_with(table))
            && let Some(image) = image_of_key(key)
        {
            self.insert(image, self.running_ms);
        }
    }

    /// Makes all images due at the first call, and when the date has jumped.
    pub(crate) fn follow_clock(&mut self, view: &View, time: ClusterTime) {
        self.running_ms = time.running_ms;

        let offset_ms = i128::from(time.date_ms) - i128::from(time.running_ms);
        if self.offset_ms.is_some_and(|known| known.abs_diff(offset_ms) <= SCHEDULE_DRIFT_MAX_MS.into()) {
            return;
        }

        let images = view.layers().options.keys().copied();
        self.by_time = images.clone().map(|image| (0, image)).collect();
        self.due_ms = images.map(|image| (image, 0)).collect();
        self.offset_ms = Some(offset_ms);
    }

    /// Takes the image that has been due for longest.
    pub(crate) fn pop_due(&mut self, time: ClusterTime) -> Option<ImageId> {
        self.by_time.first().filter(|(due_ms, _)| *due_ms <= time.running_ms)?;

        let (_, image) = self.by_time.pop_first()?;
        self.due_ms.remove(&image);
        Some(image)
    }

    /// Queues an image for a later pass.
    pub(crate) fn defer(&mut self, image: ImageId, time: ClusterTime, wait_ms: u64) {
        self.insert(image, time.running_ms.saturating_add(wait_ms.clamp(1, SCHEDULE_REVIEW_MS)));
    }

    /// An earlier entry stays.
    fn insert(&mut self, image: ImageId, due_ms: u64) {
        let entry = self.due_ms.entry(image).or_insert(due_ms);
        self.by_time.remove(&(*entry, image));
        *entry = due_ms.min(*entry);
        self.by_time.insert((*entry, image));
    }
}
