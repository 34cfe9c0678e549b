//! A virtual machine whose image has passed to another host does not get it back by reconnecting.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use testbed_system::nbd::{Attached, Raw, answer, run};
use testbed_system::{TestCluster, wait_until};
use testbed_vhost_front::Front;

/// While the service is away another host writes to the image, and gives it back.
fn lose_the_image(cluster: &TestCluster, served: &mut Attached) {
    served.end();
    let mut other = Attached::elsewhere(cluster);
    let mut write = Command::new("qemu-io");
    write.args(["-f", "raw", "-c", "write -P 2 0 4k", &other.uri("i")]);
    wait_until("the image to be free", || write.output().unwrap().status.success());
    other.end();
    served.replace(cluster);
}

#[test]
fn qemu_reconnects_by_nbd_unless_it_was_fenced() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    let mut served = Attached::start(&cluster);
    let disk = format!(
        "driver=nbd,server.type=unix,server.path={},export=i,reconnect-delay=10",
        served.socket.display()
    );
    let mut qemu = Command::new("qemu-io")
        .args(["--image-opts", &disk])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(qemu.stdout.take().unwrap()).lines().map(Result::unwrap);
    let mut writes = || {
        qemu.stdin.as_mut().unwrap().write_all(b"write -P 1 0 4k\n").unwrap();
        lines.find(|line| line.contains("wrote") || line.contains("failed")).unwrap().contains("wrote")
    };
    assert!(writes());
    served.replace(&cluster);
    assert!(writes(), "a restart alone fences nobody");
    lose_the_image(&cluster, &mut served);
    // Not even beside a new user, for whom the service holds the image again.
    let mut beside = Raw::connect(&served.socket, "i");
    assert!(!writes());
    assert_eq!(beside.read(0, 4096), Ok(vec![2; 4096]));
    run("qemu-io", &["-f", "raw", "-c", "write 0 4k", &served.uri("i")]);
    qemu.kill().and_then(|()| qemu.wait()).unwrap();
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
