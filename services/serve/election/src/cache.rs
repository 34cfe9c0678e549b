//! The leaders that a service runs. Those that are in use always stay, and the oldest `warm_max` are a cache of *warm* leaders.
//!
//! A warm leader spares the next client the wait for a start, and lets `status` show the volume's usage. So the cache is filled ahead
//! of any demand. It evicts the leader that was started last: by the time of last use, one pass over all volumes would displace them all.
//!
//! Invariant: eviction leaves at least `warm_max` leaders, so it never makes room for the cache to be filled again.

use crate::{Activity, Bounds, Bug, Host, StepContext};
use reactor::Mono;
use std::collections::BTreeMap;
use wire::ImageId;

struct CachedLeader {
    /// How many leaders this service had started before it.
    start_number: u64,
    is_stopping: bool,
}

pub(crate) struct LeaderCache {
    bounds: Bounds,
    /// The leaders that were started and have not ended.
    leaders: BTreeMap<ImageId, CachedLeader>,
    starts: u64,
}

impl LeaderCache {
    pub(crate) fn new(mut bounds: Bounds) -> Self {
        // The last slot is for a volume that is needed.
        bounds.warm_max = bounds.warm_max.min(bounds.leaders_max.saturating_sub(1));
        Self { bounds, leaders: BTreeMap::new(), starts: 0 }
    }

    pub(crate) fn volumes(&self) -> Vec<ImageId> {
        self.leaders.keys().copied().collect()
    }

    pub(crate) fn contains(&self, volume: ImageId) -> bool {
        self.leaders.contains_key(&volume)
    }

    /// Whether the service has as many leaders as it runs without demand.
    pub(crate) fn is_full(&self) -> bool {
        self.leaders.len() >= self.bounds.warm_max
    }

    /// Whether another leader may be started at all.
    pub(crate) fn has_free_slot(&self) -> bool {
        self.leaders.len() < self.bounds.leaders_max
    }

    pub(crate) fn has_stopping_leader(&self) -> bool {
        self.leaders.values().any(|leader| leader.is_stopping)
    }

    /// Whether another store may be started for its own work. At midnight that of thousands is due, and must leave slots to clients.
    pub(crate) fn admits_visit(&self, context: &StepContext<'_>) -> bool {
        let volumes = self.leaders.keys().filter_map(|image| context.volumes.get(image));
        let unused = volumes.filter(|it| !it.is_needed && it.activity.is_none_or(|it| !it.has_had_client));

        unused.count() < self.bounds.warm_max + self.bounds.visits_max && self.has_free_slot()
    }

    pub(crate) fn insert(&mut self, volume: ImageId) {
        self.leaders.insert(volume, CachedLeader { start_number: self.starts, is_stopping: false });
        self.starts += 1;
    }

    pub(crate) fn remove(&mut self, volume: ImageId) {
        let was_running = self.leaders.remove(&volume).is_some();
        assert!(was_running, "only a leader that was started can end");
    }

    /// Asks a leader to end. It keeps its slot until it has.
    pub(crate) fn stop(&mut self, volume: ImageId, host: &mut dyn Host) {
        if let Some(leader) = self.leaders.get_mut(&volume) {
            leader.is_stopping = true;
            host.stop_leader(volume);
        }
    }

    /// Stops the idle leaders for which the cache has no room.
    pub(crate) fn evict(&mut self, context: &StepContext<'_>, host: &mut dyn Host) {
        let running = self.leaders.iter().filter(|(_, leader)| !leader.is_stopping);
        let mut by_age = Vec::from_iter(running.map(|(image, leader)| (leader.start_number, *image)));
        by_age.sort_unstable();

        let is_idle = |(_, image): &&(u64, ImageId)| self.is_idle(*image, context);
        let idle = Vec::from_iter(by_age.iter().filter(is_idle).map(|(_, image)| *image));
        let in_use = by_age.len() - idle.len();
        // A leader keeps its place in the cache while it is in use.
        let warm = by_age.iter().take(self.bounds.warm_max).filter(is_idle).count();

        // The cache shrinks so that one slot stays free, or idle leaders would keep out a volume that is needed.
        let spare_slots = self.bounds.leaders_max.saturating_sub(in_use + 1);
        let mut kept = warm.min(spare_slots);
        if context.planted.has(Bug::CacheNeverShrinks) {
            kept = warm;
        }
        if context.planted.has(Bug::IdleLeaderStays) {
            kept = spare_slots;
        }

        for image in idle.into_iter().skip(kept) {
            self.stop(image, host);
            host.note_retirement(image);
        }
    }

    fn is_idle(&self, image: ImageId, context: &StepContext<'_>) -> bool {
        let Some(volume) = context.volumes.get(&image) else { return false };
        let has_rested = volume.activity.is_some_and(|activity| context.now >= self.idle_at(activity));
        if context.planted.has(Bug::NeededLeaderRetires) {
            return has_rested;
        }
        has_rested && !volume.is_needed
    }

    /// A client is likely to come back, but a store that has done its own work has no more for long.
    fn idle_at(&self, activity: Activity) -> Mono {
        let Bounds { idle_after_ms, unused_idle_after_ms, .. } = self.bounds;
        let wait_ms =
            if activity.has_had_client { idle_after_ms } else { idle_after_ms.min(unused_idle_after_ms) };
        activity.used_at.plus_ms(wait_ms)
    }
}
