//! The volumes for whose leaders this node's clients wait.

use crate::periods::WANTED_LASTS_MS;
use crate::view::View;
use meta::wanted::WANTED_MAX;
use reactor::Mono;
use std::collections::BTreeMap;
use wire::ImageId;

#[derive(Default)]
pub(crate) struct WantedLeaders {
    until: BTreeMap<ImageId, Mono>,
}

impl WantedLeaders {
    /// Notes a request.
    pub(crate) fn add(&mut self, view: &View, volume: ImageId, now: Mono) {
        let has_room = self.until.len() < WANTED_MAX || self.until.contains_key(&volume);
        if has_room && view.volume_images().contains(&volume) {
            self.until.insert(volume, now.plus_ms(WANTED_LASTS_MS));
        }
    }

    pub(crate) fn expire(&mut self, now: Mono) {
        self.until.retain(|_, until| now < *until);
    }

    pub(crate) fn volumes(&self) -> Vec<ImageId> {
        self.until.keys().copied().collect()
    }
}
