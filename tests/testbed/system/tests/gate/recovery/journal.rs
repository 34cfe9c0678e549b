//! The disks' journals have all of the metadata, also where it has outgrown their catalogues.

use engine_store::SliceSuper;
use engine_store::superblock::FIRST_SLICE_BYTES;
use node::metadata_backup::{Backup, FoundJournal, read_catalogue, read_disk};
use placement::key;
use placement::layers::{ImageOptions, LAYERS, OPTIONS, SNAPSHOTS, key_of};
use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;
use std::path::Path;
use testbed_system::restoring::*;
use testbed_system::{TestCluster, many_images, pattern, use_one_disk, use_short_leases, wait_until};
use wire::{BLOCK_BYTES, ImageId};

/// Their labels do not compress, so that these few overflow a catalogue as thousands of images would.
const IMAGES: u64 = 24;
const LABEL_BYTES: usize = 32 << 10;

fn outgrow_catalogues(cluster: &TestCluster) -> Vec<ImageId> {
    let images = many_images::add(cluster, IMAGES);
    let mut admin = cluster.admin();
    for &image in &images {
        let label =
            String::from_iter(pattern(image.0, LABEL_BYTES).iter().map(|byte| char::from(35 + byte % 56)));
        let options = ImageOptions { image, labels: [("a".into(), label)].into(), ..ImageOptions::default() };
        many_images::commit(&mut admin, [meta::txn::put(key_of(OPTIONS, image), &options).unwrap()]);
    }
    images
}

fn records(cluster: &TestCluster) -> BTreeSet<(String, String)> {
    let backup = Backup::decode(&cluster.ok(&["meta", "backup", "-"])).unwrap();
    let is_record =
        |name: &str| [key::IMAGES, LAYERS, SNAPSHOTS, OPTIONS].iter().any(|table| name.starts_with(table));
    backup.keys.into_iter().filter(|(name, _)| is_record(name)).collect()
}

fn journal_bytes(disk: &Path) -> usize {
    FoundJournal::read(disk).unwrap().journal.map_or(0, |journal| journal.bytes())
}

/// Destroys the first block of the journal of a stopped node's disk.
fn damage_journal(disk: &Path) {
    let file = std::fs::File::options().read(true).write(true).open(disk).unwrap();
    let offset_of = |block: u64| FIRST_SLICE_BYTES + block * BLOCK_BYTES as u64;
    let mut superblock = [0; BLOCK_BYTES];
    file.read_exact_at(&mut superblock, offset_of(0)).unwrap();

    let map = SliceSuper::decode(&superblock).unwrap().journal.addresses()[0];
    let mut first = [0; 8];
    file.read_exact_at(&mut first, offset_of(map)).unwrap();
    file.write_all_at(&[0; BLOCK_BYTES], offset_of(u64::from_le_bytes(first))).unwrap();
}

#[test]
fn a_small_cluster_has_a_journal_and_a_catalogue_of_every_change() {
    use_short_leases();
    let cluster = TestCluster::with_image(1, 1 << 20);

    // The second change comes when the keeper knows that the disk has a journal.
    for (old, new) in [("i", "renamed-once"), ("renamed-once", "renamed-twice")] {
        cluster.run(&format!("image rename {old} {new}"));
        let has_name = |backup: Backup| backup.below(key::IMAGES).any(|(_, record)| record.contains(new));
        for disk in &cluster.fleet.nodes[0].disks {
            wait_until("the journal to have the name", || {
                let journal = FoundJournal::read(disk).unwrap().journal;
                journal.and_then(|journal| journal.catalogue()).is_some_and(has_name)
            });
            wait_until("the catalogue to have the name", || {
                read_catalogue(disk).unwrap().is_some_and(has_name)
            });
        }
    }
}

#[test]
fn a_rebuild_brings_back_what_no_catalogue_has_room_for() {
    use_short_leases();
    let mut cluster = TestCluster::with_image(3, 1 << 20);
    let mut contents = Contents::new();
    fill(&cluster, &mut contents, "i", 1 << 20);
    let images = outgrow_catalogues(&cluster);
    wait_for_catalogues(&cluster);

    // The host that rebuilds misses more changes than one transaction takes, and only the others' journals have them.
    cluster.fleet.stop(0).unwrap();
    cluster.run("image create late --pool p --size 1M");
    many_images::add(&cluster, 4 * IMAGES);
    let first = many_images::name(images[0]);
    cluster.run(&format!("snap create {first}@late"));
    cluster.run(&format!("image rm {} --yes", many_images::name(images[1])));
    wait_until("the leader to remove its layers", || {
        cluster.admin().range(&key_of(LAYERS, images[1])).unwrap().is_empty()
    });
    wait_for_catalogues_of(&cluster, 1..3);
    let before = records(&cluster);
    assert!(!cluster.run("status").contains("has no room"));
    (1..3).for_each(|node| cluster.fleet.kill(node).unwrap());
    (0..3).for_each(|node| lose_metadata(&cluster, node));

    let plan = revive(&cluster, 0, &["rebuild"]);
    let snapshots = IMAGES * u64::from(many_images::SNAPSHOTS);
    assert!(plan.contains(&format!(" {snapshots} snapshots")) && !plan.contains("WARNING"), "{plan}");
    cluster.fleet.start_all().unwrap();
    confirm(&cluster);
    let after = records(&cluster);
    let different =
        Vec::from_iter(before.symmetric_difference(&after).map(|(key, value)| format!("{key} {value:.300}")));
    assert!(different.is_empty(), "{different:#?}");
    compare(&cluster, &contents);
}

#[test]
fn a_change_extends_the_journal_and_a_plan_names_its_damage() {
    use_short_leases();
    use_one_disk("a rebuild would take the whole journal of another disk");
    let mut cluster = TestCluster::with_image(1, 1 << 20);
    let disk = cluster.only_disk(0).to_owned();
    outgrow_catalogues(&cluster);

    // A start writes a new base, and a catalogue of the same state.
    cluster.fleet.stop_all().unwrap();
    let stopped_ms = support_os::deadline::wall_ms();
    cluster.fleet.start_all().unwrap();
    cluster.settle();
    wait_until("a new base and catalogue", || {
        let journal = FoundJournal::read(&disk).unwrap().journal;
        let catalogue = read_catalogue(&disk).unwrap();
        journal.is_some_and(|journal| journal.state.at_ms > stopped_ms)
            && catalogue.is_some_and(|catalogue| catalogue.at_ms > stopped_ms)
    });

    let before = journal_bytes(&disk);
    cluster.run("image rename i renamed");
    let has_name = |backup: Backup| backup.below(key::IMAGES).any(|(_, record)| record.contains("renamed"));
    wait_until("the journal to have the name", || read_disk(&disk).unwrap().is_some_and(has_name));
    cluster.fleet.stop_all().unwrap();

    let growth = journal_bytes(&disk) - before;
    assert!(growth > 0 && growth < before / 16, "{before} bytes and {growth} more");
    let catalogue = read_catalogue(&disk).unwrap().unwrap();
    assert!(catalogue.gaps().is_some());

    damage_journal(&disk);
    lose_metadata(&cluster, 0);
    let plan = revive(&cluster, 0, &["rebuild"]);
    assert!(plan.contains("whose journal is damaged") && plan.contains("WARNING"), "{plan}");
}
