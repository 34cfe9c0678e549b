//! `disk replace` and `disk retire`, and disks that come back when they should not.

use std::path::Path;
use std::process::Command;
use support_os::ports::free_ports;
use testbed_rig::Service;
use testbed_system::disk_rig::*;
use testbed_system::hosts::{Host, assert_says, create_lan, in_network, isolated};
use testbed_system::stepwise::Stepwise;
use testbed_system::{
    DISK_BYTES, TestCluster, failure, sparse_copy, use_one_disk, use_short_leases, wait_until,
};

const IMAGE_BYTES: u64 = 32 << 20;

/// Three nodes with an image of three copies on them.
fn cluster() -> TestCluster {
    let cluster = TestCluster::start(3);
    cluster.make_image(IMAGE_BYTES);
    cluster
}

/// What a node says that must not start.
fn refused(cluster: &mut TestCluster, index: usize) -> String {
    let (code, said) = cluster.fleet.run_expecting_failure(index).unwrap();
    assert_eq!(code, 1, "{said}");
    assert!(said.contains("error: ") && !said.contains("panicked"), "{said}");
    said
}

/// Starts a node none of whose disks may serve, and stops it when it has said this.
fn lives_without_its_disk(cluster: &mut TestCluster, index: usize, why: &str) {
    cluster.fleet.spawn(index).unwrap();
    cluster.fleet.wait_ready(index).unwrap();
    wait_until("the disk to be named", || cluster.metrics(index).contains(why));
    cluster.fleet.stop(index).unwrap();
}

fn slices_of(cluster: &TestCluster, disk: &Path) -> Vec<wire::SliceId> {
    let nodes: Vec<placement::Node> = cluster.admin().list(placement::key::NODES).unwrap();
    let disks = nodes.iter().flat_map(|node| &node.disks).filter(|one| Path::new(&one.path) == disk);
    disks.flat_map(|one| one.slices.iter().map(|slice| slice.id)).collect()
}

/// A node that has given slices up for good reports nothing of them: no alert fires on, nothing counts as used.
fn nothing_speaks_of(cluster: &TestCluster, index: usize, slices: &[wire::SliceId]) {
    let labels: Vec<String> = slices.iter().map(|slice| format!("slice=\"{slice}\"")).collect();
    wait_until("the metrics to be without them", || {
        let metrics = cluster.metrics(index);
        assert!(metrics.contains("drystone_slice_open{"), "{metrics}");
        !labels.iter().any(|label| metrics.contains(label))
    });
    let key = placement::key::stats(cluster.fleet.nodes[index].id);
    wait_until("the statistics to be without them", || {
        let (stats, _) = cluster.admin().get::<placement::NodeStats>(&key).unwrap().unwrap();
        !stats.slices.is_empty() && !slices.iter().any(|slice| stats.slices.contains_key(&slice.to_string()))
    });
}

fn identity(cluster: &TestCluster, disk: &Path) -> String {
    let info = cluster.ok(&["disk", "info", disk.to_str().unwrap(), "--json"]);
    let info: serde_json::Value = serde_json::from_str(&info).unwrap();
    info[0]["disk"].as_str().unwrap().to_owned()
}

#[test]
fn a_failed_disk_is_replaced_while_the_cluster_serves_and_the_old_one_is_refused() {
    use_short_leases();
    use_one_disk("it starts a node whose only disk has been retired");
    let mut cluster = cluster();
    let load = Load::start(&cluster);
    load.more(200);
    let old = cluster.only_disk(1).to_owned();
    let old_text = old.to_str().unwrap().to_owned();
    let id = identity(&cluster, &old);
    let old_slices = slices_of(&cluster, &old);
    assert_eq!(old_slices.len(), 2);
    let config = cluster.dir.path().join("node2.toml");
    std::fs::write(&config, format!("[node]\nid = 2\ndisks = [\"{old_text}\"]\n")).unwrap();
    let new = cluster.dir.path().join("new");
    let new_text = new.to_str().unwrap().to_owned();
    let create = DISK_BYTES.to_string();
    let config_text = config.to_str().unwrap().to_owned();
    let replace =
        ["disk", "replace", &id, &new_text, "--create", &create, "--config", &config_text].map(String::from);
    let args: Vec<&str> = replace.iter().map(String::as_str).collect();
    assert!(cluster.fails(&args).contains("it serves; --force"), "a good disk is not replaced by mistake");

    let whole = cluster.dir.path().join("kept");
    sparse_copy(&old, &whole);
    std::fs::OpenOptions::new().write(true).open(&old).unwrap().set_len(1 << 20).unwrap();
    wait_for_problem(&cluster, &[&old_text, &id, "slices have failed"]);
    load.more(200);
    let pid = cluster.fleet.pid(1).unwrap();
    let said = cluster.ok(&args);
    assert!(said.contains("is retired") && said.contains("is being filled"), "{said}");
    assert!(std::fs::read_to_string(&config).unwrap().contains(&format!("disks = [\"{new_text}\"]")));
    assert!(!cluster.ok(&["disk", "ls"]).contains(&id), "it is off the map");
    load.more(200);
    let status = cluster.settle();
    assert!(status.problems.is_empty(), "{:?}", status.problems);
    assert!(holds_pgs(&cluster, &new), "nothing is on the new disk");
    load.more(200);
    assert_eq!(cluster.fleet.pid(1), Some(pid), "the same process serves");
    nothing_speaks_of(&cluster, 1, &old_slices);
    cluster.fleet.stop(1).unwrap();
    cluster.swap_only_disk(1, new.clone());
    cluster.fleet.spawn(1).unwrap();
    cluster.fleet.wait_ready(1).unwrap();
    let status = cluster.settle();
    assert!(status.problems.is_empty(), "{:?}", status.problems);
    load.more(200);

    // The old disk comes back, repaired and in sync once.
    cluster.fleet.stop(1).unwrap();
    sparse_copy(&whole, &old);
    cluster.swap_only_disk(1, old.clone());
    lives_without_its_disk(&mut cluster, 1, &format!("disk {id} has been retired"));
    // Beside the good one it is left out, and said to be.
    cluster.fleet.nodes[1].disks = vec![new, old];
    cluster.fleet.spawn(1).unwrap();
    cluster.fleet.wait_ready(1).unwrap();
    cluster.settle();
    assert!(!cluster.ok(&["disk", "ls"]).contains(&id));
    assert!(cluster.metrics(1).contains("has been retired"));
    load.finish(&cluster);
}

#[test]
fn a_good_disk_can_be_retired_by_force_but_never_the_only_copy() {
    let cluster = cluster();
    let load = Load::start(&cluster);
    load.more(100);
    let disk = cluster.fleet.nodes[0].disks[0].clone();
    let path = disk.to_str().unwrap().to_owned();
    cluster.ok(&["pool", "create", "alone", "--copies", "1", "--pgs", "16"]);
    cluster.settle();
    assert!(cluster.fails(&["disk", "retire", &path]).contains("it serves; --force"));
    assert!(cluster.fails(&["disk", "retire", &path, "--force"]).contains("no other complete copy"));
    cluster.ok(&["pool", "rm", "alone"]);
    let total = || admin_reports::health::ClusterStatus::read(&mut cluster.admin()).unwrap().pgs.total;
    wait_until("the pool to be gone", || total() == 8);
    let id = identity(&cluster, &disk);
    assert!(cluster.fails(&["disk", "retire", "nowhere"]).contains("no disk named 'nowhere'"));
    assert!(cluster.ok(&["disk", "retire", &path, "--force"]).contains("is retired"));
    assert!(!cluster.ok(&["disk", "ls"]).contains(&id));
    load.more(100);
    load.finish(&cluster);
}

/// A cluster whose third node has been stopped in order, with the copy of its first disk that `copy` made, and
/// what has been written since.
fn with_copy(copy_running: bool) -> (TestCluster, Load, std::path::PathBuf) {
    let mut cluster = cluster();
    let load = Load::start(&cluster);
    load.more(100);
    let disk = cluster.fleet.nodes[2].disks[0].clone();
    let copy = cluster.dir.path().join("copy");
    if copy_running {
        sparse_copy(&disk, &copy);
        load.more(500);
        cluster.fleet.stop(2).unwrap();
    } else {
        cluster.fleet.stop(2).unwrap();
        sparse_copy(&disk, &copy);
        cluster.fleet.spawn(2).unwrap();
        cluster.fleet.wait_ready(2).unwrap();
        load.more(100);
        cluster.fleet.kill(2).unwrap();
    }
    (cluster, load, copy)
}

#[test]
fn an_older_copy_of_a_disk_is_recovered_and_so_is_the_disk_itself_after_it() {
    use_short_leases();
    for copy_running in [false, true] {
        let (mut cluster, load, copy) = with_copy(copy_running);
        let disk = cluster.fleet.nodes[2].disks[0].clone();
        for path in [copy, disk] {
            cluster.fleet.nodes[2].disks[0] = path;
            cluster.fleet.spawn(2).unwrap();
            cluster.fleet.wait_ready(2).unwrap();
            cluster.settle();
            load.more(100);
            cluster.fleet.stop(2).unwrap();
        }
        cluster.fleet.spawn(2).unwrap();
        cluster.fleet.wait_ready(2).unwrap();
        cluster.settle();
        load.finish(&cluster);
    }
}

/// The command line of a node that somebody starts beside the fleet.
fn stranger(cluster: &TestCluster, dir: &Path, id: u64, host: &str, disk: &Path) -> Command {
    let mut node = Command::new(testbed_system::binary());
    node.args(["node", "--cluster-id", &cluster.fleet.cluster.to_string(), "--id", &id.to_string()])
        .args([
            "--host",
            host,
            "--die-with-parent",
            "--http",
            "127.0.0.1:0",
            "--cores",
            "1",
            "--cpus",
            "none",
        ])
        .args(["--control", &free_ports(1).unwrap()[0].to_string()])
        .args(["--voter", &format!("1@{}", cluster.fleet.nodes[0].control)])
        .arg("--data-dir")
        .arg(dir)
        .arg("--disk")
        .arg(disk);
    node
}

#[test]
fn a_node_that_died_comes_back_at_once_with_another_disk_and_takes_its_copies_again() {
    use_short_leases();
    let mut cluster = cluster();
    let load = Load::start(&cluster);
    load.more(100);
    let disk = cluster.dir.path().join("new");
    cluster.prepare_disk(&disk);
    // Its lease runs on for a moment.
    cluster.fleet.kill(2).unwrap();
    cluster.fleet.nodes[2].disks = vec![disk.clone()];
    cluster.fleet.spawn(2).unwrap();
    cluster.fleet.wait_ready(2).unwrap();
    cluster.settle();
    assert!(!slices_of(&cluster, &disk).is_empty());
    load.finish(&cluster);
}

#[test]
fn a_copied_disk_started_beside_its_original_is_refused_and_the_original_goes_on() {
    let mut cluster = TestCluster::prepared(3);
    // A fourth node, not a voter, with the disk that will be copied.
    let disk = cluster.dir.path().join("fourth");
    cluster.prepare_disk(&disk);
    cluster.fleet.start_all().unwrap();
    let log = log_file(&cluster.dir.path().join("fourth.log"));
    let mut original = stranger(&cluster, &cluster.dir.path().join("data4"), 4, "host4", &disk);
    original.stdin(std::process::Stdio::null()).stdout(std::process::Stdio::null()).stderr(log);
    let _original = Service::start(original).unwrap();
    cluster.make_image(IMAGE_BYTES);
    let up = |cluster: &TestCluster| {
        admin_reports::health::ClusterStatus::read(&mut cluster.admin()).unwrap().nodes_up()
    };
    wait_until("four nodes", || up(&cluster) == 4);
    let load = Load::start(&cluster);
    load.more(100);
    let copy = cluster.dir.path().join("copy");
    sparse_copy(&disk, &copy);
    for host in ["host4", "elsewhere"] {
        let said = failure(stranger(&cluster, &cluster.dir.path().join(host), 4, host, &copy));
        assert!(said.contains("already running on host host4"), "{said}");
    }
    load.more(100);
    assert_eq!(up(&cluster), 4, "the original continues");
    load.finish(&cluster);
}

#[test]
fn one_prepared_disk_copied_for_two_nodes_serves_the_first_only() {
    let cluster = TestCluster::start(3);
    // Prepared once, and copied before any node claimed it.
    let (first, second) = (cluster.dir.path().join("first"), cluster.dir.path().join("second"));
    cluster.prepare_disk(&first);
    sparse_copy(&first, &second);
    let data = |id: u64| cluster.dir.path().join(format!("data{id}"));
    let mut fourth = stranger(&cluster, &data(4), 4, "host4", &first);
    fourth
        .stdin(std::process::Stdio::null())
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::null());
    let _fourth = Service::start(fourth).unwrap();
    let up = || admin_reports::health::ClusterStatus::read(&mut cluster.admin()).unwrap().nodes_up();
    wait_until("four nodes", || up() == 4);
    let said = failure(stranger(&cluster, &data(5), 5, "host5", &second));
    assert!(said.contains("belongs to node 4: it must not be used by two nodes"), "{said}");
    assert_eq!(up(), 4);
}

#[test]
fn the_same_disk_twice_in_one_node_is_refused() {
    let mut cluster = TestCluster::prepared(1);
    let disk = cluster.fleet.nodes[0].disks[0].clone();
    let copy = cluster.dir.path().join("copy");
    sparse_copy(&disk, &copy);
    cluster.fleet.nodes[0].disks.push(copy);
    assert!(refused(&mut cluster, 0).contains("one of the two is a copy"));
}

/// Whether placement groups have complete copies on every slice of a disk.
fn holds_pgs(cluster: &TestCluster, disk: &Path) -> bool {
    let mut admin = cluster.admin();
    let nodes: Vec<placement::Node> = admin.list(placement::key::NODES).unwrap();
    let records: Vec<placement::PgRecord> = admin.list(placement::key::PGS).unwrap();
    let disks = nodes.iter().flat_map(|node| &node.disks);
    let mut slices = disks.filter(|one| Path::new(&one.path) == disk).flat_map(|one| &one.slices).peekable();
    let held = |slice: &placement::Slice| records.iter().any(|record| record.in_sync.contains(&slice.id));
    slices.peek().is_some() && slices.all(held)
}

#[test]
fn a_running_node_takes_a_further_disk_and_fills_it_and_has_it_after_a_restart() {
    use_short_leases();
    let mut cluster = cluster();
    let load = Load::start(&cluster);
    load.more(100);
    let pid = cluster.fleet.pid(1).unwrap();
    let new = cluster.dir.path().join("further");
    let (text, create) = (new.to_str().unwrap().to_owned(), DISK_BYTES.to_string());
    let add = ["disk", "add", &text, "--create", &create, "--slices", "2", "--node", "2"];
    let said = cluster.ok(&add);
    assert!(
        said.contains("is being filled") && said.contains(&format!("Add \"{text}\" to node.disks")),
        "{said}"
    );
    assert!(cluster.fails(&add).contains("has disk"), "the same disk again");
    wait_until("the new disk to be filled", || holds_pgs(&cluster, &new));
    cluster.settle();
    load.more(100);
    assert_eq!(cluster.fleet.pid(1), Some(pid), "the same process serves");
    assert!(cluster.metrics(1).contains("drystone_slice_open"));

    // Without it in the configuration the node says what it misses, and takes it back.
    let old = cluster.dir.path().join("older");
    let old_text = old.to_str().unwrap().to_owned();
    cluster.fleet.stop(1).unwrap();
    sparse_copy(&new, &old);
    for (path, refused) in [(&text, None), (&old_text, Some("is an older copy of itself"))] {
        cluster.fleet.spawn(1).unwrap();
        cluster.fleet.wait_ready(1).unwrap();
        wait_for_problem(&cluster, &[&text, "is not there"]);
        match refused {
            Some(why) => assert!(cluster.fails(&["disk", "add", path, "--node", "2"]).contains(why)),
            None => assert!(cluster.ok(&["disk", "add", path, "--node", "2"]).contains("is being filled")),
        }
        load.more(100);
        cluster.settle();
        cluster.fleet.stop(1).unwrap();
    }
    // With it in the configuration all is well.
    cluster.fleet.nodes[1].disks.push(new.clone());
    cluster.fleet.spawn(1).unwrap();
    cluster.fleet.wait_ready(1).unwrap();
    let status = cluster.settle();
    assert!(status.problems.is_empty(), "{:?}", status.problems);
    assert!(holds_pgs(&cluster, &new));
    load.finish(&cluster);
}

#[test]
fn a_replacement_succeeds_if_the_node_finds_it_first_under_the_path_that_it_misses() {
    use_short_leases();
    let mut cluster = cluster();
    let path = cluster.fleet.nodes[1].disks[0].clone();
    let old = identity(&cluster, &path);
    cluster.fleet.stop(1).unwrap();
    std::fs::remove_file(&path).unwrap();
    cluster.fleet.spawn(1).unwrap();
    cluster.fleet.wait_ready(1).unwrap();
    wait_for_problem(&cluster, &["is not there"]);

    // The command stops itself before each transaction, and has prepared the disk before the first.
    let prepared = cluster.dir.path().join("prepared");
    let line = format!("disk replace {old} {} --create {DISK_BYTES} --yes", prepared.display());
    let mut command = Stepwise::start(&cluster, &line);
    assert!(command.advance());
    let new = identity(&cluster, &prepared);
    std::os::unix::fs::symlink(&prepared, &path).unwrap();
    wait_until("the node to take the disk", || cluster.ok(&["disk", "ls"]).contains(&new));

    assert!(command.finish());
    assert!(!cluster.ok(&["disk", "ls"]).contains(&old));
    let status = cluster.settle();
    assert!(status.problems.is_empty(), "{:?}", status.problems);
}

#[test]
fn disks_that_a_running_node_must_not_take_are_refused_with_the_reason() {
    let cluster = cluster();
    let at = |name: &str| cluster.dir.path().join(name).to_str().unwrap().to_owned();
    let add = |path: &str, node: &str| cluster.fails(&["disk", "add", path, "--node", node]);
    let create = DISK_BYTES.to_string();
    // A copy of a disk that this node, or another one, has.
    let own = cluster.fleet.nodes[1].disks[0].clone();
    sparse_copy(&own, at("copy"));
    assert!(add(&at("copy"), "2").contains("or a copy of it"));
    let refusal = add(&at("copy"), "3");
    assert!(refusal.contains("belongs to node 2") && refusal.contains("drystone node rm 2"), "{refusal}");
    assert!(add(own.to_str().unwrap(), "2").contains("node 2 has disk"));
    // Of another cluster.
    let other = ["--create", &create, "--cluster-id", "00000000000000000000000000000abc"];
    cluster.ok(&[&["disk", "prepare", &at("other")], &other[..]].concat());
    assert!(add(&at("other"), "2").contains("belongs to cluster 00000000000000000000000000000abc"));
    // Retired: the node asks the metadata, whatever the disk says. And one that nobody finds.
    cluster.prepare_disk(Path::new(&at("once")));
    sparse_copy(at("once"), at("again"));
    cluster.ok(&["disk", "add", &at("once"), "--node", "2"]);
    cluster.settle();
    cluster.ok(&["disk", "retire", &at("once"), "--force"]);
    assert!(add(&at("again"), "2").contains("has been retired"), "a copy of a retired disk");
    assert!(add(&at("again"), "3").contains("has been retired"), "on another node, too");
    assert!(add(&at("nowhere"), "2").contains("does not exist"));
    assert!(add(&at("again"), "9").contains("node 9 is not up"));
    let wishes = cluster.admin().range(placement::key::NEW_DISKS).unwrap();
    assert!(wishes.is_empty(), "{wishes:?}");
    cluster.settle();
}

#[test]
fn a_path_that_all_hosts_have_names_the_disk_of_the_host_that_replaces_it() {
    // Each host's programs run in a directory of their own.
    const PATH: &str = "/proc/self/cwd/a";

    use_short_leases();
    isolated(|| {
        let mut hosts = [Host::new(1), Host::new(2)];
        let token = hosts[0].create(&format!("--voters 1 --disk {PATH}"));
        hosts[0].start();
        hosts[1].ok(&hosts[1].join(&token, &format!("--disk {PATH}")));
        hosts[1].start();
        let [kept, replaced] = [0, 1].map(|index| hosts[index].json("disk info a")[0]["disk"].to_string());

        hosts[1].refuses(&format!("disk retire {PATH} --force --yes"), "several disks");
        hosts[1].ok(&format!("disk replace {PATH} b --force --yes"));
        let listed = hosts[0].json("disk ls").to_string();
        assert!(listed.contains(&kept) && !listed.contains(&replaced), "{listed}");
    });
}

/// Two running hosts of one cluster, each in a network namespace of its own and with a disk at this path.
fn hosts_apart(path: &str) -> [Host; 2] {
    create_lan();
    let mut hosts = [Host::plugged_in(), Host::plugged_in()];

    let [first, second] = &mut hosts;
    let token = in_network(0, || first.create(&format!("--voters 1 --disk {path}")));
    in_network(0, || first.start());
    let join = second.setup(&format!("join {} --token {token} --disk {path}", first.address));
    in_network(1, || second.ok(&join));
    in_network(1, || second.start());
    hosts
}

#[test]
fn a_drive_for_the_node_of_another_host_is_refused_before_anything_changes() {
    // Each host's programs run in a directory of their own.
    const PATH: &str = "/proc/self/cwd/a";
    const DRIVE: &str = "/dev/disk/by-id/nvme-ONLY-ON-H2";
    const WARNING: &str = "WARNING: node 2 runs on h2, and this is h1";

    use_short_leases();
    isolated(|| {
        let [first, mut second] = hosts_apart(PATH);
        let other = second.json("disk info a")[0]["disk"].as_str().unwrap().to_owned();

        in_network(0, || {
            first.refuses(&format!("disk replace {other} {DRIVE} --force --yes"), "run this command on h2");
            first.refuses(&format!("disk add {DRIVE} --node 2 --yes"), "run this command on h2");
            assert_says(&first.ok("disk ls"), &other);

            // Hosts may share a file system.
            assert_says(&first.ok("disk add b --node 2 --dry-run"), WARNING);

            for line in
                [format!("disk replace {PATH} {DRIVE} --force --yes"), format!("disk add {DRIVE} --yes")]
            {
                let said = failure(first.command(&line));
                assert!(said.contains("does not exist") && !said.contains("plan:"), "{said}");
            }
        });

        in_network(1, || second.stop());
        in_network(0, || {
            wait_until("the node to be down", || first.json("disk ls").to_string().contains("\"up\":false"));
            assert_says(&first.ok(&format!("disk replace {other} b --dry-run")), WARNING);
            first.refuses(&format!("disk replace {PATH} b --yes"), &format!("disk {other} on h2"));
        });
    });
}
