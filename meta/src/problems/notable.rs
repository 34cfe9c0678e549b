//! The images without which the list of problems would be another. `status` reads only these.
//!
//! The coverage of backup jobs is about all images, so `status` takes it from a voter's sums.
//!
//! A check that looks at further images has to add them here. The tests of `engine/control` compare both lists for every kind.

use super::work;
use crate::backup::problems::{jobs as backup_jobs, sends};
use crate::view::View;
use placement::ImagePools;
use placement::late::LateCopies;
use placement::layers::Layers;
use std::collections::BTreeSet;
use wire::{ImageId, PoolId};

/// With more notable images than this, selecting them would be a long step for a node, and save its caller little.
const NOTABLE_MAX: usize = 8_192;

/// The images that have a problem or may be named by one, and all volumes, with their ancestors. `None` if they are too many, and
/// while restored metadata is unconfirmed, which concerns every image.
pub fn notable_images(view: &View, date_ms: u64) -> Option<BTreeSet<ImageId>> {
    if view.holdings().restored.is_some() {
        return None;
    }

    let with_clones = BTreeSet::from_iter(with_lost_blocks(view).chain(awaiting_other_pools(view)));
    let descendants = with_clones.iter().flat_map(|image| view.layers().descendants(*image));
    let volumes = view.volume_images().iter().copied();
    let found = volumes
        .chain(with_clones.iter().copied())
        .chain(descendants)
        .chain(named_by_records(view))
        .chain(work::unfinished_images(view))
        .chain(work::overdue_images(view, date_ms))
        .chain(backup_jobs::unsent_images(view))
        .chain(sends::failing_images(view));

    let mut images = BTreeSet::new();
    for image in found {
        images.insert(image);
        images.extend(view.layers().ancestors(image));
        if images.len() > NOTABLE_MAX {
            return None;
        }
    }
    Some(images)
}

fn with_lost_blocks(view: &View) -> impl Iterator<Item = ImageId> {
    view.troubles().lost.values().flat_map(|lost| &lost.objects).map(|object| object.image)
}

/// The clones whose parents lie in another pool, which does not serve completely.
fn awaiting_other_pools(view: &View) -> Vec<ImageId> {
    let troubled: BTreeSet<PoolId> = work::down_pgs(view).iter().map(|pg| pg.pool).collect();
    if troubled.is_empty() {
        return Vec::new();
    }

    let awaits = |record: &&Layers| {
        record.parent.is_some_and(|parent| {
            let mut pools = ImagePools::new(parent.pool, parent.names_pool).iter();
            pools.any(|pool| troubled.contains(&pool) && !record.pools().contains(pool))
        })
    };
    view.layers().all().filter(awaits).map(|record| record.image).collect()
}

/// The images that the reports of nodes and clients name.
fn named_by_records(view: &View) -> impl Iterator<Item = ImageId> {
    let unusable = view.layers().seen.values().flat_map(|seen| &seen.unusable);
    let forgotten = view.skips().findings.keys();
    let stalls = view.troubles().client_stalls().values().flat_map(|node| &node.stalls);
    let stalled = stalls.flat_map(|stall| &stall.requests.images);
    let reported = unusable.chain(forgotten).chain(stalled);

    let late_copies = view.troubles().late().values().flat_map(LateCopies::values);
    let late_objects = late_copies.flat_map(|copy| copy.kept.objects.iter().chain(&copy.restored.objects));
    reported.copied().chain(late_objects.map(|object| object.image))
}
