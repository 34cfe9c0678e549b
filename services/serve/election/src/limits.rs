//! What a volume's leader is told of its quotas and of the room in its pools.

use meta::txn::forecast::NodeReports;
use meta::view::View;
use placement::files::FsOptions;
use placement::{EVICTION_GRACE_MS, Image};
use reactor::Mono;
use std::collections::{BTreeMap, BTreeSet};
use volume::Limits;
use wire::{PoolId, SliceId};

const ALL_PERCENT: u64 = 100;

/// Since when each slice is full. While the cluster lacks hardware the director may evict copies from it, and the nodes have writes wait
/// for that. A leader that refused them itself would give errors that disks do not get.
#[derive(Default)]
pub struct FullSlices {
    since: BTreeMap<SliceId, Mono>,
    /// Those that no eviction is expected for.
    refusing: BTreeSet<SliceId>,
}

impl FullSlices {
    pub fn follow(&mut self, full: BTreeSet<SliceId>, may_evict: bool, now: Mono) {
        self.since.retain(|slice, _| full.contains(slice));
        self.refusing = full;
        self.refusing.retain(|slice| {
            let since = *self.since.entry(*slice).or_insert(now);
            !may_evict || now >= since.plus_ms(EVICTION_GRACE_MS)
        });
    }

    /// `quota_left_bytes` is what the quotas of keys and pools still allow the volume.
    pub fn limits(
        &self,
        view: &View,
        reports: &NodeReports,
        image: &Image,
        options: &FsOptions,
        quota_left_bytes: Option<u64>,
    ) -> Limits {
        let free_bytes = |pool| meta::space::available(view, view.pools().get(&pool)?, reports.slices());
        let pool_free_bytes = free_bytes(image.pool);

        let lacks_room = image.pools().iter().any(|pool| is_pool_full(view, pool, &self.refusing));
        let is_pool_full = lacks_room || view.files.is_over_quota(image.id);
        let reserve_free_bytes = if is_pool_full { reserve_free_bytes(view, reports, image) } else { None };

        Limits {
            bytes: options.quota_bytes,
            files: options.quota_files,
            pool_free_bytes: pool_free_bytes.into_iter().chain(quota_left_bytes).min(),
            names_free_bytes: image.names_pool.map_or(pool_free_bytes, free_bytes),
            is_pool_full,
            is_reserve_low: reserve_free_bytes == Some(0),
            reserve_free_bytes,
        }
    }
}

/// Whether a pool writes to one of these slices.
pub fn is_pool_full(view: &View, pool: PoolId, full_slices: &BTreeSet<SliceId>) -> bool {
    let mut acting_slices = view.pgs_of_pool(pool).flat_map(|(_, pg)| pg.record.acting.iter());
    !full_slices.is_empty() && acting_slices.any(|slice| full_slices.contains(slice))
}

/// What the fullest slice with names of a volume can take until it has used half of its space above `full`.
fn reserve_free_bytes(view: &View, reports: &NodeReports, image: &Image) -> Option<u64> {
    let low_percent = u64::from(view.settings().full_percent).midpoint(ALL_PERCENT);
    let names_pool = image.pools().at(0);

    let slices_of_pool = view.pgs_of_pool(names_pool).flat_map(|(_, pg)| pg.record.acting.iter().copied());
    let slices_of_pool = BTreeSet::from_iter(slices_of_pool);
    let with_names =
        reports.slices().filter(|(slice, stat)| slices_of_pool.contains(slice) && stat.size_bytes > 0);
    with_names
        .map(|(_, stat)| (stat.size_bytes / ALL_PERCENT * low_percent).saturating_sub(stat.used_bytes))
        .min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_slice_refuses_at_once_unless_it_may_evict() {
        let full = BTreeSet::from([SliceId(1)]);
        let mut slices = FullSlices::default();
        let mut refuses = |full: &BTreeSet<SliceId>, may_evict, ms| {
            slices.follow(full.clone(), may_evict, Mono(0).plus_ms(ms));
            !slices.refusing.is_empty()
        };

        assert!(refuses(&full, false, 0));
        assert!(!refuses(&full, true, EVICTION_GRACE_MS - 1));
        assert!(refuses(&full, true, EVICTION_GRACE_MS));

        assert!(!refuses(&BTreeSet::new(), true, 2 * EVICTION_GRACE_MS));
        assert!(!refuses(&full, true, 3 * EVICTION_GRACE_MS), "it has become full again");
    }
}
