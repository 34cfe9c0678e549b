//! `meta rebuild` in the cluster of `images`: the disks alone bring everything back.

use crate::{CONFIRM_LIMIT, MB, report};
use admin_reports::health::ClusterStatus;
use node::metadata_backup::FoundJournal;
use placement::layers::{ImageOptions, OPTIONS, key_of};
use std::ops::Range;
use support_os::deadline::Stopwatch;
use testbed_system::many_images::SNAPSHOTS;
use testbed_system::restoring::{confirm_within, lose_metadata, offline};
use testbed_system::{TestCluster, said, wait_until};
use wire::ImageId;
use wire::control::MetaReply;

/// Changes the labels of an image, and waits until the disks of these nodes have that. Returns the bytes of the last one's journal.
fn label(cluster: &TestCluster, image: ImageId, text: &str, nodes: Range<usize>) -> usize {
    let options =
        ImageOptions { image, labels: [("mark".into(), text.into())].into(), ..ImageOptions::default() };
    let write = meta::txn::put(key_of(OPTIONS, image), &options).unwrap();
    let MetaReply::Applied { revision } = cluster.admin().txn(Vec::new(), vec![write]).unwrap() else {
        panic!("the label is refused");
    };

    let mut bytes = 0;
    for disk in cluster.fleet.nodes[nodes].iter().flat_map(|node| &node.disks) {
        wait_until("the journal to have the label", || {
            let Some(journal) = FoundJournal::read(disk).unwrap().journal else { return false };
            bytes = journal.bytes();
            journal.state.revision >= revision
        });
    }
    bytes
}

/// The number in the plan's line about these things.
fn count_in(plan: &str, things: &str) -> usize {
    let count = |line: &str| line.trim().split_once(things)?.0.trim().parse().ok();
    plan.lines().find_map(count).unwrap_or_else(|| panic!("{plan}"))
}

/// Loses all voters' metadata, and rebuilds it on a host that has missed the last changes.
pub fn from_disks(cluster: &mut TestCluster, images: &[ImageId]) {
    let marked = *images.last().unwrap();
    report("the journal on a disk", label(cluster, marked, "first", 0..3) as f64 / MB, "MB");
    assert!(!cluster.run("status").contains("has no room"));

    cluster.fleet.stop(0).unwrap();
    cluster.run("image create last --pool p --size 1G");
    label(cluster, marked, "last", 1..3);
    let before = ClusterStatus::read(&mut cluster.admin()).unwrap().images;
    cluster.fleet.stop_all().unwrap();
    (0..3).for_each(|node| lose_metadata(cluster, node));

    let watch = Stopwatch::start();
    let rebuilt = offline(cluster, 0, &["rebuild", "--yes"]).output().unwrap();
    assert!(rebuilt.status.success(), "{}", said(&rebuilt));
    let plan = String::from_utf8(rebuilt.stdout).unwrap();
    assert!(!plan.contains("WARNING"), "{plan}");
    assert!(count_in(&plan, "snapshots") >= images.len() * SNAPSHOTS as usize, "{plan}");
    report("meta rebuild", watch.elapsed().as_secs_f64(), "s");

    cluster.fleet.start_all().unwrap();
    confirm_within(cluster, CONFIRM_LIMIT);
    assert_eq!(cluster.settle().images, before);
    report("meta rebuild, until it is confirmed", watch.elapsed().as_secs_f64(), "s");

    let mut admin = cluster.admin();
    let options: ImageOptions = admin.value(&key_of(OPTIONS, marked)).unwrap().unwrap();
    assert_eq!(options.labels["mark"], "last");
    for image in images {
        assert!(admin.layers(*image).unwrap().unwrap().snapshots >= SNAPSHOTS, "image {image}");
    }
}
