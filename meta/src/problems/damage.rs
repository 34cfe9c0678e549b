//! Data that cannot be read, and the images, snapshots and clones that it belongs to.

use super::{ImageProblem, Kind, LostRange};
use crate::txn::{last_word, pgs_of_image, quoted, some_of, with_ancestors};
use crate::view::View;
use placement::layers::{Lineage, Snapshot};
use placement::restored::Damage;
use placement::trouble::LostObject;
use std::collections::{BTreeMap, BTreeSet};
use wire::layers::blocks;
use wire::{BLOCK_BYTES, ImageId, Layer, OBJECT_BYTES, PgId, PoolId};

/// Images that nodes cannot serve for lack of a record.
pub(super) fn unreadable(view: &View) -> Vec<ImageProblem> {
    let unusable: BTreeSet<&ImageId> = view.layers().seen.values().flat_map(|seen| &seen.unusable).collect();
    let what = "cannot be read: a key below /layers/ or /snapshots/ is missing or damaged";
    let advice = "put it back from a metadata backup";
    let existing = unusable
        .into_iter()
        .filter(|image| view.image_records().get(image).is_some_and(|record| record.damaged.is_none()));
    existing.map(|image| ImageProblem::new(view, Kind::Unreadable, *image, what, advice.to_owned())).collect()
}

/// Images with lost blocks that somebody can still read. The others are being freed.
pub(super) fn lost_blocks(view: &View) -> Vec<ImageProblem> {
    let mut by_image: BTreeMap<ImageId, Vec<&LostObject>> = BTreeMap::new();
    for object in view.troubles().lost.values().flat_map(|lost| &lost.objects) {
        by_image.entry(object.image).or_default().push(object);
    }
    by_image.into_iter().filter_map(|(image, objects)| lost_in(view, image, &objects)).collect()
}

fn lost_in(view: &View, image: ImageId, objects: &[&LostObject]) -> Option<ImageProblem> {
    let (layers, exists) = (view.layers(), !view.is_gone(image));
    let reads = |lineage: &Lineage| objects.iter().any(|object| object.read_by(lineage) != 0);
    let head = layers.of(image).map(|record| record.head.clone()).unwrap_or_default();
    let is_in_head = exists && reads(&head);
    let all: Vec<&Snapshot> =
        layers.snapshots_of(image).filter(|snapshot| reads(&snapshot.lineage)).collect();
    let clones = descendants(view, image, &all.iter().map(|snapshot| snapshot.lineage.layer).collect());
    let visible = all.iter().filter(|snapshot| exists && !snapshot.hidden);
    let snapshots: Vec<String> = visible.map(|snapshot| snapshot.name.clone()).collect();
    if !is_in_head && snapshots.is_empty() && clones.is_empty() {
        return None;
    }

    let offsets_of = |object: &&LostObject| {
        let start = object.index.saturating_mul(OBJECT_BYTES as u64);
        blocks(object.blocks).map(move |block| start.saturating_add((block * BLOCK_BYTES) as u64))
    };
    let offsets = Vec::from_iter(objects.iter().flat_map(offsets_of).collect::<BTreeSet<u64>>());
    let ranges = ranges_of(&offsets);
    let name = super::name_of(view, image);
    let specs: Vec<String> = snapshots.iter().map(|snapshot| format!("{name}@{snapshot}")).collect();
    let (mut readers, mut advice) = (Vec::new(), Vec::new());
    if is_in_head {
        readers.push("the image".to_owned());
    }
    if let Some(newest) = specs.last() {
        readers.push(format!("snapshot(s) {}", some_of(&specs)));
        advice.push(format!(
            "a snapshot cannot be written and stays damaged until it is removed, but a clone of it can be repaired: \
             `drystone image clone {} NEW`",
            quoted(newest)
        ));
    }
    if !clones.is_empty() {
        readers.push(format!("clone(s) {} unless overwritten there", some_of(&clones)));
        advice.push("write the blocks again in each clone, then flatten it".to_owned());
    }
    if is_in_head {
        advice.insert(0, "write the blocks of the image again from a backup".to_owned());
    }
    let pool = view
        .image_records()
        .get(&image)
        .map(|record| record.pool)
        .or(layers.of(image).map(|record| record.pool));
    let is_coded = pool.is_some_and(|pool| view.scheme(pool).code().is_some());
    let records = || view.troubles().lost.iter().filter(|(pg, _)| Some(pg.pool) == pool);
    let own = || records().filter(|(_, lost)| lost.objects.iter().any(|object| object.image == image));
    let undecided = own().find(|(_, lost)| lost.undecided).map(|(pg, _)| pg);
    if let Some(pg) = undecided {
        advice.insert(
            0,
            format!(
                "objects with too few shards can be neither read nor written at all until the loss is accepted, which keeps what can \
                 be read of them: see `drystone pg accept {pg} --dry-run`"
            ),
        );
    }
    if own().any(|(pg, _)| has_absent_member(view, *pg)) {
        advice.insert(0, "first bring back any disk of the pool that is down".to_owned());
    }

    let has_unlisted = records().any(|(_, lost)| lost.more);
    let or_more = if has_unlisted { " or more" } else { "" };
    if is_in_head && undecided.is_none() && (has_unlisted || ranges.len() > 1) {
        advice.push(format!(
            "`drystone image export {} FILE --skip-lost` saves the rest and lists every range",
            quoted(&name)
        ));
    }
    let what = format!(
        "has {} block(s){or_more} of which {}, at byte {}: reading them fails in {}",
        offsets.len(),
        if is_coded { "too few shards are good" } else { "no copy is good" },
        some_of(&ranges),
        readers.join(", and in ")
    );
    let problem = ImageProblem::new(view, Kind::LostBlocks, image, &what, advice.join("; "));
    Some(ImageProblem { snapshots, clones, ranges, ..problem })
}

/// Whether a slice that has had a PG's data is down, and may come back.
fn has_absent_member(view: &View, pg: wire::PgId) -> bool {
    view.pgs().get(&pg).is_some_and(|entry| {
        let mut members = entry.record.in_sync.iter().chain(&entry.record.lapsed).chain(&entry.record.former);
        members.any(|slice| !view.serves(*slice) && crate::salvage::may_return(view, *slice))
    })
}

/// Joins blocks, given by their offsets in order.
fn ranges_of(offsets: &[u64]) -> Vec<LostRange> {
    let runs = offsets.chunk_by(|one, next| next - one == BLOCK_BYTES as u64);
    runs.filter_map(|run| Some(LostRange { offset: *run.first()?, length: (run.len() * BLOCK_BYTES) as u64 }))
        .collect()
}

/// The names of the images that descend from these snapshots of an image.
fn descendants(view: &View, image: ImageId, snapshots: &BTreeSet<Layer>) -> Vec<String> {
    let mut found = BTreeSet::new();
    // A parent is older than its clone, so one pass in order meets all generations.
    for record in view.layers().all().take_while(|_| !snapshots.is_empty()) {
        if record.parent.is_some_and(|parent| {
            parent.image == image && snapshots.contains(&parent.layer) || found.contains(&parent.image)
        }) {
            found.insert(record.image);
        }
    }
    found.iter().filter_map(|clone| Some(view.image_records().get(clone)?.name.clone())).collect()
}

/// The images that a restore could not bring back.
pub(super) fn damaged(view: &View) -> impl Iterator<Item = ImageProblem> {
    view.image_records().values().filter_map(|image| {
        let damage = image.damaged?;
        let visible = view.layers().snapshots_of(image.id).filter(|snapshot| !snapshot.hidden);
        let snapshots: Vec<String> = visible.map(|snapshot| snapshot.name.clone()).collect();
        let specs: Vec<String> = snapshots.iter().map(|name| format!("{}@{name}", image.name)).collect();
        let also = if specs.is_empty() { String::new() } else { format!(", nor can {}", some_of(&specs)) };
        let advice = match damage {
            Damage::Erased => "remove it, and import a backup of its data if it is still needed",
            Damage::NoParent | Damage::NoRecords => {
                "a metadata backup with its records may bring it back: see `drystone meta restore --help`; otherwise remove it"
            }
        };
        let what = format!("is damaged and cannot be read{also}: {damage}");
        Some(ImageProblem { snapshots, ..ImageProblem::new(view, Kind::Unreadable, image.id, &what, advice.to_owned()) })
    })
}

/// Clones that wait for another pool. That their own pool does not serve is said of the pool, and not of each image in it.
pub(super) fn unavailable_parents(view: &View) -> Vec<ImageProblem> {
    let down = super::work::down(view);
    let troubled: BTreeSet<PoolId> = down.iter().map(|pg| pg.pool).collect();
    if troubled.is_empty() {
        return Vec::new();
    }

    // Thousands of clones may have one parent, whose placement groups are computed once.
    let mut awaited: BTreeMap<(ImageId, u64), Vec<PgId>> = BTreeMap::new();
    let mut problems = Vec::new();
    for clone in view.image_records().values().filter(|image| !image.removing) {
        let ancestors = with_ancestors(view, clone.clone());
        for ancestor in ancestors.filter(|image| image.pool != clone.pool && troubled.contains(&image.pool)) {
            let pgs = awaited
                .entry((ancestor.id, ancestor.size_bytes))
                .or_insert_with(|| pgs_of_image(view, &ancestor).filter(|pg| down.contains(pg)).collect());
            if pgs.is_empty() {
                continue;
            }

            let what = format!(
                "inherits from image {}, whose placement group(s) {} do not serve: reads of what it inherits there wait",
                super::name_of(view, ancestor.id),
                some_of(pgs)
            );
            let advice = format!(
                "`drystone explain pg` says what they wait for; afterwards `drystone image flatten {}` makes it independent",
                last_word(&clone.name)
            );
            problems.push(ImageProblem::new(view, Kind::ParentUnavailable, clone.id, &what, advice));
            break;
        }
    }
    problems
}
