//! What the leader does for images by itself: it takes and removes scheduled snapshots, empties the trash, and deletes the records
//! that no image and no clone needs. All of it follows from the map, so a new leader just goes on.

use crate::admin::snapshots::{self, NewSnapshot};
use crate::admin::{Keys, images, put};
use crate::date::Period;
use crate::mirror::Mirror;
use crate::planted::{Bug, Planted};
use crate::view::View;
use placement::layers::{self, ImageOptions, Layers, Snapshot, key_of};
use std::collections::BTreeSet;
use wire::control::{MetaRequest, Write};
use wire::{ImageId, Layer};

/// Transactions of each kind in one look.
const REQUESTS_MAX: usize = 32;
/// Snapshots deleted in one transaction.
const DELETED_MAX: usize = 400;

/// The transactions that are due.
pub(crate) fn plan(view: &View, mirror: &Mirror, wall_ms: u64, planted: Planted) -> Vec<MetaRequest> {
    let map = view.layers();
    let mut requests: Vec<MetaRequest> = map
        .options
        .values()
        .filter_map(|options| follow(view, mirror, options, wall_ms))
        .take(REQUESTS_MAX)
        .collect();
    requests.extend(view.readers.abandoned(view, mirror));
    // A damaged record may be that of a clone.
    if map.images.values().all(Option::is_some) {
        let parents =
            map.all().filter_map(|layers| layers.parent).filter(|_| !planted.has(Bug::ParentCollected));
        let parents = parents.map(|parent| (parent.image, parent.layer)).collect();
        requests.extend(
            map.all().filter_map(|layers| collect(view, mirror, layers, &parents)).take(REQUESTS_MAX),
        );
    }
    requests
}

/// Deletes an image's snapshots that are removed and nobody's parent, and after the last of a removed image its own record.
fn collect(
    view: &View,
    mirror: &Mirror,
    record: &Layers,
    parents: &BTreeSet<(ImageId, Layer)>,
) -> Option<MetaRequest> {
    let (image, all) = (record.image, view.layers().snapshots_of(record.image));
    let is_gone = view.is_gone(image);
    let goes = |snapshot: &&Snapshot| {
        (is_gone || snapshot.hidden) && !parents.contains(&(image, snapshot.lineage.layer))
    };
    let going: Vec<&Snapshot> = all.clone().filter(goes).take(DELETED_MAX).collect();
    if going.is_empty() && (!is_gone || all.clone().next().is_some()) {
        return None;
    }
    let names = going
        .iter()
        .filter(|snapshot| !snapshot.hidden)
        .map(|snapshot| layers::snapshot_name_key(image, &snapshot.name));
    let mut writes: Vec<Write> =
        going.iter().map(|snapshot| snapshot.key()).chain(names).map(|key| Write::Delete { key }).collect();
    let (key, snapshots) = (key_of(layers::LAYERS, image), (all.count() - going.len()) as u32);
    if is_gone && snapshots == 0 {
        writes.extend(
            [layers::LAYERS, layers::FLATTENING].map(|prefix| Write::Delete { key: key_of(prefix, image) }),
        );
    } else {
        writes.push(put(key.clone(), &Layers { snapshots, ..record.clone() }).ok()?);
    }
    Some(MetaRequest::Txn {
        compares: vec![Keys::of(mirror, std::slice::from_ref(&key)).unchanged(key)],
        writes,
    })
}

/// The next step that an image's options ask for.
fn follow(view: &View, mirror: &Mirror, options: &ImageOptions, wall_ms: u64) -> Option<MetaRequest> {
    let image = options.image;
    if view.is_gone(image) {
        return Some(MetaRequest::Txn {
            compares: Vec::new(),
            writes: vec![Write::Delete { key: key_of(layers::OPTIONS, image) }],
        });
    }
    if let Some(trashed) = &options.trashed {
        trashed.expires_ms.filter(|expires_ms| *expires_ms <= wall_ms)?;
        return images::remove(&Keys::of(mirror, &images::reads_remove(image)), image).ok();
    }
    // The longest period first: a short one may have something to do at every look.
    options.schedule.iter().rev().find_map(|(period_s, keep)| {
        let period = Period { seconds: *period_s, at_s: options.at_s.unwrap_or(0) };
        let own = view
            .layers()
            .snapshots_of(image)
            .rev()
            .filter(|snapshot| snapshot.period_s == Some(*period_s) && !snapshot.hidden);
        let surplus = own.clone().filter(|snapshot| !snapshot.protected).skip(*keep as usize);
        if let Some(surplus) = surplus.filter(|snapshot| !view.readers.hold(mirror, snapshot)).last() {
            let layer = surplus.lineage.layer;
            return snapshots::remove(&Keys::of(mirror, &snapshots::reads(image, layer)), image, layer).ok();
        }
        if own.take(1).any(|newest| period.begin_ms(newest.created_ms) == period.begin_ms(wall_ms)) {
            return None;
        }
        let new = [NewSnapshot { image, name: period.name(wall_ms), period_s: Some(*period_s) }];
        Some(snapshots::create(&Keys::of(mirror, &snapshots::reads_create(&new)), &new, wall_ms).ok()?.1)
    })
}
