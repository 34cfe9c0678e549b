//! Discards free everything, and never use up the reserve of a full pool.

use demo::fleet::FleetPlan;
use drystone::{IoError, OpenMode, blocking};
use engine_control::txn::snapshots;
use placement::gaps::GAPS_KEPT;
use serde_json::json;
use testbed_system::trees::{BLOCK, MIB, becomes};
use testbed_system::{TestCluster, binary, pattern, temp_dir, use_short_leases, wait_until};

const OBJECT: usize = wire::OBJECT_BYTES;

/// The sum of a metric over three nodes.
fn total(cluster: &TestCluster, metric: &str) -> u64 {
    let pages: String = (0..3).map(|node| cluster.metrics(node)).collect();
    let lines = pages.lines().filter(|line| line.split(['{', ' ']).next() == Some(metric));
    let values: Vec<f64> = lines.map(|line| line.rsplit(' ').next().unwrap().parse().unwrap()).collect();
    assert!(!values.is_empty(), "no {metric}");
    values.iter().sum::<f64>() as u64
}

/// Whether it was done. The only other outcome is that there was no space.
fn had_room(result: Result<(), blocking::Error>) -> bool {
    assert!(matches!(result, Ok(()) | Err(blocking::Error::Io(IoError::NoSpace))), "{result:?}");
    result.is_ok()
}

fn first_block(image: &blocking::Image, at: usize) -> Vec<u8> {
    let mut block = vec![1; BLOCK];
    image.read_at(at as u64, &mut block).unwrap();
    block
}

#[test]
fn discards_of_clones_in_a_full_pool_are_refused_without_harm() {
    const OBJECTS: usize = 1024;
    let dir = temp_dir();
    let flags = ["--cores", "1", "--cpus", "none", "--meta-bytes", "16MiB"].map(str::to_owned).to_vec();
    let (binary, log) = (binary(), "info".into());
    let plan = FleetPlan {
        binary,
        dir: dir.path().into(),
        nodes: 3,
        // One tiny slice on each node fills quickly, and all of the pool with it.
        disks: 1,
        disk_bytes: 32 << 20,
        slices: 1,
        flags,
        log,
    };
    let mut cluster = TestCluster::planned(plan, dir);
    cluster.fleet.start_all().unwrap();
    cluster.make_image(64 << 20);
    cluster.run(&format!("image create gold -p p -s {}", OBJECTS * OBJECT));
    let client = cluster.client();
    let open = |name: &str| client.open(name, OpenMode::ReadWrite).unwrap();
    let (gold, plain, data) = (open("gold"), open("i"), pattern(1, OBJECT));
    (0..OBJECTS).for_each(|nth| gold.write_at((nth * OBJECT) as u64, &data[..BLOCK]).unwrap());
    cluster.run("snap create gold@s");
    let clone = |nth| {
        cluster.run(&format!("image clone gold@s c{nth}"));
        open(&format!("c{nth}"))
    };
    let clones: Vec<_> = (0..8).map(clone).collect();
    let written = (0..512).take_while(|nth| had_room(plain.write_at((nth * OBJECT) as u64, &data))).count();
    assert!((128..256).contains(&written), "{written} objects fit");

    let trim = |clone: &blocking::Image| {
        (0..OBJECTS * OBJECT)
            .step_by(16 * MIB)
            .filter(|at| !had_room(clone.discard(*at as u64, 16 << 20)))
            .count()
    };
    assert!(clones.iter().map(trim).sum::<usize>() > 0, "all whiteouts fit");
    let last = &clones[7];
    for at in (0..OBJECTS * OBJECT).step_by(32 * OBJECT) {
        let before = first_block(last, at);
        let expected =
            if had_room(last.write_zeroes(at as u64, BLOCK as u64)) { vec![0; BLOCK] } else { before };
        assert!(first_block(last, at) == expected, "at {at}");
    }
    assert_eq!(total(&cluster, "drystone_out_of_sync_total"), 0);

    plain.write_at(0, &pattern(2, OBJECT)).unwrap();
    plain.discard(0, 16 << 20).unwrap();
    wait_until("room for the whiteouts", || trim(last) == 0);
    assert!(cluster.export("c7").iter().all(|byte| *byte == 0));
    assert_eq!(total(&cluster, "drystone_out_of_sync_total"), 0);
}

#[test]
fn objects_go_however_they_are_emptied() {
    let cluster = TestCluster::with_image(3, 2 << 20);
    let client = cluster.client();
    let open = |name: &str| client.open(name, OpenMode::ReadWrite).unwrap();
    let objects_become = |count: u64| {
        becomes("copies of objects", &json!(3 * count), || json!(total(&cluster, "drystone_slice_objects")))
    };
    let (image, data, mib) = (open("i"), pattern(1, MIB), MIB as u64);
    image.write_at(0, &data).unwrap();
    objects_become(8);
    let object = OBJECT as u64;
    (0..object).step_by(512).for_each(|at| image.discard(at, 512).unwrap());
    (object..2 * object).step_by(BLOCK).for_each(|at| image.discard(at, BLOCK as u64).unwrap());
    image.write_zeroes(2 * object, object).unwrap();
    image.discard(3 * object, mib).unwrap();
    objects_become(0);

    // Above a snapshot, whiteouts stay only where it has data.
    image.write_at(0, &data).unwrap();
    cluster.run("snap create i@s");
    cluster.run("image clone i@s c");
    image.write_at(mib, &data).unwrap();
    open("c").write_at(mib, &data).unwrap();
    objects_become(24);
    [&image, &open("c")].iter().for_each(|image| image.discard(0, 2 * mib).unwrap());
    cluster.run("image flatten c --wait");
    objects_become(16);
    assert!(cluster.export("i@s")[..MIB] == data);
    cluster.run("snap rm i@s");
    objects_become(0);
    assert!(["i", "c"].iter().all(|name| cluster.export(name) == vec![0; 2 * MIB]));
}

#[test]
fn rollbacks_stop_counting_when_no_disk_has_what_they_cut_out() {
    use_short_leases();
    let mut cluster = TestCluster::with_image(3, 1 << 20);
    let (mut admin, client) = (cluster.admin(), cluster.client());
    let image = client.open("i", OpenMode::ReadWrite).unwrap();
    let (id, mut expected, mut round) = (image.id().unwrap(), vec![0; MIB], 0);
    // One block is kept and one is rolled back; how many gaps there are then.
    let mut roll_back = || {
        round += 1;
        let (at, kept) = (round % 128 * 2 * BLOCK, pattern(round as u64, BLOCK));
        image.write_at(at as u64, &kept).unwrap();
        expected[at..at + BLOCK].copy_from_slice(&kept);
        let snapshot = admin.take_snapshots(&[(id, "s")]).unwrap().remove(0);
        image.write_at((at + BLOCK) as u64, &kept).unwrap();
        let layer = snapshot.lineage.layer;
        let reads = snapshots::reads(id, layer);
        admin.apply("the image", &reads, |keys| snapshots::roll_back(keys, id, layer)).unwrap();
        admin.settle(admin.committed()).unwrap();
        admin.remove_snapshot(&snapshot).unwrap();
        admin.layers(id).unwrap().unwrap().head.gaps.len()
    };
    (1..GAPS_KEPT).for_each(|count| assert_eq!(roll_back(), count));
    cluster.fleet.stop(2).unwrap();
    for count in GAPS_KEPT..GAPS_KEPT + 10 {
        assert_eq!(roll_back(), count, "a disk is away");
    }
    cluster.start_node(2);
    cluster.settle();
    wait_until("the gaps to go", || roll_back() < GAPS_KEPT);
    assert!(cluster.export("i") == expected);
    cluster.fleet.stop(0).unwrap();
    assert!(cluster.export("i") == expected);
}
