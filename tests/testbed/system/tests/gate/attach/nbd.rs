//! Images through `drystone attach`, with the programs that people use.

use rustix::process;
use testbed_system::nbd::{Attached, Raw, answer, run};
use testbed_system::{TestCluster, failure, pattern, said, use_short_leases, wait_until};
use testbed_vhost_front::{ENTRIES, Front, Signal};

/// All of it on one node and one service.
#[test]
fn programs_that_speak_nbd_use_an_image() {
    let cluster = TestCluster::with_image(1, 64 << 20);
    let name = "Büro & 'Co' 1";
    cluster.ok(&["image", "create", name, "--pool", "p", "--size", "64MiB"]);
    let mut served = Attached::start(&cluster);
    a_disk_goes_in_and_comes_back(&served, name);
    what_is_trimmed_reads_as_zeroes_and_the_rest_stays(&served);
    what_cannot_be_had_is_refused_in_words(&cluster, &served);
    what_is_done_can_be_seen(&cluster, &served, name);
    let mut again = cluster.command(&["attach", "--socket"]);
    again.arg(&served.socket);
    assert!(failure(again).contains("another service listens there"));
    served.end();
}

#[test]
fn a_machine_by_vhost_user_is_counted_and_hears_of_a_new_size() {
    const WRITTEN: &str = r#"bytes_total{image="i",op="write"}"#;
    let cluster = TestCluster::with_image(1, 8 << 20);
    let served = Attached::for_machines(&cluster);
    let mut front = Front::new().unwrap();
    let connection = served.plug(&mut front);
    front.submit(0, 8 << 20, Some(7));
    assert_eq!(answer(&mut front, &connection), (0, None), "beyond the end");
    cluster.ok(&["image", "resize", "i", "--size", "16385KiB"]);
    while front.wait(&connection).unwrap() != Signal::Size(16385 << 10) {
        connection.size_bytes().expect("the service is still there");
    }
    for (slot, stamp) in [(0, Some(7)), (1, None)] {
        front.submit(slot, 8 << 20, stamp);
        assert_eq!(answer(&mut front, &connection), (slot, Some(7)));
    }
    wait_until("the write to be counted", || served.metric(WRITTEN) == Some(4096.0));
    drop(connection);
    wait_until("the image to be forgotten", || served.metric(WRITTEN).is_none());
}

#[test]
fn a_machine_that_offers_more_than_its_queue_holds_has_to_wait() {
    use_short_leases();
    let cluster = TestCluster::with_image(1, 8 << 20);
    let served = Attached::for_machines(&cluster);
    let mut front = Front::new().unwrap();
    let connection = served.plug(&mut front);
    cluster.fleet.signal(0, process::Signal::STOP).unwrap();
    (0..3 * ENTRIES).for_each(|_| front.submit(0, 0, None));
    front.kick().unwrap();
    wait_until("a pause", || served.metric(r#"oldest_operation_seconds{image="i"}"#) > Some(0.2));
    let socket = served.socket.to_str().unwrap();
    let top = cluster.ok(&["--json", "attach", "top", "--rounds", "1", "--socket", socket]);
    cluster.fleet.signal(0, process::Signal::CONT).unwrap();
    assert!(top.contains(&format!(r#""under_way":{ENTRIES}"#)), "{top}");
    (0..3 * ENTRIES).for_each(|_| assert_eq!(answer(&mut front, &connection), (0, Some(0))));
}

fn a_disk_goes_in_and_comes_back(served: &Attached, name: &str) {
    let uri = served.uri(name);
    let info = run("nbdinfo", &[&uri]);
    for said in ["export-size: 67108864", "can_multi_conn: true", "can_fast_zero: true", "base:allocation"] {
        assert!(info.contains(said), "{said}: {info}");
    }
    assert!(run("nbdinfo", &["--list", &served.uri("")]).contains(&format!("export=\"{name}\"")));

    let (before, after) = (served.dir.path().join("before.raw"), served.dir.path().join("after.raw"));
    let mut data = pattern(1, 64 << 20);
    // Holes, also where no block begins.
    data[5_000_001..9_000_003].fill(0);
    data[40 << 20..].fill(0);
    std::fs::write(&before, &data).unwrap();
    let (before, after) = (before.to_str().unwrap(), after.to_str().unwrap());
    run("qemu-img", &["convert", "-n", "-f", "raw", "-O", "raw", before, &uri]);
    run("qemu-img", &["compare", "-f", "raw", "-F", "raw", before, &uri]);
    run("nbdcopy", &[&uri, after]);
    assert!(std::fs::read(after).unwrap() == data, "the image does not hold what was written");
}

fn what_is_trimmed_reads_as_zeroes_and_the_rest_stays(served: &Attached) {
    let uri = served.uri("i");
    let script = [
        "write -P 1 0 1M",
        "write -f -P 2 1M 4k",
        "discard 64k 128k",
        "write -z 512k 4k",
        // Less than a block: QEMU reads, changes and writes.
        "write -P 3 700000 100",
        "flush",
        "read -P 1 0 64k",
        "read -P 0 64k 128k",
        "read -P 1 192k 320k",
        "read -P 0 512k 4k",
        "read -P 1 516k 100k",
        "read -P 3 700000 100",
        "read -P 1 700100 100",
        "read -P 2 1M 4k",
    ];
    let mut args = vec!["-f", "raw", "-d", "unmap"];
    script.iter().for_each(|line| args.extend(["-c", line]));
    args.push(&uri);
    let out = run("qemu-io", &args);
    assert!(!out.contains("Pattern verification failed") && !out.contains("failed:"), "{out}");
}

fn what_is_done_can_be_seen(cluster: &TestCluster, served: &Attached, name: &str) {
    let socket = served.socket.to_str().unwrap();
    let top = ["--json", "attach", "top", "--rounds", "1", "--socket", socket];
    assert_eq!(cluster.ok(&top).trim(), "[]");
    let mut client = Raw::connect(&served.socket, name);
    client.write(0, &pattern(1, 8192)).unwrap();
    let top = cluster.ok(&top);
    assert!(top.contains("\"connections\":1") && top.contains("Büro & 'Co' 1"), "{top}");
    assert_eq!(served.metric(&format!("bytes_total{{image=\"{name}\",op=\"write\"}}")), Some(8192.0));
}

fn what_cannot_be_had_is_refused_in_words(cluster: &TestCluster, served: &Attached) {
    let refused = |name: &str| {
        let output =
            std::process::Command::new("qemu-img").args(["info", &served.uri(name)]).output().unwrap();
        assert!(!output.status.success());
        said(&output)
    };
    assert!(refused("nope").contains("no such image"), "{}", refused("nope"));
    let shown = ["attach", "show", "nope", "--for", "qemu"];
    assert!(cluster.fails(&shown).contains("no image named 'nope'"));
}

#[test]
fn guests_wait_for_years_and_a_libvirt_that_would_drop_that_is_refused() {
    use std::os::unix::fs::PermissionsExt;

    let cluster = TestCluster::with_image(1, 1 << 20);
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let show = |version: &str, flags: &[&str]| {
        let virsh = dir.path().join("virsh");
        std::fs::write(&virsh, format!("#!/bin/sh\necho {version}\n")).unwrap();
        std::fs::set_permissions(&virsh, std::fs::Permissions::from_mode(0o755)).unwrap();

        let mut command = cluster.command(&["attach", "show", "i", "--for", "libvirt"]);
        let output = command.args(flags).env("PATH", dir.path()).output().unwrap();
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    };

    assert!(show("9.0.0", &[]).is_none());
    assert!(show("9.0.0", &["--accept-io-errors"]).is_some());
    assert!(show("10.0.0", &[]).unwrap().contains("315360000"));
}
