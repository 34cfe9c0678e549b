//! A state of the metadata as the contents of a catalogue, whose room is bounded.
//!
//! Left out is what follows from the slices (placement groups but for their absentees, dates of scrubs), the keys of names,
//! which repeat the records, and the audit log. What is left is compressed: some 15,000 images with ordinary names fit. Beyond that
//! snapshots are left out, then labels, then the newest images; the journal and the files in the node's directory have all of them.

use super::{Backup, Journal, LEFT_OUT, spares, without};
use consensus::GROUP_KEY;
use engine_store::CATALOG_BYTES_MAX;
use meta::rights::image_of_key;
use placement::restored::CopyGaps;
use placement::{key, layers};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use wire::ImageId;

/// What a rebuild cannot do without, images apart.
const NEEDED: [&str; 10] = [
    meta::txn::disks::LOSSES,
    placement::access::ACCESS,
    placement::layout::LAYOUT,
    key::CLUSTER,
    GROUP_KEY,
    key::NEXT_ID,
    placement::skips::SKIPS,
    key::POOLS,
    key::NODES,
    key::DISKS,
];
/// Absent copies may take an eighth of the bytes from snapshots and images. That is enough for over a thousand placement groups.
const ABSENCES_SHARE: usize = 8;
/// Bytes of images' records that are tried for a catalogue. No more fit, even when most snapshots are left out.
const IMAGE_BYTES_MAX: usize = 16 << 20;
/// Largest text that is unpacked: far more than the metadata store can hold.
const TEXT_BYTES_MAX: usize = 1 << 30;
/// How hard to compress: what makes it smaller costs more than it is worth.
const LEVEL: u8 = 6;

/// A backup as a catalogue has it.
pub(crate) struct PackedCatalogue {
    pub bytes: Arc<[u8]>,
    /// What did not fit.
    pub gaps: Option<CopyGaps>,
    /// Whether everything has fitted, the absent copies included.
    pub is_whole: bool,
}

/// The part that disks are to remember, packed so that it fits. The number of images that did not is in it.
pub fn pack(backup: &Backup) -> Vec<u8> {
    pack_part(backup.clone(), CATALOG_BYTES_MAX).0
}

pub(crate) fn pack_catalogue(backup: Backup, bytes_max: usize) -> PackedCatalogue {
    let has_all_images = backup.left_out == 0;
    let (packed, is_whole) = pack_part(backup, bytes_max);
    let is_whole = is_whole && has_all_images;

    let gaps = (!is_whole).then(|| unpack(&packed)?.gaps()).flatten();
    PackedCatalogue { is_whole, gaps, bytes: packed.into() }
}

/// A journal's state without the newest images, for which a catalogue would have no room anyway.
pub(crate) fn first_images(journal: &Journal) -> Option<Backup> {
    let is_needed = |name: &str| !name.starts_with(layers::SNAPSHOT_NAMES);
    let image_in = |name: &str| image_of_key(name).or_else(|| image_of(name));

    // A record that has changed counts several times.
    let mut bytes: BTreeMap<ImageId, usize> = BTreeMap::new();
    let mut images = BTreeSet::new();
    journal.replay(|name, value| {
        let Some(image) = image_in(name).filter(|_| is_needed(name)) else { return };
        *bytes.entry(image).or_default() += name.len() + value.map_or(0, str::len);
        match value {
            _ if !name.starts_with(key::IMAGES) => {}
            Some(_) => drop(images.insert(image)),
            None => drop(images.remove(&image)),
        }
    })?;

    let mut sum = 0;
    let end = images.iter().find(|image| {
        sum += bytes.get(image).copied().unwrap_or_default();
        sum > IMAGE_BYTES_MAX
    });
    let is_late = |image: Option<ImageId>| image.zip(end).is_some_and(|(image, end)| image >= *end);

    let mut backup = journal.unpack(|name| is_needed(name) && !is_late(image_in(name)))?;
    backup.keys.retain(|name, value| !(name.starts_with(key::IMAGE_NAMES) && is_late(value.parse().ok())));
    backup.left_out = end.map_or(0, |end| images.range(end..).count() as u64);
    Some(backup)
}

/// Also says whether everything has fitted.
fn pack_part(backup: Backup, bytes_max: usize) -> (Vec<u8>, bool) {
    let (mut part, absences) = backup.into_catalogue();
    let with_absences = (!absences.is_empty()).then(|| {
        let mut with_absences = part.clone();
        with_absences.keys.extend(absences.clone());
        with_absences
    });
    let whole = compress(with_absences.as_ref().unwrap_or(&part));
    if whole.len() <= bytes_max {
        return (whole, true);
    }

    match with_absences {
        Some(with_absences) if whole.len() <= compress(&part).len() + bytes_max / ABSENCES_SHARE => {
            part = with_absences
        }
        Some(_) => part.note_omitted(&absences),
        None => {}
    }
    (pack_less(part, bytes_max), false)
}

/// Leaves out as much as it takes.
fn pack_less(mut part: Backup, bytes_max: usize) -> Vec<u8> {
    let spares = spares(&part);
    if let Some(packed) = fit(spares.len(), bytes_max, |keep| without(&part, spares.split_at(keep).1)) {
        return packed;
    }

    part = without(&part, &spares);
    let images: Vec<ImageId> = part
        .keys
        .keys()
        .filter(|name| name.starts_with(key::IMAGES))
        .filter_map(|name| image_of(name))
        .collect();
    let with_images = |keep: usize| {
        let mut less = Backup { left_out: part.left_out + (images.len() - keep) as u64, ..part.clone() };
        less.keys
            .retain(|name, _| image_of(name).zip(images.get(keep)).is_none_or(|(image, end)| image < *end));
        less
    };
    fit(images.len(), bytes_max, with_images).unwrap_or_else(|| {
        // Only keys of a person's own can take so much: none of them is needed for a rebuild.
        let mut least = with_images(0);
        least.keys.retain(|name, _| NEEDED.iter().any(|prefix| name.starts_with(prefix)));
        compress(&least)
    })
}

/// The image that a key is about.
fn image_of(name: &str) -> Option<ImageId> {
    let prefixes = [
        key::IMAGES,
        layers::LAYERS,
        layers::SNAPSHOTS,
        layers::FLATTENING,
        LEFT_OUT,
        meta::backup::REPLICAS,
    ];
    prefixes.iter().find_map(|prefix| name.strip_prefix(prefix))?.split('/').next()?.parse().ok()
}

fn compress(backup: &Backup) -> Vec<u8> {
    miniz_oxide::deflate::compress_to_vec(backup.encode().as_bytes(), LEVEL)
}

/// Packs a backup with nearly as many of `count` things as fit; `None` if it is too large without any.
fn fit(mut count: usize, bytes_max: usize, with: impl Fn(usize) -> Backup) -> Option<Vec<u8>> {
    let least = compress(&with(0)).len();
    let room = bytes_max.checked_sub(least)?;
    loop {
        let packed = compress(&with(count));
        if packed.len() <= bytes_max {
            return Some(packed);
        }
        // A little less than the share that would just fit: names compress unevenly.
        count = count * (room - room / 32) / (packed.len() - least);
    }
}

/// What `pack` has made; `None` for anything else.
pub fn unpack(packed: &[u8]) -> Option<Backup> {
    let text = miniz_oxide::inflate::decompress_to_vec_with_limit(packed, TEXT_BYTES_MAX).ok()?;
    Backup::decode(&String::from_utf8(text).ok()?).ok()
}

#[cfg(test)]
pub(crate) mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;
    use crate::restored::{JournalBuilder, OmittedRecords, restore};
    use consensus::Group;
    use placement::layers::{Layers, Lineage, Parent, Snapshot, key_of};
    use placement::restored;
    use wire::{ClusterId, GroupId, Layer, PoolId, Revision};

    fn text(value: &impl serde::Serialize) -> String {
        serde_json::to_string(value).unwrap()
    }

    pub fn sample() -> Backup {
        let keys = [
            ("/cluster", r#"{"created_ms":5,"id":"00000000000000000000000000000007"}"#),
            ("/group", r#"{"identity":"0000000000000000000000000000001f","succeeds":[]}"#),
            ("/notes/a", r#""two\nlines""#),
        ];
        Backup {
            cluster: ClusterId(7),
            group: Some(Group::new(GroupId(0x1f))),
            revision: Revision(44),
            at_ms: 1_766_318_121_000,
            left_out: 0,
            keys: keys.into_iter().map(|(key, value)| (key.into(), value.into())).collect(),
        }
    }

    pub fn with_images(count: u64) -> Backup {
        let mut backup = sample();
        backup.keys.insert(key::NEXT_ID.into(), format!(r#"{{"pool":5,"image":{}}}"#, count + 1));
        for id in 1..=count {
            // Sizes and dates differ from image to image, names have a pattern: as in life.
            let size = (id * 7919 % 4096 + 1) << 28;
            let made = 1_700_000_000_000 + id * 86_413_577;
            let value = format!(
                r#"{{"created_ms":{made},"id":{id},"name":"vm-{:05}-disk{}","pool":{},"removing":false,"size_bytes":{size}}}"#,
                id * 7 % 99_991,
                id % 3,
                id % 4 + 1
            );
            backup.keys.insert(format!("{}{id:020}", key::IMAGES), value);
        }
        backup.keys.insert("/pg/0000000001/00000000".into(), "{}".into());
        backup.keys.insert("/log/1".into(), "{}".into());
        backup
    }

    #[test]
    fn disks_remember_what_slices_do_not_say() {
        let found = unpack(&pack(&with_images(100))).unwrap();
        assert_eq!((found.keys.len(), found.left_out), (104, 0));
        assert!(!found.keys.contains_key("/pg/0000000001/00000000") && !found.keys.contains_key("/log/1"));
        assert_eq!(unpack(b"something else"), None);
    }

    #[test]
    fn beyond_the_bound_the_newest_images_are_left_out_and_counted() {
        let whole = unpack(&pack(&with_images(15_000))).unwrap();
        assert_eq!(whole.left_out, 0, "as many as the documentation promises");
        let packed = pack(&with_images(60_000));
        assert!(packed.len() <= CATALOG_BYTES_MAX);
        let found = unpack(&packed).unwrap();
        let kept = found.keys.keys().filter(|key| key.starts_with(key::IMAGES)).count() as u64;
        assert_eq!(kept + found.left_out, 60_000);
        assert!(kept > 15_000, "{kept}");

        let expected = CopyGaps { records: 0, images: found.left_out, first_image: Some(ImageId(kept + 1)) };
        assert_eq!((found.gaps(), whole.gaps()), (Some(expected), None));
        assert!(found.keys.contains_key(&format!("{}{:020}", key::IMAGES, 1)));
    }

    #[test]
    fn only_the_first_images_of_a_large_journal_are_unpacked() {
        use crate::restored::copies::{CopyPart, PartKind};
        use wire::control::{Change, KeyValue};

        let mut keys = with_images(10).keys;
        for image in (1..=10).map(ImageId) {
            keys.insert(key::image_name(&format!("n{image}")), text(&image));
            keys.insert(key_of(layers::OPTIONS, image), "1".repeat(IMAGE_BYTES_MAX / 4));
        }
        let put = |(key, value)| Change::Put(KeyValue { key, value, mod_revision: Revision(1), lease: None });
        let removal = Change::Delete { key: key::image(ImageId(9)) };

        let mut builder = JournalBuilder::default();
        builder.push(&CopyPart { kind: PartKind::NewBase, changes: keys.into_iter().map(put).collect() }, 0);
        let end = CopyPart { kind: PartKind::BaseComplete(Revision(2)), changes: vec![removal] };
        let first = first_images(&builder.push(&end, 0).unwrap()).unwrap();

        assert_eq!(first.gaps(), Some(CopyGaps { records: 0, images: 6, first_image: Some(ImageId(4)) }));
        for table in [key::IMAGES, key::IMAGE_NAMES, layers::OPTIONS] {
            assert_eq!(first.below(table).count(), 3, "{table}");
        }
    }

    /// A full catalogue of a cluster with 600 slices, in which each of these PGs of pool 1 has an absentee.
    fn rebuilt_with_absentees(pgs: u32) -> Backup {
        let mut backup = with_images(20_000);
        for index in 0..pgs {
            let slice = |nth: u32| {
                let number = wire::block_crc(text(&[index, nth]).as_bytes()) % 600;
                u64::from(number).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 11
            };
            let record = serde_json::json!({
                "epoch": index % 97 + 1, "target": [], "acting": [], "in_sync": [slice(0), slice(1)],
                "absentees": [{"slice": slice(2), "unpurged": index % 97}],
            });
            backup.keys.insert(key::pg(wire::PgId { pool: PoolId(1), index }), text(&record));
        }

        let disks = unpack(&pack(&backup));
        let state = restore(GroupId(5), None, disks.as_ref(), &BTreeSet::new(), String::new(), 7).unwrap();
        Backup { keys: state.keys.into_iter().collect(), ..backup }
    }

    #[test]
    fn a_rebuild_knows_the_absent_copies_or_doubts_the_images_of_their_pools() {
        for (pgs, known) in [(1_200, 1_200), (4_096, 0)] {
            let state = rebuilt_with_absentees(pgs);
            assert_eq!(state.below(placement::late::LATE).count(), known);

            let doubts = state.get::<restored::Restored>(restored::RESTORED).unwrap().doubts;
            assert_eq!(doubts.is_empty(), known > 0);
            assert!(doubts.keys().all(|image| image.0.is_multiple_of(4)), "only those of pool 1");
        }
    }

    const GOLDEN: ImageId = ImageId(1);

    /// Image 2 is a clone of the first snapshot of image 1.
    fn state(revision: u64, images: u64, snapshots: impl Iterator<Item = u32>) -> Backup {
        let mut backup = Backup { revision: Revision(revision), ..with_images(images) };
        let lineage = |layer| Lineage { layer: Layer(layer), gaps: Vec::new() };
        for layer in snapshots {
            let name =
                format!("{:032x}", u128::from(layer).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835));
            let snapshot = Snapshot {
                image: GOLDEN,
                lineage: lineage(layer),
                name,
                created_ms: layer.into(),
                ..Snapshot::default()
            };
            backup.keys.insert(layers::snapshot_name_key(GOLDEN, &snapshot.name), text(&layer));
            backup.keys.insert(snapshot.key(), text(&snapshot));
        }
        let parent =
            Parent { pool: PoolId(1), names_pool: None, image: GOLDEN, layer: Layer(0), size_bytes: 4096 };
        for (image, parent) in [(GOLDEN, None), (ImageId(2), Some(parent))] {
            let record = Layers { image, parent, head: lineage(20_000), ..Layers::default() };
            backup.keys.insert(key_of(layers::LAYERS, image), text(&record));
        }
        backup
    }

    /// The restored state, the layers of its snapshots, and the warning.
    fn restored(base: &Backup, newer: Option<&Backup>) -> (Backup, Vec<u32>, Option<String>) {
        let outcome = restore(GroupId(5), Some(base), newer, &BTreeSet::new(), String::new(), 7).unwrap();
        let state =
            Backup { revision: outcome.revision, keys: outcome.keys.into_iter().collect(), ..base.clone() };
        let found: Vec<u32> = state
            .all::<Snapshot>(layers::SNAPSHOTS)
            .iter()
            .map(|snapshot| snapshot.lineage.layer.0)
            .collect();
        assert!(BTreeSet::<u32>::from_iter(state.all(layers::SNAPSHOT_NAMES)).iter().eq(&found));
        assert_eq!(state.all::<Layers>(layers::LAYERS)[0].snapshots as usize, found.len());
        (state, found, OmittedRecords::warning(&outcome.left_out))
    }

    #[test]
    fn a_removed_snapshot_does_not_come_back_from_an_older_file() {
        let disks = unpack(&pack(&state(20, 2, [0, 2, 3].into_iter()))).unwrap();
        let (_, found, warning) = restored(&state(10, 2, 0..3), Some(&disks));
        assert_eq!((found, warning), (vec![0, 2, 3], None));
    }

    #[test]
    fn snapshots_give_way_to_images_and_a_file_brings_them_back() {
        let wanted = (0..10_000).filter(|layer| *layer != 7);
        let packed = pack(&state(20, 15_000, wanted.clone()));
        assert!(packed.len() <= CATALOG_BYTES_MAX);
        let (rebuilt, found, warning) = restored(&unpack(&packed).unwrap(), None);
        assert_eq!(rebuilt.all::<placement::Image>(key::IMAGES).len(), 15_000);
        assert!(
            found[0] == 0 && found[1] > 7 && found.ends_with(&[9_998, 9_999]),
            "the parent and the newest stay"
        );
        assert!(warning.unwrap().contains(&format!(" {} snapshots", 9_999 - found.len())));

        let (_, found, warning) = restored(&state(10, 2, 0..10_000), unpack(&pack(&rebuilt)).as_ref());
        assert!(found.into_iter().eq(wanted) && warning.is_none());
    }
}
