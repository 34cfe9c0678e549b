//! Which limit on space a volume has met, by the service's copy of the metadata.

use meta::view::View;
use placement::{Image, SliceStat};
use s3_http::SpaceLimit;
use wire::{PoolId, SliceId};

const ALL_PERCENT: u64 = 100;

/// The limit that keeps a volume from taking more data, if there is one.
pub(crate) fn limit_met(view: &View, image: &Image) -> Option<SpaceLimit> {
    if is_pool_full(view, image.pool) {
        Some(SpaceLimit::Pool)
    } else if image.pools().iter().any(|pool| is_pool_full(view, pool)) {
        Some(SpaceLimit::NamesPool)
    } else {
        view.files.is_over_quota(image.id).then_some(SpaceLimit::Quota)
    }
}

fn is_pool_full(view: &View, pool: PoolId) -> bool {
    let full_slices = view.full();
    let mut acting_slices = view.pgs_of_pool(pool).flat_map(|(_, pg)| pg.record.acting.iter());
    !full_slices.is_empty() && acting_slices.any(|slice| full_slices.contains(slice))
}

fn has_part_of(view: &View, slice: SliceId, pool: PoolId) -> bool {
    view.pgs_of_pool(pool).any(|(_, pg)| pg.record.acting.contains(&slice))
}

/// Whether one of these slices holds names of a volume, and has used half of its space above `full`.
pub(crate) fn is_reserve_low<'a>(
    view: &View,
    image: &Image,
    mut slices: impl Iterator<Item = (SliceId, &'a SliceStat)>,
) -> bool {
    let low_percent = u64::from(view.settings().full_percent).midpoint(ALL_PERCENT);
    let names_pool = image.pools().at(0);

    slices.any(|(slice, stat)| {
        stat.used_bytes > stat.size_bytes / ALL_PERCENT * low_percent && has_part_of(view, slice, names_pool)
    })
}
