//! Images that are in use, or half imported.

use drystone::{IoError, OpenMode, Options, SubmitError, blocking};
use rustix::fs::{FileType, Mode};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::io::Write;
use std::process::{Child, Command, Stdio};
use support_os::deadline::Deadline;
use support_os::process::wait_for_exit;
use testbed_system::{LIMIT, TestCluster, binary, failure, pattern, said, temp_dir, wait_until};

const MIB: usize = 1 << 20;

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

fn signal(child: &Child, signal: Signal) {
    kill_process(Pid::from_child(child), signal).unwrap();
}

fn state(cluster: &TestCluster, name: &str) -> Option<String> {
    let images = json(&cluster.ok(&["image", "ls", "--json"]));
    let image = images.as_array().unwrap().iter().find(|image| image["name"] == name)?.clone();
    Some(image["state"].as_str().unwrap().to_owned())
}

fn users(cluster: &TestCluster, name: &str) -> Vec<Value> {
    json(&cluster.ok(&["image", "info", name, "--json"]))["users"].as_array().unwrap().clone()
}

/// An export into a pipe that nobody reads: a client in a process of its own that has the image open.
fn reader(cluster: &TestCluster, name: &str) -> Child {
    let child = cluster.command(&["image", "export", name, "-"]).stdout(Stdio::piped()).spawn().unwrap();
    wait_until("the image to be open", || !users(cluster, name).is_empty());
    child
}

#[test]
fn users_are_seen_whichever_node_they_are_connected_to_and_forgotten_when_they_die() {
    let mut cluster = TestCluster::with_image(3, 64 << 20);
    let controls = cluster.fleet.controls();
    let open = |at: usize| {
        let client = blocking::Cluster::connect(&controls[at..=at], Options::default()).unwrap();
        client.open("i", OpenMode::ReadWrite).unwrap()
    };
    // Idle: nothing was ever written or read.
    let images: Vec<blocking::Image> = (0..3).map(open).collect();
    let nodes: std::collections::BTreeSet<u64> =
        users(&cluster, "i").iter().map(|user| user["node"].as_u64().unwrap()).collect();
    assert_eq!(nodes, [1, 2, 3].into());
    for control in &controls[..3] {
        let mut rm = Command::new(binary());
        rm.args(["image", "rm", "i", "--cluster", &control.to_string()]);
        assert!(failure(rm).contains("it is open"));
    }
    // The node of one of them dies: the client continues with another, and is seen there.
    cluster.fleet.kill(2).unwrap();
    images[2].write_at(0, &pattern(1, 4096)).unwrap();
    wait_until("the third to be seen elsewhere", || users(&cluster, "i").len() == 3);
    drop(images);

    let mut reader = reader(&cluster, "i");
    assert!(cluster.fails(&["image", "rm", "i"]).contains("it is open: drystone (process"));
    reader.kill().unwrap();
    reader.wait().unwrap();
    // The dead client and the dead node keep nobody from it.
    let output = cluster.command(&["image", "rm", "i"]).output().unwrap();
    assert!(output.status.success(), "{}", said(&output));
    assert!(said(&output).contains("node 3 is down"), "{}", said(&output));
}

#[test]
fn what_is_forced_away_is_a_clear_error_to_its_users() {
    let cluster = TestCluster::with_image(1, 64 << 20);
    let image = cluster.client().open("i", OpenMode::ReadWrite).unwrap();
    image.write_at(0, &pattern(1, MIB)).unwrap();
    let shrink = ["image", "resize", "i", "--size", "1MiB", "--shrink"];
    assert!(cluster.fails(&shrink).contains("it is open"));
    cluster.ok(&["image", "resize", "i", "--size", "128MiB"]);
    cluster.ok(&[&shrink[..], &["--force"]].concat());
    wait_until("the new end", || {
        let behind = image.write_at(2 * MIB as u64, &pattern(2, 4096));
        matches!(behind, Err(blocking::Error::Submit(SubmitError::OutOfRange { .. })))
    });
    cluster.ok(&["image", "rm", "i", "--force"]);
    wait_until("the removal", || {
        let removed = image.write_at(0, &pattern(2, 4096));
        matches!(
            removed,
            Err(blocking::Error::Submit(SubmitError::ImageRemoved)
                | blocking::Error::Io(IoError::ImageRemoved))
        )
    });
}

/// An import from a pipe that has had some of its bytes.
fn half_import(cluster: &TestCluster, name: &str, flags: &[&str]) -> Child {
    let mut import = cluster.command(&["image", "import", "-", name, "--pool", "p"]);
    let mut import = import.args(flags).stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    import.stdin.as_mut().unwrap().write_all(&pattern(1, 2 * MIB)).unwrap();
    wait_until("the import to begin", || state(cluster, name).is_some());
    import
}

#[test]
fn an_import_is_whole_or_none_however_it_ends() {
    let cluster = TestCluster::with_image(1, 4096);
    // A hang-up and a killed process leave what says that it is none.
    for (name, with) in [("hup", Signal::HUP), ("kill", Signal::KILL)] {
        let mut import = half_import(&cluster, name, &[]);
        let running = cluster.fails(&["image", "rm", name]);
        assert!(running.contains("it is open: drystone"), "{running}");
        let mut again = cluster.command(&["image", "import", "/dev/null", name, "--pool", "p", "--again"]);
        again.stdin(Stdio::null());
        assert!(failure(again).contains("it is open: drystone"));
        signal(&import, with);
        import.wait().unwrap();
        assert_eq!(state(&cluster, name).as_deref(), Some("importing"));
        let listed = cluster.command(&["image", "ls"]).output().unwrap();
        assert!(said(&listed).contains(&format!("drystone image rm {name}")), "{}", said(&listed));
        let taken = cluster.fails(&["image", "import", "/dev/null", name, "--pool", "p"]);
        assert!(taken.contains("--again"), "{taken}");
        assert!(cluster.fails(&["image", "resize", name, "--size", "1GiB"]).contains("import was cut off"));
        cluster.ok(&["image", "rm", name]);
    }
    // Whoever can still clean up does, also while it waits for a pipe that says nothing.
    let mut import = half_import(&cluster, "term", &[]);
    let pipe = import.stdin.take();
    signal(&import, Signal::TERM);
    assert!(!wait_for_exit(&mut import, Deadline::after(LIMIT)).unwrap().unwrap().success());
    drop(pipe);
    assert_eq!(state(&cluster, "term"), None);
    // Too little and too much.
    for (expect, why) in [("3MiB", "2MiB (2097152 bytes) came"), ("1MiB", "longer than the image")] {
        let mut import = cluster.command(&["image", "import", "-", "odd", "--pool", "p", "--expect", expect]);
        let mut import = import.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let _ = import.stdin.take().unwrap().write_all(&pattern(1, 2 * MIB));
        let output = import.wait_with_output().unwrap();
        assert!(!output.status.success() && said(&output).contains(why), "{}", said(&output));
        assert_eq!(state(&cluster, "odd"), None);
    }
    // What is whole is never taken for a leftover.
    let dir = temp_dir();
    let file = dir.path().join("-ein Bild, 10 Größen");
    std::fs::write(&file, pattern(5, MIB)).unwrap();
    let import = ["image", "import", "--pool", "p", "--", file.to_str().unwrap(), "-Bild mit Umläuten"];
    cluster.ok(&import);
    let again = [&import[..2], &["--again"], &import[2..]].concat();
    assert!(cluster.fails(&again).contains("exists already"));
    cluster.ok(&["image", "rm", "--", "-Bild mit Umläuten"]);
}

#[test]
fn a_full_pool_ends_an_import_and_leaves_nothing() {
    let cluster = TestCluster::with_image(1, 4096);
    for (name, value) in [("nearfull", "20%"), ("backfillfull", "25%"), ("full", "30%")] {
        cluster.ok(&["set", name, value]);
    }
    let dir = temp_dir();
    let file = dir.path().join("large");
    std::fs::write(&file, pattern(5, 900 * MIB)).unwrap();
    let refused = cluster.fails(&["image", "import", file.to_str().unwrap(), "large", "--pool", "p"]);
    assert!(refused.contains("it needs 900MiB, and pool p takes"), "{refused}");
    assert_eq!(state(&cluster, "large"), None);
}

#[test]
fn what_is_no_plain_disk_is_refused_by_name() {
    let cluster = TestCluster::with_image(1, 4096);
    let dir = temp_dir();
    let heads: [(&str, &[u8], &str); 4] = [
        ("a.img", b"QFI\xfb\0\0\0\x03", "qemu-img convert -f qcow2 -O raw"),
        ("b.img", b"KDMV\x01\0\0\0", "qemu-img convert -f vmdk -O raw"),
        ("c.img", b"vhdxfile", "qemu-img convert -f vhdx -O raw"),
        ("d.img", b"\x28\xb5\x2f\xfd", "zstd -dc"),
    ];
    for (name, head, convert) in heads {
        let mut bytes = vec![0; 8192];
        bytes[..head.len()].copy_from_slice(head);
        let file = dir.path().join(name);
        std::fs::write(&file, &bytes).unwrap();
        let import = ["image", "import", file.to_str().unwrap(), "x", "--pool", "p"];
        let refused = cluster.fails(&import);
        assert!(refused.contains(convert) && refused.contains("--raw"), "{refused}");
        assert_eq!(state(&cluster, "x"), None);
        cluster.ok(&[&import[..], &["--raw"]].concat());
        let exported = cluster.command(&["image", "export", "x", "-"]).output().unwrap();
        assert!(exported.stdout == bytes);
        cluster.ok(&["image", "rm", "x"]);
    }
}

#[test]
fn an_export_has_its_name_when_it_is_whole() {
    let cluster = TestCluster::with_image(1, 256 << 20);
    let image = cluster.client().open("i", OpenMode::ReadWrite).unwrap();
    (0..256).for_each(|nth| image.write_at(nth * MIB as u64, &pattern(nth, MIB)).unwrap());
    drop(image);
    let dir = temp_dir();
    let target = dir.path().join("i.raw");
    std::fs::write(&target, "last week's").unwrap();
    let export = ["image", "export", "i", target.to_str().unwrap(), "--overwrite"];
    for with in [Signal::KILL, Signal::TERM] {
        let mut cut_off = cluster.command(&export).spawn().unwrap();
        let partial = || {
            let names = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name());
            names.filter(|name| name.to_str().unwrap().ends_with(".partial")).count()
        };
        let before = partial();
        wait_until("the export to begin", || partial() > before);
        signal(&cut_off, with);
        cut_off.wait().unwrap();
        assert_eq!(std::fs::read(&target).unwrap(), b"last week's");
        assert_eq!(partial(), 1, "what a signal ended is tidied up, what was killed has a telling name");
    }
    cluster.ok(&export);
    assert_eq!(std::fs::metadata(&target).unwrap().len(), 256 << 20);
    // A pipe by name is written as it is.
    let fifo = dir.path().join("fifo");
    let (pipe, mode) = (FileType::Fifo, Mode::RUSR | Mode::WUSR);
    rustix::fs::mknodat(rustix::fs::CWD, &fifo, pipe, mode, 0).unwrap();
    let mut piped = cluster.command(&["image", "export", "i", fifo.to_str().unwrap()]).spawn().unwrap();
    let bytes = std::fs::read(&fifo).unwrap();
    assert!(piped.wait().unwrap().success());
    assert!(bytes == std::fs::read(&target).unwrap());
}

#[test]
fn a_huge_image_that_holds_little_is_removed_without_a_walk_over_all_of_it() {
    let cluster = TestCluster::with_image(1, 64 << 40);
    cluster.client().open("i", OpenMode::ReadWrite).unwrap().write_at(63 << 40, &pattern(1, MIB)).unwrap();
    wait_until("its objects to be counted", || cluster.settle().pgs.objects == 8);
    let mut removal = cluster.command(&["image", "rm", "i", "--force"]).spawn().unwrap();
    wait_until("the command to end", || removal.try_wait().unwrap().is_some());
    assert!(removal.wait().unwrap().success());
    wait_until("its objects to be erased", || cluster.settle().pgs.objects == 0);
}

#[test]
fn an_export_can_be_interrupted_while_nothing_serves() {
    let mut cluster = TestCluster::with_image(3, 32 << 20);
    cluster.ok(&["pool", "set", "p", "--min-copies", "3"]);
    cluster.fleet.stop(2).unwrap();
    let dir = temp_dir();
    let mut export =
        cluster.command(&["image", "export", "i", "out"]).current_dir(dir.path()).spawn().unwrap();
    wait_until("the export to begin", || dir.path().read_dir().unwrap().count() == 1);
    assert!(cluster.ok(&["status"]).contains("do not serve"));
    signal(&export, Signal::TERM);
    wait_until("the export to end", || export.try_wait().unwrap().is_some());
    assert_eq!(export.wait().unwrap().code(), Some(1));
}
