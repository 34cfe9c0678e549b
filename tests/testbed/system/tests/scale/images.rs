//! Three voters with the reference cluster's images, or `DRYSTONE_SCALE_IMAGES` of them.

use crate::{CONFIRM_LIMIT, MB, bytes_during, prepare, report, variable};
use admin_reports::health::ClusterStatus;
use drystone::OpenMode;
use placement::layers::{ImageOptions, OPTIONS, key_of};
use std::collections::BTreeMap;
use std::time::Duration;
use support_os::deadline::{Deadline, Stopwatch};
use support_os::procfs::{cpu_time, resident_bytes};
use testbed_system::clients::{Clients, verify};
use testbed_system::many_images::{self, DAY_S, SNAPSHOTS};
use testbed_system::restoring::{confirm_within, lose_metadata, offline};
use testbed_system::{DISK_BYTES, TestCluster, said, wait_until};
use wire::ImageId;

const IMAGES: u64 = 50_000;
const FEW_IMAGES: u64 = 100;
/// The size of the image that the guest writes.
const GUEST_BYTES: u64 = 16 << 20;
const MIDNIGHT_LIMIT: Duration = Duration::from_secs(600);
const VOTER_MEMORY_MAX: f64 = 600.0 * MB;
/// What the copies on the disks take to follow when all images have been made at once.
const COPYING: Duration = Duration::from_secs(10);
const CREATION_PAUSE: Duration = Duration::from_secs(2);
const CREATIONS: u32 = 10;
/// As many disks as a hypervisor has open.
const OPEN_IMAGES: usize = 90;

const COMMANDS: [&str; 8] = [
    "image create x --pool p --size 1G",
    "snap create x@s",
    "snap ls x",
    "image info x",
    "image clone x@s y",
    "image rm y --yes",
    "snap rm x@s --yes",
    "image rm x --yes",
];

/// The bytes of each command, and of the dearest open. Each is the least of three tries, since nodes also talk by themselves.
fn costs(cluster: &TestCluster, images: &[ImageId]) -> BTreeMap<&'static str, f64> {
    let mut costs = BTreeMap::new();
    let mut note = |what, bytes: f64| {
        let least = costs.entry(what).or_insert(bytes);
        *least = bytes.min(*least);
    };

    for _ in 0..3 {
        for command in COMMANDS {
            note(command, bytes_during(|| drop(cluster.run(command))));
        }
        note("status", bytes_during(|| drop(cluster.run("status"))));

        let client = cluster.client();
        let open = |image: &ImageId| client.open(&many_images::name(*image), OpenMode::ReadOnly).unwrap();
        let _others = Vec::from_iter(images[1..OPEN_IMAGES].iter().map(open));
        note("one more open", bytes_during(|| drop(open(&images[0]))));
    }
    costs
}

fn gauge(cluster: &TestCluster, node: usize, name: &str) -> f64 {
    let page = cluster.metrics(node);
    page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap()
}

/// The longest time by which a control core's tick was late since the last call, in milliseconds.
fn lag_ms(cluster: &TestCluster, nodes: impl Iterator<Item = usize>) -> f64 {
    let lags = nodes.map(|node| gauge(cluster, node, "drystone_control_loop_lag_seconds"));
    1e3 * lags.fold(0.0, f64::max)
}

fn report_voters(cluster: &TestCluster) {
    let pids = [0, 1, 2].map(|node| cluster.fleet.pid(node).unwrap());
    let cpu = || pids.map(|pid| cpu_time(pid).unwrap().own);

    std::thread::park_timeout(COPYING);
    lag_ms(cluster, 0..3);
    let before = cpu();
    let watch = Stopwatch::start();
    for number in 0..CREATIONS {
        cluster.run(&format!("image create new-{number} --pool p --size 1G"));
        std::thread::park_timeout(CREATION_PAUSE);
    }

    let most = cpu().into_iter().zip(before).map(|(now, before)| now - before).max().unwrap();
    report(
        "a voter's CPU while an image is made every 2 s",
        100.0 * most.div_duration_f64(watch.elapsed()),
        "%",
    );
    report("the longest delay of a control core meanwhile", lag_ms(cluster, 0..3), "ms");
}

/// Reports the resident memory of the largest voter, and returns it in bytes.
fn report_memory(cluster: &TestCluster, when: &str) -> f64 {
    let all = (0..3).map(|node| resident_bytes(cluster.fleet.pid(node).unwrap()).unwrap());
    let bytes = all.max().unwrap() as f64;
    report(&format!("a voter's memory {when}"), bytes / MB, "MB");
    bytes
}

/// Gives all images the schedule that has taken their snapshots. The last of those is yesterday's.
fn midnight(cluster: &TestCluster, images: &[ImageId]) {
    let mut admin = cluster.admin();
    let guests = Clients::start(&cluster.fleet.controls(), 1, GUEST_BYTES);
    guests.slow_down(20);
    guests.more(10);
    guests.slowest();

    let watch = Stopwatch::start();
    let guest_image = admin.image("i").unwrap().id;
    let schedules = images.iter().chain([&guest_image]).map(|&image| {
        let options =
            ImageOptions { image, schedule: [(DAY_S, SNAPSHOTS)].into(), ..ImageOptions::default() };
        meta::txn::put(key_of(OPTIONS, image), &options).unwrap()
    });
    many_images::commit(&mut admin, schedules);

    let deadline = Deadline::after(MIDNIGHT_LIMIT);
    for image in images.iter().step_by(images.len() / 20).chain(images.last()) {
        while admin.layers(*image).unwrap().unwrap().head.layer.0 == SNAPSHOTS {
            assert!(!deadline.passed(), "image {image} has no new snapshot");
            std::thread::park_timeout(Duration::from_millis(200));
        }
    }

    report("scheduled snapshots of all images", watch.elapsed().as_secs_f64(), "s");
    report("a guest's longest wait meanwhile", 1e3 * guests.slowest().as_secs_f64(), "ms");
    report("the longest delay of a control core meanwhile", lag_ms(cluster, 0..3), "ms");
    verify(cluster, &guests.finish());
}

fn replace_leader(cluster: &mut TestCluster) {
    let leader = (0..3).find(|node| gauge(cluster, *node, "drystone_raft_leader") > 0.0).unwrap();
    let watch = Stopwatch::start();
    cluster.fleet.kill(leader).unwrap();
    cluster.run("image create after --pool p --size 1G");
    report("the first change after the leader's death", watch.elapsed().as_secs_f64(), "s");

    let watch = Stopwatch::start();
    let others = || (0..3).filter(|node| *node != leader);
    lag_ms(cluster, others());
    lose_metadata(cluster, leader);
    cluster.start_node(leader);
    wait_until("the voter to be filled", || gauge(cluster, leader, "drystone_meta_used_ratio") > 0.0);
    cluster.settle();
    report("its replacement by a blank voter", watch.elapsed().as_secs_f64(), "s");
    report("the longest delay of the other control cores meanwhile", lag_ms(cluster, others()), "ms");
}

/// Loses all voters' metadata, and restores it from a file.
fn restore(cluster: &mut TestCluster, images: &[ImageId]) {
    let file = cluster.dir.path().join("backup.json");
    let file = file.to_str().unwrap();
    let watch = Stopwatch::start();
    cluster.ok(&["meta", "backup", file]);
    report("meta backup", watch.elapsed().as_secs_f64(), "s");

    let before = ClusterStatus::read(&mut cluster.admin()).unwrap().images;
    cluster.fleet.stop_all().unwrap();
    (0..3).for_each(|node| lose_metadata(cluster, node));

    let watch = Stopwatch::start();
    let restored = offline(cluster, 0, &["restore", file, "--yes"]).output().unwrap();
    assert!(restored.status.success(), "{}", said(&restored));
    cluster.fleet.start_all().unwrap();
    confirm_within(cluster, CONFIRM_LIMIT);
    assert_eq!(cluster.settle().images, before);
    report("meta restore, until it is confirmed", watch.elapsed().as_secs_f64(), "s");

    let newest = cluster.admin().layers(*images.last().unwrap()).unwrap().unwrap();
    assert!(newest.snapshots >= SNAPSHOTS, "{newest:?}");
}

#[test]
fn fifty_thousand_images_with_a_week_of_snapshots() {
    // This is the default, except on the tmpfs that tests use.
    let mut cluster = prepare(3, DISK_BYTES, "1GiB");
    cluster.fleet.start_all().unwrap();
    cluster.make_image(GUEST_BYTES);

    let mut images = many_images::add(&cluster, FEW_IMAGES);
    let few = costs(&cluster, &images);
    images.extend(many_images::add(&cluster, variable("IMAGES").unwrap_or(IMAGES) - FEW_IMAGES));
    cluster.settle();

    let many = costs(&cluster, &images);
    for (what, bytes) in &many {
        report(
            &format!("{what}: {:.0} KB, to that with {FEW_IMAGES} images", bytes / 1e3),
            bytes / few[what],
            "x",
        );
    }
    report("of the metadata is used", 100.0 * gauge(&cluster, 0, "drystone_meta_used_ratio"), "%");

    report_voters(&cluster);
    let memory = report_memory(&cluster, "with all images");
    crate::console::open(&cluster);
    midnight(&cluster, &images);
    report_memory(&cluster, "after their snapshots");
    replace_leader(&mut cluster);
    report_memory(&cluster, "after the replacement");
    restore(&mut cluster, &images);
    report_memory(&cluster, "after the restore");
    crate::rebuild::from_disks(&mut cluster, &images);

    assert!(memory < VOTER_MEMORY_MAX, "{memory}");
    assert!(many["status"] < MB, "{many:?}");
    // A commit's messages and the nodes' probes may fall into one try and not into another.
    assert!(many.iter().all(|(what, bytes)| *bytes < 2.0 * few[what] + 20e3), "{few:?} {many:?}");
}
