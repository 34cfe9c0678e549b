//! A host has vhost-user sockets for the images that it asks for, and `attach show` prints the best way that the host has.

use super::reconnecting::service;
use attach_service::control;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use testbed_system::api::ApiRig;
use testbed_system::nbd::{Attached, Raw, answer, serving, spawn};
use testbed_system::{TestCluster, said, temp_dir, wait_until};
use testbed_vhost_front::{Connection, Front};

const MIB: u64 = 1 << 20;

/// A command line for this service.
pub fn at(served: &Attached, line: &str) -> String {
    format!("attach {line} --socket {}", served.socket.display())
}

fn socket_dir(served: &Attached) -> PathBuf {
    served.dir.path().join("vhost-user")
}

fn state_file(served: &Attached) -> PathBuf {
    served.dir.path().join("nbd.sock.vhost-user-images")
}

fn wait_for_sockets(served: &Attached, expected: &[&str]) {
    wait_until(&format!("the sockets {expected:?}"), || {
        let files = std::fs::read_dir(socket_dir(served)).into_iter().flatten().flatten();
        let mut names = Vec::from_iter(files.map(|file| file.path().file_stem().unwrap().to_owned()));
        names.sort();
        names == expected
    });
}

fn wait_for_state(served: &Attached, expected: &str) {
    wait_until(&format!("the record {expected:?}"), || {
        std::fs::read_to_string(state_file(served)).unwrap() == expected
    });
}

/// A machine at a socket that has to listen already.
pub fn machine(socket: impl AsRef<Path>) -> (Front, Connection) {
    let mut front = Front::new().unwrap();
    let connection = front.connect(socket.as_ref()).unwrap();
    (front, connection)
}

/// The socket has to listen: QEMU would wait for one that does not.
pub fn assert_turned_away(socket: &Path) {
    let error = Front::new().unwrap().connect(socket).err().expect("the machine is served");
    assert!(socket.exists() && error.kind() != std::io::ErrorKind::ConnectionRefused, "{error}");
}

/// Writes a stamp, or reads it.
pub fn transfer((front, connection): &mut (Front, Connection), stamp: Option<u64>) -> Option<u64> {
    front.submit(0, 0, stamp);
    front.kick().unwrap();
    answer(front, connection).1
}

pub fn kill(served: &mut Attached) {
    served.child.kill().unwrap();
    served.child.wait().unwrap();
}

/// The flags and the notes of `attach show`.
pub fn show(cluster: &TestCluster, served: &Attached, words: &str) -> (String, String) {
    let line = at(served, &format!("show {words}"));
    let output = cluster.command(&Vec::from_iter(line.split(' '))).output().unwrap();
    assert!(output.status.success(), "{line}: {}", said(&output));
    (String::from_utf8(output.stdout.clone()).unwrap(), said(&output))
}

#[test]
fn a_host_has_sockets_for_the_images_that_it_asks_for_and_for_as_long_as_they_exist() {
    let cluster = TestCluster::with_image(1, MIB);
    for name in ["i2", "removed", "renamed", "trashed"] {
        cluster.run(&format!("image create {name} --pool p --size 1M"));
    }
    cluster.run("snap create i@s");
    let served = Attached::start(&cluster);

    cluster.run(&at(&served, "socket add i --dry-run"));
    cluster.refuses(&at(&served, "socket add none"), "not_found", "no image named");
    cluster.refuses(&at(&served, "socket add i@s"), "invalid", "snap protect");
    cluster.refuses(&at(&served, "socket rm i"), "not_found", "no vhost-user socket");
    assert!(!socket_dir(&served).exists() && !state_file(&served).exists());

    cluster.run("snap protect i@s");
    for name in ["i@s", "p/removed", "renamed", "trashed", "trashed"] {
        let path = cluster.run(&at(&served, &format!("socket add {name}")));
        assert!(Path::new(path.trim()).exists(), "{path}");
    }
    wait_for_sockets(&served, &["i", "i@s", "removed", "renamed", "trashed"]);

    for line in ["image rm removed", "image rename renamed other", "trash move trashed"] {
        cluster.run(line);
    }
    wait_for_state(&served, "i\n");
    for name in ["removed", "renamed", "trashed"] {
        assert!(Front::new().unwrap().connect(&socket_dir(&served).join(format!("{name}.sock"))).is_err());
        cluster.run(&at(&served, &format!("socket rm {name}")));
    }
    wait_for_sockets(&served, &["i", "i@s"]);

    let mut guest = machine(socket_dir(&served).join("i.sock"));
    assert!(transfer(&mut guest, Some(7)).is_some());
    assert!(guest.0.has_event_index());
    let listed = cluster.data(&at(&served, "socket ls"));
    assert_eq!([&listed[0]["used"], &listed[1]["used"]], [true, false], "{listed}");
    cluster.refuses(&at(&served, "socket rm i"), "in_use", "uses 'i'");

    drop(guest);
    wait_until("the machine to have gone", || control::remove(&served.socket, "i", true).is_ok());
    wait_for_state(&served, "i\n");

    // As when a machine is stopped and started at once.
    control::remove(&served.socket, "i", false).unwrap();
    let mut guest = machine(control::add(&served.socket, "i").unwrap());
    assert_eq!(transfer(&mut guest, None), Some(7));

    drop(guest);
    wait_until("the removal", || control::remove(&served.socket, "i", false).is_ok());
    wait_for_sockets(&served, &[]);
    wait_for_state(&served, "");
}

#[test]
fn sockets_on_demand_outlast_a_crash_and_a_reboot_and_refuse_for_images_that_went_meanwhile() {
    let cluster = TestCluster::with_image(1, MIB);
    for line in ["image create gone --pool p --size 1M", "snap create gone@s", "snap protect gone@s"] {
        cluster.run(line);
    }
    let lasting = temp_dir();
    let state = lasting.path().join("images");
    let flag = format!("--vhost-user-state={}", state.display());
    let mut served = service(&cluster, &[&flag]);
    for name in ["i", "gone@s"] {
        control::add(&served.socket, name).unwrap();
    }

    kill(&mut served);
    for line in ["snap unprotect gone@s", "snap rm gone@s", "image rm gone"] {
        cluster.run(line);
    }
    served.child = spawn(&cluster, &served.socket, &[&flag]);
    wait_until("the record to be cleaned", || std::fs::read_to_string(&state).unwrap() == "i\n");
    wait_for_sockets(&served, &["gone", "i"]);

    // A reboot empties the directory of the sockets.
    served.end();
    let rebooted = service(&cluster, &[&flag]);
    wait_for_sockets(&rebooted, &["gone", "i"]);
    assert_turned_away(&socket_dir(&rebooted).join("gone.sock"));
    let mut guest = machine(control::add(&rebooted.socket, "i").unwrap());
    assert!(transfer(&mut guest, Some(1)).is_some());
}

#[test]
fn a_machine_that_waits_to_reconnect_keeps_its_socket_while_its_image_has_another_name() {
    let cluster = TestCluster::with_image(1, MIB);
    cluster.run("image create unused --pool p --size 1M");
    let mut served = Attached::start(&cluster);
    control::add(&served.socket, "unused").unwrap();
    let path = control::add(&served.socket, "i").unwrap();
    let mut guest = machine(&path);
    assert!(transfer(&mut guest, Some(7)).is_some());

    kill(&mut served);
    cluster.run("image rm unused");
    wait_until("the hold to end", || {
        cluster.command(&["image", "rename", "i", "aside"]).output().unwrap().status.success()
    });
    served.child = spawn(&cluster, &served.socket, &[]);
    wait_for_state(&served, "i\n");
    cluster.refuses(&at(&served, "socket rm i"), "in_use", "uses 'i'");

    cluster.run("image rename aside i");
    wait_until("the machine to reconnect", || guest.0.connect(&path).map(|next| guest.1 = next).is_ok());
    assert_eq!(transfer(&mut guest, None), Some(7));
}

#[test]
fn a_socket_holds_nothing_so_the_destination_of_a_migration_can_have_one_too() {
    let cluster = TestCluster::with_image(1, MIB);
    let [here, there] = [Attached::start(&cluster), Attached::elsewhere(&cluster)];
    let [source, destination] = [&here, &there].map(|host| control::add(&host.socket, "i").unwrap());
    let mut leaving = machine(source);
    assert!(transfer(&mut leaving, Some(1)).is_some());

    cluster.run("attach admit i --host elsewhere");
    let mut arriving = machine(destination);
    assert_eq!(transfer(&mut arriving, None), Some(1));
    assert!(transfer(&mut arriving, Some(2)).is_some());
    assert_eq!(transfer(&mut leaving, Some(3)), None);
}

#[test]
fn a_service_gives_sockets_only_as_its_configuration_allows() {
    let cluster = TestCluster::with_image(1, MIB);
    cluster.run("image create other --pool p --size 1M");

    for flag in ["--shared", "--read-only"] {
        let served = service(&cluster, &[flag]);
        assert!(!control::describe(&served.socket).unwrap().is_exclusive);
        cluster.refuses(&at(&served, "socket add i"), "invalid", flag);
    }

    let all = Attached::for_machines(&cluster);
    assert!(control::describe(&all.socket).unwrap().is_exclusive);
    assert_eq!(control::add(&all.socket, "i").unwrap(), all.dir.path().join("i.sock"));
    cluster.refuses(&at(&all, "socket rm i"), "invalid", "--vhost-user");
    assert!(all.dir.path().join("other.sock").exists());

    let dir = temp_dir();
    let list = dir.path().join("images");
    std::fs::write(&list, "i\nlater\n").unwrap();
    let flags =
        [format!("--vhost-user={}", dir.path().display()), format!("--vhost-user-images={}", list.display())];
    let listed = service(&cluster, &[&flags[0], &flags[1]]);
    assert_eq!(control::add(&listed.socket, "i").unwrap(), dir.path().join("i.sock"));
    cluster.refuses(&at(&listed, "socket add other"), "invalid", "not listed");
    assert_eq!(std::fs::read_to_string(&list).unwrap(), "i\nlater\n");
}

#[test]
fn a_service_with_a_users_key_gives_sockets_for_that_keys_images() {
    let rig = ApiRig::closed(1);
    let dir = temp_dir();
    let key = dir.path().join("key");
    rig.ok("pool create q --pgs 1 --copies 1");
    rig.ok("image create mine --pool p --size 1M");
    rig.ok("image create theirs --pool q --size 1M");
    rig.ok(&format!("key create host --pool p --output {}", key.display()));

    let socket = dir.path().join("nbd.sock");
    let child =
        serving(rig.command(&format!("attach --socket {}", socket.display())).env("DRYSTONE_KEY_FILE", key));
    let served = Attached { dir, socket, child };
    let mut guest = machine(rig.ok(&at(&served, "socket add mine")));
    assert!(transfer(&mut guest, Some(1)).is_some());

    let refusal = control::add(&served.socket, "theirs").unwrap_err().to_string();
    assert!(refusal.contains("finds no image named 'theirs'"), "{refusal}");
    wait_for_state(&served, "mine\n");
    wait_for_sockets(&served, &["mine"]);
}

#[test]
fn bad_records_and_requests_are_refused_and_stop_nothing() {
    let cluster = TestCluster::with_image(1, MIB);
    let mut served = Attached::start(&cluster);
    let _silent = UnixStream::connect(served.socket.with_extension("sock.ctl")).unwrap();
    let mut confused = UnixStream::connect(served.socket.with_extension("sock.ctl")).unwrap();
    confused.write_all(&[b'x'; 8192]).unwrap();
    assert!(control::add(&served.socket, "i\nother").is_err());
    assert!(!state_file(&served).exists());

    served.end();
    std::fs::write(state_file(&served), [0xff]).unwrap();
    served.child = spawn(&cluster, &served.socket, &[]);
    assert_eq!(Raw::connect(&served.socket, "i").size_bytes, MIB);
    cluster.refuses(&at(&served, "socket add i"), "failed", "nbd.sock.vhost-user-images");

    // Without a cluster the service forgets no name.
    served.end();
    std::fs::write(state_file(&served), String::from_iter((0..1024).map(|nth| format!("vm{nth}\n"))))
        .unwrap();
    served.child = spawn(&cluster, &served.socket, &["--cluster", "127.0.0.1:1"]);
    cluster.refuses(&at(&served, "socket add i"), "failed", "1024 images");
    cluster.run(&at(&served, "socket rm vm7"));
    assert_eq!(control::list(&served.socket).unwrap().len(), 1023);

    // Nor does an outage change the way that is recommended.
    let (flags, notes) = show(&cluster, &served, "i --qemu-version 10.0");
    assert!(flags.contains("vhost-user-blk-pci") && notes.contains("when the cluster answers"), "{notes}");
}

#[test]
fn show_prints_the_best_way_that_works_and_says_why() {
    let cluster = TestCluster::with_image(1, MIB);
    cluster.run("snap create i@s");
    let mut served = Attached::start(&cluster);
    let assert_nbd = |(flags, notes): (String, String), why: &str| {
        for part in ["-object iothread,id=io-", "driver=nbd", ",iothread=io-", ",num-queues="] {
            assert!(flags.contains(part), "{flags}");
        }
        assert!(notes.contains("only 16") && notes.contains(why), "{notes}");
    };

    assert_nbd(show(&cluster, &served, "i --no-vhost-user"), "--no-vhost-user");
    assert_nbd(show(&cluster, &served, "i@s --qemu-version 10.0"), "snap protect");
    assert_nbd(show(&cluster, &served, "i --pin"), "pins");
    assert_nbd(show(&cluster, &service(&cluster, &["--shared"]), "i --qemu-version 10.0"), "--shared");
    assert!(cluster.run("attach show i --tcp h:1").contains("export=i/"));
    assert!(show(&cluster, &served, "i --no-socket --qemu-version 10.0").0.contains("vhost-user-blk-pci"));

    let programs = temp_dir();
    let qemu = programs.path().join(format!("qemu-system-{}", std::env::consts::ARCH));
    std::fs::write(programs.path().join("script"), "#!/bin/sh\necho QEMU emulator version 8.2.0\n").unwrap();
    // A file that this process has written may still be open in a child of another thread, and then cannot be run.
    testbed_system::nbd::run(
        "cp",
        &[programs.path().join("script").to_str().unwrap(), qemu.to_str().unwrap()],
    );
    std::fs::set_permissions(&qemu, PermissionsExt::from_mode(0o755)).unwrap();
    let line = at(&served, "show i");
    let output =
        cluster.command(&Vec::from_iter(line.split(' '))).env("PATH", programs.path()).output().unwrap();
    assert!(
        said(&output).contains("QEMU 8.2 use NBD") && said(&output).contains("built without"),
        "{output:?}"
    );
    assert!(!socket_dir(&served).exists());

    let (flags, notes) = show(&cluster, &served, "i --memory 1G --qemu-version 10.0");
    assert!(
        flags.starts_with("-m 1024M -object memory-backend-memfd,id=memory,size=1024M,share=on"),
        "{flags}"
    );
    assert!(notes.contains("memory must be shared") && notes.contains("block jobs"), "{notes}");
    let mut guest = machine(flags.split(',').find_map(|part| part.strip_prefix("path=")).unwrap());
    assert!(transfer(&mut guest, Some(1)).is_some());

    // A service also runs without its control socket.
    std::fs::remove_file(served.socket.with_extension("sock.ctl")).unwrap();
    assert_nbd(show(&cluster, &served, "i --qemu-version 10.0"), "ask the attach service");

    served.end();
    assert_nbd(show(&cluster, &served, "i --qemu-version 10.0"), "no attach service listens");
    assert!(
        show(&cluster, &served, "i --for vhost-user").0.contains("path=/run/drystone/vhost-user/i.sock,")
    );
    cluster.refuses(&at(&served, "socket add i"), "unreachable", "no attach service");
}
