//! What the holes of a large image cost, in requests to the nodes.

use admin_cluster::context::{Bar, Unattended};
use admin_cluster::data::source::ExportSource;
use admin_cluster::data::transfer::{self, OnLost, Sink, TransferOptions};
use admin_cluster::operation::Operation;
use admin_transfer::operations::export::Export;
use drystone::OpenMode;
use serde_json::{Value, json};
use std::fs::File;
use std::os::unix::fs::FileExt;
use support_os::Stop;
use testbed_system::damage::spoil;
use testbed_system::nbd::{Attached, run};
use testbed_system::sending::script;
use testbed_system::trees::{BLOCK, MIB};
use testbed_system::{TestCluster, pattern, wait_until};

/// The requests of one class that the only node has answered while `work` ran.
fn requests(cluster: &TestCluster, class: &str, work: impl FnOnce()) -> usize {
    let label = format!("op=\"{class}\"");
    let count = || -> usize {
        let page = cluster.metrics(0);
        let series = page
            .lines()
            .filter(|line| line.starts_with("drystone_operations_total") && line.contains(&label));
        series.map(|line| line.rsplit(' ').next().unwrap().parse::<usize>().unwrap()).sum()
    };

    let before = count();
    work();
    count() - before
}

/// Writes a block at each offset, to an image and to its model.
fn scatter(cluster: &TestCluster, name: &str, model: &mut [u8], offsets: &[usize]) {
    let image = cluster.client().open(name, OpenMode::ReadWrite).unwrap();
    for &at in offsets {
        let block = pattern((at + name.len()) as u64, BLOCK);
        image.write_at(at as u64, &block).unwrap();
        model[at..at + BLOCK].copy_from_slice(&block);
    }
}

#[test]
fn a_raw_export_reads_only_the_objects_with_data() {
    const SIZE: usize = 80 * MIB;
    let cluster = &TestCluster::with_image(1, SIZE as u64);
    let exports_as = |name: &str, model: &[u8], reads_max: usize| {
        let reads = requests(cluster, "read", || assert!(cluster.export(name) == model, "{name}"));
        assert!(reads <= reads_max, "{name} took {reads} reads");
    };

    // The last block is always read. A clone's read may take a second request, to its parent.
    let mut parent = vec![0; SIZE];
    scatter(cluster, "i", &mut parent, &[BLOCK, 5 * BLOCK, 9 * MIB - BLOCK, 9 * MIB, 70 * MIB]);
    exports_as("i", &parent, 4 + 1);

    script(cluster, "snap create i@s; image clone i@s clone");
    let mut clone = parent.clone();
    scatter(cluster, "clone", &mut clone, &[3 * BLOCK, 40 * MIB, SIZE - BLOCK]);
    cluster
        .client()
        .open("clone", OpenMode::ReadWrite)
        .unwrap()
        .discard(70 * MIB as u64, BLOCK as u64)
        .unwrap();
    clone[70 * MIB..][..BLOCK].fill(0);
    cluster.write("i", 20 * MIB, &pattern(1, BLOCK));
    exports_as("i@s", &parent, 4 + 1);
    exports_as("clone", &clone, 2 * (4 + 1));

    let file = cluster.dir.path().join("raw");
    let export = Export {
        name: "clone".into(),
        target: Some(file.clone()),
        stream: false,
        since: None,
        resume: None,
        force: false,
        skip_lost: false,
        depth: 4,
    };
    let mut admin = cluster.admin();
    admin.window_objects = 2;
    export.run(&mut admin, &Unattended).unwrap();
    assert!(std::fs::read(&file).unwrap() == clone, "in small windows");
}

#[test]
#[allow(clippy::disallowed_methods, reason = "the exported file is not a disk of a node")]
fn a_raw_export_reads_everything_without_a_list_and_fails_if_its_image_was_made_smaller() {
    const SIZE: usize = 65 * MIB;
    let cluster = &TestCluster::with_image(1, SIZE as u64);
    let mut model = vec![0; SIZE];
    scatter(cluster, "i", &mut model, &[0, 33 * MIB, 64 * MIB]);

    let file = cluster.dir.path().join("raw");
    let export_after = |disturb: &dyn Fn(&mut ExportSource)| {
        let mut admin = cluster.admin();
        let image = admin.image("i").unwrap();
        let mut source = ExportSource::unguarded(&mut admin, &image).unwrap();
        disturb(&mut source);

        let bar = Bar::hidden();
        let stop = Stop::never();
        let sink = Sink::Sparse(File::create(&file).unwrap());
        transfer::export(&mut admin, &source, sink, &mut OnLost::Fail, TransferOptions::new(&bar, &stop))
    };

    // As after a rename, the image is not found for its list.
    export_after(&|source| source.image.name = "former".into()).unwrap();
    assert!(std::fs::read(&file).unwrap() == model);

    assert!(export_after(&|_| drop(cluster.run("image resize i --size 60M --shrink --force"))).is_err());
}

#[test]
#[allow(clippy::disallowed_methods, reason = "the exported file is not a disk of a node")]
fn a_raw_export_of_terabytes_finds_their_few_blocks_and_the_lost_one() {
    const TIB: usize = 1 << 40;
    let cluster = &TestCluster::with_image(1, 4 * TIB as u64 + 512);
    let data = pattern(1, 2 * BLOCK);
    cluster.write("i", 3 * TIB, &data);
    spoil(cluster, &data[BLOCK..]);

    let file = cluster.dir.path().join("raw").display().to_string();
    cluster.refuses(&format!("image export i {file}"), "failed", "--skip-lost");
    let reply = cluster.data(&format!("image export i {file} --skip-lost"));
    assert_eq!(reply["lost"], json!([{ "offset": 3 * TIB + BLOCK, "length": BLOCK }]));
    assert_eq!((&reply["total_bytes"], &reply["data_bytes"]), (&json!(4 * TIB + 512), &json!(BLOCK)));

    let raw = File::open(&file).unwrap();
    let mut found = vec![1; 2 * BLOCK];
    raw.read_exact_at(&mut found, 3 * TIB as u64).unwrap();
    assert!(found == [&data[..BLOCK], &[0; BLOCK]].concat());
    assert_eq!(raw.metadata().unwrap().len(), 4 * TIB as u64 + 512);
}

#[test]
fn discards_and_block_status_cost_a_request_for_each_empty_stripe() {
    const SIZE: usize = 64 * MIB;
    const STRIPES: usize = 16;
    let cluster = &TestCluster::with_image(1, SIZE as u64);
    let attached = Attached::start(cluster);
    let written_in = |name: &str| {
        let map: Value = run("nbdinfo", &["--map", "--json", &attached.uri(name)]).parse().unwrap();
        let data = map.as_array().unwrap().iter().filter(|extent| extent["type"] == 0);
        Vec::from_iter(data.map(|extent| extent["offset"].as_u64().unwrap() as usize))
    };

    let mut model = vec![0; SIZE];
    scatter(cluster, "i", &mut model, &[MIB, 50 * MIB]);
    script(cluster, "snap create i@s; image clone i@s clone");
    cluster.write("clone", 30 * MIB, &pattern(1, BLOCK));

    let reads = requests(cluster, "read", || assert_eq!(written_in("i@s"), [MIB, 50 * MIB]));
    assert_eq!(reads, STRIPES + 2);
    assert_eq!(written_in("clone"), [MIB, 30 * MIB, 50 * MIB]);

    // The clone is asked about each stripe and then its parent. An inherited block takes a second discard, which hides it.
    wait_until("the clone to be closed", || {
        cluster.data("image info clone --no-space")["users"] == json!([])
    });
    let clone = cluster.client().open("clone", OpenMode::ReadWrite).unwrap();
    let mut discards = 0;
    let reads = requests(cluster, "read", || {
        discards = requests(cluster, "zero", || clone.discard(0, SIZE as u64).unwrap());
    });
    assert_eq!((discards, reads), (STRIPES + 1 + 2 * 2, STRIPES + 2));

    assert!(cluster.export("clone") == vec![0; SIZE]);
    assert!(cluster.export("i@s") == model);
}
