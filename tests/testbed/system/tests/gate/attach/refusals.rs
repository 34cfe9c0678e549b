//! A machine that is refused by vhost-user has its connection closed at once, and commands say why.

use super::sockets::{assert_turned_away, at, kill, machine, show, transfer};
use attach_service::control;
use rustix::process::Signal;
use testbed_system::api::ApiRig;
use testbed_system::nbd::{Attached, Raw, answer, serving, spawn};
use testbed_system::{TestCluster, said, temp_dir, wait_until};
use testbed_vhost_front::Front;

const MIB: u64 = 1 << 20;
const NOW: &str = "a machine that starts now is refused";
const LAST: &str = "the service refused a machine";

/// The line of `attach show` that has these words, for both ways to ask for vhost-user.
fn note(cluster: &TestCluster, served: &Attached, words: &str) -> Option<String> {
    let [best, named] = ["i --qemu-version 10.0", "i --for libvirt-vhost-user"].map(|line| {
        let (text, notes) = show(cluster, served, line);
        assert!(text.contains("/i.sock") && !text.contains(words), "{text}");
        notes.lines().find(|line| line.contains(words)).map(str::to_owned)
    });
    assert_eq!(best.is_some(), named.is_some());
    best
}

#[test]
fn the_holder_on_another_host_is_named_unless_this_host_is_admitted() {
    let cluster = TestCluster::with_image(1, MIB);
    let [here, there] = [Attached::start(&cluster), Attached::elsewhere(&cluster)];
    assert_eq!(note(&cluster, &here, NOW), None);
    let mut holder = Raw::connect(&there.socket, "i");

    assert!(note(&cluster, &here, NOW).unwrap().contains("elsewhere"));
    assert_eq!(note(&cluster, &here, LAST), None);
    cluster.refuses(&at(&here, "socket add i --check"), "in_use", "elsewhere");
    let socket = control::add(&here.socket, "i").unwrap();
    assert_turned_away(&socket);
    assert!(note(&cluster, &here, LAST).unwrap().contains("elsewhere"));

    cluster.run("attach admit i");
    assert_eq!(note(&cluster, &here, NOW), None);
    cluster.run(&at(&here, "socket add i --check"));
    holder.write(0, &[1; 512]).expect("asking takes nothing");

    let _destination = machine(&socket);
    assert_eq!(note(&cluster, &here, LAST), None);
}

#[test]
fn a_rival_on_this_host_is_named() {
    let cluster = TestCluster::with_image(1, MIB);
    let mut served = Attached::start(&cluster);
    let check = at(&served, "socket add i --check");
    let socket = control::add(&served.socket, "i").unwrap();

    let program = Raw::connect(&served.socket, "i");
    cluster.refuses(&check, "in_use", "drystone attach");
    assert_turned_away(&socket);
    drop(program);
    wait_until("the image to be free", || control::add_checked(&served.socket, "i").is_ok());

    // As for a migration within this host.
    let mut first = machine(&socket);
    cluster.run("attach admit i");
    assert_turned_away(&socket);
    let rival = format!("another machine on this host uses it (process {})", std::process::id());
    cluster.refuses(&check, "in_use", &rival);
    assert!(note(&cluster, &served, LAST).unwrap().contains("cannot migrate within a host"));
    assert!(transfer(&mut first, Some(1)).is_some());

    kill(&mut served);
    served.child = spawn(&cluster, &served.socket, &[]);
    cluster.refuses(&check, "in_use", "since before the service's restart");
}

#[test]
fn a_machine_that_cannot_reconnect_is_explained() {
    let cluster = TestCluster::with_image(1, MIB);
    cluster.run("snap create i@before");
    let mut served = Attached::start(&cluster);
    let socket = control::add(&served.socket, "i").unwrap();
    let _guest = machine(&socket);

    served.end();
    cluster.run("snap rollback i@before --force");
    served.child = spawn(&cluster, &served.socket, &[]);
    control::add(&served.socket, "i").unwrap();
    assert_turned_away(&socket);

    let last = note(&cluster, &served, LAST).unwrap();
    assert!(last.contains("rolled back") && last.contains(&std::process::id().to_string()), "{last}");
    assert_eq!(note(&cluster, &served, NOW), None);
}

#[test]
fn the_socket_of_an_image_that_has_gone_refuses_until_it_is_asked_for_or_removed() {
    let cluster = TestCluster::with_image(1, MIB);
    cluster.run("snap create i@s");
    cluster.run("snap protect i@s");
    let served = Attached::start(&cluster);
    let sockets = ["i", "i@s"].map(|name| control::add(&served.socket, name).unwrap());

    cluster.run("snap unprotect i@s");
    cluster.run("image rename i other");
    wait_until("the name to be forgotten", || control::list(&served.socket).unwrap().is_empty());
    sockets.iter().for_each(|socket| assert_turned_away(socket));
    cluster.refuses(&at(&served, "show i"), "not_found", "no image named");

    // The flags of the old image's machine must not lead to a stranger's disk.
    cluster.run("image create i --pool p --size 1M");
    assert_turned_away(&sockets[0]);
    assert!(note(&cluster, &served, LAST).unwrap().contains("removed, renamed"));
    drop(machine(&sockets[0]));

    wait_until("the removal", || control::remove(&served.socket, "i", false).is_ok());
    wait_until("the sockets to go", || sockets.iter().all(|socket| !socket.exists()));
}

#[test]
fn memory_that_is_not_shared_is_named() {
    let cluster = TestCluster::with_image(1, MIB);
    let served = Attached::start(&cluster);
    let mut front = Front::new().unwrap();
    let connection = front.introduce(&control::add(&served.socket, "i").unwrap()).unwrap();

    connection.replace_memory(1 << 30, 4096).unwrap();
    front.start_queue(&connection).unwrap();
    connection.set_enabled(true).unwrap();

    assert!(connection.size_bytes().is_err());
    assert!(note(&cluster, &served, LAST).unwrap().contains("memory is not shared"));
}

#[test]
fn a_key_that_may_only_read_is_named() {
    let rig = ApiRig::closed(1);
    let dir = temp_dir();
    let key = dir.path().join("key");
    rig.ok("image create mine --pool p --size 1M");
    rig.ok(&format!("key create host --pool p --read-only --output {}", key.display()));
    let socket = dir.path().join("nbd.sock");
    let child =
        serving(rig.command(&format!("attach --socket {}", socket.display())).env("DRYSTONE_KEY_FILE", key));
    let served = Attached { dir, socket, child };

    let predicted = control::add_checked(&served.socket, "mine").unwrap_err();
    assert_eq!(admin_cluster::Failure::kind(&predicted), admin_cluster::Kind::Denied);
    assert_turned_away(&control::add(&served.socket, "mine").unwrap());
    assert_eq!(control::last_refusal(&served.socket, "mine").unwrap().unwrap().why, predicted.to_string());
}

#[test]
fn growing_the_disk_of_a_machine_asks_nothing_of_its_administrator() {
    let cluster = TestCluster::with_image(1, MIB);
    let served = Attached::start(&cluster);
    let guest = machine(control::add(&served.socket, "i").unwrap());

    let notes = said(&cluster.command(&["image", "resize", "i", "--size", "2M"]).output().unwrap());
    assert!(notes.contains("sees the new size by itself") && !notes.contains("NBD"), "{notes}");
    wait_until("the new size", || guest.1.size_bytes().unwrap() == 2 * MIB);
}

#[test]
fn a_machine_whose_answers_were_out_of_order_when_its_service_died_is_held_up_in_another_qemu() {
    const FLUSH: u32 = 4;
    let cluster = TestCluster::with_image(1, MIB);
    let mut served = Attached::start(&cluster);
    let socket = control::add(&served.socket, "i").unwrap();
    let (mut front, connection) = machine(&socket);

    // A flush needs no cluster, and overtakes the write.
    cluster.fleet.signal(0, Signal::STOP).unwrap();
    front.submit(0, 0, Some(5));
    front.submit_other(1, FLUSH, 0, false);
    assert_eq!(answer(&mut front, &connection).0, 1);
    kill(&mut served);
    cluster.fleet.signal(0, Signal::CONT).unwrap();
    served.child = spawn(&cluster, &served.socket, &[]);
    control::add(&served.socket, "i").unwrap();

    let record = front.swap_record(None);
    let destination = front.introduce(&socket).unwrap();
    destination.set_base(1).unwrap();
    front.start_queue(&destination).unwrap();
    destination.set_enabled(true).unwrap();
    wait_until("the refusal", || show(&cluster, &served, "i --qemu-version 10.0").1.contains("was away"));
    assert_eq!(front.answer(), None);
    // After a hang-up this would fail, and QEMU would let the machine run.
    destination.stop_queue().unwrap();

    drop(destination);
    front.swap_record(record);
    let source = front.connect(&socket).unwrap();
    assert_eq!(answer(&mut front, &source), (0, Some(5)));
}
