//! Publishes the volumes for whose leaders this node's clients wait, so that services can lead them on demand.

use crate::publisher::{PublishContext, Publisher};
use crate::records::put_leased;
use crate::view::View;
use collections::SortedMap;
use meta::wanted::{WANTED_MAX, key_of};
use reactor::Mono;
use wire::ImageId;
use wire::control::MetaRequest;

/// How long a request counts, in milliseconds. A gateway repeats it every second while it waits.
const LASTS_MS: u64 = 5_000;
/// The shortest time between two writes, in milliseconds.
const PAUSE_MS: u64 = 20;

#[derive(Default)]
pub(crate) struct WantedLeaders {
    until: SortedMap<ImageId, Mono>,
    pub(crate) publisher: Publisher,
}

impl WantedLeaders {
    /// Notes a request. While some service has warm leaders to spare, it needs no telling.
    pub(crate) fn add(&mut self, view: &View, volume: ImageId, now: Mono) {
        let has_room = self.until.len() < WANTED_MAX || self.until.contains_key(&volume);
        if has_room && view.volume_images().contains(&volume) && view.files.leads_on_demand().any(|only| only)
        {
            self.until.insert(volume, now.plus_ms(LASTS_MS));
        }
    }

    /// The write that is due.
    pub(crate) fn plan(&mut self, context: PublishContext<'_>) -> Option<MetaRequest> {
        self.publisher.plan(context, PAUSE_MS, || {
            self.until.retain(|_, until| context.now < *until);

            let key = key_of(context.node);
            let is_needed = !self.until.is_empty() || context.mirror.get(&key).is_some();
            is_needed.then(|| put_leased(key, &Vec::from_iter(self.until.keys()), context.session))
        })
    }
}
