//! A virtual machine whose image has passed to another host does not get it back by reconnecting.

use super::reconnecting::{assert_refused, choose, connect, service};
use drystone::OpenMode;
use placement::{Hold, key};
use std::io::{BufRead, BufReader, Lines, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{ChildStdout, Command, Stdio};
use support_os::child::Child;
use testbed_system::nbd::{Attached, Raw, answer, run, serving, spawn};
use testbed_system::{TestCluster, binary, wait_until};
use testbed_vhost_front::Front;

const FENCED: &str = "stop the program and start it again";

/// QEMU with the image open by NBD. After a restart of the service, it reconnects only with its next request.
struct Qemu {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Qemu {
    fn start(served: &Attached) -> Self {
        let socket = served.socket.display();
        let disk = format!("driver=nbd,server.type=unix,server.path={socket},export=i,reconnect-delay=10");
        let mut command = Command::new("qemu-io");
        command.args(["--image-opts", &disk]).stdin(Stdio::piped()).stdout(Stdio::piped());

        let mut child = Child(command.spawn().unwrap());
        let lines = BufReader::new(child.0.stdout.take().unwrap()).lines();
        Self { child, lines }
    }

    fn writes(&mut self) -> bool {
        self.child.0.stdin.as_mut().unwrap().write_all(b"write -P 1 0 4k\n").unwrap();
        let mut lines = self.lines.by_ref().map(Result::unwrap);
        lines.find(|line| line.contains("wrote") || line.contains("failed")).unwrap().contains("wrote")
    }
}

/// Whether a program at this service may write to the image.
pub fn can_write(served: &Attached) -> bool {
    let mut write = Command::new("qemu-io");
    write.args(["-f", "raw", "-c", "write -P 2 0 4k", &served.uri("i")]);
    write.output().unwrap().status.success()
}

/// While the service is away another host writes to the image, and gives it back.
fn lose_the_image(cluster: &TestCluster, served: &mut Attached) {
    served.end();
    let mut other = Attached::elsewhere(cluster);
    wait_until("the image to be free", || can_write(&other));
    other.end();
    served.replace(cluster);
}

#[test]
fn nothing_of_a_stopped_holder_lands_once_it_is_replaced() {
    testbed_system::nbd::replace_stopped_holders(2);
}

#[test]
fn qemu_reconnects_by_nbd_unless_it_was_fenced() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    let mut served = Attached::start(&cluster);
    let mut qemu = Qemu::start(&served);
    assert!(qemu.writes());
    served.replace(&cluster);
    assert!(qemu.writes(), "a restart alone fences nobody");
    lose_the_image(&cluster, &mut served);
    // Not even beside a new user, for whom the service holds the image again.
    let mut beside = Raw::connect(&served.socket, "i");
    assert!(!qemu.writes());
    assert_eq!(beside.read(0, 4096), Ok(vec![2; 4096]));
    run("qemu-io", &["-f", "raw", "-c", "write 0 4k", &served.uri("i")]);
}

#[test]
fn a_machine_reconnects_by_vhost_user_unless_it_was_fenced() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    let mut served = Attached::for_machines(&cluster);
    let write = |served: &Attached| {
        let mut front = Front::new().unwrap();
        let connection = served.plug(&mut front);
        front.submit(0, 0, Some(1));
        assert!(answer(&mut front, &connection).1.is_some());
        (front, connection)
    };
    // A disk that was unplugged in time may be plugged in again.
    drop(write(&served));
    wait_until("the hold's end", || {
        served.dir.path().join("nbd.sock.users").read_dir().map_or(0, Iterator::count) == 0
    });
    lose_the_image(&cluster, &mut served);
    let (mut front, _connection) = write(&served);
    lose_the_image(&cluster, &mut served);
    let socket = served.dir.path().join("i.sock");
    wait_until("the image's socket", || socket.exists());
    assert!(front.connect(&socket).is_err());
}

fn hold_record(cluster: &TestCluster) -> Hold {
    let mut admin = cluster.admin();
    let hold_key = key::hold(admin.image("i").unwrap().id);
    admin.value(&hold_key).unwrap().unwrap()
}

/// Restarts a service by its signal or by a crash, and waits until the new one holds the image.
fn restart(cluster: &TestCluster, served: &mut Attached, crashes: bool) {
    if crashes {
        served.child.kill().and_then(|()| served.child.wait()).unwrap();
    }
    served.replace(cluster);

    wait_until("the new service to hold the image", || {
        let hold = hold_record(cluster);
        hold.program.pid == served.child.id() && !hold.free
    });
}

#[test]
fn an_idle_nbd_client_keeps_its_image_through_restarts_until_it_ends() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    let mut served = Attached::start(&cluster);
    let other = Attached::elsewhere(&cluster);

    let mut qemu = Qemu::start(&served);
    assert!(qemu.writes());
    for crashes in [false, true] {
        restart(&cluster, &mut served, crashes);
        assert!(!can_write(&other));
    }
    assert!(can_write(&served), "the programs of one host share an image");
    assert!(!can_write(&other));
    assert!(qemu.writes());

    restart(&cluster, &mut served, false);
    drop(qemu);
    wait_until("the image to be free", || can_write(&other));
}

#[test]
fn an_nbd_client_that_has_come_back_frees_its_image_by_closing_it() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    let mut served = Attached::start(&cluster);
    let other = Attached::elsewhere(&cluster);

    let _before = Raw::connect(&served.socket, "i");
    restart(&cluster, &mut served, true);
    drop(Raw::connect(&served.socket, "i"));
    wait_until("the image to be free", || can_write(&other));
}

#[test]
fn a_machine_keeps_its_vhost_user_disk_from_all_others_until_it_has_come_back() {
    const ASK_FOR_FEATURES: &str = "import socket, struct, sys, time
machine = socket.socket(socket.AF_UNIX)
while machine.connect_ex(sys.argv[1]):
    time.sleep(0.01)
try:
    machine.send(struct.pack('III', 1, 1, 0))
    print(len(machine.recv(20)))
except ConnectionError:
    print(0)";

    let cluster = TestCluster::with_image(1, 1 << 20);
    let mut served = Attached::for_machines(&cluster);
    let other = Attached::elsewhere(&cluster);
    let socket = served.dir.path().join("i.sock");
    let serves_a_second_machine =
        || run("python3", &["-c", ASK_FOR_FEATURES, socket.to_str().unwrap()]).trim() != "0";

    let mut front = Front::new().unwrap();
    let _before = served.plug(&mut front);
    restart(&cluster, &mut served, true);
    assert!(!can_write(&served) && !can_write(&other));
    assert!(!serves_a_second_machine());

    let held = hold_record(&cluster);
    let connection = served.plug(&mut front);
    front.submit(0, 0, Some(1));
    assert!(answer(&mut front, &connection).1.is_some());
    assert_eq!(hold_record(&cluster).number, held.number, "the image was not free for a moment");

    drop(connection);
    wait_until("a second machine to get the disk", serves_a_second_machine);
}

#[test]
fn a_hold_for_a_machine_that_is_away_ends_when_its_image_is_taken_or_rolled_back() {
    for is_taken in [true, false] {
        let cluster = TestCluster::with_image(1, 1 << 20);
        let mut served = Attached::for_machines(&cluster);
        let other = Attached::elsewhere(&cluster);
        cluster.ok(&["snap", "create", "i@before"]);

        let mut front = Front::new().unwrap();
        let _before = served.plug(&mut front);
        restart(&cluster, &mut served, true);
        if is_taken {
            drop(cluster.client().open("i", OpenMode::TakeOver).unwrap());
        } else {
            cluster.ok(&["snap", "rollback", "i@before", "--force"]);
        }

        let mut remove = cluster.command(&["image", "rm", "i", "--dry-run"]);
        wait_until("the image to be unused", || remove.output().unwrap().status.success());
        assert!(front.connect(&served.dir.path().join("i.sock")).is_err());
        wait_until("the image to be free", || can_write(&other));
    }
}

/// Starts a service in namespaces of its own, after a line of shell.
pub fn spawn_apart(
    cluster: &TestCluster,
    socket: &std::path::Path,
    namespaces: &[&str],
    setup: &str,
) -> std::process::Child {
    let mut command = Command::new("unshare");
    command.args((!rustix::process::geteuid().is_root()).then_some("--map-root-user"));
    command.args(namespaces).args(["sh", "-c", &format!("{setup} && exec \"$0\" \"$@\"")]).arg(binary());
    serving(command.args(["--cluster", &cluster.fleet.cluster_flag(), "attach", "--socket"]).arg(socket))
}

#[test]
#[allow(clippy::disallowed_methods, reason = "an NBD client knows nothing of the seam")]
fn an_address_stays_fenced_until_it_is_unfenced() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    let free_address = || TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let open = |at: &str| choose(TcpStream::connect(at).unwrap(), "i");
    let start = |served: &mut Attached| {
        let at = free_address();
        served.child = spawn(&cluster, &served.socket, &["--listen", &at]);
        at
    };
    let at = free_address();
    let mut served = service(&cluster, &["--listen", &at, "--fence-addresses"]);
    let _first = open(&at).unwrap();
    served.end();
    let _second = open(&start(&mut served)).expect("a restart alone fences nobody");

    lose_the_image(&cluster, &mut served);
    served.end();
    let at = start(&mut served);
    assert_refused(open(&at), "drystone attach unfence");
    let unfence = ["attach", "unfence", "i", "--socket", served.socket.to_str().unwrap(), "--dry-run"];
    cluster.ok(&unfence);
    assert_refused(open(&at), FENCED);
    cluster.ok(&unfence[..5]);
    let _third = open(&at).unwrap();

    served.end();
    cluster.ok(&["image", "mv", "i", "old"]);
    cluster.ok(&["image", "create", "i", "-p", "p", "-s", "1M"]);
    assert_refused(open(&start(&mut served)), "renamed or removed");

    served.end();
    let at = free_address();
    served.child = spawn(&cluster, &served.socket, &["--listen", &at, "--fence-addresses=false"]);
    open(&at).expect("without fences, each connection is a new program's");
}

#[test]
#[allow(clippy::disallowed_methods, reason = "an NBD client knows nothing of the seam")]
fn an_address_stays_fenced_through_a_reboot() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    let fence_dir = cluster.dir.path().join("fences");
    let open = |at: &str| choose(TcpStream::connect(at).unwrap(), "i");
    // Each boot has another ID, and an empty directory for its socket.
    let boot = |id: &str| {
        let dir = testbed_system::temp_dir();
        let socket = dir.path().join("nbd.sock");
        let boot_id = dir.path().join("boot_id");
        std::fs::write(&boot_id, id).unwrap();

        let at = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
        let setup = format!(
            "mount --bind {} /proc/sys/kernel/random/boot_id && set -- \"$@\" --listen {at} --fence-dir {}",
            boot_id.display(),
            fence_dir.display()
        );
        (Attached { child: spawn_apart(&cluster, &socket, &["--mount"], &setup), socket, dir }, at)
    };

    for id in ["first", "second", "third"] {
        let (mut served, at) = boot(id);
        let _user = open(&at).expect("a reboot alone fences nobody");
        served.end();
    }
    let mut other = Attached::elsewhere(&cluster);
    Raw::connect(&other.socket, "i").write(0, &[2; 512]).unwrap();
    other.end();

    let (served, at) = boot("fourth");
    assert_refused(open(&at), "drystone attach unfence");
    cluster.ok(&["attach", "unfence", "i", "--socket", served.socket.to_str().unwrap()]);
    open(&at).unwrap();
}

#[test]
fn a_client_outside_the_pid_namespace_stays_fenced() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    let dir = testbed_system::temp_dir();
    let socket = dir.path().join("nbd.sock");
    let start = || spawn_apart(&cluster, &socket, &["--pid", "--kill-child"], "true");
    let mut served = Attached { child: start(), socket: socket.clone(), dir };
    let _user = connect(&socket, "i").unwrap();
    served.child.kill().and_then(|()| served.child.wait()).unwrap();
    wait_until("the service to end", || std::os::unix::net::UnixStream::connect(&socket).is_err());

    cluster.ok(&["attach", "admit", "i", "--host", "elsewhere"]);
    let other = Attached::elsewhere(&cluster);
    Raw::connect(&other.socket, "i").write(0, &[2; 512]).unwrap();
    served.child = start();
    assert_refused(connect(&socket, "i"), "drystone attach unfence");
}

#[test]
fn a_writer_without_a_hold_and_a_host_of_the_same_name_both_fence() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    cluster.ok(&["image", "create", "j", "-p", "p", "-s", "1M"]);
    let mut served = Attached::start(&cluster);
    // These have simple replies.
    let _users = ["i", "j"].map(|name| Raw::connect(&served.socket, name));
    served.end();

    let dir = testbed_system::temp_dir();
    let socket = dir.path().join("nbd.sock");
    let boot_id = dir.path().join("boot_id");
    std::fs::write(&boot_id, "another").unwrap();
    let other_boot = format!("mount --bind {} /proc/sys/kernel/random/boot_id", boot_id.display());
    let mut other =
        Attached { child: spawn_apart(&cluster, &socket, &["--mount"], &other_boot), socket, dir };
    Raw::connect(&other.socket, "i").write(0, &[2; 512]).unwrap();
    other.end();
    other.child =
        spawn_apart(&cluster, &other.socket, &["--uts"], "hostname elsewhere && set -- \"$@\" --shared");
    Raw::connect(&other.socket, "j").write(0, &[2; 512]).unwrap();

    served.replace(&cluster);
    for name in ["i", "j"] {
        assert_refused(connect(&served.socket, name), FENCED);
    }
}

#[test]
fn a_destination_that_has_not_written_keeps_others_out_or_is_fenced() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    let mut admin = cluster.admin();
    let id = admin.image("i").unwrap().id;
    let mut here = Attached::start(&cluster);
    let there = Attached::elsewhere(&cluster);
    let source = connect(&there.socket, "i").unwrap();
    cluster.ok(&["attach", "admit", "i"]);
    let _destination = connect(&here.socket, "i").unwrap();

    drop(source);
    wait_until("the reservation", || {
        let is_free = admin.value::<Hold>(&key::hold(id)).unwrap().unwrap().free;
        is_free && !admin.range(&key::holder_alive(id)).unwrap().is_empty()
    });
    assert_refused(connect(&there.socket, "i"), "the destination of a migration");
    assert!(cluster.client().open("i", OpenMode::ReadWrite).is_err());

    lose_the_image(&cluster, &mut here);
    assert_refused(connect(&here.socket, "i"), FENCED);
}

#[test]
fn a_destination_keeps_others_out_when_its_source_has_not_released_the_image() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    let mut admin = cluster.admin();
    let id = admin.image("i").unwrap().id;
    let mut here = Attached::start(&cluster);
    let there = Attached::elsewhere(&cluster);
    let _source = connect(&here.socket, "i").unwrap();
    cluster.ok(&["attach", "admit", "i", "--host", "elsewhere"]);
    let mut destination = Raw::connect(&there.socket, "i");

    let dir = testbed_system::temp_dir();
    let socket = dir.path().join("nbd.sock");
    let third = Attached { child: spawn_apart(&cluster, &socket, &["--uts"], "hostname third"), socket, dir };
    let mut assert_reserved = || {
        wait_until("the reservation", || {
            let holder = admin.value::<Hold>(&key::hold(id)).unwrap().unwrap().session.to_string();
            admin.range(&key::holder_alive(id)).unwrap().iter().any(|item| item.value != holder)
        });
        assert_refused(connect(&third.socket, "i"), "the destination of a migration");
    };

    here.end();
    assert_reserved();
    here.replace(&cluster);
    let newcomer =
        Command::new("qemu-io").args(["-f", "raw", "-c", "write 0 4k", &here.uri("i")]).output().unwrap();
    assert!(testbed_system::said(&newcomer).contains("the destination of a migration"), "{newcomer:?}");
    let _source = connect(&here.socket, "i").expect("the source may return");

    here.child.kill().unwrap();
    assert_reserved();
    destination.write(0, &[2; 512]).unwrap();
}

#[test]
fn a_disk_migrates_on_whether_or_not_its_source_writes() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    let mut admin = cluster.admin();
    let id = admin.image("i").unwrap().id;
    let services = [Attached::elsewhere(&cluster), Attached::start(&cluster)];
    let hosts = ["elsewhere".to_owned(), support_os::host_name()];
    let mut source = Raw::connect(&services[1].socket, "i");
    for (round, writes) in [true, false, false, true, true].into_iter().enumerate() {
        let to = &services[round % 2];
        wait_until("the last source to give the image back", || {
            let hold = admin.value::<Hold>(&key::hold(id)).unwrap().unwrap();
            hold.free || hold.program.host != hosts[round % 2]
        });
        cluster.ok(&["attach", "admit", "i", "--host", &hosts[round % 2]]);
        let destination = Raw::connect(&to.socket, "i");
        if writes {
            source.write(0, &[1; 512]).unwrap();
        }
        source = destination;
    }
    source.write(0, &[2; 512]).unwrap();
}

#[test]
fn a_machine_starts_right_after_the_end_of_the_program_that_the_image_was_held_for() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    let mut served = Attached::for_machines(&cluster);
    let mut former = Qemu::start(&served);
    assert!(former.writes());

    served.replace(&cluster);
    let socket = served.dir.path().join("i.sock");
    let mut admin = cluster.admin();
    let id = admin.image("i").unwrap().id;
    wait_until("the image to be held again", || {
        let hold = admin.get::<Hold>(&key::hold(id)).unwrap();
        socket.exists() && hold.is_some_and(|(hold, _)| hold.program.pid == served.child.id())
    });

    drop(former);
    Front::new().unwrap().connect(&socket).expect("the former program has ended");
}
