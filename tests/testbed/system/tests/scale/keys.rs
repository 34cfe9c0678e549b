//! Ten thousand tenants' keys with quotas, or `DRYSTONE_SCALE_KEYS` of them. Every tenth has an image with data.

use crate::{MB, bytes_during, prepare, report, variable};
use admin_cluster::cluster::Contact;
use drystone::{IoError, KeySource, OpenMode, Options, blocking};
use meta::txn::edit::Edit;
use placement::Image;
use placement::quotas::USAGE;
use std::path::Path;
use std::time::Duration;
use support_os::deadline::Stopwatch;
use support_os::procfs::cpu_time;
use testbed_system::{DISK_BYTES, many_keys, said, wait_until};

const KEYS: usize = 10_000;
const FEW_KEYS: usize = 10;
const BLOCK: u64 = 4096;
const QUOTA_BYTES: u64 = 4 << 20;
const IDLE_TIME: Duration = Duration::from_secs(10);
const COMMANDS: [&str; 7] = [
    "key create x --image x*",
    "key edit x --read-only --yes",
    "usage --key x",
    "key rm x --yes",
    "image create y --pool p --size 1G",
    "image rm y --yes",
    "status",
];

#[test]
fn ten_thousand_keys() {
    let count = variable("KEYS").unwrap_or(KEYS);
    let mut cluster = prepare(3, DISK_BYTES, "64MiB");
    let secret = cluster.fleet.close(false).unwrap();
    cluster.fleet.start_all().unwrap();

    let run = |line: &str| {
        let mut command = cluster.command(&Vec::from_iter(line.split(' ')));
        let output = command.env("DRYSTONE_KEY_FILE", &secret).output().unwrap();
        assert!(output.status.success(), "{line}: {}", said(&output));
    };
    let client = |key: &Path| {
        let key = KeySource::file(key);
        blocking::Cluster::connect_with_key(&cluster.fleet.controls(), Options::default(), key).unwrap()
    };
    // The least of three tries, since nodes also talk by themselves.
    let costs = || {
        let tries = [(); 3].map(|()| COMMANDS.map(|line| bytes_during(|| run(line))));
        std::array::from_fn::<_, 7, _>(|at| tries.iter().map(|bytes| bytes[at]).fold(f64::MAX, f64::min))
    };
    run("pool create p --copies 2 --pgs 32");
    run("status --wait-clean 60");

    let nodes = Some(cluster.fleet.cluster_flag());
    let mut admin =
        Contact { cluster: nodes, key: KeySource::file(&secret), ..Contact::default() }.connect().unwrap();
    many_keys::add(&mut admin, 0..FEW_KEYS);
    let few = costs();
    many_keys::add(&mut admin, FEW_KEYS..count);

    let root = client(&secret);
    for name in (0..count).step_by(10).map(many_keys::name) {
        let create =
            Edit::Create { pool: "p".into(), name: name.clone(), size_bytes: 1 << 30, labels: Vec::new() };
        admin.edit::<Image>(create).unwrap();
        root.open(&name, OpenMode::ReadWrite).unwrap().write_at(0, &[1; BLOCK as usize]).unwrap();
    }
    wait_until("the usage of all keys", || {
        let usage = admin_cluster::quotas::usage(&mut admin).unwrap();
        let mut keys = usage.keys.iter().enumerate();
        let is_right = keys.all(|(number, key)| key.used.bytes == if number % 10 == 0 { BLOCK } else { 0 });
        usage.complete && usage.keys.len() == count && is_right
    });
    let published: usize = admin.range(USAGE).unwrap().iter().map(|item| item.value.len()).sum();
    report("a node's records of usage", published as f64 / 3e3, "KB");

    let many = costs();
    for ((line, few), many) in COMMANDS.iter().zip(few).zip(many) {
        report(&format!("{line}: {:.0} KB, to that with {FEW_KEYS} keys", many / 1e3), many / few, "x");
    }
    for line in ["key ls", "usage"] {
        let watch = Stopwatch::start();
        let bytes = bytes_during(|| run(line));
        report(&format!("{line}: {:.1} MB", bytes / MB), watch.elapsed().as_secs_f64(), "s");
    }

    let pid = cluster.fleet.pid(0).unwrap();
    let before = cpu_time(pid).unwrap().own;
    std::thread::park_timeout(IDLE_TIME);
    report(
        "a voter's CPU at rest",
        100.0 * (cpu_time(pid).unwrap().own - before).div_duration_f64(IDLE_TIME),
        "%",
    );

    let file = cluster.dir.path().join("last.key");
    run(&format!("key create last --image last --quota {QUOTA_BYTES} --output {}", file.display()));
    run("image create last --pool p --size 1T");
    let image = client(&file).open("last", OpenMode::ReadWrite).unwrap();
    let mut written = 0;
    wait_until("the quota to hold", || {
        let mut results = (0..64).map(|_| {
            let result = image.write_at(written << 10, &[1; BLOCK as usize]);
            written += BLOCK;
            result
        });
        results.any(|result| matches!(result, Err(blocking::Error::Io(IoError::NoSpace))))
    });
    report("written under a quota of 4 MiB", written as f64 / f64::from(1 << 20), "MiB");

    assert!(written >= QUOTA_BYTES);
    assert!(many.iter().zip(few).all(|(many, few)| *many < 2.0 * few + 20e3), "{few:?} {many:?}");
}
