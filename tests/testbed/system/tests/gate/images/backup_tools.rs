//! Snapshots and backups as QEMU, libnbd and fio see them.

use super::streams::{export, import, script};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};
use testbed_system::nbd::{Attached, Raw, answer, run};
use testbed_system::{TestCluster, pattern, use_short_leases, wait_until};
use testbed_vhost_front::Front;

/// A QEMU whose disk `disk` is served at a socket, where the test writes as the guest would. Dropping it is a crash.
struct Qemu {
    child: Child,
    answers: BufReader<ChildStdout>,
}

impl Qemu {
    fn start(served: &Attached, blockdev: &str) -> (Self, String) {
        let socket = served.dir.path().join("guest").display().to_string();
        let mut command = Command::new("qemu-storage-daemon");
        command.args(["--blockdev", &format!("node-name=disk,discard=unmap,{blockdev}")]);
        command.args(["--nbd-server", &format!("addr.type=unix,addr.path={socket}")]);
        command.args([
            "--export",
            "nbd,id=guest,node-name=disk,writable=on",
            "--chardev",
            "stdio,id=qmp",
            "--monitor",
            "qmp",
        ]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut qemu = Self { answers: BufReader::new(child.stdout.take().unwrap()), child };
        qemu.ask("qmp_capabilities", json!({}));
        (qemu, format!("nbd+unix:///disk?socket={socket}"))
    }

    fn ask(&mut self, command: &str, arguments: Value) -> Value {
        writeln!(
            self.child.stdin.as_mut().unwrap(),
            "{}",
            json!({ "execute": command, "arguments": arguments })
        )
        .unwrap();
        let lines =
            (&mut self.answers).lines().map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap());
        lines
            .inspect(|line| assert!(line["error"].is_null(), "{line}"))
            .find_map(|line| line.get("return").cloned())
            .unwrap()
    }
}

impl Drop for Qemu {
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

fn qemu_io(disks: &[&str], lines: &str) {
    for disk in disks {
        let commands = lines.split("; ").flat_map(|line| ["-c", line]);
        run("qemu-io", &commands.chain(["-f", "raw", "-d", "unmap", disk]).collect::<Vec<_>>());
    }
}

fn compare(one: &str, other: &str) {
    assert_eq!(
        run("qemu-img", &["compare", "-f", "raw", "-F", "raw", one, other]).trim(),
        "Images are identical."
    );
}

fn nbd_options(served: &Attached, export: &str) -> String {
    format!("driver=nbd,server.type=unix,server.path={},export={export}", served.socket.display())
}

fn file_of(cluster: &TestCluster, name: &str, bytes: &[u8]) -> String {
    let path = cluster.dir.path().join(name);
    std::fs::write(&path, bytes).unwrap();
    path.display().to_string()
}

#[test]
fn backups_stay_small_and_exact_through_crashes_and_while_the_machine_is_off() {
    use_short_leases();
    let mut cluster = TestCluster::with_image(3, 16 << 20);
    let models = ["1", "2", "3"].map(|name| file_of(&cluster, name, &vec![0; 16 << 20]));
    let served = Attached::start(&cluster);
    let (qemu, guest) = Qemu::start(&served, &nbd_options(&served, "i"));
    qemu_io(&[&guest, &models[0], &models[1], &models[2]], "write -P 1 0 12M");
    script(&cluster, "snap create i@1");
    let full = export(&cluster, "i@1 --stream");
    qemu_io(&[&guest, &models[1], &models[2]], "write -P 2 1M 64k; write -P 3 14M 512; discard 4M 1M");
    drop((qemu, served));
    (0..3).for_each(|node| cluster.fleet.kill(node).unwrap());
    cluster.fleet.start_all().unwrap();
    cluster.settle();
    script(&cluster, "snap create i@2");
    let served = Attached::start(&cluster);
    qemu_io(&[&served.uri("i"), &models[2]], "write -P 4 9M 8k");
    script(&cluster, "snap create i@3");
    let streams = [full, export(&cluster, "i@2 --since 1"), export(&cluster, "i@3 --since 2")];
    assert_eq!(streams.each_ref().map(|stream| stream.len() >> 10), [12 << 10, 68, 8]);
    streams.iter().for_each(|stream| import(&cluster, "b", stream));
    (1..).zip(&models).for_each(|(number, model)| compare(model, &served.uri(&format!("b@{number}"))));
}

#[test]
fn dirty_bitmaps_say_what_has_changed_since_a_snapshot() {
    let cluster = TestCluster::with_image(1, 64 << 20);
    let served = Attached::start(&cluster);
    for (lines, name) in
        [("write 0 2M", "mon"), ("write 124k 8k; discard 1M 4k", "tue"), ("write 40M 512", "wed")]
    {
        qemu_io(&[&served.uri("i")], lines);
        script(&cluster, &format!("snap create i@{name}"));
    }
    script(&cluster, "image clone i@mon c; snap create c@mon");
    qemu_io(&[&served.uri("c")], "write 124k 8k; discard 1M 4k");
    script(&cluster, "snap create c@tue; snap rollback c@mon --yes");
    let ranges = |text: String, start: &str, (key, dirty): (&str, Value)| -> Vec<[u64; 2]> {
        let all: Vec<Value> = serde_json::from_str(&text).unwrap();
        all.iter()
            .filter(|one| one[key] == dirty)
            .map(|one| [start, "length"].map(|key| one[key].as_u64().unwrap() >> 10))
            .collect()
    };
    let all = [[124, 8], [1024, 4], [40960, 4]];
    for (export, since, due) in [
        ("i", "mon", &all[..]),
        ("i@tue", "mon", &all[..2]),
        ("i@wed", "tue", &all[2..]),
        ("i", "wed", &[]),
        ("c@tue", "mon", &all[..2]),
        ("c", "tue", &all[..2]),
        ("c", "mon", &[]),
    ] {
        let map =
            run("nbdinfo", &["--json", &format!("--map=qemu:dirty-bitmap:{since}"), &served.uri(export)]);
        assert_eq!(ranges(map, "offset", ("type", json!(1))), due);
        let options = format!("{},x-dirty-bitmap=qemu:dirty-bitmap:{since}", nbd_options(&served, export));
        let map = run("qemu-img", &["map", "--output=json", "--image-opts", &options]);
        assert_eq!(ranges(map, "start", ("data", json!(false))), due);
    }
    let info: Value = serde_json::from_str(&run("nbdinfo", &["--json", &served.uri("i")])).unwrap();
    let listed =
        ["base:allocation", "qemu:dirty-bitmap:mon", "qemu:dirty-bitmap:tue", "qemu:dirty-bitmap:wed"];
    assert_eq!(info["exports"][0]["contexts"], json!(listed));

    let several = "import nbd, sys
h: nbd.NBD = nbd.NBD()
for context in sys.argv[2:]: h.add_meta_context(context)
h.connect_uri(sys.argv[1])
h.block_status(8192, 1 << 20, lambda context, offset, extents, error: print(context, *extents))";
    let said = run(
        "/usr/bin/python3",
        &["-c", several, &served.uri("i"), listed[2], listed[0], listed[1], "qemu:dirty-bitmap:we"],
    );
    assert_eq!(
        said,
        format!("{} 4096 3 4096 0\n{} 4096 1 4096 0\n{} 8192 0\n", listed[0], listed[1], listed[2])
    );
}

#[test]
fn a_snapshot_is_served_read_only_beside_its_image() {
    let cluster = TestCluster::with_image(1, 8 << 20);
    let served = Attached::for_machines(&cluster);
    let mut head = Raw::connect(&served.socket, "i");
    head.write(0, &[1; 4096]).unwrap();
    script(&cluster, "snap create i@s; image resize i --size 16M");
    let mut old = Raw::connect(&served.socket, "i@s");
    head.write(0, &[2; 4096]).unwrap();
    assert_eq!((old.size_bytes, old.write(0, &[3; 512])), (8 << 20, Err(1)));
    assert_eq!([old.read(0, 512), head.read(0, 512)], [1, 2].map(|byte| Ok(vec![byte; 512])));
    run("nbdinfo", &["--is", "read-only", &served.uri("i@s")]);
    assert!(script(&cluster, "attach show i@s --for libvirt --accept-io-errors").contains("<readonly/>"));
    assert!(script(&cluster, "attach show i@s --for qemu").contains(r#""read-only":true"#));
    // Clients reconnect by name.
    assert!(cluster.fails(&["image", "rename", "i", "j"]).contains("drystone attach"));

    let fio = |rw| {
        testbed_system::fio::fio(
            &cluster.fleet.cluster_flag(),
            &["--image=i@s", rw, "--size=4k", "--verify=pattern", "--verify_pattern=1"],
        )
    };
    assert_eq!(["--rw=read", "--rw=write"].map(|rw| fio(rw).status.success()), [true, false]);

    assert!(cluster.fails(&["attach", "show", "i@s", "--for", "vhost-user"]).contains("snap protect"));
    script(&cluster, "snap protect i@s");
    let (mut front, socket) = (Front::new().unwrap(), served.dir.path().join("i@s.sock"));
    let connection = served.plug_into(&mut front, "i@s");
    for (stamp, due) in [(Some(7), None), (None, Some(u64::from_ne_bytes([1; 8])))] {
        front.submit(0, 0, stamp);
        assert_eq!(answer(&mut front, &connection), (0, due));
    }
    script(&cluster, "snap unprotect i@s");
    wait_until("the socket to go", || !socket.exists());
}

#[test]
fn a_running_disk_of_an_odd_size_is_mirrored_in() {
    const BYTES: usize = (8 << 20) + 1536;
    let cluster = TestCluster::with_image(1, BYTES as u64);
    let served = Attached::start(&cluster);
    let [source, model] = ["source", "model"].map(|name| file_of(&cluster, name, &pattern(1, BYTES)));
    let (mut qemu, guest) =
        Qemu::start(&served, &format!("driver=raw,file.driver=file,file.filename={source}"));
    let server = json!({ "type": "unix", "path": served.socket });
    qemu.ask("blockdev-add", json!({ "driver": "nbd", "node-name": "new", "server": server, "export": "i" }));
    qemu.ask(
        "blockdev-mirror",
        json!({ "job-id": "move", "device": "disk", "target": "new", "sync": "full" }),
    );
    qemu_io(&[&guest, &model], "write -P 5 512 1M; write -P 6 8M 1536");
    wait_until("the mirror", || qemu.ask("query-jobs", json!({}))[0]["status"] == "ready");
    qemu.ask("job-complete", json!({ "id": "move" }));
    wait_until("the switch", || qemu.ask("query-jobs", json!({})) == json!([]));
    qemu_io(&[&guest, &model], "write -P 7 8193k 512");
    compare(&model, &served.uri("i"));
}
