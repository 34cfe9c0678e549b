//! The grace period of holders after the metadata store has lost its leases, as when most voters restart together.
//!
//! A missing sign of life then says nothing, until the holder has had a whole lease's time to write it again. The store does not report
//! such a loss, but the nodes' own leased keys show it: none of them is older than the last one.

use super::lease::LEASE_MS;
use super::records::HoldRecords;
use crate::map::ClusterMap;
use reactor::Mono;
use wire::Revision;

#[derive(Default)]
pub(super) struct GracePeriod {
    /// The revision of the nodes' oldest leased key, and when it will have lasted for a holder's lease.
    oldest_key: Option<(Revision, Mono)>,
}

impl GracePeriod {
    pub(super) fn follow_map(&mut self, now: Mono, map: &ClusterMap) {
        if let Some(oldest) = map.leases_kept_since()
            && self.oldest_key.is_none_or(|(known, _)| known != oldest)
        {
            self.oldest_key = Some((oldest, now.plus_ms(LEASE_MS)));
        }
    }

    /// Whether a holder may live although these records lack its sign of life.
    pub(super) fn protects(&self, now: Mono, map: &ClusterMap, records: &HoldRecords) -> bool {
        // A map that lags behind the records may still have the keys from before the loss.
        let shown = map.hold(records.id).map(|(_, revision)| revision);
        if shown != Some(records.revision())
            || map.is_holder_alive(records.id)
            || map.leases_kept_since().is_none()
        {
            return true;
        }
        self.oldest_key.is_none_or(|(oldest, end)| oldest > records.revision() && now < end)
    }
}
