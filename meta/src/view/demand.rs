//! Which file systems and stores need a leader: see `wanted`.

use super::View;
use wire::ImageId;

impl View {
    /// Whether a volume is to be led also by a service whose cache of leaders is full.
    pub fn is_needed(&self, volume: ImageId) -> bool {
        // Its last leader has died, and may have left clients with locks and buffers.
        let is_abandoned = !self.files.leaders.contains_key(&volume)
            && self.hold(volume).is_some_and(|(_, is_free)| !is_free);

        is_abandoned
            || self.files.wanted.values().any(|volumes| volumes.contains(&volume))
            || self.files.mounts.values().any(|node| node.file_systems.contains_key(&volume))
    }

    /// Whether a volume has no leader only because nobody uses it.
    pub fn is_idle(&self, volume: ImageId) -> bool {
        let mut services = self.files.leads_on_demand().peekable();
        let has_failed = self.files.services.values().any(|service| service.failures.contains_key(&volume));

        services.peek().is_some()
            && services.all(|only_on_demand| only_on_demand)
            && !has_failed
            && !self.files.leaders.contains_key(&volume)
            && !self.is_needed(volume)
    }
}
