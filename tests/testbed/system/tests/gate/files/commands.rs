//! The commands for file systems, as far as they need no service, and file systems among images.

mod served;

use drystone::OpenMode;
use placement::files::DATA_AT;
use serde_json::{Value, json};
use testbed_system::damage::problems_of_images;
use testbed_system::restoring::{confirm, lose_metadata, revive, wait_for_catalogues_of};
use testbed_system::{TestCluster, pattern, use_short_leases, wait_until};

pub(super) fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Runs commands that are separated by semicolons; returns what the last one prints.
pub(super) fn run(cluster: &TestCluster, lines: &str) -> String {
    lines.split("; ").map(|line| cluster.ok(&words(line))).fold(String::new(), |_, last| last)
}

pub(super) fn json(cluster: &TestCluster, line: &str) -> Value {
    serde_json::from_str(&run(cluster, &format!("--json {line}"))).unwrap()
}

/// Demands a failure of this kind that says this.
#[track_caller]
pub(super) fn refused(cluster: &TestCluster, line: &str, kind: &str, says: &str) {
    let said = cluster.fails(&words(&format!("--json {line}")));
    assert!(said.contains(&format!("\"kind\":\"{kind}\"")) && said.contains(says), "{line}: {said}");
}

/// One field of each entry of a list.
pub(super) fn column(list: &Value, field: &str) -> Vec<Value> {
    list.as_array().unwrap().iter().map(|entry| entry[field].clone()).collect()
}

pub(super) fn problems(cluster: &TestCluster) -> Vec<Value> {
    column(&problems_of_images(cluster), "kind")
}

/// One node, with the disk `i` and the file system `home` in pool `p`.
fn with_home() -> TestCluster {
    let cluster = TestCluster::with_image(1, 1 << 20);
    run(&cluster, "fs create home");
    cluster
}

fn write(cluster: &TestCluster, image: &str, seed: u64, offset: u64) {
    cluster
        .client()
        .open(image, OpenMode::ReadWrite)
        .unwrap()
        .write_at(offset, &pattern(seed, 8192))
        .unwrap();
}

fn has(cluster: &TestCluster, image: &str, seed: u64, offset: u64) -> bool {
    let mut read = vec![0; 8192];
    cluster.client().open(image, OpenMode::ReadOnly).unwrap().read_at(offset, &mut read).unwrap();
    read == pattern(seed, 8192)
}

#[test]
fn a_file_system_is_made_limited_exported_and_removed() {
    let cluster = &with_home();
    let provisioned = || json(cluster, "pool ls")[0]["provisioned_bytes"].as_u64().unwrap();
    assert_eq!((provisioned(), &json(cluster, "status")["health"]), (1 << 20, &json!("ok")));
    assert!(run(cluster, "status").contains("1 file system, 0 served; no `drystone serve` runs"));
    assert_eq!(column(&json(cluster, "image ls"), "name"), ["i"]);
    refused(cluster, "fs create home", "exists", "file system \"home\" exists");
    for name in ["..", "a/b", "a@b", &"x".repeat(256)] {
        refused(cluster, &format!("fs create {name}"), "invalid", "not a valid name");
    }
    refused(cluster, "fs info i", "not_found", "drystone fs ls");
    refused(cluster, "fs locks home", "unreachable", "no service runs");
    assert_eq!(json(cluster, "fs check home")["problems"], json!([]));

    run(cluster, "fs set home --quota 3M --max-files 7; fs set home --max-files none");
    let shown = json(cluster, "fs info home");
    assert_eq!((&shown["quota_bytes"], &shown["quota_files"]), (&json!(3 << 20), &Value::Null));
    assert_eq!(provisioned(), 4 << 20);

    run(cluster, "fs export home --to 10.0.0.0/24,10.0.1.7; fs export home --to 10.0.0.9/24 --read-only");
    let exports = json(cluster, "fs exports");
    assert_eq!(column(&exports, "to"), ["10.0.1.7/32", "10.0.0.9/24"]);
    assert_eq!(column(&exports, "read_only"), [false, true]);
    let many = Vec::from_iter((0..63).map(|host| format!("10.1.0.{host}"))).join(",");
    refused(cluster, &format!("fs export home --to {many}"), "invalid", "at most 64");
    assert_eq!(problems(cluster), ["fs_unserved"]);
    assert!(run(cluster, "explain image fs/home").contains("start `drystone serve`"));
    wait_until("the metric", || cluster.metrics(0).contains("drystone_problems{kind=\"fs_unserved\"} 1"));
    run(cluster, "fs stop home");
    assert_eq!(problems(cluster), ["fs_stopped"]);

    refused(cluster, "cluster service-address 127.0.0.1/8", "invalid", "free address");
    refused(cluster, "cluster service-address fe80::1/64", "invalid", "link-local");
    refused(cluster, "cluster service-address 192.0.2.255/24", "invalid", "free address");
    let said = run(
        cluster,
        "fs start home; cluster service-address 192.0.2.1/24; fs rename home it's; fs exports it's",
    );
    assert!(
        said.contains(r"mount -t nfs -o vers=4.1,timeo=20,retrans=5 '192.0.2.1:/it'\''s' /mnt"),
        "{said}"
    );
    refused(cluster, "fs rm it's", "invalid", "is exported to 10.0.1.7/32");
    refused(cluster, "fs unexport it's --to 10.0.0.0/8", "not_found", "drystone fs exports");
    run(cluster, "fs unexport it's --all --dry-run; fs unexport it's --to 10.0.0.0/24");
    assert_eq!(column(&json(cluster, "fs exports"), "to"), ["10.0.1.7/32"]);
    run(cluster, "fs unexport it's --all; fs rm it's --dry-run; cluster service-address none; fs rm it's");
    assert_eq!(json(cluster, "fs ls"), json!([]));

    let log = run(cluster, "log");
    let told = [
        "created file system home\n",
        "set the quota of file system home (files 7, quota 3MiB)",
        "exported file system home to 10.0.0.9/24 (read only)",
        "stopped file system home",
        "started file system home",
        "changed the service address to 192.0.2.1/24",
        "unexported file system it's from 10.0.1.7/32",
        "removed file system it's",
    ];
    assert!(told.iter().all(|line| log.contains(line)) && !log.contains("wrote /"), "{log}");
}

#[test]
fn a_file_system_never_becomes_a_disk_nor_a_disk_one() {
    let cluster = &with_home();
    let file = |name: &str| cluster.dir.path().join(name).display().to_string();
    let (of_fs, of_disk, raw) = (file("of-fs"), file("of-disk"), file("raw"));
    write(cluster, "fs/home", 1, DATA_AT);
    run(cluster, &format!("snap create fs/home@s; snap create i@s; image export i {raw}"));
    run(cluster, &format!("image export fs/home@s {of_fs} --stream; image export i@s {of_disk} --stream"));
    let to_itself = format!("--to {}", cluster.fleet.cluster_flag());
    for (line, says) in [
        ("image clone fs/home@s d".into(), "cannot become the disk"),
        ("image copy fs/home d".into(), "cannot become the disk"),
        ("image rename fs/home d".into(), "cannot become the disk"),
        (format!("image import {of_fs} d --pool p"), "cannot become the disk"),
        (format!("image send fs/home --as d {to_itself}"), "cannot become the disk"),
        ("image clone i@s fs/d".into(), "a disk cannot become"),
        ("image copy i fs/d".into(), "a disk cannot become"),
        ("image rename i fs/d".into(), "a disk cannot become"),
        ("image create p/fs/d --size 4096P".into(), "a disk cannot become"),
        (format!("image import {of_disk} fs/d --pool p"), "a disk cannot become"),
        (format!("image send i --as fs/d {to_itself}"), "a disk cannot become"),
        (format!("image import {raw} fs/d --pool p"), "drystone fs create"),
        (format!("image export fs/home {raw}2"), "drystone fs mount"),
        ("image resize fs/home --size 1G --shrink".into(), "drystone fs set"),
        ("attach show fs/home --for nbd".into(), "drystone fs mount"),
    ] {
        refused(cluster, &line, "invalid", says);
    }
    refused(cluster, "fs clone i@s other", "not_found", "no file system named 'i'");

    run(
        cluster,
        "fs set home --quota 1G; fs export home --to 10.0.0.1; fs clone home@s twin; image copy fs/home fs/copy",
    );
    run(cluster, "snap rollback fs/home@s; trash move fs/twin");
    refused(cluster, "fs info twin", "not_found", "in the trash");
    refused(cluster, "trash restore fs/twin d", "invalid", "cannot become the disk");
    let all = run(cluster, "trash restore fs/twin; --json fs ls");
    let all: Value = serde_json::from_str(&all).unwrap();
    assert_eq!(column(&all, "name"), ["copy", "home", "twin"]);
    assert_eq!(column(&all, "state"), ["unserved"; 3]);
    assert_eq!(column(&all, "quota_bytes"), [Value::Null, json!(1 << 30), Value::Null]);
    assert_eq!(column(&json(cluster, "fs exports"), "name"), ["home"]);
    assert!(has(cluster, "fs/copy", 1, DATA_AT) && all[0]["parent"].is_null());
    let with_snapshots = column(&json(cluster, "snap ls"), "image");
    assert!(with_snapshots.iter().all(|image| image != "fs/copy" && image != "fs/twin"));

    // A pool may have that name, and its disks are found as before.
    run(cluster, "pool create fs --copies 1 --pgs 2; image create fs/d --size 1M");
    assert_eq!(json(cluster, "image info fs/d --no-space")["name"], "d");
    refused(cluster, "fs rm d", "not_found", "no file system");
}

#[test]
fn nbd_serves_no_file_system() {
    let cluster = &with_home();
    let served = testbed_system::nbd::Attached::for_machines(cluster);
    let info = |args: &[&str]| std::process::Command::new("nbdinfo").args(args).output().unwrap();
    let uri = |name: &str| format!("nbd+unix:///{name}?socket={}", served.socket.display());
    assert!(info(&[&uri("i")]).status.success() && !info(&[&uri("fs/home")]).status.success());
    let listed = String::from_utf8(info(&["--list", &uri("")]).stdout).unwrap();
    assert!(listed.contains("export=\"i\"") && !listed.contains("home"), "{listed}");
    let sockets = || Vec::from_iter(std::fs::read_dir(served.dir.path()).into_iter().flatten().flatten());
    run(cluster, "image create later --pool p --size 1M");
    let has = |part: &str| sockets().iter().any(|entry| entry.file_name().to_string_lossy().contains(part));
    wait_until("the socket of a later disk", || has("later"));
    assert!(!has("home") && !has("fs"));
}

#[test]
fn a_copy_on_another_cluster_costs_what_is_stored_and_is_stopped() {
    let (here, there) = (&with_home(), &TestCluster::with_image(1, 1 << 20));
    run(here, "fs export home --to 10.0.0.0/8");
    let send = format!("image send fs/home --to {}", there.fleet.cluster_flag());
    for (seed, offset) in [(1, 0), (2, 1 << 61)] {
        write(here, "fs/home", seed, offset);
        let sent = &json(here, &send)["transfers"][0];
        assert_eq!((&sent["data_bytes"], sent["base"].is_null()), (&json!(8192), seed == 1));
        let copy = json(there, "fs info home");
        assert_eq!((&copy["state"], &copy["exports"]), (&json!("stopped"), &json!([])));
        run(there, "fs start home");
    }
    assert!(has(there, "fs/home", 1, 0) && has(there, "fs/home", 2, 1 << 61));
}

#[test]
fn a_rebuild_brings_file_systems_back_with_their_options() {
    use_short_leases();
    let mut cluster = with_home();
    write(&cluster, "fs/home", 1, DATA_AT);
    run(
        &cluster,
        "cluster service-address 192.0.2.1/24; fs set home --quota 1G; fs export home --to 10.0.0.0/8; snap create fs/home@s",
    );
    let before = json(&cluster, "fs ls");
    wait_for_catalogues_of(&cluster, 0..1);
    cluster.fleet.stop_all().unwrap();
    lose_metadata(&cluster, 0);
    revive(&cluster, 0, &["rebuild"]);
    cluster.fleet.start_all().unwrap();
    confirm(&cluster);
    assert_eq!(json(&cluster, "fs ls"), before);
    assert!(has(&cluster, "fs/home@s", 1, DATA_AT));
}

#[test]
fn du_shows_a_file_system_with_its_quota_or_what_it_uses() {
    let cluster = with_home();
    write(&cluster, "fs/home", 1, DATA_AT);
    let size = || {
        assert!(!run(&cluster, "image du").contains("PiB"));
        let all = json(&cluster, "image du");
        all.as_array().unwrap().iter().find(|one| one["name"] == "fs/home").unwrap()["provisioned_bytes"]
            .clone()
    };
    assert_eq!(size(), 8192);
    run(&cluster, "fs set home --quota 3M");
    assert_eq!(size(), 3 << 20);
}

#[test]
fn the_addresses_of_a_volume_are_nowhere_shown_as_its_size() {
    use_short_leases();
    let mut cluster = TestCluster::start(3);
    run(&cluster, "pool create p --copies 3 --min-copies 3 --pgs 1");
    cluster.settle();
    let stream = cluster.dir.path().join("stream").display().to_string();
    let mut lines = Vec::new();
    for kind in ["fs", "s3"] {
        run(&cluster, &format!("{kind} create a; snap create {kind}/a@s; {kind} clone a@s b"));
        run(&cluster, &format!("image export {kind}/a@s {stream}-{kind} --stream"));
        lines.extend(["a", "a@s", "b"].map(|name| format!("image info {kind}/{name} --no-space --no-users")));
        lines.push(format!("image verify {stream}-{kind}"));
    }
    wait_for_catalogues_of(&cluster, 0..1);
    // Now nothing can be counted or copied, so the work stays in progress.
    cluster.fleet.stop(2).unwrap();
    let mut said = vec![run(&cluster, "image flatten fs/b --dry-run")];
    run(&cluster, "image flatten fs/b; image flatten s3/b");
    let tasks = json(&cluster, "tasks");
    let flattening = tasks.as_array().unwrap().iter().filter(|task| task["kind"] == "flatten");
    let progress = Vec::from_iter(flattening.map(|task| task["progress"].clone()));
    said.extend(lines.iter().map(String::as_str).chain(["tasks", "snap ls"]).map(|line| run(&cluster, line)));
    cluster.fleet.stop_all().unwrap();
    let listed = run(&cluster, &format!("disk rescue {}", cluster.disk_paths(0)));
    assert!(listed.contains("s3/b"), "{listed}");
    said.push(listed);
    said.retain(|text| text.contains("PiB"));
    assert!(said.is_empty(), "{}", said.join("\n\n"));
    assert_eq!(progress, [Value::Null, Value::Null]);
}
