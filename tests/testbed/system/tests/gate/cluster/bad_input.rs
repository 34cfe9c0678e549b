//! What must not be believed: strangers on every port, foreign and damaged disks, nodes that join twice.
//! Each time: a clear error, no panic, nothing lost, and the others continue.

use drystone::OpenMode;
use std::fs::OpenOptions;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use support_os::ports::free_ports;
use testbed_system::{TestCluster, failure, pattern, temp_dir, use_one_disk, use_short_leases, wait_until};
use wire::{BlockCrcs, FrameKind, Header, Status};

/// Every address where the nodes expect frames.
fn framed_listeners(cluster: &TestCluster) -> Vec<SocketAddr> {
    let nodes: Vec<placement::Node> = cluster.admin().list(placement::key::NODES).unwrap();
    nodes.iter().flat_map(|node| node.cores.iter().copied().chain([node.control])).collect()
}

/// Every address that the nodes listen on.
fn listeners(cluster: &TestCluster) -> Vec<SocketAddr> {
    let mut all = framed_listeners(cluster);
    all.extend(cluster.fleet.nodes.iter().filter_map(|node| node.addresses.as_ref()).map(|a| a.http));
    all
}

/// Sends bytes and waits for the other side to close; returns what it said.
#[allow(clippy::disallowed_methods, reason = "a stranger knows nothing of the seam")]
fn send_and_be_closed(to: SocketAddr, bytes: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(to).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    // The node may close before it has taken everything.
    let _ = stream.write_all(bytes);
    let (mut part, mut said) = ([0; 4096], Vec::new());
    loop {
        match stream.read(&mut part) {
            Ok(0) => return said,
            Ok(len) => said.extend_from_slice(&part[..len]),
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => return said,
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            Err(error) => panic!("{to} did not close the connection: {error}"),
        }
    }
}

fn frame(kind: FrameKind, payload_len: u32) -> Vec<u8> {
    let mut header = Header::new(kind, 1);
    header.payload_len = payload_len;
    let mut bytes = Vec::new();
    header.encode_into(&BlockCrcs::default(), &mut bytes);
    bytes
}

/// Three nodes and what they meet, in one cluster; last come those who leave something behind.
#[test]
fn three_nodes_go_on_whatever_they_are_sent() {
    use_short_leases();
    let mut cluster = TestCluster::with_image(3, 16 << 20);
    storms_of_connections_leak_no_descriptors(&cluster);
    strangers_on_every_port_are_turned_away_and_nobody_else_notices(&cluster);
    a_node_that_joins_twice_is_refused_and_the_first_goes_on(&cluster);
    a_voter_that_answers_garbage_is_left_for_another(&cluster);
    for node in 0..3 {
        let log = std::fs::read_to_string(cluster.fleet.nodes[node].dir.join("log")).unwrap();
        assert!(!log.contains("panicked"), "{log}");
        cluster.fleet.stop(node).unwrap();
    }
    another_nodes_disk_is_refused(&mut cluster);
}

/// The same with one node.
#[test]
fn one_node_goes_on_whatever_it_is_sent() {
    let mut cluster = TestCluster::with_image(1, 16 << 20);
    metrics_are_served_and_other_pages_are_not(&cluster);
    half_a_frame_and_silence_hold_nothing_up(&cluster);
    a_client_of_another_version_is_told_which_one_the_node_speaks(&cluster);
    a_client_names_the_version_of_a_node_that_speaks_another(&cluster);
    a_node_of_another_cluster_is_refused_by_the_metadata(&cluster);
    a_disk_in_use_is_left_alone(&mut cluster);
    a_removed_image_is_gone_for_those_who_have_it_open(&cluster);
}

fn strangers_on_every_port_are_turned_away_and_nobody_else_notices(cluster: &TestCluster) {
    let client = cluster.client();
    let image = client.open("i", OpenMode::ReadWrite).unwrap();
    let data = pattern(1, 1 << 20);
    image.write_at(0, &data).unwrap();
    let mut strangers: Vec<Vec<u8>> = vec![
        b"GET / HTTP/1.0\r\n\r\n".to_vec(),
        vec![0; 300_000],
        vec![0xff; 300_000],
        frame(FrameKind::Write, u32::MAX),
        frame(FrameKind::Control, 512 << 20),
        // A frame before any hello.
        frame(FrameKind::Read, 0),
    ];
    strangers.extend((0..20).map(|seed| pattern(seed, 70_000)));
    let framed = framed_listeners(cluster);
    for to in listeners(cluster) {
        for bytes in &strangers {
            let said = send_and_be_closed(to, bytes);
            assert!(said.is_empty() || !framed.contains(&to), "{to} answers a stranger");
        }
        image.write_at(1 << 20, &data).unwrap();
    }
    let mut read = vec![0; 1 << 20];
    image.read_at(0, &mut read).unwrap();
    assert!(read == data);
}

/// Where the version lies in a frame of any version.
const VERSION_AT: usize = 11;

fn a_client_of_another_version_is_told_which_one_the_node_speaks(cluster: &TestCluster) {
    let mut hello = frame(FrameKind::Hello, 0);
    hello[VERSION_AT] = 99;
    for to in framed_listeners(cluster) {
        let (said, crcs) = Header::decode(&send_and_be_closed(to, &hello)).expect("one frame");
        assert_eq!((said.status, crcs.len()), (Status::WrongVersion, 0));
        // A version whose header is shorter than ours.
        assert_eq!(send_and_be_closed(to, &hello[..VERSION_AT + 1]).len(), wire::HEADER_BYTES);
    }
    cluster.ok(&["status"]);
}

/// Passes one connection's first frame and the first answer on, and makes either side believe that the other speaks
/// protocol 99.
#[allow(clippy::disallowed_methods, reason = "a stranger knows nothing of the seam")]
fn translate(mut client: TcpStream, node: SocketAddr) {
    let mut bytes = [0; 4096];
    let Ok(len) = client.read(&mut bytes) else { return };
    bytes[VERSION_AT] = 99;
    let mut answer = send_and_be_closed(node, &bytes[..len]);
    if let Some(version) = answer.get_mut(VERSION_AT) {
        *version = 99;
    }
    let _ = client.write_all(&answer);
}

#[allow(clippy::disallowed_methods, reason = "a stranger knows nothing of the seam")]
fn a_client_names_the_version_of_a_node_that_speaks_another(cluster: &TestCluster) {
    let node = cluster.fleet.nodes[0].control;
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let between = listener.local_addr().unwrap().to_string();
    // Ends with the test's process.
    std::thread::spawn(move || listener.incoming().flatten().for_each(|client| translate(client, node)));
    let mut status = Command::new(testbed_system::binary());
    status.args(["--cluster", &between, "status"]);
    let said = failure(status);
    let due = format!("the node at {between} speaks protocol 99, this program 1: update this program");
    assert!(said.contains(&due), "{said}");
}

/// A server that answers whatever it is told with bytes that mean nothing. Ends with the test.
struct Babbler {
    at: SocketAddr,
    stop: std::sync::Arc<std::sync::atomic::AtomicBool>,
    answered: std::sync::Arc<std::sync::atomic::AtomicU64>,
}

#[allow(clippy::disallowed_methods, reason = "a stranger knows nothing of the seam")]
impl Babbler {
    fn start() -> Self {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let (stop, answered): (std::sync::Arc<std::sync::atomic::AtomicBool>, _) = Default::default();
        let this = Self { at: listener.local_addr().unwrap(), stop, answered };
        let (stop, answered) = (this.stop.clone(), this.answered.clone());
        std::thread::spawn(move || {
            for (seed, stream) in (1..).zip(listener.incoming()) {
                if stop.load(std::sync::atomic::Ordering::Relaxed) {
                    return;
                }
                let Ok(mut stream) = stream else { continue };
                let mut asked = [0; 4096];
                let _ = stream.read(&mut asked).and_then(|_| stream.write_all(&pattern(seed, 100_000)));
                answered.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            }
        });
        this
    }
}

#[allow(clippy::disallowed_methods, reason = "a stranger knows nothing of the seam")]
impl Drop for Babbler {
    fn drop(&mut self) {
        self.stop.store(true, std::sync::atomic::Ordering::Relaxed);
        let _ = TcpStream::connect(self.at);
    }
}

fn a_voter_that_answers_garbage_is_left_for_another(cluster: &TestCluster) {
    let (babbler, other) = (Babbler::start(), Babbler::start());
    let disk = cluster.dir.path().join("fourth");
    cluster.prepare_disk(&disk);
    let mut node = Command::new(testbed_system::binary());
    node.args(["node", "--cluster-id", &cluster.fleet.cluster.to_string(), "--id", "4", "--host", "host4"])
        .args(["--die-with-parent", "--http", "127.0.0.1:0", "--cores", "1", "--cpus", "none"])
        .args(["--control", &free_ports(1).unwrap()[0].to_string()])
        // Most of what it is told about voters is wrong.
        .args(["--voter", &format!("7@{}", babbler.at), "--voter", &format!("8@{}", other.at)])
        .args(["--voter", &format!("1@{}", cluster.fleet.nodes[0].control)])
        .arg("--data-dir")
        .arg(cluster.dir.path().join("data4"))
        .arg("--disk")
        .arg(&disk)
        .stdin(std::process::Stdio::null())
        .stdout(std::process::Stdio::null())
        .stderr(testbed_system::disk_rig::log_file(&cluster.dir.path().join("log4")));
    let mut child = node.spawn().unwrap();
    let up = || admin_reports::health::ClusterStatus::read(&mut cluster.admin()).unwrap().nodes_up();
    let count = |one: &Babbler| one.answered.load(std::sync::atomic::Ordering::Relaxed);
    let answered = || count(&babbler) + count(&other);
    wait_until("the node to be served by the good voter", || up() == 4);
    // Whom one asks first is drawn: the command line is asked until it has met the babbler, and always answers.
    let both = format!("{},{}", babbler.at, cluster.fleet.nodes[0].control);
    wait_until("somebody to ask the babbler", || {
        let output =
            Command::new(testbed_system::binary()).args(["--cluster", &both, "status"]).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        answered() > 0
    });
    child.kill().unwrap();
    child.wait().unwrap();
}

fn storms_of_connections_leak_no_descriptors(cluster: &TestCluster) {
    let client = cluster.client();
    let image = client.open("i", OpenMode::ReadWrite).unwrap();
    image.write_at(0, &pattern(1, 4096)).unwrap();
    let open_files = |index: usize| {
        let pid = cluster.fleet.pid(index).unwrap();
        std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap().count()
    };
    let before: Vec<usize> = (0..3).map(open_files).collect();
    let ports = listeners(cluster);
    let hello = frame(FrameKind::Hello, 0);
    for round in 0..200 {
        for to in &ports {
            #[allow(clippy::disallowed_methods, reason = "a stranger knows nothing of the seam")]
            let mut stream = TcpStream::connect(to).unwrap();
            // Some say nothing, some half a greeting, some a bad one; all are gone at once.
            let said = match round % 3 {
                0 => &[],
                1 => &hello[..hello.len() / 2],
                _ => &hello[..],
            };
            let _ = stream.write_all(said);
        }
    }
    // Clients of our own come and go, too.
    for _ in 0..20 {
        cluster.client().open("i", OpenMode::ReadOnly).unwrap();
    }
    wait_until("every descriptor to be closed", || {
        (0..3).all(|index| open_files(index) <= before[index] + 4)
    });
    image.write_at(4096, &pattern(2, 4096)).unwrap();
    cluster.settle();
}

fn half_a_frame_and_silence_hold_nothing_up(cluster: &TestCluster) {
    let hello = frame(FrameKind::Hello, 0);
    #[allow(clippy::disallowed_methods, reason = "a stranger knows nothing of the seam")]
    let held: Vec<TcpStream> = listeners(cluster)
        .into_iter()
        .flat_map(|to| (0..8).map(move |_| TcpStream::connect(to).unwrap()))
        .collect();
    for mut stream in &held {
        stream.write_all(&hello[..40]).unwrap();
    }
    let image = cluster.client().open("i", OpenMode::ReadWrite).unwrap();
    image.write_at(0, &pattern(1, 4096)).unwrap();
    cluster.ok(&["status"]);
}

/// Before anybody else writes: it counts.
fn metrics_are_served_and_other_pages_are_not(cluster: &TestCluster) {
    cluster.client().open("i", OpenMode::ReadWrite).unwrap().write_at(0, &pattern(1, 4096)).unwrap();
    let http = cluster.fleet.nodes[0].addresses.as_ref().unwrap().http;
    #[allow(clippy::disallowed_methods, reason = "a scraper lives outside the seam")]
    let get = |path: &str| {
        let mut stream = TcpStream::connect(http).unwrap();
        stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n").as_bytes()).unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        answer
    };
    let page = get("/metrics");
    for family in [
        "drystone_loop_enters_total{core=\"0\"}",
        "drystone_loop_enters_total{core=\"1\"}",
        "drystone_operation_duration_seconds_bucket",
        "drystone_slice_used_bytes",
        "drystone_pgs{",
        "drystone_raft_term",
    ] {
        assert!(page.contains(family), "{family} is missing:\n{page}");
    }
    let writes = page.lines().filter(|line| line.starts_with("drystone_operations_total{"));
    assert_eq!(writes.filter(|line| line.ends_with(",op=\"write\",result=\"ok\"} 1")).count(), 1, "{page}");
    assert!(get("/secret").starts_with("HTTP/1.1 404"));
    // Prometheus' own checker, where it is installed.
    let body = page.split_once("\r\n\r\n").unwrap().1;
    let promtool =
        Command::new("promtool").args(["check", "metrics"]).stdin(std::process::Stdio::piped()).spawn();
    if let Ok(mut checker) = promtool {
        checker.stdin.take().unwrap().write_all(body.as_bytes()).unwrap();
        assert!(checker.wait().unwrap().success(), "promtool does not accept the page");
    }
}

/// A node that must not start, and what it says.
fn refused(cluster: &mut TestCluster, index: usize) -> String {
    let (code, said) = cluster.fleet.run_expecting_failure(index).unwrap();
    assert_eq!(code, 1, "{said}");
    assert!(said.contains("error: ") && !said.contains("panicked"), "{said}");
    said
}

fn open_rw(path: &Path) -> std::fs::File {
    OpenOptions::new().read(true).write(true).open(path).unwrap()
}

#[test]
fn disks_that_are_not_the_nodes_own_are_told_apart() {
    use_one_disk("a node with a sound disk would start");
    let mut cluster = TestCluster::prepared(1);
    let disk = cluster.only_disk(0).to_owned();
    let whole = std::fs::read(&disk).map(|bytes| bytes[..2 << 20].to_vec()).unwrap();
    let restore = || open_rw(&disk).write_all_at(&whole, 0).unwrap();

    open_rw(&disk).write_all_at(&vec![0; 2 << 20], 0).unwrap();
    let said = refused(&mut cluster, 0);
    assert!(said.contains("never prepared") && said.contains("drystone disk prepare"), "{said}");

    open_rw(&disk).write_all_at(&pattern(1, 2 << 20), 0).unwrap();
    assert!(refused(&mut cluster, 0).contains("not Drystone's"));

    restore();
    for copy in [100, (512 << 10) + 100] {
        let mut byte = [0];
        open_rw(&disk).read_exact_at(&mut byte, copy).unwrap();
        open_rw(&disk).write_all_at(&[byte[0] ^ 1], copy).unwrap();
    }
    assert!(refused(&mut cluster, 0).contains("superblock is unusable"));

    restore();
    open_rw(&disk).set_len(100 << 20).unwrap();
    assert!(refused(&mut cluster, 0).contains("truncated"));
    open_rw(&disk).set_len(testbed_system::DISK_BYTES).unwrap();

    let other = cluster
        .command(&["disk", "prepare", disk.to_str().unwrap(), "--overwrite"])
        .args(["--slices", "2", "--cluster-id", "00000000000000000000000000000abc"])
        .output()
        .unwrap();
    assert!(other.status.success());
    let said = refused(&mut cluster, 0);
    assert!(said.contains("belongs to cluster 00000000000000000000000000000abc"), "{said}");

    std::fs::remove_file(&disk).unwrap();
    assert!(refused(&mut cluster, 0).contains("does not exist"));
}

#[test]
fn one_flipped_bit_in_one_superblock_copy_is_survived_and_repaired() {
    use_one_disk("the start proves the repair only if the node has no other disk");
    let mut cluster = TestCluster::prepared(1);
    let disk = cluster.only_disk(0).to_owned();
    open_rw(&disk).write_all_at(&[0xee], 200).unwrap();
    let found = cluster.fails(&["disk", "check", disk.to_str().unwrap()]);
    assert!(found.contains("is damaged"), "{found}");
    let repaired = cluster.ok(&["disk", "check", disk.to_str().unwrap(), "--repair"]);
    assert!(repaired.contains("repaired: disk superblock"), "{repaired}");
    cluster.ok(&["disk", "check", disk.to_str().unwrap()]);
    cluster.fleet.start_all().unwrap();
}

#[test]
fn a_lost_first_mib_is_repaired_unless_the_disk_has_changed_hands() {
    use_one_disk("the start proves the repair only if the node has no other disk");
    let mut cluster = TestCluster::prepared(1);
    let disk = cluster.only_disk(0).to_owned();
    let repair = ["disk", "check", disk.to_str().unwrap(), "--repair"];
    let mut first = vec![0; 1 << 20];

    first[4086..4096].copy_from_slice(b"SWAPSPACE2");
    open_rw(&disk).write_all_at(&first, 0).unwrap();
    let refusal = cluster.fails(&repair);
    assert!(refusal.contains("swap"), "{refusal}");

    first.fill(0);
    open_rw(&disk).write_all_at(&first, 0).unwrap();
    cluster.ok(&repair);
    cluster.fleet.start_all().unwrap();
}

fn a_disk_in_use_is_left_alone(cluster: &mut TestCluster) {
    let disk = cluster.fleet.nodes[0].disks[0].clone();
    let disk = disk.to_str().unwrap();
    for args in [
        vec!["disk", "check", disk],
        vec!["disk", "prepare", disk, "--overwrite", "--cluster-id", "00000000000000000000000000000abc"],
    ] {
        assert!(cluster.fails(&args).contains("in use by another process"), "{args:?}");
    }
    cluster.ok(&["disk", "info", disk]);
    assert!(refused(cluster, 0).contains("in use by another process"));
    cluster.ok(&["status"]);
}

/// When no node runs.
fn another_nodes_disk_is_refused(cluster: &mut TestCluster) {
    let foreign = cluster.fleet.nodes[0].disks[0].clone();
    cluster.fleet.nodes[1].disks = vec![foreign];
    // The two are a majority only with the vote of the node that has no disk.
    cluster.fleet.spawn(2).unwrap();
    cluster.start_node(1);
    testbed_system::disk_rig::wait_for_problem(
        cluster,
        &["belongs to node 1, this is node 2", "drystone node rm 1"],
    );
}

fn a_node_that_joins_twice_is_refused_and_the_first_goes_on(cluster: &TestCluster) {
    let image = cluster.client().open("i", OpenMode::ReadWrite).unwrap();
    image.write_at(0, &pattern(1, 4096)).unwrap();
    // A fourth machine, configured by mistake with the number of the third, with a disk of its own.
    let dir = temp_dir();
    let disk = dir.path().join("disk");
    let id = cluster.fleet.cluster.to_string();
    cluster.ok(&[
        "disk",
        "prepare",
        disk.to_str().unwrap(),
        "--create",
        "1G",
        "--slices",
        "2",
        "--cluster-id",
        &id,
    ]);
    let port = free_ports(1).unwrap()[0];
    let mut twin = Command::new(testbed_system::binary());
    twin.args(["node", "--cluster-id", &id, "--id", "3", "--host", "impostor", "--die-with-parent"])
        .args(["--control", &port.to_string(), "--http", "127.0.0.1:0", "--cores", "1", "--cpus", "none"])
        .args(["--voter", &format!("1@{}", cluster.fleet.nodes[0].control)])
        .arg("--data-dir")
        .arg(dir.path().join("data"))
        .arg("--disk")
        .arg(&disk);
    let said = failure(twin);
    assert!(said.contains("already running on host host3"), "{said}");
    image.write_at(4096, &pattern(2, 4096)).unwrap();
    cluster.settle();
}

fn a_node_of_another_cluster_is_refused_by_the_metadata(cluster: &TestCluster) {
    let dir = temp_dir();
    let disk = dir.path().join("disk");
    let other = "00000000000000000000000000000abc";
    let disk_text = disk.to_str().unwrap();
    cluster.ok(&["disk", "prepare", disk_text, "--create", "1G", "--slices", "2", "--cluster-id", other]);
    let mut node = Command::new(testbed_system::binary());
    node.args(["node", "--cluster-id", other, "--id", "2", "--host", "h2", "--die-with-parent"])
        .args(["--control", &free_ports(1).unwrap()[0].to_string(), "--http", "127.0.0.1:0"])
        .args(["--cores", "1", "--cpus", "none"])
        .args(["--voter", &format!("1@{}", cluster.fleet.nodes[0].control)])
        .arg("--data-dir")
        .arg(dir.path().join("data"))
        .args(["--disk", disk_text]);
    let said = failure(node);
    assert!(said.contains(&format!("belong to cluster {other}")), "{said}");
    cluster.ok(&["status"]);
}

#[test]
fn a_taken_port_is_named() {
    let mut cluster = TestCluster::prepared(1);
    #[allow(clippy::disallowed_methods, reason = "the test takes the port")]
    let taken = std::net::TcpListener::bind(cluster.fleet.nodes[0].control).unwrap();
    let said = refused(&mut cluster, 0);
    assert!(said.contains(&taken.local_addr().unwrap().to_string()), "{said}");
}

#[test]
fn configuration_mistakes_name_the_key() {
    let dir = temp_dir();
    let path = dir.path().join("node.toml");
    let run = |text: &str| {
        std::fs::write(&path, text).unwrap();
        let mut node = Command::new(testbed_system::binary());
        node.args(["node", "--config", path.to_str().unwrap()]);
        failure(node)
    };
    let starter = Command::new(testbed_system::binary()).args(["node", "--new-config"]).output().unwrap();
    let good = String::from_utf8(starter.stdout).unwrap();
    assert!(run(&good.replace("id = 1\n", "")).contains("node.id is not set"));
    assert!(run(&good.replace("disks = []", "diks = []")).contains("diks"));
    assert!(run(&good.replace("disks = []", "disks = 7")).contains("disks = 7"));
    // A file that an editor or a full disk cut off.
    let half = &good[..good.find("data_dir").unwrap() + 12];
    assert!(run(half).contains("data_dir"), "{}", run(half));
    std::fs::remove_file(&path).unwrap();
    let mut node = Command::new(testbed_system::binary());
    node.args(["node", "--config", path.to_str().unwrap()]);
    assert!(failure(node).contains("cannot read configuration file"));
}

fn a_removed_image_is_gone_for_those_who_have_it_open(cluster: &TestCluster) {
    let image = cluster.client().open("i", OpenMode::ReadWrite).unwrap();
    image.write_at(0, &pattern(1, 4096)).unwrap();
    cluster.ok(&["image", "rm", "i", "--force"]);
    wait_until("the image to be refused", || image.write_at(0, &pattern(1, 4096)).is_err());
    assert!(cluster.client().open("i", OpenMode::ReadWrite).is_err());
}
