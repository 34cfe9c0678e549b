//! Images through `drystone attach`: what happens to those who use them when something else happens.

use demo::fleet::send_signal;
use rustix::process::{Pid, Signal};
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use support_os::deadline::{Deadline, Stopwatch};
use testbed_system::nbd::{Attached, Raw, answer, run, spawn};
use testbed_system::{LIMIT, TestCluster, pattern, said, wait_until};
use testbed_vhost_front::{DEPTH, Front};

const MIB: usize = 1 << 20;
/// The protocol's numbers for errors.
const EIO: u32 = 5;
const EINVAL: u32 = 22;
const ENOSPC: u32 = 28;
const ESHUTDOWN: u32 = 108;

/// A block device of QEMU's that takes commands while other things happen.
struct Guest {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Guest {
    fn start(served: &Attached, image: &str) -> Self {
        let path = served.socket.to_str().unwrap();
        let options = format!(
            "driver=nbd,server.type=unix,server.path={path},export={image},reconnect-delay=60,open-timeout=60"
        );
        let mut command = Command::new("qemu-io");
        command.args(["--image-opts", "-d", "unmap", &options]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.stderr(Stdio::null()).spawn().unwrap();
        let (input, output) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        Self { child, input, output: BufReader::new(output) }
    }

    fn send(&mut self, line: &str) {
        writeln!(self.input, "{line}").unwrap();
    }

    /// What is said up to the line that ends a command.
    fn answer(&mut self) -> String {
        let mut all = String::new();
        loop {
            let mut line = String::new();
            assert!(self.output.read_line(&mut line).unwrap() > 0, "it has ended: {all}");
            all.push_str(&line);
            if line.contains("ops;") || line.contains("failed") {
                return all;
            }
        }
    }

    fn does(&mut self, line: &str) {
        self.send(line);
        let said = self.answer();
        assert!(!said.contains("failed"), "{line}: {said}");
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn guests_wait_for_a_service_that_was_killed_or_stopped() {
    let cluster = TestCluster::with_image(1, 64 << 20);
    let mut served = Attached::start(&cluster);
    let mut guest = Guest::start(&served, "i");
    for round in 1..=4 {
        guest.does(&format!("write -P {round} {round}M 1M"));
        if round % 2 == 0 {
            served.child.kill().unwrap();
            served.child.wait().unwrap();
            assert!(served.socket.exists(), "nobody was left to remove it");
        } else {
            served.end();
        }
        // Sent while nobody listens.
        guest.send(&format!("write -P {} {round}M 64k", round + 100));
        served.child = spawn(&cluster, &served.socket, &[]);
        let said = guest.answer();
        assert!(!said.contains("failed"), "{said}");
        guest.does(&format!("read -P {} {round}M 64k", round + 100));
        guest.does(&format!("read -P {round} {}k 960k", round * 1024 + 64));
    }
}

#[test]
fn a_removed_image_is_an_error_to_its_users_and_nothing_to_others() {
    let cluster = TestCluster::with_image(1, 64 << 20);
    cluster.ok(&["image", "create", "other", "--pool", "p", "--size", "8MiB"]);
    let served = Attached::start(&cluster);
    let (mut one, mut other) = (Raw::connect(&served.socket, "i"), Raw::connect(&served.socket, "other"));
    one.write(0, &pattern(1, MIB)).unwrap();
    other.write(0, &pattern(2, MIB)).unwrap();
    let refused = cluster.fails(&["image", "rm", "i"]);
    assert!(refused.contains("it is open: drystone attach"), "{refused}");
    cluster.ok(&["image", "rm", "i", "--force"]);
    wait_until("the client to hear of it", || one.read(0, 4096) == Err(ESHUTDOWN));
    assert_eq!(one.write(0, &pattern(1, 4096)), Err(ESHUTDOWN));
    assert!(other.read(0, MIB as u32).unwrap() == pattern(2, MIB));
}

#[test]
fn an_image_belongs_to_one_service_until_that_lets_go_or_dies() {
    let cluster = TestCluster::with_image(1, 8 << 20);
    let (mut one, other) = (Attached::start(&cluster), Attached::start(&cluster));
    let mut client = Raw::connect(&one.socket, "i");
    client.write(512, &[1; 512]).unwrap();
    let mut second = Command::new("qemu-io");
    second.args(["-f", "raw", "-c", "read 0 512", &other.uri("i")]);
    let refused = said_by(&mut second);
    assert!(refused.contains(&format!("in use by drystone attach, process {}", one.child.id())), "{refused}");
    one.child.kill().unwrap();
    one.child.wait().unwrap();
    let mut successor = Raw::connect(&other.socket, "i");
    assert_eq!(successor.read(0, 1536).unwrap(), [[0; 512], [1; 512], [0; 512]].concat());
    successor.write(0, &[2; 512]).unwrap();
    drop(successor);
    one.child = spawn(&cluster, &one.socket, &[]);
    wait_until("the image is given back", || {
        Command::new("qemu-io")
            .args(["-f", "raw", "-c", "read -P 2 0 512", &one.uri("i")])
            .status()
            .unwrap()
            .success()
    });
}

#[test]
fn a_live_migration_hands_an_image_over_with_the_first_write() {
    let cluster = TestCluster::with_image(1, 8 << 20);
    let (one, other) = (Attached::start(&cluster), Attached::start(&cluster));
    let mut source = Raw::connect(&one.socket, "i");
    source.write(0, &[1; 1024]).unwrap();
    let said = cluster.ok(&["attach", "admit", "i"]);
    assert!(said.contains("has it with its first write"), "{said}");
    let mut destination = Raw::connect(&other.socket, "i");
    source.write(512, &[2; 512]).unwrap();
    assert_eq!(destination.read(0, 1024).unwrap(), [[1; 512], [2; 512]].concat());
    destination.write(0, &[3; 512]).unwrap();
    assert_eq!(source.write(512, &[4; 512]), Err(EIO));
    assert_eq!(source.read(0, 1024).unwrap(), [[3; 512], [2; 512]].concat());

    // Nobody is admitted any more.
    drop(source);
    let mut second = Command::new("qemu-io");
    second.args(["-f", "raw", "-c", "read 0 512", &one.uri("i")]);
    let refused = said_by(&mut second);
    assert!(
        refused.contains(&format!("in use by drystone attach, process {}", other.child.id())),
        "{refused}"
    );
}

#[test]
fn nothing_of_fifty_stopped_holders_lands() {
    testbed_system::nbd::replace_stopped_holders(50);
}

fn said_by(command: &mut Command) -> String {
    said(&command.output().unwrap())
}

#[test]
fn sizes_change_under_a_client() {
    let cluster = TestCluster::with_image(1, 8 << 20);
    let served = Attached::start(&cluster);
    let mut client = Raw::connect(&served.socket, "i");
    assert_eq!(client.size_bytes, 8 << 20);
    assert_eq!(client.read(8 << 20, 4096), Err(EINVAL));
    assert_eq!(client.write(8 << 20, &pattern(1, 4096)), Err(ENOSPC));
    cluster.ok(&["image", "resize", "i", "--size", "16MiB"]);
    wait_until("the new end to be known", || client.write(15 << 20, &pattern(1, MIB)).is_ok());
    assert!(client.read(15 << 20, MIB as u32).unwrap() == pattern(1, MIB));
    cluster.ok(&["image", "resize", "i", "--size", "4MiB", "--shrink", "--force"]);
    wait_until("the smaller size to be known", || client.read(15 << 20, 4096) == Err(EINVAL));
    assert!(client.read(0, 4096).is_ok());
}

#[test]
fn who_takes_no_answers_hurts_nobody_else() {
    let cluster = TestCluster::with_image(1, 64 << 20);
    let served = Attached::start(&cluster);
    let mut greedy: Vec<Raw> = (0..8).map(|_| Raw::connect(&served.socket, "i")).collect();
    for client in &mut greedy {
        client.stream.set_write_timeout(Some(std::time::Duration::from_millis(200))).unwrap();
        // Until it is not read on.
        let mut sent = 0;
        while sent < 100_000 && client.send(0, 0, MIB as u32).is_ok() {
            sent += 1;
        }
        assert!(sent < 100_000, "it is read on without end");
    }
    let mut fair = Raw::connect(&served.socket, "i");
    for round in 0..50 {
        let data = pattern(round, 2 * MIB);
        fair.write(round % 30 * 2 * MIB as u64, &data).unwrap();
        assert!(fair.read(round % 30 * 2 * MIB as u64, 2 * MIB as u32).unwrap() == data);
    }
    let status = std::fs::read_to_string(format!("/proc/{}/status", served.child.id())).unwrap();
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    let kib: usize = resident.trim().trim_end_matches(" kB").parse().unwrap();
    assert!(kib < 512 * 1024, "{resident}");
}

#[test]
fn several_programs_share_an_image() {
    let cluster = TestCluster::with_image(1, 256 << 20);
    let served = Attached::start(&cluster);
    let (uri, file) = (served.uri("i"), served.dir.path().join("disk"));
    std::fs::write(&file, pattern(5, 256 << 20)).unwrap();
    let file = file.to_str().unwrap();
    run("nbdcopy", &["--connections=4", "--requests=64", file, &uri]);
    // Two read at once, with several connections each.
    let compare =
        || Command::new("qemu-img").args(["compare", "-f", "raw", "-F", "raw", file, &uri]).spawn().unwrap();
    let mut both = [compare(), compare()];
    assert!(both.iter_mut().all(|child| child.wait().unwrap().success()));
    let fio = cluster_fio(&uri);
    assert!(fio.status.success(), "{}", said(&fio));
}

/// fio's own client writes and verifies.
fn cluster_fio(uri: &str) -> std::process::Output {
    let uri = format!("--uri={uri}");
    let args =
        ["--name=t", "--ioengine=nbd", &uri, "--rw=randwrite", "--bs=4k,4k", "--iodepth=64", "--size=32m"];
    Command::new("fio")
        .args(args)
        .args(["--verify=crc32c", "--verify_state_save=0", "--output-format=terse"])
        .output()
        .unwrap()
}

#[test]
fn an_image_that_is_being_imported_is_not_given_away() {
    let cluster = TestCluster::with_image(1, 8 << 20);
    let served = Attached::start(&cluster);
    let mut import = cluster.command(&["image", "import", "-", "half", "--pool", "p", "--size", "8MiB"]);
    let mut import = import.stdin(Stdio::piped()).spawn().unwrap();
    import.stdin.as_mut().unwrap().write_all(&pattern(1, MIB)).unwrap();
    let deadline = Deadline::after(LIMIT);
    loop {
        let output = Command::new("qemu-img").args(["info", &served.uri("half")]).output().unwrap();
        assert!(!output.status.success() && !deadline.passed());
        if said(&output).contains("being imported") {
            break;
        }
    }
    assert!(!run("nbdinfo", &["--list", &served.uri("")]).contains("half"));
    drop(import.stdin.take());
    assert!(import.wait().unwrap().success());
    run("nbdinfo", &[&served.uri("half")]);
}

#[test]
fn a_machines_requests_are_answered_once_through_kills_and_upgrades() {
    let cluster = TestCluster::with_image(1, 8 << 20);
    let mut served = Attached::for_machines(&cluster);
    let mut front = Front::new().unwrap();
    let mut connection = served.plug(&mut front);
    for round in 1..=20 {
        let stamp = |slot: u16| Some(round << 16 | u64::from(slot));
        for writes in [true, false] {
            (0..DEPTH)
                .for_each(|slot| front.submit(slot, u64::from(slot) << 16, stamp(slot).filter(|_| writes)));
            let mut answers = vec![answer(&mut front, &connection)];
            let killed = round % 4 != 0;
            if killed {
                served.child.kill().unwrap();
            }
            assert_eq!(served.replace(&cluster).success(), !killed);
            connection = served.plug(&mut front);
            answers.extend((1..DEPTH).map(|_| answer(&mut front, &connection)));
            answers.sort();
            assert_eq!(answers, (0..DEPTH).map(|slot| (slot, stamp(slot))).collect::<Vec<_>>());
        }
    }
    served.end();
    assert_eq!(front.answer(), None);
}

#[test]
fn a_machines_pause_is_seen_while_it_lasts_and_afterwards() {
    let cluster = TestCluster::with_image(1, 8 << 20);
    let served = Attached::for_machines(&cluster);
    let mut front = Front::new().unwrap();
    let connection = served.plug(&mut front);
    cluster.fleet.signal(0, Signal::STOP).unwrap();
    // Until then a thread may still answer the write.
    let pid = Pid::from_raw(cluster.fleet.pid(0).unwrap() as i32);
    rustix::process::waitpid(pid, rustix::process::WaitOptions::UNTRACED).unwrap();
    front.submit(0, 0, Some(1));
    front.kick().unwrap();
    wait_until("the pause to show", || served.metric(r#"oldest_operation_seconds{image="i"}"#) > Some(1.0));
    let top = cluster.ok(&[
        "--json",
        "attach",
        "top",
        "--rounds",
        "1",
        "--socket",
        served.socket.to_str().unwrap(),
    ]);
    assert!(top.contains(r#""under_way":1"#), "{top}");
    cluster.fleet.signal(0, Signal::CONT).unwrap();
    assert_eq!(answer(&mut front, &connection), (0, Some(1)));
    let took = r#"operation_duration_seconds_sum{image="i",op="write"}"#;
    wait_until("the pause to be counted", || served.metric(took) > Some(1.0));
}

#[test]
fn a_dead_hosts_image_is_usable_within_two_seconds_of_its_lease() {
    const LEASE_S: f64 = 6.0;
    let cluster = TestCluster::with_image(1, 8 << 20);
    let (one, other) = (Attached::start(&cluster), Attached::start(&cluster));
    let mut holder = Raw::connect(&one.socket, "i");
    // As with a host that has died: the process is not seen to end, and its connections stay.
    send_signal(Pid::from_child(&one.child), Signal::STOP).unwrap();
    let since = Stopwatch::start();
    let mut write = Command::new("qemu-io");
    write.args(["-f", "raw", "-c", "write 0 512", &other.uri("i")]);
    wait_until("the image to be free", || write.output().unwrap().status.success());
    let took_s = since.elapsed().as_secs_f64();
    println!("usable after {took_s:.2} s");
    assert!((LEASE_S - 2.0..LEASE_S + 2.0).contains(&took_s), "{took_s} s");
    send_signal(Pid::from_child(&one.child), Signal::CONT).unwrap();
    assert_eq!(holder.write(0, &[1; 512]), Err(EIO));
}

#[test]
fn nbdsh_gets_extents_and_an_error_for_each_bad_request() {
    const SCRIPT: &str = "
h.set_strict_mode(0)
h.pwrite(b'x' * 512, 4096 + 512, nbd.CMD_FLAG_FUA)
h.block_status(16384, 0, lambda context, offset, extents, error: print(extents))
end = h.get_size()
for bad in [lambda: h.pread(512, end), lambda: h.pwrite(bytes(512), end), lambda: h.trim(1024, 2**64 - 512),
            lambda: h.pread(100, 0), lambda: h.pread(33 << 20, 0), lambda: h.pwrite(bytes(33 << 20), 0)]:
    try:
        bad()
    except nbd.Error as error:
        print(error.errno)
print(h.pread(1024, 4096) == bytes(512) + b'x' * 512)
";
    let cluster = TestCluster::with_image(1, 64 << 20);
    let served = Attached::start(&cluster);
    let uri = served.uri("i");
    // Its module belongs to the distribution's Python, whichever comes first in the path.
    let said = run("env", &["PATH=/usr/bin", "nbdsh", "--base-allocation", "-u", &uri, "-c", SCRIPT]);
    let errors = "EINVAL\nENOSPC\nEINVAL\nEINVAL\nEOVERFLOW\nEINVAL";
    assert_eq!(said, format!("[4096, 3, 4096, 0, 8192, 3]\n{errors}\nTrue\n"));
    let map = run("qemu-img", &["map", "-f", "raw", "--output=json", &uri]);
    let data: Vec<&str> = map.lines().filter(|line| line.contains(r#""data": true"#)).collect();
    assert!(matches!(data[..], [one] if one.contains(r#""start": 4096, "length": 4096"#)), "{map}");
}

#[test]
fn clients_that_vanish_or_flood_leave_nothing_behind() {
    let cluster = TestCluster::with_image(1, 8 << 20);
    cluster.ok(&["image", "create", "other", "--pool", "p", "--size", "8MiB"]);
    let served = Attached::for_machines(&cluster);
    let mut fair = Raw::connect(&served.socket, "other");
    fair.write(0, &pattern(1, MIB)).unwrap();
    // The thread of this image keeps its connection to the node, so that has to be there before the count.
    let mut first = Raw::connect(&served.socket, "i");
    first.read(0, 512).unwrap();
    drop(first);
    wait_until("all sockets", || {
        ["i.sock", "other.sock"].iter().all(|name| served.dir.path().join(name).exists())
    });
    let files = || std::fs::read_dir(format!("/proc/{}/fd", served.child.id())).unwrap().count();
    let before = files();
    let unknown = [&attach_nbd::proto::OPTION_MAGIC.to_be_bytes()[..], &[0, 0, 0, 99, 0, 0, 0, 0]].concat();
    for _ in 0..10 {
        let mut flood = std::os::unix::net::UnixStream::connect(&served.socket).unwrap();
        flood.write_all(&[0, 0, 0, 3]).unwrap();
        assert!(flood.write_all(&unknown.repeat(MIB)).is_err(), "options are read without end");
        // With a read in flight, and in the middle of a write.
        let mut client = Raw::connect(&served.socket, "i");
        client.send(0, 0, 4 << 20).unwrap();
        client.send(1, 0, 8192).unwrap();
        client.stream.write_all(&[1; 5000]).unwrap();
    }
    for _ in 0..10 {
        let mut front = Front::new().unwrap();
        let connection = served.plug(&mut front);
        (0..DEPTH).for_each(|slot| front.submit(slot, 0, None));
        assert_eq!(answer(&mut front, &connection).1, Some(0), "half a write has landed");
    }
    assert!(fair.read(0, MIB as u32).unwrap() == pattern(1, MIB));
    wait_until("their descriptors to be closed", || files() <= before);
    wait_until("the image to be free", || cluster.command(&["image", "rm", "i"]).status().unwrap().success());
}

#[test]
fn a_limit_changes_under_a_client() {
    let cluster = TestCluster::with_image(1, 8 << 20);
    let served = Attached::start(&cluster);
    let mut client = Raw::connect(&served.socket, "i");
    for (iops, seconds) in [("20", 1.8..2.5), ("0", 0.0..0.5)] {
        cluster.ok(&["image", "set", "i", "--iops", iops]);
        wait_until("40 reads to take their time", || {
            // These use up the burst that the limit allows after a pause.
            (0..20).for_each(|_| assert!(client.read(0, 512).is_ok()));

            let since = Stopwatch::start();
            (0..40).for_each(|_| assert!(client.read(0, 512).is_ok()));
            seconds.contains(&since.elapsed().as_secs_f64())
        });
    }
}

#[test]
fn two_hosts_that_share_a_block_keep_each_others_sectors() {
    let cluster = TestCluster::with_image(1, 8 << 20);
    let hosts = [(); 2].map(|()| {
        let mut host = Attached::start(&cluster);
        host.end();
        host.child = spawn(&cluster, &host.socket, &["--shared"]);
        host
    });
    std::thread::scope(|scope| {
        for (host, offset) in hosts.iter().zip([0, 512]) {
            let mut client = Raw::connect(&host.socket, "i");
            scope.spawn(move || {
                for round in 0..1000 {
                    client.write(offset, &pattern(round, 512)).unwrap();
                    assert_eq!(client.read(offset, 512).unwrap(), pattern(round, 512));
                }
            });
        }
    });
}
